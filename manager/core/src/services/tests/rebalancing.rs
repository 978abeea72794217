//! Tests which tasks rebalancing moves, and how.

use std::sync::Arc;
use std::time::Duration;

use skep_model::container::Mount;
use skep_model::node::testing;
use skep_model::service::{FailureAction, UpdateConfig, UpdateOrder};
use skep_model::units::Nanos;
use skep_model::{Node, ServiceSpec, TaskState};
use skep_tables::Action;

use super::{World, replicated, with_update};
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use skep_orchestrator::rebalance::{describe, moves, plan_automatic, staying_services};

const MINUTE: Duration = Duration::from_secs(60);

/// Executes a command, and lets a minute pass.
fn execute(world: &mut World, command: Command) {
    let (transaction, _) = change(
        &world.tables,
        &Quorum::default(),
        RequestId::random(),
        skep_model::user::Principal::Root,
        command,
        world.now,
    )
    .unwrap();
    world.write(transaction.actions);
    world.pass(MINUTE);
}

fn create(world: &mut World, name: &str, mounts: Vec<Mount>) {
    let mut spec = ServiceSpec { name: name.into(), ..replicated(1) };
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    (container.image, container.mounts) = ("app".into(), mounts);
    execute(world, Command::CreateService { application: None, spec });
}

fn add_node(world: &mut World, number: u128) {
    let mut node: Node = testing::node(number);
    node.status.since = world.now;
    world.write(vec![Action::Create(node.into())]);
}

#[test]
fn fewest_tasks_move_to_a_new_node() {
    let mut world = World::new(2, replicated(6));
    world.settle();
    add_node(&mut world, 3);
    assert_eq!(moves(&world.tables).len(), 2);
    execute(&mut world, Command::Rebalance);
    assert_eq!(world.running(), "n1:2 n2:2 n3:2");
    assert_eq!(world.created_tasks(), 6 + 2);
    assert!(moves(&world.tables).is_empty() && world.service().moving.is_empty());
}

#[test]
fn single_tasks_are_balanced_unless_they_have_volumes() {
    let mut world = World::new(1, replicated(0));
    for name in ["db1", "db2", "db3", "db4"] {
        create(&mut world, name, vec![Mount { source: name.into(), target: "/data".into(), ..Mount::default() }]);
    }
    ["a", "b"].into_iter().for_each(|name| create(&mut world, name, Vec::new()));
    add_node(&mut world, 2);
    assert!(moves(&world.tables).iter().all(|planned| planned.interrupts));
    assert_eq!(
        staying_services(&world.tables),
        [("with volumes or bind mounts", ["db1", "db2", "db3", "db4"].into())].into()
    );
    execute(&mut world, Command::Rebalance);
    assert_eq!(world.running(), "n1:4 n2:2");
}

#[test]
fn failed_move_does_not_roll_the_service_back() {
    let config =
        UpdateConfig { failure_action: FailureAction::Rollback, order: UpdateOrder::StopFirst, ..UpdateConfig::ABSENT };
    let mut world = World::new(1, with_update(4, config));
    world.settle();
    world.update(|task| task.force_update = 7);
    world.pass(MINUTE);
    add_node(&mut world, 2);
    world.outcome =
        |task| if task.node_id == Some(testing::node(2).id) { TaskState::Failed } else { TaskState::Running };
    execute(&mut world, Command::Rebalance);
    let service = world.service();
    assert_eq!(service.spec.task_template.force_update, 7);
    assert_eq!(service.update_status.as_ref().unwrap().blocker, Some(skep_model::service::UpdateBlocker::FailedMoves));
}

#[test]
fn automatic_moves_wait_for_stable_nodes_and_interrupt_no_service() {
    let mut world = World::new(1, replicated(4));
    let mut cluster = skep_model::fixtures::cluster();
    cluster.spec.orchestration.auto_rebalance = Some(Nanos::from_secs(300));
    world.write(vec![Action::Create(cluster.into())]);
    ["a", "b", "c"].into_iter().for_each(|name| create(&mut world, name, Vec::new()));
    // The service was stopped during an earlier move, and started again.
    world.change(|service| service.moving = [skep_model::TaskId::from_u128(0)].into());

    // Nothing moves until the new node has been up for five minutes.
    add_node(&mut world, 2);
    world.pass(4 * MINUTE);
    assert!(plan_automatic(&world.tables, world.now).is_empty());
    world.pass(MINUTE);
    assert_eq!(describe(world.tables.services.iter()), None);
    world.write(plan_automatic(&world.tables, world.now).actions);
    assert!(describe(world.tables.services.iter()).is_some_and(|note| note.contains(&world.service().spec.name)));

    // Only replicas of `web` move. `a`, `b` and `c` have one task each, which a move would interrupt.
    world.pass(10 * MINUTE);
    assert_eq!(describe(world.tables.services.iter()), None);
    assert_eq!(world.running(), "n1:5 n2:2");
    assert!(plan_automatic(&world.tables, world.now).is_empty());
}
