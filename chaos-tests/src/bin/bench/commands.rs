//! Times the most used commands and pages through each interface, on a small cluster and on one ten times as large.

use std::fmt::Write as _;
use std::fs;
use std::time::Duration;

use skep_chaos_tests::{
    Host, LIMIT, Terminal, TestCluster, open_dashboard, program, repository, serve_ssh, wait_until,
};

use crate::hollow::HollowWorkers;

/// The small cluster has three nodes, this many services with two tasks each, and a build context of this many files.
const SERVICES: u32 = 5;
const FILES: u32 = 3000;
const ROUND_TRIP: Duration = Duration::from_millis(50);
const ROUNDS: usize = 3;

/// The commands that `docker` also has.
const COMMON: [&str; 11] = [
    "ps",
    "images",
    "node ls",
    "service ls",
    "service ps shop_web0",
    "service inspect shop_web0",
    "service logs --tail 100 shop_web0",
    "service scale -d shop_web0=2",
    "exec box true",
    "run --rm busybox true",
    "build -q context",
];
const OWN: [&str; 5] = ["status", "why shop", "logs --tail 100", "plan", "up"];
const PAGES: [&str; 3] = ["/", "/applications/shop", "/services/shop_web0"];

pub(crate) fn commands() {
    let [small, large] = [1, 10].map(measure);
    println!("| command | `skep` | `docker` | SSH |\n| --- | --- | --- | --- |");
    for ((name, small), (_, large)) in small.iter().zip(&large) {
        let cells = small.iter().zip(large).map(|pair| match pair {
            (Some(small), Some(large)) => format!("{} / {}", small.as_millis(), large.as_millis()),
            _ => String::new(),
        });
        println!("| `{name}` | {} |", Vec::from_iter(cells).join(" | "));
    }
}

/// Returns the times of each command with `skep`, with `docker`, and with `skep` over SSH.
fn measure(size: u32) -> Vec<(&'static str, [Option<Duration>; 3])> {
    let cluster = TestCluster::new(5);
    cluster.hosts().take(3).for_each(Host::start_daemon);
    cluster.form_swarm_of(3, 3);
    let (host, laptop) = (cluster.host(1), cluster.host(4));
    let mut workers = HollowWorkers::new(host, cluster.host(5));
    workers.grow_to(3 * (size - 1));
    wait_until("all nodes are ready", LIMIT, || {
        let nodes = host.ok(&["node", "ls"]);
        (nodes.matches("Ready").count() == 3 * size as usize, nodes)
    });
    host.import_busybox();
    host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "100000"]);
    let dir = host.dir().join("shop");
    let project = Terminal::new(host, dir.clone());
    write_project(&project, &dir, size);
    project.ok("skep up");

    serve_ssh(host, laptop, &format!("SKEP_HOST={}", host.socket()));
    std::os::unix::fs::symlink(program(), host.dir().join("ssh/skep")).expect("the host's directory is writable");
    let _far_away = laptop.move_away(ROUND_TRIP);
    let (program, socket, config) = (program(), host.socket(), repository().join("target/newest/docker-config"));
    let skep = format!("{} -H {socket}", program.display());
    let docker = format!("docker --config {} -H {socket}", config.display());
    let ssh =
        format!("PATH={}/bin:$PATH {} -H ssh://root@{}:2222", laptop.dir().display(), program.display(), host.addr());
    let time = |host: &Host, before: &str, command: String| {
        Some(median_time(host, &format!("cd {}; {before}", dir.display()), &command))
    };

    let mut rows = Vec::new();
    for command in COMMON.into_iter().chain(OWN).chain(["down"]) {
        let before = if command == "down" { format!("{skep} up") } else { "true".to_owned() };
        let time = |host, client: &str| time(host, &before, format!("{client} {command}"));
        let with_docker = COMMON.contains(&command).then(|| time(host, &docker)).flatten();
        let times = [time(host, &skep), with_docker, time(laptop, &ssh)];
        println!("size {size}, {command}: {times:.1?}");
        rows.push((command, times));
    }
    project.ok("skep up");
    let (site, cookies) = open_dashboard(host);
    for page in PAGES {
        // After a change, the manager has to render the page again.
        let change = format!("{skep} service update -d --label-add round=$RANDOM shop_web0");
        rows.push((page, [time(host, &change, format!("curl -sf -b {cookies} {site}{page}")), None, None]));
    }
    rows
}

fn write_project(project: &Terminal<'_>, dir: &std::path::Path, size: u32) {
    let mut compose =
        "services:\n  built: {build: context, <<: &common {command: [sh, -c, 'seq 200; exec sleep 100000'], \
                       stop_signal: KILL, deploy: {replicas: 2, placement: {constraints: [node.role==manager]}}}}\n"
            .to_owned();
    for number in 0..SERVICES * size - 1 {
        writeln!(compose, "  web{number}: {{image: busybox, <<: *common}}").expect("writing to a string never fails");
    }
    project.write("compose.yaml", &compose);
    for number in 0..FILES * size {
        let package = format!("context/packages/{}", number / 30);
        fs::create_dir_all(dir.join(&package)).expect("the host's directory is writable");
        project.write(&format!("{package}/{number}.js"), &format!("export const value = {number};\n").repeat(80));
    }
    project.write("context/Dockerfile", "FROM busybox\nCOPY . /app\n");
}

/// Times `command` several times, each time after `before`.
fn median_time(host: &Host, before: &str, command: &str) -> Duration {
    let script = format!(
        "for round in $(seq {ROUNDS}); do
             {before} >/dev/null; start=$EPOCHREALTIME; {command} >/dev/null; echo $start $EPOCHREALTIME
         done"
    );
    let output = host.exec("env", &["LC_ALL=C", "bash", "-ec", &script]);
    assert!(output.success, "{command}: {}", output.stderr);
    let seconds: Vec<f64> = output.stdout.split_whitespace().map(|text| text.parse().expect("a time")).collect();
    let mut times = Vec::from_iter(seconds.chunks(2).map(|pair| Duration::from_secs_f64(pair[1] - pair[0])));
    times.sort();
    times[ROUNDS / 2]
}
