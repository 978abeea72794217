//! Measures whole-system performance on simulated hosts.
//!
//! - `bench NAME` runs one benchmark with the binary in `SKEP_BIN`.
//! - `bench`, which `make bench` runs, runs all of them, and writes `docs/PERFORMANCE.md`. It continues
//!   where an interrupted run has stopped.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

mod application;
mod builds;
mod commands;
mod daemon;
mod dashboard;
mod engine;
mod hollow;
mod image_sharing;
mod logs;
mod mesh;
mod overlay;
mod packet_paths;
mod pages;
mod proxy;
mod rehearsal;
mod results;
mod scale;
mod stores;
mod swarm;
mod volume_costs;
mod volumes;
mod withdrawal;
mod writes;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use skep_chaos_tests::{is_root, program};

/// The table that has the benchmark's figures, its name, and its function.
type Benchmark = (&'static str, &'static str, fn());

/// The benchmarks that have no figures in a table, and only run when they are named.
const ON_REQUEST: [&str; 4] = ["commands", "packet-paths", "rehearsal", "rejoin"];

/// The benchmarks whose figures depend on the version of cgroups. They use v2, as most hosts do.
const WITH_CGROUP_V2: [&str; 3] = ["full-node", "health-checks", "scale-up"];

const SNAPSHOT_VARIABLE: &str = "SKEP_SNAPSHOT_INTERVAL";

const BENCHMARKS: [Benchmark; 37] = [
    ("cluster", "one-node", swarm::one_node),
    ("cluster", "scale-up", swarm::scale_up),
    ("cluster", "busy-stop", swarm::busy_stop),
    ("cluster", "leader-killed", swarm::leader_killed),
    ("cluster", "leader-cut", swarm::leader_cut),
    ("cluster", "leader-stopped", swarm::clean_stop),
    ("cluster", "lost-node", swarm::lost_node),
    ("cluster", "writes", writes::writes),
    ("cluster", "slow-writes", writes::slow_writes),
    ("cluster", "rolling-update", swarm::rolling_update),
    ("cluster", "withdrawal", withdrawal::withdrawal),
    ("cluster", "application", application::application),
    ("cluster", "commands", commands::commands),
    ("cluster", "image-sharing", image_sharing::image_sharing),
    ("one host", "engine", engine::engine),
    ("one host", "health-checks", engine::health_checks),
    ("one host", "pull", engine::pull),
    ("networks", "overlay", overlay::overlay),
    ("networks", "mesh", mesh::mesh),
    ("networks", "proxy", proxy::proxy),
    ("networks", "packet-paths", packet_paths::packet_paths),
    ("volumes", "volumes", volumes::volumes),
    ("volumes", "idle-volume", volume_costs::idle_volume),
    ("volumes", "many-files", volume_costs::many_files),
    ("volumes", "database-on-xfs", volume_costs::database_on_xfs),
    ("volumes", "rehearsal", rehearsal::rehearsal),
    ("large clusters", "scale", scale::scale),
    ("large clusters", "stored-tasks", swarm::stored_tasks),
    ("large clusters", "large-mesh", scale::large_mesh),
    ("large clusters", "full-node", scale::full_node),
    ("large clusters", "many-volumes", scale::many_volumes),
    ("large clusters", "rejoin", swarm::rejoin),
    ("logs", "logs", logs::logs),
    ("builds", "pushes", builds::pushes),
    ("builds", "busy-build", builds::busy_build),
    ("dashboard", "dashboard", dashboard::dashboard),
    ("dashboard", "metrics", dashboard::metrics),
];

fn main() {
    assert!(is_root(), "the benchmark creates namespaces and containers and needs root");
    if std::env::var_os("RUST_BACKTRACE").is_some() || std::env::var_os(SNAPSHOT_VARIABLE).is_none() {
        let mut command = Command::new(std::env::current_exe().expect("the path of this program is known"));
        // With this variable, the first error that a process handles sorts all unwind tables, which takes up to 0.5 s.
        command.env_remove("RUST_BACKTRACE");
        // The hosts of the tests take a snapshot every 200 writes. This is the daemon's own default.
        command.env(SNAPSHOT_VARIABLE, "10000");
        let error = command.args(std::env::args_os().skip(1)).exec();
        panic!("cannot run the benchmark again: {error}");
    }
    let Some(wanted) = std::env::args().nth(1) else { return run_all() };
    let Some((.., measure)) = BENCHMARKS.iter().find(|(_, name, ..)| *name == wanted) else {
        panic!("unknown benchmark: choose one of {:?}", BENCHMARKS.map(|(_, name, ..)| name));
    };
    if WITH_CGROUP_V2.contains(&wanted.as_str()) && !Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        panic!("cannot mount cgroup v2: {}", run_again_with_cgroup_v2());
    }
    skep_chaos_tests::poll_quickly();
    println!("\n{wanted}, with {}", program().display());
    measure();
}

/// Replaces this process by the same benchmark, in a mount namespace that only has cgroup v2. The controllers stay with
/// the host's v1, so containers get no limits. Only returns on failure.
fn run_again_with_cgroup_v2() -> std::io::Error {
    let script = "umount --recursive /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec \"$@\"";
    let this = std::env::current_exe().expect("the path of this program is known");
    Command::new("unshare")
        .args(["--mount", "sh", "-c", script, "sh"])
        .arg(this)
        .args(std::env::args_os().skip(1))
        .exec()
}

fn run_all() {
    fs::create_dir_all(results::directory()).expect("target/ is writable");
    let mut failed = Vec::new();
    for (_, name, _) in BENCHMARKS {
        if !ON_REQUEST.contains(&name) && !run(name) {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "these benchmarks have failed: {failed:?}. Run the same command again to repeat them");
    pages::write(&BENCHMARKS.map(|(table, name, ..)| (table, name)));
    println!("\nWrote docs/PERFORMANCE.md and docs/performance.svg. Check the sentences next to the tables.");
}

/// Runs a benchmark, unless it has figures that are newer than the binary. Returns whether it has figures now.
fn run(name: &str) -> bool {
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    if modified(&results::file(name)) > modified(&program()) {
        return true;
    }
    let unfinished = results::directory().join("unfinished.jsonl");
    fs::write(&unfinished, "").expect("target/ is writable");
    let mut command = Command::new(std::env::current_exe().expect("the path of this program is known"));
    command.arg(name).env(results::FILE_VARIABLE, &unfinished);
    command.status().is_ok_and(|status| status.success()) && fs::rename(unfinished, results::file(name)).is_ok()
}

/// Prints times that the tables do not show.
fn report(name: &str, mut times: Vec<Duration>) {
    times.sort();
    let at = |share: f64| {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            clippy::cast_precision_loss,
            reason = "an index"
        )]
        let index = ((times.len() - 1) as f64 * share).round() as usize;
        times[index].as_secs_f64()
    };
    println!("{name:<58} median {:.3} s, worst {:.3} s of {}", at(0.5), at(1.0), times.len());
}

/// Formats the resident (RSS) and proportional (PSS) memory of processes.
fn memory(pids: &[String]) -> String {
    let megabytes = |field| kilobytes(pids, field) / 1000.0;
    format!("{:.1} MB resident, {:.1} MB proportional", megabytes("Rss:"), megabytes("Pss:"))
}

/// Returns the sum of a field of `/proc/PID/smaps_rollup` over all `pids`, in kB.
fn kilobytes(pids: &[String], field: &str) -> f64 {
    let field_of = |pid: &String| {
        let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default();
        line.split_whitespace().next().and_then(|kb| kb.parse::<f64>().ok()).unwrap_or(0.0)
    };
    pids.iter().map(field_of).sum()
}

/// Returns the user and system time of a process (proc_pid_stat(5)).
fn cpu_seconds(pid: &str) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    stat.split(' ').skip(13).take(2).map(|field| field.parse::<f64>().expect("a number")).sum::<f64>() / 100.0
}
