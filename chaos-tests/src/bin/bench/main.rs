//! Measures whole-system performance on simulated hosts. `make bench` runs it with the release
//! binary.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

mod application;
mod daemon;
mod dashboard;
mod engine;
mod hollow;
mod image_sharing;
mod mesh;
mod overlay;
mod packet_paths;
mod proxy;
mod scale;
mod swarm;
mod volume_costs;
mod volumes;
mod withdrawal;

use std::time::Duration;

use skep_chaos_tests::{is_root, program};

fn main() {
    assert!(is_root(), "the benchmark creates namespaces and containers and needs root");
    skep_chaos_tests::poll_quickly();
    println!("binary: {}", program().display());
    let benchmarks: [(&str, fn()); 27] = [
        ("one-node", swarm::one_node),
        ("leader-killed", swarm::leader_killed),
        ("leader-cut", swarm::leader_cut),
        ("leader-stopped", swarm::clean_stop),
        ("lost-node", swarm::lost_node),
        ("writes", swarm::writes),
        ("stored-tasks", swarm::stored_tasks),
        ("scale", scale::scale),
        ("large-mesh", scale::large_mesh),
        ("full-node", scale::full_node),
        ("many-volumes", scale::many_volumes),
        ("rejoin", swarm::rejoin),
        ("overlay", overlay::overlay),
        ("packet-paths", packet_paths::packet_paths),
        ("mesh", mesh::mesh),
        ("proxy", proxy::proxy),
        ("withdrawal", withdrawal::withdrawal),
        ("engine", engine::engine),
        ("pull", engine::pull),
        ("image-sharing", image_sharing::image_sharing),
        ("application", application::application),
        ("volumes", volumes::volumes),
        ("idle-volume", volume_costs::idle_volume),
        ("many-files", volume_costs::many_files),
        ("database-on-xfs", volume_costs::database_on_xfs),
        ("dashboard", dashboard::dashboard),
        ("metrics", dashboard::metrics),
    ];
    let only = std::env::args().nth(1);
    let names = benchmarks.map(|(name, _)| name);
    assert!(only.as_deref().is_none_or(|only| names.contains(&only)), "unknown benchmark: choose one of {names:?}");
    for (name, measure) in benchmarks {
        if only.as_deref().is_none_or(|only| only == name) {
            measure();
        }
    }
}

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
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default();
        line.split_whitespace().next().and_then(|kb| kb.parse::<f64>().ok()).unwrap_or(0.0)
    };
    pids.iter().map(field_of).sum()
}

/// Returns the user and system time of a process (proc_pid_stat(5)).
fn cpu_seconds(pid: &str) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    stat.split(' ').skip(13).take(2).map(|field| field.parse::<f64>().expect("a number")).sum::<f64>() / 100.0
}
