//! Measures the dashboard with 100 simulated nodes and 5,000 tasks, and the cost of collecting metrics.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;
use skep_chaos_tests::{Host, LIMIT, TestCluster, wait_until};

use crate::cpu_seconds;
use crate::daemon::{Daemon, Implementation};
use crate::hollow::HollowWorkers;
use crate::results::{SKEP, Unit, record, record_median};

const NODES: u32 = 100;
const SERVICES: u32 = 100;
const REPLICAS: u32 = 50;
const VIEWERS: usize = 10;
const CPU_TIME: Duration = Duration::from_secs(30);

pub(crate) fn dashboard() {
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    for node in ["n1", "n2"] {
        host.ok(&["node", "update", "--availability", "pause", node]);
    }
    let mut workers = HollowWorkers::new(host, cluster.host(2));
    workers.grow_to(NODES);
    measure(host);
}

fn measure(host: &Host) {
    let await_lines = |command: &str, line: &str, count: u32| {
        wait_until(command, 5 * LIMIT, || {
            let text = host.ok(&command.split(' ').collect::<Vec<_>>());
            (text.matches(line).count() >= count as usize, text)
        });
    };
    await_lines("node ls", "Ready", NODES + 2);
    for number in 0..SERVICES {
        create_service(host, &format!("app{}", number / 10), &format!("web{}", number % 10), REPLICAS);
    }
    await_lines("service ls", &format!("{REPLICAS}/{REPLICAS}"), SERVICES);
    let (site, cookies) = skep_chaos_tests::open_dashboard(host);
    let change = |number: usize| create_service(host, "new", &format!("change{number:03}"), 1);
    for (index, path) in ["/", "/applications/app1", "/services/app1_web1", "/nodes"].into_iter().enumerate() {
        let fetch = |round: usize| {
            // After a change, the manager has to find the problems and render the page again.
            change(10 * index + round);
            std::thread::sleep(Duration::from_millis(500));
            let timed = ["-sf", "-o", "/dev/null", "-w", "%{time_total}", "-b", &cookies, &format!("{site}{path}")];
            Duration::from_secs_f64(host.exec("curl", &timed).stdout.parse().expect("curl prints the time"))
        };
        record_median(&format!("the page `{path}` after a change"), SKEP, (0..10).map(fetch).collect());
    }

    let usage = |first: usize| [cpu_share(host, |_| ()), cpu_share(host, |second| change(first + second))];
    let without = usage(100);
    let stream = |viewer: usize| host.dir().join(format!("viewer{viewer}"));
    for viewer in 0..VIEWERS {
        // curl writes the frames of the WebSocket to the file as they are.
        let output = stream(viewer).display().to_string();
        let origin = format!("-HOrigin: {site}");
        let upgrade = ["-HConnection: Upgrade", "-HUpgrade: websocket", "-HSec-WebSocket-Version: 13"];
        let key = "-HSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
        let url = format!("{site}/live?page=/");
        host.spawn("curl", &[&upgrade[..], &[key, &origin, "-sN", "-b", &cookies, "-o", &output, &url]].concat());
    }
    std::thread::sleep(Duration::from_secs(2));
    let appear = |number: usize| {
        let (start, offset) = (Instant::now(), fs::metadata(stream(0)).map_or(0, |file| file.len()));
        change(number);
        while !has_text(&stream(0), offset, &format!("change{number}")) {
            std::thread::sleep(Duration::from_millis(10));
        }
        start.elapsed()
    };
    record_median("from a command until its change is on the page", SKEP, (200..210).map(appear).collect());
    for ((name, with), without) in ["no changes", "one change per second"].into_iter().zip(usage(300)).zip(without) {
        record(&format!("the manager without viewers, {name}"), SKEP, without, Unit::PercentOfCore);
        record(&format!("the manager with {VIEWERS} viewers, {name}"), SKEP, with, Unit::PercentOfCore);
    }
}

fn has_text(file: &Path, offset: u64, text: &str) -> bool {
    let bytes = fs::read(file).unwrap_or_default();
    String::from_utf8_lossy(&bytes[usize::try_from(offset).expect("the file fits in memory")..]).contains(text)
}

fn create_service(host: &Host, application: &str, name: &str, replicas: u32) {
    let spec = json!({
        "Name": format!("{application}_{name}"),
        "Labels": {"com.docker.stack.namespace": application},
        "TaskTemplate": {"ContainerSpec": {"Image": "skep/whoami"}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });
    let response = Daemon::new(host, Implementation::Skep).api().post("/services/create", &spec);
    assert_eq!(response.expect("the daemon answers").status, 201);
}

/// Returns the percentage of one core that the daemon uses while `each_second` is called.
fn cpu_share(host: &Host, each_second: impl Fn(usize)) -> f64 {
    let ticks = || 100.0 * cpu_seconds(&host.daemon_pid().to_string());
    let (start, before) = (Instant::now(), ticks());
    for second in (0..).take_while(|_| start.elapsed() < CPU_TIME) {
        each_second(second);
        std::thread::sleep(Duration::from_secs(1));
    }
    (ticks() - before) / start.elapsed().as_secs_f64()
}

/// Measures all that an idle daemon does, which includes collecting metrics.
pub(crate) fn metrics() {
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    create_service(host, "app", "web", 100);
    Daemon::new(host, Implementation::Skep).await_replicas("app_web", 100);
    std::thread::sleep(CPU_TIME);
    record("an idle daemon with 100 containers, including metrics", SKEP, cpu_share(host, |_| ()), Unit::PercentOfCore);
}
