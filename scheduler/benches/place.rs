//! Measures the scheduler with the cluster sizes of SwarmKit's own benchmark. With
//! `SKEP_BENCH_TINY=1`, runs each case once with little input, as a test of the benchmark itself.

#![allow(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_model::node::testing;
use skep_model::task::TaskSpec;
use skep_model::{ServiceId, TaskId};
use skep_scheduler::{ClusterView, Group, TaskRequirements, place};

fn cluster(nodes: u128, labels: bool) -> ClusterView {
    let mut view = ClusterView::default();
    for number in 1..=nodes {
        let mut node = testing::node(number);
        if labels {
            node.spec.labels.insert("even".into(), (number % 2 == 0).to_string());
        }
        view.set_node(Arc::new(node));
    }
    view
}

/// Returns `tasks` tasks, evenly divided among `services` services.
fn groups(tasks: u128, services: u128, constraint: Option<&str>) -> Vec<Group> {
    let mut spec = TaskSpec::default();
    spec.placement.constraints.extend(constraint.map(str::to_owned));
    let spec = Arc::new(spec);
    (0..services)
        .map(|service| Group {
            requirements: TaskRequirements {
                service: ServiceId::from_u128(service),
                owner: skep_model::Owner::Cluster,
                spec: spec.clone(),
                ports: vec![],
                assigned: vec![],
            },
            tasks: (0..tasks / services).map(|n| TaskId::from_u128(service << 64 | n)).collect(),
            avoided: BTreeSet::new(),
        })
        .collect()
}

fn measure(name: &str, view: &ClusterView, groups: &[Group], rounds: usize) {
    let mut times: Vec<Duration> = (0..rounds)
        .map(|_| {
            let mut view = view.clone();
            let start = Instant::now();
            let plan = place(&mut view, groups);
            let took = start.elapsed();
            assert!(plan.unplaced.is_empty(), "every task is placed");
            took
        })
        .collect();
    times.sort();
    println!("{name:<58} {:>9.1} ms (median of {rounds})", times[rounds / 2].as_secs_f64() * 1e3);
}

fn main() {
    // Test runners start each binary with `--list` to find its tests.
    if std::env::args().any(|argument| argument == "--list") {
        return;
    }
    let tiny = std::env::var_os("SKEP_BENCH_TINY").is_some();
    let (scale, rounds) = if tiny { (1000, 1) } else { (1, 5) };
    let even = Some("node.labels.even==true");
    for (nodes, tasks, services, constraint) in [
        (1_000, 100_000, 1, None),
        (1_000, 100_000, 1_000, None),
        (1_000, 100_000, 100_000, None),
        (5_000, 100_000, 1, even),
        (5_000, 100_000, 1_000, even),
        (100_000, 100_000, 1, None),
        (100_000, 1_000_000, 1, None),
        (100_000, 1_000_000, 10_000, None),
    ] {
        let nodes = nodes / scale;
        let tasks = tasks / scale;
        let services = (services / scale).max(1);
        let name = format!(
            "{nodes} nodes, {tasks} tasks of {services} services{}",
            if constraint.is_some() { ", constraint" } else { "" }
        );
        measure(&name, &cluster(nodes.max(2), constraint.is_some()), &groups(tasks, services, constraint), rounds);
    }
}
