//! Measures whole-system performance on simulated hosts.
//!
//! - `bench NAME` runs one benchmark with the binary in `SKEP_BIN`.
//! - `bench`, which `make bench` runs, runs all of them, and writes `docs/PERFORMANCE.md`. It continues
//!   where an interrupted run has stopped.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

mod application;
mod builds;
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
mod results;
mod scale;
mod swarm;
mod volume_costs;
mod volumes;
mod withdrawal;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use skep_chaos_tests::{is_root, program};

/// The table that has the benchmark's figures, its name, and its function.
type Benchmark = (&'static str, &'static str, fn());

/// The benchmarks that have no figures in a table, and only run when they are named.
const ON_REQUEST: [&str; 2] = ["packet-paths", "rejoin"];

const BENCHMARKS: [Benchmark; 30] = [
    ("cluster", "one-node", swarm::one_node),
    ("cluster", "leader-killed", swarm::leader_killed),
    ("cluster", "leader-cut", swarm::leader_cut),
    ("cluster", "leader-stopped", swarm::clean_stop),
    ("cluster", "lost-node", swarm::lost_node),
    ("cluster", "writes", swarm::writes),
    ("cluster", "withdrawal", withdrawal::withdrawal),
    ("cluster", "application", application::application),
    ("cluster", "image-sharing", image_sharing::image_sharing),
    ("one host", "engine", engine::engine),
    ("one host", "pull", engine::pull),
    ("networks", "overlay", overlay::overlay),
    ("networks", "mesh", mesh::mesh),
    ("networks", "proxy", proxy::proxy),
    ("networks", "packet-paths", packet_paths::packet_paths),
    ("volumes", "volumes", volumes::volumes),
    ("volumes", "idle-volume", volume_costs::idle_volume),
    ("volumes", "many-files", volume_costs::many_files),
    ("volumes", "database-on-xfs", volume_costs::database_on_xfs),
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
    // With this variable, the first error that a process handles sorts all unwind tables, which takes up to 0.5 s.
    if std::env::var_os("RUST_BACKTRACE").is_some() {
        let mut command = Command::new(std::env::current_exe().expect("the path of this program is known"));
        let error = command.args(std::env::args_os().skip(1)).env_remove("RUST_BACKTRACE").exec();
        panic!("cannot run the benchmark again: {error}");
    }
    let Some(wanted) = std::env::args().nth(1) else { return run_all() };
    let Some((.., measure)) = BENCHMARKS.iter().find(|(_, name, ..)| *name == wanted) else {
        panic!("unknown benchmark: choose one of {:?}", BENCHMARKS.map(|(_, name, ..)| name));
    };
    skep_chaos_tests::poll_quickly();
    println!("\n{wanted}, with {}", program().display());
    measure();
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
    let modified = |path: &std::path::Path| fs::metadata(path).and_then(|file| file.modified()).ok();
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
