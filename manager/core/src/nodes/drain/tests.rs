//! Drains the first node of a cluster with simulated workers. The tests control the time.

use std::time::Duration;

use skep_model::ServiceSpec;
use skep_model::service::{UpdateConfig, UpdateOrder, UpdateState};
use skep_model::task::StartSign;
use skep_model::units::Nanos;
use skep_model::user::Principal;

use super::*;
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use crate::services::tests::{World, replicated};

const NODE: NodeId = NodeId::from_u128(1);
const FORCED: DrainOptions = DrainOptions { force: true, ..DrainOptions::DEFAULT };

fn web(replicas: u64, order: UpdateOrder) -> ServiceSpec {
    ServiceSpec { update_config: Some(UpdateConfig { order, ..UpdateConfig::ABSENT }), ..replicated(replicas) }
}

/// Returns a cluster in which the service runs on the first node, and the second node is empty.
fn cluster(spec: ServiceSpec) -> World {
    let mut world = World::new(2, spec);
    world.node(2, |node| node.spec.availability = Availability::Pause);
    world.pass(Duration::from_secs(60));
    world.node(2, |node| node.spec.availability = Availability::Active);
    world.settle();
    world
}

fn node(world: &World) -> &Node {
    world.tables.nodes.get(NODE).unwrap()
}

fn execute(world: &mut World, command: Command) -> Result<(), String> {
    let changed = change(&world.tables, &Quorum::default(), RequestId::random(), Principal::Root, command, world.now);
    world.write(changed.map_err(|error| error.message)?.0.actions);
    Ok(())
}

fn drain(options: DrainOptions) -> Command {
    Command::DrainNode { id: NODE, options }
}

fn removal() -> Command {
    Command::StartNodeRemoval {
        id: NODE,
        force: false,
        timeout: DrainOptions::DEFAULT.timeout,
        requested_on: NodeId::from_u128(2),
        move_volumes: false,
        protects_data: false,
    }
}

fn drain_of_docker(world: &World) -> Command {
    let mut spec = node(world).spec.clone();
    spec.availability = Availability::Drain;
    Command::UpdateNode { id: NODE, version: node(world).meta.version, spec }
}

/// Runs the leader until the drain has ended. Workers only report if `has_workers`. Returns the lowest number of
/// tasks of `web` that have served at any moment.
fn finish(world: &mut World, has_workers: bool) -> usize {
    let mut serving_min = usize::MAX;
    for _ in 0..2000 {
        world.write(plan(&world.tables, world.now).0.actions);
        let planned = world.planner.plan_and_verify(&world.tables, world.now, &mut || {
            world.next_task += 1;
            skep_model::TaskId::from_u128(world.next_task)
        });
        world.write(planned.transaction.actions);
        let serving = world.tables.tasks_of_service(world.service().id).filter(|task| runs(task));
        serving_min = serving_min.min(serving.count());
        if node(world).drain().is_none() {
            return serving_min;
        }
        if has_workers {
            world.work();
        }
        world.now = world.now.plus(Duration::from_secs(1));
    }
    panic!("the drain does not end: {:#?}", node(world).drain());
}

fn failure(world: &World) -> &str {
    match &node(world).evacuation {
        Some(Evacuation::Failed(reason)) => reason,
        other => panic!("the drain has not failed: {other:?}"),
    }
}

fn fail_on_second_node(world: &mut World) {
    world.outcome = |task| if task.node_id == Some(NODE) { TaskState::Running } else { TaskState::Failed };
}

#[test]
fn every_kind_of_drain_keeps_to_the_update_order() {
    for (order, serving) in [(UpdateOrder::StartFirst, 3), (UpdateOrder::StopFirst, 2)] {
        for command in
            [drain(DrainOptions::DEFAULT), drain(FORCED), removal(), drain_of_docker(&cluster(web(3, order)))]
        {
            let mut world = cluster(web(3, order));
            execute(&mut world, command.clone()).unwrap();
            assert_eq!(finish(&mut world, true), serving, "{order:?} {command:?}");
            assert_eq!(world.running(), "n2:3");
            assert!(node(&world).is_drained() && node(&world).evacuation.is_none());
        }
    }
}

#[test]
fn node_keeps_its_tasks_if_their_replacements_fail() {
    for command in [drain(DrainOptions::DEFAULT), removal()] {
        let mut world = cluster(web(3, UpdateOrder::StopFirst));
        fail_on_second_node(&mut world);
        execute(&mut world, command).unwrap();
        assert_eq!(finish(&mut world, true), 2);
        assert!(failure(&world).contains("the tasks of web fail on the other nodes"), "{}", failure(&world));
        assert!(node(&world).accepts_tasks());
        assert!(!matches!(node(&world).removal, Some(NodeRemoval::InProgress(_))));

        world.pass(Duration::from_secs(20));
        assert_eq!(world.running(), "n1:3", "the stopped task returns");
    }
}

#[test]
fn failures_from_before_the_clock_was_set_back_do_not_fail_a_drain() {
    let mut world = cluster(web(3, UpdateOrder::StartFirst));
    let start = world.now;
    world.pass(Duration::from_secs(1800));
    fail_on_second_node(&mut world);
    execute(&mut world, drain(DrainOptions::DEFAULT)).unwrap();
    finish(&mut world, true);

    world.outcome = |_| TaskState::Running;
    world.now = start;
    execute(&mut world, drain(DrainOptions::DEFAULT)).unwrap();
    finish(&mut world, true);
    assert!(node(&world).is_drained(), "{}", failure(&world));
}

#[test]
fn forced_drain_stops_the_tasks_but_does_not_succeed_if_their_replacements_fail() {
    let mut world = cluster(web(1, UpdateOrder::StartFirst));
    fail_on_second_node(&mut world);
    execute(&mut world, drain(FORCED)).unwrap();
    finish(&mut world, true);
    assert!(node(&world).is_drained() && failure(&world).contains("on the other nodes"));
}

#[test]
fn forced_drain_moves_the_other_services_although_one_fails() {
    let mut world = cluster(web(12, UpdateOrder::StartFirst));
    world.node(2, |node| node.spec.availability = Availability::Pause);
    let mut spec = ServiceSpec { name: "mailer".into(), ..replicated(1) };
    Arc::make_mut(&mut spec.task_template).container.image = "mailer".into();
    execute(&mut world, Command::CreateService { application: None, spec }).unwrap();
    world.pass(Duration::from_secs(60));
    world.node(2, |node| node.spec.availability = Availability::Active);
    world.outcome = |task| match task.service_name.as_str() {
        "mailer" if task.node_id != Some(NODE) => TaskState::Failed,
        _ => TaskState::Running,
    };

    execute(&mut world, drain(FORCED)).unwrap();
    assert_eq!(finish(&mut world, true), 12);
    assert!(failure(&world).contains("mailer"), "{}", failure(&world));
}

#[test]
fn next_task_only_stops_when_the_last_replacement_listens() {
    let mut world = World::new(2, web(2, UpdateOrder::StopFirst));
    world.on_start = |task| {
        task.status.start_sign = Some(StartSign::Process);
        task.status.listening_ports.extend((task.node_id == Some(NODE)).then_some(80));
    };
    world.node(2, |node| node.spec.availability = Availability::Pause);
    world.settle();
    world.node(2, |node| node.spec.availability = Availability::Active);

    execute(&mut world, drain(DrainOptions { timeout: Nanos::from_secs(30), ..DrainOptions::DEFAULT })).unwrap();
    finish(&mut world, true);
    assert_eq!(world.running(), "n1:1 n2:1");
}

#[test]
fn tasks_keep_running_until_the_deadline_if_their_replacements_never_get_the_image() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let mut world = cluster(web(2, order));
        let start = world.now;
        execute(&mut world, drain(DrainOptions { timeout: Nanos::from_secs(30), ..DrainOptions::DEFAULT })).unwrap();
        assert_eq!(finish(&mut world, false), 2, "{order:?}");
        assert_eq!(world.now.since(start).as_secs(), 30);
        assert!(failure(&world).contains("the tasks of web have not moved within"), "{}", failure(&world));
        assert!(node(&world).accepts_tasks());
    }
}

#[test]
fn working_tasks_are_not_replaced_by_a_version_whose_update_has_failed() {
    let mut world = cluster(web(3, UpdateOrder::StopFirst));
    world.outcome = |task| if task.spec.container.image == "bad" { TaskState::Failed } else { TaskState::Running };
    world.update(|task| task.container.image = "bad".into());
    world.pass(Duration::from_secs(60));
    assert_eq!((world.update_state(), world.running().as_str()), (Some(UpdateState::Paused), "n1:2"));

    execute(&mut world, drain(DrainOptions::DEFAULT)).unwrap();
    assert_eq!(finish(&mut world, true), 2);
    assert!(failure(&world).contains("skep service rollback web"), "{}", failure(&world));
}

#[test]
fn drain_of_docker_is_not_cancelled_into_an_immediate_stop() {
    let mut world = cluster(web(2, UpdateOrder::StartFirst));
    let command = drain_of_docker(&world);
    execute(&mut world, command).unwrap();
    let id = node(&world).drain().unwrap().id;
    assert!(execute(&mut world, Command::CancelOperation { id }).unwrap_err().contains("skep node activate n1"));

    // The command of Skep takes the drain over, so that its failure stops nothing.
    execute(&mut world, drain(DrainOptions::DEFAULT)).unwrap();
    finish(&mut world, false);
    world.settle();
    assert!(node(&world).accepts_tasks() && failure(&world).contains("have not moved"));
}

#[test]
fn services_that_pause_or_cannot_move_are_named_and_not_awaited() {
    let limited = |constraint: Option<&str>, max_replicas, replicas| {
        let mut spec = web(replicas, UpdateOrder::StartFirst);
        let placement = &mut Arc::make_mut(&mut spec.task_template).placement;
        placement.constraints.extend(constraint.map(str::to_owned));
        placement.max_replicas = max_replicas;
        spec
    };
    for (spec, expected) in [
        (web(1, UpdateOrder::StartFirst), ""),
        (web(2, UpdateOrder::StopFirst), ""),
        (web(1, UpdateOrder::StopFirst), "web pauses, because its task stops before the new one starts"),
        (limited(Some("node.hostname==n1"), 0, 1), "web cannot move, and stops: no suitable node"),
        (limited(None, 1, 2), "web keeps 1 of 2 tasks, because the others cannot move: no suitable node"),
        (limited(None, 2, 3), "web keeps 2 of 3 tasks"),
    ] {
        let mut world = cluster(spec);
        let found = effects(&world.tables, node(&world), false, world.now).concat();
        assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{found}");

        execute(&mut world, drain(DrainOptions::DEFAULT)).unwrap();
        finish(&mut world, true);
        assert!(node(&world).is_drained() && node(&world).evacuation.is_none(), "{expected}");
        assert!(!rebalance::is_moving(world.service()));
    }
}
