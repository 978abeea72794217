//! Tests that only a command or a schedule repeats a run whose policy forbids restarts.

use std::sync::Arc;
use std::time::Duration;

use skep_model::node::testing;
use skep_model::schedule::{RunState, Schedule};
use skep_model::task::{RestartCondition, RestartPolicy};
use skep_model::{Availability, NodeId, NodeState, ObjectKey, ServiceMode, ServiceSpec, Task, TaskState};
use skep_tables::{Action, Transaction};

use super::{World, replicated};
use crate::problems;
use crate::services::service_state;

const MINUTE: Duration = Duration::from_secs(60);
const JOB: ServiceMode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };

/// Returns a cluster of two nodes in which the only task of a service runs on node 1.
fn started(mode: ServiceMode, schedule: Option<Schedule>) -> World {
    let mut spec = ServiceSpec { mode, schedule, ..replicated(1) };
    let policy = RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() };
    Arc::make_mut(&mut spec.task_template).restart_policy = Some(policy);
    let mut world = World::new(1, spec);
    while world.created_tasks() == 0 {
        world.pass(MINUTE);
    }
    world.write(vec![Action::Create(testing::node(2).into())]);
    world
}

fn lose_first_node(world: &mut World) {
    let now = world.now;
    world.node(1, |node| (node.status.state, node.status.since) = (NodeState::Down, now));
    world.pass(MINUTE);
}

fn remedy(world: &World) -> String {
    format!("{:?}", problems::of_service(&world.tables, world.service(), world.now)[0].remedy)
}

fn start(world: &mut World) {
    let mut transaction = Transaction::new(world.now);
    service_state::start(&world.tables, &mut transaction, world.service().id, world.service().meta.version).unwrap();
    world.write(transaction.actions);
    world.pass(MINUTE);
}

#[test]
fn run_on_a_lost_node_goes_on_when_the_node_returns() {
    for mode in [ServiceMode::Replicated { replicas: 1 }, JOB] {
        let mut world = started(mode, None);
        lose_first_node(&mut world);
        assert!(remedy(&world).contains("skep restart web"));

        world.node(1, |node| node.status.state = NodeState::Ready);
        world.pass(MINUTE);
        assert_eq!((world.created_tasks(), world.running().as_str()), (1, "n1:1"), "{mode:?}");
        assert_eq!(problems::of_service(&world.tables, world.service(), world.now), []);
    }
}

#[test]
fn start_or_drain_orders_a_new_run() {
    let drain = |world: &mut World| {
        world.node(1, |node| node.spec.availability = Availability::Drain);
        world.pass(MINUTE);
    };
    for mode in [ServiceMode::Replicated { replicas: 1 }, JOB] {
        for order in [start, drain] {
            let mut world = started(mode, None);
            lose_first_node(&mut world);
            order(&mut world);
            assert_eq!(world.running(), "n2:1", "{mode:?}");
        }
    }
}

#[test]
fn removal_of_the_node_repeats_nothing() {
    let mut world = started(JOB, None);
    lose_first_node(&mut world);
    let node = world.tables.nodes.get(NodeId::from_u128(1)).unwrap();
    world.write(vec![Action::Delete(ObjectKey::Node(node.id), node.meta.version)]);
    world.pass(MINUTE);
    assert_eq!(world.created_tasks(), 1);
    assert!(remedy(&world).contains("skep restart web"));

    start(&mut world);
    assert_eq!(world.running(), "n2:1");
}

#[test]
fn finished_run_of_a_global_service_is_not_repeated_after_an_outage() {
    let mut world = started(ServiceMode::Global, None);
    world.outcome = |_| TaskState::Complete;
    world.pass(MINUTE);
    lose_first_node(&mut world);
    world.node(1, |node| node.status.state = NodeState::Ready);
    world.pass(MINUTE);
    assert_eq!(world.created_tasks(), 2);
}

#[test]
fn next_tick_of_a_schedule_gives_a_lost_run_up() {
    let mut world = started(JOB, Some(Schedule { cron: "*/10 * * * *".into(), ..Schedule::default() }));
    lose_first_node(&mut world);
    assert_eq!(world.created_tasks(), 1);
    assert!(remedy(&world).contains("skep service trigger web"));

    world.pass(10 * MINUTE);
    let runs = Vec::from_iter(world.service().schedule_status.runs.iter().map(|run| run.state));
    assert_eq!(runs, [RunState::Failed, RunState::Active]);
    assert!(world.service().schedule_status.runs[0].is_lost);
    assert_eq!(Vec::from_iter(world.live_tasks().map(|task: &Task| task.node_id)), [Some(NodeId::from_u128(2))]);
}
