//! Measures whole-system performance on simulated hosts.
//!
//! - `bench NAME` runs one benchmark with the binary in `SKEP_BIN`.
//! - `bench`, which `make bench` runs, runs all of them with both builds, and writes `docs/PERFORMANCE.md`. It continues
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

use results::Build::{self, Install, Release};
use skep_chaos_tests::{is_root, program};

const BOTH: &[Build] = &[Release, Install];

/// The table that has the benchmark's figures, its name, its function, and the builds that `make bench` measures.
type Benchmark = (&'static str, &'static str, fn(), &'static [Build]);

const BENCHMARKS: [Benchmark; 30] = [
    ("cluster", "one-node", swarm::one_node, BOTH),
    ("cluster", "leader-killed", swarm::leader_killed, BOTH),
    ("cluster", "leader-cut", swarm::leader_cut, BOTH),
    ("cluster", "leader-stopped", swarm::clean_stop, BOTH),
    ("cluster", "lost-node", swarm::lost_node, BOTH),
    ("cluster", "writes", swarm::writes, BOTH),
    ("cluster", "withdrawal", withdrawal::withdrawal, BOTH),
    ("cluster", "application", application::application, BOTH),
    ("cluster", "image-sharing", image_sharing::image_sharing, &[Release]),
    ("one host", "engine", engine::engine, BOTH),
    ("one host", "pull", engine::pull, BOTH),
    ("networks", "overlay", overlay::overlay, BOTH),
    ("networks", "mesh", mesh::mesh, BOTH),
    ("networks", "proxy", proxy::proxy, BOTH),
    ("networks", "packet-paths", packet_paths::packet_paths, &[]),
    ("volumes", "volumes", volumes::volumes, BOTH),
    ("volumes", "idle-volume", volume_costs::idle_volume, &[Release]),
    ("volumes", "many-files", volume_costs::many_files, &[Release]),
    ("volumes", "database-on-xfs", volume_costs::database_on_xfs, &[Release]),
    ("large clusters", "scale", scale::scale, &[Release]),
    ("large clusters", "stored-tasks", swarm::stored_tasks, &[Release]),
    ("large clusters", "large-mesh", scale::large_mesh, &[Release]),
    ("large clusters", "full-node", scale::full_node, &[Release]),
    ("large clusters", "many-volumes", scale::many_volumes, &[Release]),
    ("large clusters", "rejoin", swarm::rejoin, &[]),
    ("logs", "logs", logs::logs, BOTH),
    ("builds", "pushes", builds::pushes, BOTH),
    ("builds", "busy-build", builds::busy_build, BOTH),
    ("dashboard", "dashboard", dashboard::dashboard, &[Release]),
    ("dashboard", "metrics", dashboard::metrics, &[Release]),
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
    let Some((.., measure, _)) = BENCHMARKS.iter().find(|(_, name, ..)| *name == wanted) else {
        panic!("unknown benchmark: choose one of {:?}", BENCHMARKS.map(|(_, name, ..)| name));
    };
    skep_chaos_tests::poll_quickly();
    println!("\n{wanted}, with {}", program().display());
    measure();
}

fn run_all() {
    fs::create_dir_all(results::directory()).expect("target/ is writable");
    let mut failed = Vec::new();
    for (_, name, _, builds) in BENCHMARKS {
        for &build in builds {
            if !run(name, build) {
                failed.push(format!("{name} ({})", build.profile()));
            }
        }
    }
    assert!(failed.is_empty(), "these benchmarks have failed: {failed:?}. Run the same command again to repeat them");
    pages::write(&BENCHMARKS.map(|(table, name, ..)| (table, name)));
    println!("\nWrote docs/PERFORMANCE.md and docs/performance.svg. Check the sentences next to the tables.");
}

/// Runs a benchmark, unless it has figures that are newer than the binary. Returns whether it has figures now.
fn run(name: &str, build: Build) -> bool {
    let binary = results::repository().join("target").join(build.profile()).join("skep");
    let modified = |path: &std::path::Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    if modified(&build.file(name)) > modified(&binary) {
        return true;
    }
    let unfinished = results::directory().join("unfinished.jsonl");
    fs::write(&unfinished, "").expect("target/ is writable");
    let mut command = Command::new(std::env::current_exe().expect("the path of this program is known"));
    command.arg(name).env("SKEP_BIN", binary).env(results::FILE_VARIABLE, &unfinished);
    if build == Install {
        command.env(daemon::ONLY_SKEP_VARIABLE, "1");
    }
    command.status().is_ok_and(|status| status.success()) && fs::rename(unfinished, build.file(name)).is_ok()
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
