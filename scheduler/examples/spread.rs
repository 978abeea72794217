//! Places five replicas on two nodes that have room for four.

#![allow(clippy::print_stdout, reason = "the example prints the plan")]

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::node::testing;
use skep_model::resources::Resources;
use skep_model::units::NanoCpus;
use skep_model::{Owner, ServiceId, TaskId, TaskSpec};
use skep_scheduler::{ClusterView, Group, TaskRequirements, place};

fn main() {
    // Each of these nodes has four CPUs.
    let mut view = ClusterView::default();
    view.set_node(Arc::new(testing::node(1)));
    view.set_node(Arc::new(testing::node(2)));

    // Each of the five tasks reserves two CPUs.
    let mut spec = TaskSpec::default();
    spec.resources.reservations = Some(Resources { nano_cpus: NanoCpus(2_000_000_000), ..Resources::default() });
    let requirements = TaskRequirements {
        service: ServiceId::from_u128(1),
        owner: Owner::Cluster,
        spec: Arc::new(spec),
        ports: Vec::new(),
        assigned: Vec::new(),
    };
    let group = Group { requirements, tasks: (1..=5).map(TaskId::from_u128).collect(), avoided: BTreeSet::new() };

    let plan = place(&mut view, &[group]);
    for (task, node) in &plan.placements {
        println!("task {task} runs on node {node}");
    }
    let waiting = &plan.unplaced[0];
    println!("task {} waits: {}", waiting.tasks[0], waiting.reason);

    assert_eq!(plan.placements.len(), 4);
    assert_eq!(waiting.reason, "no suitable node (insufficient resources on 2 nodes)");
}

#[test]
fn example_runs() {
    main();
}
