//! Tests the response to a node that gets no answer through its tunnels.

use skep_model::NodeId;
use skep_model::condition::{Condition, ConditionKind, Taints};

use super::*;
use crate::nodes::taints;

/// Deploys services on three nodes, and returns the taints of node 1 after it has reported silent peers.
fn taints_with(specs: Vec<ServiceSpec>) -> Taints {
    let mut world = cluster();
    world.write(vec![Action::Create(skep_model::node::testing::node(3).into())]);
    up(&mut world, specs);
    let condition = Condition { peers: [2, 3].map(NodeId::from_u128).into(), ..Condition::default() };
    world.node(1, |node| node.description.conditions = [(ConditionKind::Tunnels, condition)].into());
    for _ in 0..6 {
        world.pass(Duration::from_secs(10));
        world.write(taints::plan(&world.tables, world.now).actions);
    }
    world.tables.nodes.get(NodeId::from_u128(1)).unwrap().taints.clone()
}

#[test]
fn silence_of_idle_nodes_is_no_fault() {
    assert_eq!(taints_with(vec![service("worker", "1")]), Taints::default());
}

#[test]
fn node_stays_in_service_if_it_could_not_notice_its_recovery() {
    let found = taints_with(vec![ServiceSpec { mode: ServiceMode::Global, ..service("worker", "1") }]);
    assert!(found.is_last_resort && !found.is_out_of_service, "{found:?}");
}

#[test]
fn node_with_a_proxy_is_taken_out_of_service_unless_its_task_cannot_move() {
    let mut web = written("site", "1", "a.test:80");
    assert!(taints_with(vec![web.clone()]).is_out_of_service);

    Arc::make_mut(&mut web.task_template).placement.constraints.push("node.hostname==n1".into());
    let found = taints_with(vec![web]);
    assert!(found.is_last_resort && !found.is_out_of_service && !found.gets_no_visitors, "{found:?}");
}

#[test]
fn node_without_a_task_of_the_site_loses_its_visitors() {
    let mut specs = vec![written("site", "1", "a.test:80"), service("stats", "1")];
    for (spec, constraint) in specs.iter_mut().zip(["node.hostname!=n1", "node.hostname==n1"]) {
        Arc::make_mut(&mut spec.task_template).placement.constraints.push(constraint.into());
    }
    let found = taints_with(specs);
    assert!(found.gets_no_visitors && !found.kept_tasks.is_empty(), "{found:?}");
}
