//! Compares Skep's orchestration with Docker's swarm mode.

use std::time::{Duration, Instant};

use skep_chaos_tests::{LIMIT, TestCluster, wait_until};

use crate::daemon::{Daemon, Implementation, await_nodes, form_swarm, leader};
use crate::results::{Contestant, SKEP, Unit, record, record_in_turns, record_median};
use crate::{kilobytes, memory, report, stores};

/// Returns the number of trials. Docker gets only 3, because it needs about a minute for each
/// election or lost node.
const fn trials(implementation: Implementation, for_skep: usize) -> usize {
    match implementation {
        Implementation::Skep => for_skep,
        Implementation::Docker => 3,
    }
}

pub(crate) const SERVICE_START: &str = "create a service, until its task runs";
pub(crate) const SCALE_UP: &str = "scale from 1 to 100 tasks on one node, with cgroup v2";
pub(crate) const IDLE_MEMORY: &str = "memory of an idle manager";
pub(crate) const LEADER_KILLED: &str = "first write after the leader of three is killed";
pub(crate) const LOST_NODE: &str = "tasks of a disconnected node run again";
const SLEEPER: [&str; 3] = ["busybox", "sleep", "100000"];

pub(crate) fn one_node() {
    let cluster = TestCluster::new(2);
    let daemons: Vec<Daemon<'_>> = Implementation::all()
        .into_iter()
        .zip(cluster.hosts())
        .map(|(implementation, host)| Daemon::new(host, implementation))
        .collect();
    for daemon in &daemons {
        daemon.start();
        form_swarm(std::slice::from_ref(daemon), 1);
    }
    std::thread::sleep(Duration::from_secs(3));
    for daemon in &daemons {
        record(IDLE_MEMORY, daemon.name, 1e3 * kilobytes(&daemon.daemon_pids(), "Rss:"), Unit::Bytes);
        daemon.import_busybox();
    }
    let mut times = vec![Vec::new(); daemons.len()];
    for round in 0..10 {
        for (daemon, times) in daemons.iter().zip(&mut times) {
            let name = format!("one{round}");
            let create = ["service", "create", "-d", "--no-resolve-image", "--name", &name];
            let start = Instant::now();
            daemon.run(&[&create[..], &SLEEPER].concat());
            daemon.await_replicas(&name, 1);
            times.push(start.elapsed());
        }
    }
    for (daemon, times) in daemons.iter().zip(times) {
        record_median(SERVICE_START, daemon.name, times);
    }
    for daemon in &daemons {
        daemon.run(&["service", "scale", "-d", "one0=100"]);
        daemon.await_replicas("one0", 100);
        let shims = daemon.shim_pids();
        // The shims share their program, so each counts with its proportional share.
        let per_shim = 1e3 * kilobytes(&shims, "Pss:") / shims.len() as f64;
        record("memory per container, outside of the container", daemon.name, per_shim, Unit::Bytes);
        println!("daemon with 109 containers: {}: {}", daemon.name, memory(&daemon.daemon_pids()));
        let services: Vec<String> = (0..10).map(|round| format!("one{round}")).collect();
        let remove = ["service", "rm"].into_iter().chain(services.iter().map(String::as_str));
        daemon.run(&remove.collect::<Vec<_>>());
        wait_until("all containers are removed", LIMIT * 4, || (daemon.running() == 0, daemon.running().to_string()));
    }
}

pub(crate) fn scale_up() {
    let clusters = Vec::from_iter(Implementation::all().into_iter().map(|it| (TestCluster::new(1), it)));
    let daemons = Vec::from_iter(clusters.iter().flat_map(|(cluster, it)| swarm(cluster, *it, 1)));
    let contestants = daemons.iter().map(|daemon| -> Contestant<'_> {
        create_sleeper(daemon);
        let round = || {
            let time = scale(daemon, 100);
            scale(daemon, 1);
            // The stopped containers are still being removed.
            wait_until("one container is left", LIMIT * 4, || {
                let all = daemon.get("/v1.41/containers/json?all=true").unwrap_or_default();
                (all.as_array().is_some_and(|all| all.len() == 1), String::new())
            });
            time
        };
        (daemon.name.to_owned(), Box::new(round))
    });
    record_in_turns(SCALE_UP, Unit::Seconds, contestants.collect());
}

/// Measures the stop of a task while a database on the same disk has much unwritten data.
pub(crate) fn busy_stop() {
    let cluster = TestCluster::new(1);
    let daemon = &swarm(&cluster, Implementation::Skep, 1)[0];
    let host = daemon.host;
    host.import_postgres();
    host.ok(&["run", "-d", "--name", "db", "-v", "db:/data", "postgres"]);
    host.ok(&["exec", "db", "sh", "-c", "until pg_isready; do sleep 0.1; done; pgbench -iq -s 30"]);
    create_sleeper(daemon);
    let stop = |work: &[&str]| {
        scale(daemon, 1);
        nix::unistd::sync();
        std::thread::scope(|scope| {
            scope.spawn(|| host.ok(&[&["exec", "db"], work].concat()));
            // Let unwritten data build up.
            std::thread::sleep(Duration::from_secs(5));
            scale(daemon, 0)
        })
    };
    let contestants: Vec<Contestant<'_>> = vec![
        (SKEP.to_owned(), Box::new(|| stop(&["pgbench", "-n", "-c", "4", "-T", "7"]))),
        ("Skep on an idle node".to_owned(), Box::new(|| stop(&["true"]))),
    ];
    record_in_turns("stop a task next to a busy PostgreSQL", Unit::Seconds, contestants);
}

/// Creates the service `sleeper`, with SIGKILL as its stop signal.
fn create_sleeper(daemon: &Daemon<'_>) {
    let create = ["service", "create", "-d", "--no-resolve-image", "--stop-signal", "KILL", "--name", "sleeper"];
    daemon.run(&[&create[..], &SLEEPER].concat());
    daemon.await_replicas("sleeper", 1);
}

/// Returns the seconds until `sleeper` has this number of running tasks.
fn scale(daemon: &Daemon<'_>, replicas: u64) -> f64 {
    let start = Instant::now();
    daemon.run(&["service", "scale", "-d", &format!("sleeper={replicas}")]);
    daemon.await_replicas("sleeper", replicas);
    start.elapsed().as_secs_f64()
}

/// Starts either Skep or dockerd on all hosts, and joins the hosts into a swarm.
pub(crate) fn swarm(cluster: &TestCluster, implementation: Implementation, managers: usize) -> Vec<Daemon<'_>> {
    let daemons: Vec<Daemon<'_>> = cluster.hosts().map(|host| Daemon::new(host, implementation)).collect();
    for daemon in &daemons {
        daemon.start();
        daemon.import_busybox();
    }
    form_swarm(&daemons, managers);
    daemons
}

/// Creates a service without replicas. Benchmarks of writes update its labels.
fn create_empty_service(daemon: &Daemon<'_>) {
    let create = ["service", "create", "-d", "--no-resolve-image", "--name", "web", "--replicas", "0"];
    daemon.run(&[&create[..], &SLEEPER].concat());
}

/// Updates a label of the service over the API. Returns whether the write succeeded.
fn write(daemon: &Daemon<'_>, value: &str) -> bool {
    let Some(mut service) = daemon.get("/v1.41/services/web") else { return false };
    service["Spec"]["Labels"]["written"] = value.into();
    let path = format!("/v1.41/services/web/update?version={}", service["Version"]["Index"]);
    daemon.api().post(&path, &service["Spec"]).is_ok_and(|response| response.status == 200)
}

pub(crate) fn leader_killed() {
    lost_leader(LEADER_KILLED, |daemon| daemon.kill(), |daemon| daemon.start());
    stores::failover_of_peers(LEADER_KILLED, true);
}

pub(crate) fn leader_cut() {
    const WHAT: &str = "first write after the leader is disconnected";
    lost_leader(WHAT, |daemon| daemon.host.disconnect(), |daemon| daemon.host.reconnect());
    stores::failover_of_peers(WHAT, false);
}

/// Time that the kernel needs to resolve the address of a reconnected host again (ARP retries take
/// 1 s). Without this pause, the next trial would measure that delay.
const ARP_DELAY: Duration = Duration::from_millis(1500);

fn lost_leader(what: &str, fail: fn(&Daemon<'_>), restore: fn(&Daemon<'_>)) {
    for implementation in Implementation::all() {
        let cluster = TestCluster::new(3);
        let daemons = swarm(&cluster, implementation, 3);
        create_empty_service(&daemons[0]);
        let mut times = Vec::new();
        for trial in 0..trials(implementation, 11) {
            let lost = leader(&daemons);
            let other = &daemons[usize::from(lost == 0)];
            fail(&daemons[lost]);
            let start = Instant::now();
            wait_until("a write is accepted", LIMIT * 4, || (write(other, &trial.to_string()), String::new()));
            times.push(start.elapsed());
            restore(&daemons[lost]);
            await_nodes(&daemons[lost], 3);
            std::thread::sleep(ARP_DELAY);
        }
        let timers = if implementation == Implementation::Docker { ", election after 10 to 20 s" } else { "" };
        record_median(what, &format!("{}{timers}", implementation.name()), times);
    }
}

pub(crate) fn clean_stop() {
    /// Time for which writes continue after the leader has stopped.
    const WRITE_AFTER_STOP: Duration = Duration::from_millis(500);
    let cluster = TestCluster::new(3);
    let daemons = swarm(&cluster, Implementation::Skep, 3);
    create_empty_service(&daemons[0]);
    let mut times = Vec::new();
    let mut writes = 0;
    for trial in 0..11 {
        let leader = leader(&daemons);
        let mut writer = daemons[usize::from(leader == 0)].api();
        std::thread::scope(|scope| {
            let stop = scope.spawn(|| {
                daemons[leader].host.stop_daemon();
                std::thread::sleep(WRITE_AFTER_STOP);
            });
            let mut worst = Duration::ZERO;
            while !stop.is_finished() {
                let mut service = writer.get("/services/web").expect("the daemon responds").body;
                service["Spec"]["Labels"][format!("t{trial}")] = writes.to_string().into();
                let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
                let start = Instant::now();
                let response = writer.post(&path, &service["Spec"]).expect("the daemon responds");
                worst = worst.max(start.elapsed());
                assert_eq!(response.status, 200, "a write has failed: {response:?}");
                writes += 1;
            }
            times.push(worst);
        });
        daemons[leader].start();
        await_nodes(&daemons[leader], 3);
    }
    record_median("slowest write while the leader stops cleanly", SKEP, times);
}

pub(crate) fn lost_node() {
    for implementation in Implementation::all() {
        let mut times = Vec::new();
        for _ in 0..trials(implementation, 3) {
            let cluster = TestCluster::new(3);
            let daemons = swarm(&cluster, implementation, 1);
            let create = ["service", "create", "-d", "--no-resolve-image", "--name", "web", "--replicas", "6"];
            daemons[0].run(&[&create[..], &SLEEPER].concat());
            daemons[0].await_replicas("web", 6);
            cluster.host(3).disconnect();
            let start = Instant::now();
            wait_until("six replicas are running again", LIMIT * 4, || {
                let count: usize = daemons[..2].iter().map(Daemon::running).sum();
                (count == 6, count.to_string())
            });
            times.push(start.elapsed());
            cluster.host(3).reconnect();
        }
        record_median(LOST_NODE, implementation.name(), times);
    }
}

/// Measures the command that updates a web server, one task at a time. It includes the last task's monitor period of 5 s.
pub(crate) fn rolling_update() {
    for implementation in Implementation::all() {
        let cluster = TestCluster::new(1);
        let daemon = &swarm(&cluster, implementation, 1)[0];
        let run = |command: &str| daemon.run(&Vec::from_iter(command.split_whitespace()));

        // Docker needs IPVS for a published port, and not every kernel has it.
        let port = if implementation == Implementation::Skep { "-p 8080:80" } else { "" };
        run(&format!(
            "service create -d --no-resolve-image --name web --stop-signal KILL --replicas 10 {port} busybox busybox httpd -f"
        ));
        daemon.await_replicas("web", 10);

        for order in ["stop-first", "start-first"] {
            let update = || run(&format!("service update -q --no-resolve-image --force --update-order {order} web"));
            record_median(
                &format!("rolling update of 10 tasks, {order}"),
                daemon.name,
                vec![update(), update(), update()],
            );
        }
    }
}

/// Measures how much memory a manager needs per stored task. The tasks stay pending.
pub(crate) fn stored_tasks() {
    const TASKS: u32 = 100_000;
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let daemon = Daemon::new(host, Implementation::Skep);
    std::thread::sleep(Duration::from_secs(3));
    let before = kilobytes(&daemon.daemon_pids(), "Rss:");
    let count = TASKS.to_string();
    let nowhere = ["--constraint", "node.labels.nowhere==1", "--replicas", &count];
    host.ok(&[&["service", "create", "-d", "--name", "many"], &nowhere[..], &["skep/whoami"]].concat());
    wait_until("all tasks are stored", LIMIT, || {
        let metrics = host.metrics();
        let counts = metrics.iter().filter(|(key, _)| key.starts_with("swarm_manager_tasks{")).map(|(_, count)| count);
        let written: f64 = counts.sum();
        (written >= f64::from(TASKS), format!("{written} tasks"))
    });
    // Wait until the daemon has returned temporary memory to the system.
    std::thread::sleep(Duration::from_secs(25));
    let after = kilobytes(&daemon.daemon_pids(), "Rss:");
    let per_task = (after - before) * 1000.0 / f64::from(TASKS);
    record("memory of a manager, per stored task", SKEP, per_task, Unit::Bytes);
}

/// Measures how long a restarted worker with many old tasks needs until it is ready.
pub(crate) fn rejoin() {
    const ROUNDS: usize = 20;
    const REPLICAS: usize = 500;
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    manager.ok(&["swarm", "update", "--task-history-limit", &(ROUNDS * 2).to_string()]);
    // Use a missing image, so that the worker rejects each task without running a container.
    let on_worker = ["--constraint", "node.hostname==n2", "--restart-condition", "none", "--no-resolve-image"];
    let without_delay = ["--update-parallelism", "0", "--update-failure-action", "continue", "--update-monitor", "1ms"];
    let create = ["service", "create", "-d", "--name", "old", "--replicas"];
    let (replicas, image) = (REPLICAS.to_string(), "10.77.0.1:5000/none:1");
    manager.ok(&[&create[..], &[&replicas], &on_worker, &without_delay, &[image]].concat());
    let daemon = Daemon::new(manager, Implementation::Skep);
    for round in 1..=ROUNDS {
        wait_until("the tasks of a round are rejected", LIMIT * 4, || {
            let tasks = daemon.get("/tasks?filters=%7B%22service%22%3A%5B%22old%22%5D%7D").unwrap_or_default();
            let all = tasks.as_array().map_or(&[][..], Vec::as_slice);
            let rejected = all.iter().filter(|task| task["Status"]["State"] == "rejected").count();
            (rejected == round * REPLICAS, format!("{rejected} of {}", all.len()))
        });
        if round < ROUNDS {
            manager.ok(&["service", "update", "-d", "--force", "old"]);
        }
    }
    let mut times = Vec::new();
    for _ in 0..5 {
        worker.kill_daemon();
        wait_until("the node is down", LIMIT, || (node_state(&daemon, "n2") == "down", String::new()));
        let start = Instant::now();
        worker.spawn_daemon();
        wait_until("the node is ready", LIMIT, || (node_state(&daemon, "n2") == "ready", String::new()));
        times.push(start.elapsed());
    }
    report(&format!("restart of a worker with {} old tasks", ROUNDS * REPLICAS), times);
}

fn node_state(daemon: &Daemon<'_>, name: &str) -> String {
    let node = daemon.get(&format!("/nodes/{name}")).unwrap_or_default();
    node["Status"]["State"].as_str().unwrap_or_default().to_owned()
}
