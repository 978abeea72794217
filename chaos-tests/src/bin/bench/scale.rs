//! Measures large clusters: three real managers with hollow workers, and a real node with many services.
//!
//! A number after the name of a benchmark replaces its size.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use skep_chaos_tests::{ApiClient, Host, TestCluster, wait_until};

use crate::daemon::{Daemon, Implementation};
use crate::hollow::HollowWorkers;
use crate::results::{SKEP, Unit, record, record_time};
use crate::{cpu_seconds, kilobytes};

const TASKS_PER_WORKER: u32 = 30;
const REPLICAS: u32 = 100;
/// The tasks are created in this many steps, with a point of each curve after each.
const STEPS: u32 = 5;
const CLIENTS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(300);

fn size(default: u32) -> u32 {
    std::env::args().nth(2).map_or(default, |text| text.parse().expect("the size is a number"))
}

fn show(name: &str, value: impl std::fmt::Display) {
    println!("{name:<58} {value}");
}

fn api(host: &Host) -> ApiClient {
    Daemon::new(host, Implementation::Skep).api()
}

fn service(name: &str, replicas: u32) -> Value {
    let task = json!({"ContainerSpec": {"Image": "example.test/app:1", "Env": ["MODE=production"]}});
    json!({"Name": name, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": replicas}}})
}

fn create(api: &mut ApiClient, spec: &Value) {
    let response = api.post("/services/create", spec).expect("the daemon answers");
    assert_eq!(response.status, 201, "{}", response.body);
}

fn create_many(host: &Host, count: u32, spec: impl Fn(u32) -> Value + Sync) {
    let next = AtomicU32::new(0);
    let client = || {
        let (mut api, numbers) = (api(host), std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)));
        numbers.take_while(|&number| number < count).for_each(|number| create(&mut api, &spec(number)));
    };
    std::thread::scope(|scope| (0..CLIENTS).for_each(|_| _ = scope.spawn(client)));
}

/// Returns the median time from the creation of a service until its task is stored as running.
fn time_to_run(host: &Host, rounds: usize, spec: impl Fn(&str) -> Value) -> Duration {
    let mut api = api(host);
    let mut times = Vec::from_iter((0..rounds).map(|round| {
        std::thread::sleep(Duration::from_millis(if round == 0 { 0 } else { 100 }));
        let (start, name) = (Instant::now(), format!("probe-{:x}", rand::random::<u32>()));
        create(&mut api, &spec(&name));
        let path = format!("/tasks?filters=%7B%22service%22%3A%5B%22{name}%22%5D%7D");
        while api.get(&path).expect("the daemon answers").body[0]["Status"]["State"] != "running" {
            assert!(start.elapsed() < TIMEOUT, "the task does not start");
            std::thread::sleep(Duration::from_millis(1));
        }
        start.elapsed()
    }));
    times.sort();
    times[rounds / 2]
}

fn are_all_running(host: &Host) -> bool {
    let totals = api(host).get("/skep/v1/problems").map(|it| it.body["Totals"].clone()).unwrap_or_default();
    totals.is_object() && totals["RunningTasks"] == totals["DesiredTasks"]
}

fn await_all_running(host: &Host) {
    wait_until("all tasks are stored as running", TIMEOUT, || (are_all_running(host), String::new()));
}

/// Three managers that run no tasks, a host for a fourth one, and hollow workers on a fifth.
struct LargeCluster {
    workers: HollowWorkers,
    hosts: TestCluster,
}

impl LargeCluster {
    fn new() -> Self {
        let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE).expect("the limit can be read");
        setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max).expect("the limit can be raised");
        let hosts = TestCluster::new(5);
        for host in hosts.hosts().take(4) {
            host.start_daemon();
        }
        hosts.host(1).ok(&["swarm", "init", "--advertise-addr", hosts.host(1).addr(), "--availability", "pause"]);
        let cluster = Self { workers: HollowWorkers::new(hosts.host(1), hosts.host(5)), hosts };
        (2..=3).for_each(|number| cluster.join_manager(number, 1));
        cluster
    }

    fn join_manager(&self, number: usize, via: usize) {
        let (host, via) = (self.hosts.host(number), self.hosts.host(via));
        let token = via.ok(&["swarm", "join-token", "-q", "manager"]);
        host.ok(&[
            "swarm",
            "join",
            "--token",
            token.trim(),
            "--availability",
            "pause",
            "--advertise-addr",
            host.addr(),
            via.addr(),
        ]);
    }

    /// Returns the number of the leader's host.
    fn leader(&self, observer: usize) -> usize {
        let managers = api(self.hosts.host(observer))
            .get("/nodes?filters=%7B%22role%22%3A%5B%22manager%22%5D%7D")
            .expect("an answer")
            .body;
        let leader = managers.as_array().into_iter().flatten().find(|node| node["ManagerStatus"]["Leader"] == true);
        leader.and_then(|node| node["Description"]["Hostname"].as_str()?[1..].parse().ok()).expect("there is a leader")
    }

    /// Returns the CPU time of the three managers and of this process, which has the workers and the clients.
    fn cpu(&self) -> [f64; 4] {
        let [a, b, c] = [1, 2, 3].map(|number| cpu_seconds(&self.hosts.host(number).daemon_pid().to_string()));
        [a, b, c, cpu_seconds("self")]
    }

    /// Returns the duration of `work`, and the CPU time that it has taken.
    fn measure(&self, work: impl FnOnce()) -> (f64, [f64; 4]) {
        let (start, before) = (Instant::now(), self.cpu());
        work();
        let (seconds, after) = (start.elapsed().as_secs_f64(), self.cpu());
        (seconds, std::array::from_fn(|index| after[index] - before[index]))
    }

    fn megabytes(&self) -> [f64; 3] {
        [1, 2, 3].map(|number| kilobytes(&[self.hosts.host(number).daemon_pid().to_string()], "Rss:") / 1000.0)
    }

    /// Prints and returns the time to start one more service.
    fn show_point(&self, tasks: u32) -> Duration {
        let time = time_to_run(self.hosts.host(1), 21, |name| service(name, 1));
        let memory = self.megabytes().into_iter().fold(0.0, f64::max);
        show(
            &format!("service create until it runs, with {tasks} tasks"),
            format!("{time:.1?}, largest manager {memory:.0} MB"),
        );
        time
    }

    fn start_tasks(&self, total: u32) {
        let (host, mut seconds, mut cpu) = (self.hosts.host(1), 0.0, [0.0; 4]);
        for step in 1..=STEPS {
            let target = self.workers.count(|it| &it.started) + u64::from(total / STEPS);
            let measured = self.measure(|| {
                create_many(host, total / STEPS / REPLICAS, |number| {
                    service(&format!("app-{step}-{number}"), REPLICAS)
                });
                self.workers.await_count("all tasks have started", |it| &it.started, target);
                // Reports are stored in the order of their arrival, so this task is the last one.
                time_to_run(host, 1, |name| service(name, 1));
            });
            assert!(are_all_running(host), "all reports are stored");
            (seconds, cpu) = (seconds + measured.0, std::array::from_fn(|index| cpu[index] + measured.1[index]));
            show(&format!("{} more tasks", total / STEPS), format!("{:.1} s", measured.0));
            let time = self.show_point(step * total / STEPS);
            if step == STEPS {
                record_time(&format!("the same with {total} other tasks"), SKEP, time);
            }
        }
        record(&format!("tasks started per second, up to {total}"), SKEP, f64::from(total) / seconds, Unit::PerSecond);
        show("", cpu_times(cpu));
    }

    fn rest(&self) {
        std::thread::sleep(Duration::from_secs(15));
        let (seconds, cpu) = self.measure(|| std::thread::sleep(Duration::from_secs(25)));
        show("at rest: share of a core (managers, workers)", format!("{:.1?} %", cpu.map(|it| it / seconds * 100.0)));
        let leader = self.leader(1) - 1;
        record("the leader at rest: CPU", SKEP, cpu[leader] / seconds * 100.0, Unit::PercentOfCore);
        record("the leader at rest: memory", SKEP, self.megabytes()[leader] * 1e6, Unit::Bytes);
    }

    fn list(&self, services: u32, existing: u32) {
        let host = self.hosts.host(1);
        create_many(host, services - existing, |number| service(&format!("small-{number}"), 1));
        await_all_running(host);
        for command in [&["status"][..], &["service", "ls"]] {
            let seconds = self.measure(|| drop(host.ok(command))).0;
            record(&format!("`skep {}` with {services} services", command.join(" ")), SKEP, seconds, Unit::Seconds);
        }
    }

    /// Runs `work` while a client writes through the host `via`. Records its time, and the slowest write.
    fn while_writing(&self, what: &str, via: usize, work: impl FnOnce() + Send) {
        let (start, mut slowest, mut api) = (Instant::now(), Duration::ZERO, api(self.hosts.host(via)));
        std::thread::scope(|scope| {
            let working = scope.spawn(work);
            while !working.is_finished() {
                let (write_start, spec) = (Instant::now(), service(&format!("write-{:x}", rand::random::<u64>()), 0));
                while api.post("/services/create", &spec).is_ok_and(|it| ![201, 409].contains(&it.status)) {}
                slowest = slowest.max(write_start.elapsed());
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        record_time(what, SKEP, start.elapsed());
        record_time(&format!("{what}: slowest write"), SKEP, slowest);
    }

    fn replace_leader(&self) {
        let (old, workers) = (self.leader(1), &self.workers);
        let counts = || [workers.count(|it| &it.started), workers.count(|it| &it.stopped)];
        let (other, before, connected) = (old % 3 + 1, counts(), workers.count(|it| &it.connected));
        let sessions = workers.count(|it| &it.sessions);
        self.hosts.host(old).kill_daemon();
        self.while_writing("all workers return after the leader is killed", other, || {
            workers.await_count("all workers have a new session", |it| &it.sessions, sessions + connected);
            workers.await_count("all workers are back", |it| &it.connected, connected);
        });
        let await_state = |host: &Host| {
            wait_until("the manager has the state", TIMEOUT, || {
                (host.run(&["service", "inspect", "app-1-0"]).success, host.log())
            })
        };
        let restart = || {
            self.hosts.host(old).spawn_daemon();
            await_state(self.hosts.host(old));
        };
        self.while_writing("a manager restarts", other, restart);
        let join = || {
            self.join_manager(4, other);
            await_state(self.hosts.host(4));
        };
        self.while_writing("a manager joins", other, join);
        show(
            "tasks started and stopped since the leader was killed",
            format!("{:?}", [0, 1].map(|index| counts()[index] - before[index])),
        );
    }

    fn lose_workers(&self, count: u32) {
        let (host, started) = (self.hosts.host(1), self.workers.count(|it| &it.started));
        self.workers.silence(count);
        let down = || {
            let totals = api(host).get("/skep/v1/problems").expect("an answer").body["Totals"].clone();
            totals["Nodes"].as_u64().unwrap_or(0) - totals["ReadyNodes"].as_u64().unwrap_or(0)
        };
        let start = Instant::now();
        while down() < count.into() && start.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_secs(1));
        }
        let due = start.elapsed() + skep_model::cluster::OrchestrationConfig::NODE_DOWN_DELAY.duration();
        std::thread::sleep(due.saturating_sub(start.elapsed()));
        await_all_running(host);
        let moved = self.workers.count(|it| &it.started) - started;
        record_time(
            &format!("{count} workers vanish: their tasks run again, after the usual delay"),
            SKEP,
            start.elapsed() - due,
        );
        show("", format!("{moved} tasks, and a delay of {due:.0?}"));
        let asked = Instant::now();
        down();
        show("one request for the problems, with which this is observed", format!("{:.1?}", asked.elapsed()));
    }
}

fn cpu_times([a, b, c, workers]: [f64; 4]) -> String {
    format!("CPU time of the managers {a:.2}, {b:.2} and {c:.2} s, of the workers {workers:.2} s")
}

pub(crate) fn scale() {
    let (mut cluster, count) = (LargeCluster::new(), size(5000));
    for step in 0..=STEPS {
        let (start, workers) = (Instant::now(), (count * step / STEPS).max(3));
        cluster.workers.grow_to(workers);
        show(&format!("joining up to {workers} workers"), format!("{:.1?}", start.elapsed()));
        let time = cluster.show_point(0);
        if step == STEPS {
            record_time(&format!("create a service until it runs, with {workers} workers"), SKEP, time);
        }
    }
    let tasks = count * TASKS_PER_WORKER;
    cluster.start_tasks(tasks);
    cluster.rest();
    cluster.list(2 * count, tasks / REPLICAS);
    show("sessions so far", cluster.workers.count(|it| &it.sessions));
    cluster.replace_leader();
    cluster.lose_workers(count / 5);
}

/// Measures what the routing mesh costs when one task of a published service is replaced.
pub(crate) fn large_mesh() {
    const ROUNDS: u32 = 10;
    let (mut cluster, count) = (LargeCluster::new(), size(1000));
    cluster.workers.grow_to(count);
    let (host, workers) = (cluster.hosts.host(1), &cluster.workers);
    create_many(host, 10, |number| {
        let mut spec = service(&format!("web-{number}"), 10);
        spec["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8000 + number}]});
        spec
    });
    await_all_running(host);
    for (name, silent) in [("all nodes answer", 0), ("ten nodes are silent", 10)] {
        workers.silence(silent);
        std::thread::sleep(Duration::from_secs(3));
        let traffic = || [workers.count(|it| &it.network_updates), workers.count(|it| &it.network_bytes)];
        let before = traffic();
        let (seconds, cpu) = cluster.measure(|| {
            for replicas in (0..ROUNDS).rev() {
                let stopped = workers.count(|it| &it.stopped);
                host.ok(&["service", "scale", "-d", &format!("web-{}={replicas}", silent.min(1))]);
                let deadline = Instant::now() + Duration::from_secs(3);
                while workers.count(|it| &it.stopped) == stopped && Instant::now() < deadline {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
        });
        let [messages, bytes] = [0, 1].map(|index| (traffic()[index] - before[index]) / u64::from(ROUNDS));
        let (seconds, cpu) = (seconds / f64::from(ROUNDS), cpu_times(cpu.map(|it| it / f64::from(ROUNDS))));
        record(&format!("stop a task with a published port, {count} workers: {name}"), SKEP, seconds, Unit::Seconds);
        show("", format!("{messages} messages, {bytes} bytes; {cpu}"));
    }
    show("memory of the managers", format!("{:.0?} MB", cluster.megabytes()));
}

/// Measures how long one more service takes to start in a cluster where many have a volume.
pub(crate) fn many_volumes() {
    let (mut cluster, count) = (LargeCluster::new(), size(2000));
    cluster.workers.grow_to(count / 20);
    let host = cluster.hosts.host(1);
    let with_volume = |name: &str| {
        let mut spec = service(name, 1);
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{"Type": "volume", "Source": name, "Target": "/data"}]);
        spec
    };
    let times = || [time_to_run(host, 9, |name| service(name, 1)), time_to_run(host, 9, with_volume)];
    show("one more service, without and with a volume", format!("{:.1?}", times()));
    create_many(host, count, |number| with_volume(&format!("db-{number}")));
    await_all_running(host);
    for (kind, time) in ["without", "with"].into_iter().zip(times()) {
        record_time(&format!("create a service {kind} a volume, while {count} have one"), SKEP, time);
    }
}

/// Measures how long one more service takes to start on a real node that runs many.
pub(crate) fn full_node() {
    let (cluster, count) = (TestCluster::swarm(1, 1), size(500));
    let host = cluster.host(1);
    let networks = count / 5;
    (0..networks).for_each(|number| _ = host.ok(&["network", "create", "-d", "overlay", &format!("net-{number}")]));

    let spec = |name: &str, network: u32| {
        let task =
            json!({"ContainerSpec": {"Image": "skep/whoami"}, "Networks": [{"Target": format!("net-{network}")}]});
        json!({"Name": name, "TaskTemplate": task})
    };
    let empty = time_to_run(host, 9, |name| spec(name, 0));
    let start = Instant::now();
    create_many(host, count, |number| spec(&format!("app-{number}"), number % networks));
    await_all_running(host);
    show(&format!("{count} services on {networks} networks"), format!("{:.1?}", start.elapsed()));
    // Measure a node at rest: it checks the ports of each new task for a minute.
    std::thread::sleep(Duration::from_secs(62));
    let full = time_to_run(host, 9, |name| spec(name, 0));
    let what = format!("a real node with {count} services starts one more, with cgroup v2");
    record_time(&what, SKEP, full);
    record_time(&what, "an empty node", empty);
}
