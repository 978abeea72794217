//! Simulated hosts for `skep demo`. Each runs a daemon in its own network, UTS and mount
//! namespaces. The bridge that connects the hosts is in a separate network namespace, so the
//! machine's network configuration does not change.

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkBridge, LinkUnspec, LinkVeth};
use skep_host_net::{LOOPBACK_INDEX, Netlink, Netns, link_index};

use crate::output::print_line;

/// Directory for everything that the demo creates.
const DIR: &str = "/run/skep-demo";
const COUNT: u8 = 3;
const PREFIX_LEN: u8 = 24;
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the IP address in the demo subnet whose last octet is `number`.
const fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 77, number)
}

type NamespaceJob = Box<dyn FnOnce() + Send>;

/// A thread that runs in new network, mount and UTS namespaces. Its child processes and threads
/// inherit these namespaces.
struct NamespaceThread {
    jobs: mpsc::Sender<NamespaceJob>,
    network: Netns,
}

impl NamespaceThread {
    fn create(hostname: String) -> anyhow::Result<Self> {
        let (jobs, queue) = mpsc::channel::<NamespaceJob>();
        let (sender, result) = mpsc::channel();
        std::thread::spawn(move || {
            let network = enter_new_namespaces(&hostname);
            let is_entered = network.is_ok();
            if sender.send(network).is_ok() && is_entered {
                queue.into_iter().for_each(|job| job());
            }
        });
        let network = result.recv()?.context("cannot create namespaces")?;
        Ok(Self { jobs, network })
    }

    fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<T> {
        let (sender, result) = mpsc::channel();
        self.jobs
            .send(Box::new(move || drop(sender.send(work()))))
            .ok()
            .context("the thread of the simulated host has exited")?;
        result.recv().context("the thread of the simulated host has exited")
    }
}

fn enter_new_namespaces(hostname: &str) -> io::Result<Netns> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    nix::unistd::sethostname(hostname)?;
    Netns::open(Path::new("/proc/thread-self/ns/net"))
}

/// A simulated host.
pub(super) struct DemoHost {
    number: u8,
    dir: PathBuf,
    namespaces: NamespaceThread,
}

/// All simulated hosts and their network.
pub(super) struct DemoCluster {
    switch: NamespaceThread,
    hosts: Vec<DemoHost>,
    /// A file lock that prevents a second demo from running.
    _lock: File,
}

impl DemoCluster {
    /// Creates the hosts and starts their daemons.
    pub(super) async fn create() -> anyhow::Result<Self> {
        // Non-root container users must be able to traverse the demo's directory.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o711)
            .create(DIR)
            .with_context(|| format!("cannot create {DIR}"))?;
        let lock = File::create(Path::new(DIR).join("lock"))?;
        ensure!(lock.try_lock().is_ok(), "the demo is already running on this machine");
        let hosts: anyhow::Result<_> = (1..=COUNT).map(DemoHost::create).collect();
        let hosts = Self { switch: NamespaceThread::create("demo".into())?, hosts: hosts?, _lock: lock };
        let started = match hosts.connect().await {
            Ok(()) => hosts.iter().try_for_each(DemoHost::start_daemon),
            Err(error) => Err(error.into()),
        };
        if started.is_err() {
            hosts.remove()?;
        }
        started.map(|()| hosts)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &DemoHost> {
        self.hosts.iter()
    }

    /// Returns a host by its number, starting at 1.
    pub(super) fn get(&self, number: usize) -> &DemoHost {
        &self.hosts[number - 1]
    }

    /// Connects all hosts with a bridge.
    async fn connect(&self) -> io::Result<()> {
        let switch = Netlink::open_in(&self.switch.network).await?;
        let bridge = add_link(&switch, LinkBridge::new("switch").up().build(), "switch").await?;
        switch
            .handle()
            .address()
            .add(bridge, address(254).into(), PREFIX_LEN)
            .execute()
            .await
            .map_err(io::Error::other)?;
        for host in &self.hosts {
            let port = port(host.number);
            let peer = LinkUnspec::new_with_name("eth0").setns_by_fd(host.namespaces.network.as_raw_fd()).build();
            let pair = LinkVeth::new(&port, "eth0").set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
            add_link(&switch, pair.controller(bridge).up().build(), &port).await?;
            host.set_up_network().await?;
        }
        Ok(())
    }

    /// Disconnects a host from the network.
    pub(super) fn disconnect(&self, number: u8) -> anyhow::Result<()> {
        let network = self.switch.network.clone();
        // Netlink calls are async but the caller is not, so create a temporary runtime.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let switch = Netlink::open_in(&network).await?;
            let link = LinkUnspec::new_with_name(&port(number)).down().build();
            switch.handle().link().set(link).execute().await.context("cannot disconnect the host")
        })
    }

    /// Runs `work` on a new thread in a network namespace that can reach all demo hosts.
    pub(super) fn spawn_client<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<JoinHandle<T>> {
        self.switch.run(move || std::thread::spawn(work))
    }

    /// Removes all hosts with their containers and files.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        self.iter().try_for_each(DemoHost::uninstall)?;
        fs::remove_dir_all(DIR).with_context(|| format!("cannot delete {DIR}"))
    }
}

/// Returns the name of the bridge port that connects host `number`.
fn port(number: u8) -> String {
    format!("port{number}")
}

/// Adds a network interface and returns its index.
async fn add_link(netlink: &Netlink, link: rtnetlink::packet_route::link::LinkMessage, name: &str) -> io::Result<u32> {
    netlink.handle().link().add(link).execute().await.map_err(io::Error::other)?;
    link_index(netlink.handle(), name).await.ok_or_else(|| io::Error::other(format!("{name} does not exist")))
}

impl DemoHost {
    /// Creates the host's namespaces, and removes any leftovers of a demo that was killed.
    fn create(number: u8) -> anyhow::Result<Self> {
        let dir = Path::new(DIR).join(number.to_string());
        let host = Self { number, dir, namespaces: NamespaceThread::create(format!("demo{number}"))? };
        if host.dir.exists() {
            host.uninstall()?;
        }
        fs::DirBuilder::new().recursive(true).mode(0o711).create(&host.dir)?;
        Ok(host)
    }

    pub(super) const fn address(&self) -> Ipv4Addr {
        address(self.number)
    }

    fn socket(&self) -> String {
        format!("unix://{}/skep.sock", self.dir.display())
    }

    async fn set_up_network(&self) -> io::Result<()> {
        let netlink = Netlink::open_in(&self.namespaces.network).await?;
        let index = link_index(netlink.handle(), "eth0")
            .await
            .ok_or_else(|| io::Error::other("the simulated host has no eth0 interface"))?;
        let add = netlink.handle().address().add(index, self.address().into(), PREFIX_LEN);
        add.execute().await.map_err(io::Error::other)?;
        for index in [LOOPBACK_INDEX, index] {
            let up = LinkUnspec::new_with_index(index).up().build();
            netlink.handle().link().set(up).execute().await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Starts the daemon and waits until it responds.
    fn start_daemon(&self) -> anyhow::Result<()> {
        let config = self.dir.join("daemon.json");
        fs::write(&config, "{}")?;
        let path = self.dir.join("log");
        let log = File::create(&path)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["daemon", "--host", &self.socket(), "--config-file"]).arg(config).args(self.roots());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut daemon = self.namespaces.run(move || command.spawn())?.context("cannot start the daemon")?;
        let start = Instant::now();
        while self.skep_output(&["version"]).is_err() {
            let has_ended = daemon.try_wait()?.is_some() || start.elapsed() > START_TIMEOUT;
            ensure!(!has_ended, "the daemon failed to start:\n{}", fs::read_to_string(&path)?.trim_end());
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the daemon options that set this host's data root and exec root.
    fn roots(&self) -> [String; 4] {
        let path = |name: &str| self.dir.join(name).display().to_string();
        ["--data-root".into(), path("data"), "--exec-root".into(), path("exec")]
    }

    /// Stops the daemon and deletes the host's data.
    fn uninstall(&self) -> anyhow::Result<()> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["uninstall", "--force", "--delete-data"]).args(self.roots());
        let output = self.namespaces.run(move || command.output())??;
        ensure!(
            output.status.success(),
            "cannot remove the host demo{}: {}",
            self.number,
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }

    /// Prints a `skep` command line and runs it on this demo host.
    pub(super) fn skep(&self, command: &str) -> anyhow::Result<()> {
        print_line(&format!("$ skep {command}"))?;
        let status =
            Command::new(std::env::current_exe()?).args(["-H", &self.socket()]).args(command.split(' ')).status()?;
        ensure!(status.success(), "a skep command of the demo failed");
        Ok(())
    }

    /// Runs a command on the host and returns its output.
    pub(super) fn skep_output(&self, command: &[&str]) -> anyhow::Result<String> {
        let output = Command::new(std::env::current_exe()?).args(["-H", &self.socket()]).args(command).output()?;
        ensure!(
            output.status.success(),
            "'skep {}' failed: {}",
            command.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
