//! `skep demo`: runs a cluster of three simulated hosts on the local machine.

mod hosts;

use std::io::{IsTerminal as _, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use self::hosts::{DemoCluster, DemoHost};
use crate::output::print_line;

const PORT: u16 = 8080;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait until a node is ready, or until lost tasks are replaced.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the demo and removes everything that it created, even if it fails or is interrupted.
pub(crate) fn run() -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the demo creates networks and containers, which requires root: use sudo"
    );
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    print_line("Starting three hosts on this machine, each with a network and a Skep daemon of its own.")?;
    let hosts = Arc::new(runtime.block_on(DemoCluster::create())?);
    let result = runtime.block_on(async {
        let shared_hosts = Arc::clone(&hosts);
        tokio::select! {
            result = tokio::task::spawn_blocking(move || run_steps(&shared_hosts)) => result?,
            interrupt = tokio::signal::ctrl_c() => interrupt.map_err(Into::into),
        }
    });
    print_line("\nRemoving the three hosts.")?;
    let removed = hosts.remove();
    // Do not wait for blocking tasks: after an interrupt, a demo step may still be running.
    runtime.shutdown_background();
    result.and(removed)
}

fn run_steps(hosts: &DemoCluster) -> anyhow::Result<()> {
    form_cluster(hosts)?;
    let first = hosts.get(1);

    print_line("\nA service with six containers, which answers at port 8080 of every host:")?;
    first.skep("service create --name web --replicas 6 --publish 8080:8000 --update-monitor 1s skep/whoami")?;
    print_line("\nScaling the service to nine containers:")?;
    first.skep("service scale web=9")?;

    print_line("\nA rolling update, while a client sends requests to all hosts:")?;
    let load = LoadGenerator::start(hosts)?;
    first.skep("service update --env VERSION=2 --update-parallelism 3 web")?;
    let (requests, failed) = load.stop()?;
    print_line(&format!("The client sent {requests} requests; {failed} of them failed."))?;

    disconnect_leader(hosts)?;
    // A script has nobody to look at the dashboard.
    if std::io::stdin().is_terminal() && std::io::stdout().is_terminal() {
        print_line("\nThe dashboard shows the lost host, the tasks and their logs:")?;
        // Ctrl-C ends both this command and the demo.
        drop(hosts.get(2).skep("dashboard"));
    }
    Ok(())
}

fn form_cluster(hosts: &DemoCluster) -> anyhow::Result<()> {
    let first = hosts.get(1);
    first.skep_output(&["init"])?;
    let token = first.skep_output(&["swarm", "join-token", "--quiet", "manager"])?;
    for number in [2, 3] {
        hosts.get(number).skep_output(&["join", token.trim(), &first.address().to_string()])?;
    }
    wait_until("all hosts are ready", || {
        Ok(first.skep_output(&["node", "ls", "--format", "{{.Status}}"])?.matches("Ready").count() == 3)
    })?;
    first.skep("node ls")
}

/// Disconnects the Raft leader from the network, and waits until its tasks are rescheduled.
fn disconnect_leader(hosts: &DemoCluster) -> anyhow::Result<()> {
    let second = hosts.get(2);
    print_line("\nNow demo1, the leading manager, loses its network. The next command has to wait for a new leader:")?;
    hosts.disconnect(1)?;
    let start = Instant::now();
    second.skep("service update --detach --label-add note=changed web")?;
    print_line(&format!(
        "The leader election took {:.1} s. The containers of demo1 are now rescheduled on the other hosts:",
        start.elapsed().as_secs_f64()
    ))?;
    wait_until("the containers of demo1 are replaced", || {
        let tasks = second.skep_output(&[
            "service",
            "ps",
            "--filter",
            "desired-state=running",
            "--format",
            "{{.Node}} {{.CurrentState}}",
            "web",
        ])?;
        Ok(tasks.lines().filter(|task| !task.starts_with("demo1") && task.contains("Running")).count() == 9)
    })?;
    print_line(&format!(
        "All nine replicas of the service are running again after {:.0} s.",
        start.elapsed().as_secs_f64()
    ))?;
    second.skep("status")
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let start = Instant::now();
    while !is_done()? {
        ensure!(start.elapsed() < WAIT_TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// An HTTP client that sends requests to the demo hosts in round-robin order.
struct LoadGenerator {
    should_stop: Arc<AtomicBool>,
    /// The client thread. Its result is the number of requests sent and the number that failed.
    client: std::thread::JoinHandle<(u32, u32)>,
}

impl LoadGenerator {
    fn start(hosts: &DemoCluster) -> anyhow::Result<Self> {
        let should_stop = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&should_stop);
        let addresses: Vec<Ipv4Addr> = hosts.iter().map(DemoHost::address).collect();
        let client = hosts.spawn_client(move || {
            let mut requests = 0;
            let mut failed = 0;
            for address in addresses.iter().cycle() {
                if stop_flag.load(Ordering::Relaxed) {
                    break;
                }
                requests += 1;
                failed += u32::from(!request(*address).is_ok_and(|response| response.contains("200 OK")));
            }
            (requests, failed)
        })?;
        Ok(Self { should_stop, client })
    }

    fn stop(self) -> anyhow::Result<(u32, u32)> {
        self.should_stop.store(true, Ordering::Relaxed);
        self.client.join().ok().context("the load generator thread panicked")
    }
}

fn request(address: Ipv4Addr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, PORT)), REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: demo\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
