//! Runs the orchestrator against a simulated cluster, the [`World`]. The tests control the time, and how tasks end.
//!
//! - `world.settle()` runs the orchestrator and the workers until nothing changes. `world.pass(time)` also lets time
//!   pass.
//! - `world.running()` describes the result: `"n1:2 n2:1"` means two running tasks on node 1 and one on node 2.
//! - `world.outcome` decides what becomes of each running task. By default, it keeps running.
//! - A *version* of the service is a number that replaces all tasks when it changes, like a new image.

mod generic_resources;
mod standbys;
mod updates_without_room;
mod world;

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_model::node::testing;
use skep_model::port::{PortConfig, PublishMode};
use skep_model::service::{EndpointSpec, FailureAction, UpdateConfig, UpdateOrder, UpdateState};
use skep_model::task::{RestartCondition, RestartPolicy};
use skep_model::units::Nanos;
use skep_model::{Availability, NodeId, NodeState, ServiceId, ServiceMode, ServiceSpec, Task, TaskId, TaskState};
use skep_tables::Action;

use super::{Plan, Planner, Rules, plan};

pub(crate) use world::{World, replicated, with_update};

fn new_planner() -> Planner {
    Planner::new(Rules::NONE)
}

fn check_transaction(_: &skep_tables::Tables, _: &skep_tables::Transaction) -> Result<(), String> {
    Ok(())
}

fn global() -> ServiceSpec {
    ServiceSpec { mode: ServiceMode::Global, ..replicated(0) }
}

fn with_restart_policy(mut spec: ServiceSpec, policy: RestartPolicy) -> ServiceSpec {
    Arc::make_mut(&mut spec.task_template).restart_policy = Some(policy);
    spec
}

fn restart_on(condition: RestartCondition) -> RestartPolicy {
    RestartPolicy { condition, ..RestartPolicy::default() }
}

/// The version whose tasks fail under [`fail_if_broken`].
const BROKEN: u64 = 7;

fn fail_if_broken(task: &Task) -> TaskState {
    if task.spec.force_update == BROKEN { TaskState::Failed } else { TaskState::Running }
}

#[test]
fn replicas_are_spread_and_a_second_plan_changes_nothing() {
    let mut world = World::new(3, replicated(6));
    world.settle();
    assert_eq!(world.running(), "n1:2 n2:2 n3:2");

    let again = plan(&world.tables, world.now, &mut || panic!("no new task is necessary"));
    assert!(again.transaction.is_empty());
}

#[test]
fn scaling_down_keeps_the_tasks_spread_and_deletes_the_others() {
    let mut world = World::new(3, replicated(6));
    world.settle();

    world.change(|service| service.spec.mode = ServiceMode::Replicated { replicas: 3 });
    world.settle();
    assert_eq!(world.running(), "n1:1 n2:1 n3:1");

    world.change(|service| service.spec.mode = ServiceMode::Replicated { replicas: 0 });
    world.settle();
    assert!(world.tables.tasks.is_empty());
}

/// Counts instead of measuring the time, which depends on the machine. After an improvement, lower the number.
#[test]
fn plan_for_1000_tasks_allocates_at_most_a_fifth_more_than_it_did() {
    const ALLOCATIONS: u64 = 10_725;
    let world = World::new(100, replicated(1000));
    let mut actions = 0;
    let counted = allocation_counter::measure(|| {
        actions = plan(&world.tables, world.now, &mut TaskId::random).transaction.actions.len();
    });
    assert!(actions >= 1000);
    assert!(counted.count_total <= ALLOCATIONS * 6 / 5, "{} allocations", counted.count_total);
}

#[test]
fn global_service_has_one_task_on_each_available_node() {
    let mut world = World::new(3, global());
    world.settle();
    assert_eq!(world.running(), "n1:1 n2:1 n3:1");
    world.node(2, |node| node.spec.availability = Availability::Drain);
    world.settle();
    assert_eq!(world.running(), "n1:1 n3:1");
    world.node(2, |node| node.spec.availability = Availability::Active);
    world.settle();
    assert_eq!(world.running(), "n1:1 n2:1 n3:1");
}

#[test]
fn global_service_leaves_out_nodes_that_cannot_run_its_image() {
    let platform = |name: &str| skep_model::resources::Platform { os: "linux".into(), architecture: name.into() };
    let mut spec = global();
    Arc::make_mut(&mut spec.task_template).placement.platforms = vec![platform("amd64")];
    let mut world = World::new(2, spec);
    world.node(2, |node| node.description.platform = platform("aarch64"));
    world.settle();
    let live = world.live_tasks().count();
    assert_eq!(world.running(), "n1:1");
    assert_eq!(live, 1);
}

#[test]
fn global_task_of_a_lost_node_is_kept_while_it_matches_its_service() {
    let mut world = World::new(2, global());
    world.settle();
    world.node(2, |node| node.status.state = NodeState::Down);
    world.pass(Duration::from_secs(600));
    assert_eq!(world.running(), "n1:1 n2:1");
    assert_eq!(world.tables.tasks.len(), 2);
    world.update_to_version(1);
    world.pass(Duration::from_secs(60));
    assert_eq!(world.running(), "n1:1");
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn tasks_of_a_lost_node_are_replaced_immediately_and_never_run_twice() {
    let mut world = World::new(2, replicated(4));
    world.settle();
    world.node(2, |node| node.status.state = NodeState::Down);
    world.settle();
    let on_first = world.tables.tasks_of_node(NodeId::from_u128(1)).filter(|task| task.is_runnable()).count();
    assert_eq!(on_first, 4);
    world.node(2, |node| node.status.state = NodeState::Ready);
    world.settle();
    assert_eq!(world.running(), "n1:4", "the returned node stops its old tasks, and no task moves back");
}

#[test]
fn failed_task_is_replaced_after_five_seconds() {
    let mut world = World::new(1, replicated(1));
    world.settle();
    world.fail_running_tasks();

    world.pass(Duration::from_secs(4));
    assert_eq!(world.running(), "");
    world.pass(Duration::from_secs(2));
    assert_eq!(world.running(), "n1:1");
}

#[test]
fn successful_task_is_not_replaced_if_the_policy_is_on_failure() {
    let mut world = World::new(1, with_restart_policy(replicated(1), restart_on(RestartCondition::OnFailure)));
    world.settle();
    world.outcome = |_| TaskState::Complete;
    world.pass(Duration::from_secs(60));
    assert_eq!(world.created_tasks(), 1);
}

#[test]
fn restart_delay_ends_after_the_clock_was_set_back() {
    let mut world = World::new(1, replicated(2));
    world.settle();
    world.fail_running_tasks();

    world.set_clock_back(Duration::from_secs(3600));
    world.pass(Duration::from_secs(6));
    assert_eq!(world.running(), "n1:2");
}

#[test]
fn update_continues_after_the_clock_was_set_back() {
    let config = UpdateConfig { parallelism: 1, delay: Nanos::from_secs(10), ..UpdateConfig::ABSENT };
    let mut world = World::new(1, with_update(2, config));
    world.settle();
    // These failures will seem to be newer than the update, but must not count against it.
    world.fail_running_tasks();
    world.set_clock_back(Duration::from_secs(3600));
    world.pass(Duration::from_secs(6));

    world.update_to_version(1);
    world.settle();
    world.set_clock_back(Duration::from_secs(3600));
    world.pass(Duration::from_secs(30));
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn restarts_slow_down_while_a_task_keeps_failing() {
    let mut world = World::new(1, replicated(1));
    world.outcome = |_| TaskState::Failed;
    world.pass(Duration::from_secs(600));
    let tried = world.created_tasks();
    assert!((8..=40).contains(&tried), "without growing delays, there would be 120 tasks: {tried}");
    assert!(world.tables.tasks.len() <= 6, "history is bounded: {}", world.tables.tasks.len());
}

#[test]
fn restarts_end_after_max_attempts() {
    let policy = RestartPolicy { max_attempts: Some(2), ..RestartPolicy::default() };
    let mut world = World::new(1, with_restart_policy(replicated(1), policy));
    world.outcome = |_| TaskState::Failed;
    world.pass(Duration::from_secs(600));
    assert_eq!(world.created_tasks(), 3, "the first run and two restarts");
}

#[test]
fn update_replaces_tasks_in_batches_and_completes() {
    let config = UpdateConfig { parallelism: 2, delay: Nanos::from_secs(10), ..UpdateConfig::ABSENT };
    let mut world = World::new(3, with_update(6, config));
    world.settle();
    world.update_to_version(1);

    world.settle();
    assert_eq!(world.count_version(1), 2);
    world.pass(Duration::from_secs(11));
    assert_eq!(world.count_version(1), 4);
    world.pass(Duration::from_secs(30));
    assert_eq!((world.count_version(1), world.update_state()), (6, Some(UpdateState::Completed)));
}

#[test]
fn slot_with_two_tasks_keeps_one() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        // The slot has a running task of version 0, and gets a second task. Columns: how that can happen, the version
        // of the service, the version and the state of the second task, and the state of the update.
        for (case, service_version, task_version, task_state, update_state) in [
            ("a leader created the task twice", 0, 0, TaskState::Running, UpdateState::Completed),
            ("a rollback made a prepared task current again", 1, 1, TaskState::Ready, UpdateState::Updating),
            ("two updates followed each other, and the last one paused", 2, 1, TaskState::Running, UpdateState::Paused),
        ] {
            let mut world = World::new(2, with_update(1, UpdateConfig { order, ..UpdateConfig::ABSENT }));
            world.settle();
            let mut task = world.tables.tasks.iter().next().unwrap().as_ref().clone();
            task.id = TaskId::random();
            Arc::make_mut(&mut task.spec).force_update = task_version;
            task.desired_state = task_state;
            task.status.state = task_state;
            world.write(vec![Action::Create(task.into())]);
            world.update_to_version(service_version);
            world.change(|service| service.update_status.as_mut().unwrap().state = update_state);

            world.pass(Duration::from_secs(60));
            let left = world.live_tasks();
            let left: Vec<_> = left.map(|task| (task.spec.force_update, task.status.state)).collect();
            assert_matches!(left[..], [(_, TaskState::Running)], "{order:?}, {case}: {left:?}");
        }
    }
}

#[test]
fn start_first_keeps_the_old_task_until_the_new_one_runs() {
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::ABSENT };
    let mut world = World::new(2, with_update(2, config));
    world.settle();
    world.update_to_version(1);

    // Count the running tasks after each single step. `settle` would hide a short gap.
    let mut least = usize::MAX;
    for _ in 0..40 {
        let Plan { transaction, .. } = plan(&world.tables, world.now, &mut TaskId::random);
        if !transaction.is_empty() {
            world.write(transaction.actions);
        }
        world.work();
        let running = world.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running).count();
        least = least.min(running);
        world.now = world.now.plus(Duration::from_millis(500));
    }
    assert_eq!(least, 2, "never fewer tasks than replicas");
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn update_that_waits_for_a_port_of_the_old_task_continues_as_stop_first() {
    let port = PortConfig { published_port: 8001, publish_mode: PublishMode::Host, ..PortConfig::default() };
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::ABSENT };
    let endpoint_spec = Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() });
    let mut world = World::new(2, ServiceSpec { endpoint_spec, ..with_update(2, config) });
    world.settle();
    world.update_to_version(1);
    world.pass(Duration::from_secs(60));
    assert_eq!(world.running(), "n1:1 n2:1");
    assert_eq!(world.update_state(), Some(UpdateState::Updating));

    // Each node has an old task on the port, so start-first can never finish. The user switches the order.
    world.change(|service| service.spec.update_config.as_mut().unwrap().order = UpdateOrder::StopFirst);
    world.pass(Duration::from_secs(60));
    assert_eq!(world.running(), "n1:1 n2:1");
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn replica_without_a_node_does_not_block_the_update_of_others() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for state in [NodeState::Down, NodeState::Ready] {
            let mut spec = with_update(3, UpdateConfig { order, ..UpdateConfig::ABSENT });
            Arc::make_mut(&mut spec.task_template).placement.max_replicas = 1;
            let mut world = World::new(3, spec);
            world.settle();

            // Each node may have one replica, so the replica of node 3 finds no other node.
            world.node(3, |node| (node.status.state, node.spec.availability) = (state, Availability::Drain));
            world.pass(Duration::from_secs(60));
            assert_eq!(world.running(), "n1:1 n2:1");

            // The update replaces the other two replicas, and then waits.
            world.update_to_version(1);
            world.pass(Duration::from_secs(60));
            let old = world.count_version(0);
            assert_eq!((old, world.update_state()), (0, Some(UpdateState::Updating)), "{order:?} {state:?}");
            let message = &world.service().update_status.as_ref().unwrap().message;
            assert!(message.starts_with("update waits: no suitable node"), "{message}");

            // It completes when node 3 is back.
            world
                .node(3, |node| (node.status.state, node.spec.availability) = (NodeState::Ready, Availability::Active));
            world.pass(Duration::from_secs(60));
            assert_eq!(world.update_state(), Some(UpdateState::Completed), "{order:?} {state:?}");
        }
    }
}

#[test]
fn repeated_update_to_a_failing_version_stops_no_further_tasks() {
    let config = UpdateConfig { delay: Nanos::from_secs(10), ..UpdateConfig::ABSENT };
    let mut world = World::new(3, with_update(3, config));
    world.settle();
    world.outcome = fail_if_broken;
    for _ in 0..4 {
        world.update_to_version(BROKEN);
        world.pass(Duration::from_secs(60));
        let good = world.count_version(0);
        assert_eq!((good, world.update_state()), (2, Some(UpdateState::Paused)));
    }
}

#[test]
fn tasks_that_complete_are_updated_without_failures() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let spec = with_update(2, UpdateConfig { order, ..UpdateConfig::ABSENT });
        let mut world = World::new(2, with_restart_policy(spec, restart_on(RestartCondition::OnFailure)));
        world.settle();
        world.outcome = |_| TaskState::Complete;
        world.update_to_version(1);
        world.pass(Duration::from_secs(60));
        let complete = |task: &&Arc<Task>| task.spec.force_update == 1 && task.status.state == TaskState::Complete;
        let complete = world.tables.tasks.iter().filter(complete).count();
        assert_eq!((complete, world.running().as_str(), world.update_state()), (2, "", Some(UpdateState::Completed)));
    }
}

#[test]
fn constraint_that_no_node_meets_is_rolled_back_without_stopping_a_task() {
    let mut world = World::new(3, with_update(3, UpdateConfig::ABSENT));
    world.settle();
    world.update(|spec| spec.placement.constraints = vec!["node.labels.no == x".into()]);
    world.pass(Duration::from_secs(60));
    assert_eq!(world.tables.tasks.iter().filter(|task| task.is_runnable() && task.running_since.is_some()).count(), 3);
    let now = world.now;
    world.change(|service| super::roll_back(service, service.previous_spec.clone().unwrap(), now, "requested"));
    world.pass(Duration::from_secs(60));
    assert_eq!(
        (world.running().as_str(), world.update_state()),
        ("n1:1 n2:1 n3:1", Some(UpdateState::RollbackCompleted))
    );
}

#[test]
fn failing_update_pauses_continues_or_rolls_back() {
    for (action, want) in [
        (FailureAction::Pause, UpdateState::Paused),
        (FailureAction::Continue, UpdateState::Completed),
        (FailureAction::Rollback, UpdateState::RollbackCompleted),
    ] {
        let config = UpdateConfig { failure_action: action, ..UpdateConfig::ABSENT };
        let mut world = World::new(2, with_update(3, config));
        world.settle();
        world.outcome = fail_if_broken;
        world.update_to_version(BROKEN);
        world.pass(Duration::from_secs(60));
        assert_eq!(world.update_state(), Some(want), "{action:?}");
        if action == FailureAction::Rollback {
            assert_eq!(world.service().spec.task_template.force_update, 0);
            let running = world.live_tasks().count();
            assert_eq!(running, 3);
        }
    }
}

#[test]
fn rollback_restores_a_port_unless_another_service_uses_it() {
    let published = |number, publish_mode| {
        let port = PortConfig { target_port: 80, published_port: number, publish_mode, ..PortConfig::default() };
        EndpointSpec { ports: vec![port], ..EndpointSpec::default() }
    };
    // Publish the ports in host mode, because the simulated cluster has no ingress network.
    let at = |number| published(number, PublishMode::Host);
    // A failing update changes the port from 8001 to 8002. Meanwhile, another service may take 8001.
    for (taken, want) in [(false, 8001), (true, 8002)] {
        let config = UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::ABSENT };
        let mut world = World::new(2, with_update(2, config));
        world.change(|service| service.spec.endpoint_spec = Some(at(8001)));
        world.settle();
        world.outcome = fail_if_broken;
        world.update_to_version(BROKEN);
        world.change(|service| {
            service.spec.endpoint_spec = Some(at(8002));
            service.endpoint.ports = at(8002).ports;
        });
        if taken {
            let mut other = world.service().clone();
            other.id = ServiceId::from_u128(2);
            other.spec = ServiceSpec { name: "other".into(), ..replicated(0) };
            other.previous_spec = None;
            other.update_status = None;
            other.endpoint.ports = published(8001, PublishMode::Ingress).ports;
            world.write(vec![Action::Create(other.into())]);
        }
        world.pass(Duration::from_secs(60));
        assert_eq!(world.update_state(), Some(UpdateState::RollbackCompleted));
        assert_eq!(world.service().spec.endpoint_spec, Some(at(8001)));
        assert_eq!(world.service().endpoint.ports[0].published_port, want);
    }
}

#[test]
fn removed_service_is_deleted_with_its_last_task() {
    let mut world = World::new(2, replicated(4));
    world.settle();
    world.change(|service| service.removed = true);
    world.settle();
    assert!(world.tables.services.is_empty() && world.tables.tasks.is_empty());
}

#[test]
fn task_history_is_limited_by_the_cluster_setting() {
    let mut world = World::new(1, replicated(1));
    let mut cluster = skep_model::fixtures::cluster();
    cluster.spec.orchestration.task_history_retention_limit = 2;
    world.write(vec![Action::Create(cluster.into())]);
    world.outcome = |_| TaskState::Failed;
    world.pass(Duration::from_secs(120));
    assert!(world.tables.tasks.len() <= 2, "{}", world.tables.tasks.len());
}

/// Counts the tasks of a job: `"2 running, 1 done, 0 failed"`.
fn job_counts(world: &World) -> String {
    let running = world.live_tasks().filter(|task| task.status.state == TaskState::Running).count();
    let done = world.tables.tasks.iter().filter(|task| task.is_done()).count();
    let failed = world.tables.tasks.iter().filter(|task| task.status.state == TaskState::Failed).count();
    format!("{running} running, {done} done, {failed} failed")
}

fn job(max_concurrent: u64, total_completions: u64) -> ServiceSpec {
    ServiceSpec { mode: ServiceMode::ReplicatedJob { max_concurrent, total_completions }, ..replicated(0) }
}

/// Ends one live task in this state.
fn end_one(world: &mut World, state: TaskState) {
    let task = world.tables.tasks.iter().find(|task| task.is_runnable()).unwrap();
    let mut task = (**task).clone();
    task.status.state = state;
    task.status.timestamp = world.now;
    world.write(vec![Action::Update(task.into())]);
    world.settle();
}

#[test]
fn job_runs_with_limited_concurrency_until_enough_tasks_succeed() {
    let mut world = World::new(2, job(2, 5));
    world.settle();
    assert_eq!(job_counts(&world), "2 running, 0 done, 0 failed");
    end_one(&mut world, TaskState::Complete);
    assert_eq!(job_counts(&world), "2 running, 1 done, 0 failed");
    end_one(&mut world, TaskState::Failed);
    assert_eq!(
        job_counts(&world),
        "1 running, 1 done, 1 failed",
        "a failed task is replaced after the delay, and its slot stays reserved"
    );
    world.pass(Duration::from_secs(6));
    assert_eq!(job_counts(&world), "2 running, 1 done, 1 failed");
    world.outcome = |_| TaskState::Complete;
    world.pass(Duration::from_secs(60));
    assert_eq!(job_counts(&world), "0 running, 5 done, 1 failed");
    let again = plan(&world.tables, world.now, &mut || panic!("no new task is necessary"));
    assert!(again.transaction.is_empty());
    let slots: std::collections::BTreeSet<_> =
        world.tables.tasks.iter().filter(|task| task.is_done()).map(|task| task.slot).collect();
    assert_eq!(slots.len(), 5, "each slot is completed once");
}

#[test]
fn update_starts_a_new_run_of_a_job_after_the_old_tasks_ended() {
    let mut world = World::new(1, job(1, 2));
    world.settle();
    end_one(&mut world, TaskState::Complete);
    assert_eq!(job_counts(&world), "1 running, 1 done, 0 failed");
    let now = world.now;
    world.change(|service| service.job_status = service.job_status.map(|status| status.next(now)));
    world.settle();
    let iterations: Vec<_> = world.tables.tasks.iter().map(|task| task.job_iteration).collect();
    assert_eq!(iterations, [Some(1)], "the tasks of the first run are removed");
    assert_eq!(job_counts(&world), "1 running, 0 done, 0 failed");
    world.outcome = |_| TaskState::Complete;
    world.settle();
    assert_eq!(job_counts(&world), "0 running, 2 done, 0 failed");
}

#[test]
fn job_without_restarts_stays_incomplete_after_a_failure() {
    let mut world = World::new(1, with_restart_policy(job(3, 3), restart_on(RestartCondition::None)));
    world.outcome =
        |task| if task.slot == skep_model::task::Slot::Replica(2) { TaskState::Failed } else { TaskState::Complete };
    world.pass(Duration::from_secs(60));
    assert_eq!(job_counts(&world), "0 running, 2 done, 1 failed");
}

#[test]
fn global_job_runs_once_on_each_node_including_new_ones() {
    let mut world = World::new(2, ServiceSpec { mode: ServiceMode::GlobalJob, ..replicated(0) });
    world.outcome = |_| TaskState::Complete;
    world.settle();
    assert_eq!(job_counts(&world), "0 running, 2 done, 0 failed");
    world.write(vec![Action::Create(testing::node(3).into())]);
    world.node(1, |node| node.spec.availability = Availability::Drain);
    world.settle();
    assert_eq!(job_counts(&world), "0 running, 3 done, 0 failed", "completed tasks remain when their node is drained");
    world.node(1, |node| node.spec.availability = Availability::Active);
    world.settle();
    assert_eq!(job_counts(&world), "0 running, 3 done, 0 failed");
    assert_eq!(world.created_tasks(), 3, "completed tasks do not run again");
}

#[test]
fn scaling_during_an_update_stops_no_further_tasks() {
    for state in [UpdateState::Updating, UpdateState::Paused] {
        let config = UpdateConfig { parallelism: 1, delay: Nanos::from_secs(20), ..UpdateConfig::ABSENT };
        let mut world = World::new(3, with_update(6, config));
        world.settle();
        world.update_to_version(1);
        world.settle();
        assert_eq!((world.count_version(0), world.count_version(1)), (5, 1));

        // The seventh replica gets the new version, and the five old tasks stay.
        world.change(|service| {
            service.update_status.as_mut().unwrap().state = state;
            service.spec.mode = ServiceMode::Replicated { replicas: 7 };
        });
        world.settle();
        assert_eq!((world.count_version(0), world.count_version(1)), (5, 2), "{state:?}");
        assert_eq!(world.update_state(), Some(state));
    }
}

#[test]
fn tasks_that_end_before_the_update_continues_count_as_failed() {
    let config = UpdateConfig { delay: Nanos::from_secs(60), ..UpdateConfig::ABSENT };
    let mut world = World::new(2, with_update(3, config));
    world.settle();
    world.update_to_version(1);
    world.pass(Duration::from_secs(20));
    world.outcome = |task| if task.spec.force_update == 1 { TaskState::Failed } else { TaskState::Running };
    world.pass(Duration::from_secs(20));
    assert_eq!(
        world.update_state(),
        Some(UpdateState::Paused),
        "the monitoring period is 5 s, but the update waits for 60 s"
    );
}

#[test]
fn paused_node_keeps_its_global_task_and_gets_no_new_one() {
    let mut world = World::new(3, global());
    world.settle();
    world.node(2, |node| node.spec.availability = Availability::Pause);
    world.update_to_version(1);
    world.pass(Duration::from_secs(60));
    // The version on each node.
    let versions = |world: &World| {
        let live = world.live_tasks();
        live.map(|task| (task.slot, task.spec.force_update))
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect::<Vec<_>>()
    };
    assert_eq!((versions(&world), world.update_state()), (vec![1, 0, 1], Some(UpdateState::Updating)));
    world.node(2, |node| node.spec.availability = Availability::Active);
    world.pass(Duration::from_secs(60));
    assert_eq!((versions(&world), world.update_state()), (vec![1, 1, 1], Some(UpdateState::Completed)));
}

#[test]
fn rejected_task_is_replaced_after_the_delay() {
    let mut world = World::new(1, replicated(1));
    world.settle();
    world.outcome = |_| TaskState::Rejected;
    world.pass(Duration::from_secs(15));
    let tried = world.tables.tasks.len();
    assert!((3..=4).contains(&tried), "expected one task per 5 s, got {tried} in 15 s");
}

#[test]
fn updates_keep_tasks_spread_over_the_nodes() {
    for (order, max_replicas) in [
        (UpdateOrder::StopFirst, 0),
        (UpdateOrder::StartFirst, 0),
        (UpdateOrder::StopFirst, 1),
        (UpdateOrder::StartFirst, 1),
    ] {
        let mut spec = with_update(2, UpdateConfig { order, ..UpdateConfig::ABSENT });
        Arc::make_mut(&mut spec.task_template).placement.max_replicas = max_replicas;
        let mut world = World::new(2, spec);
        world.settle();
        for version in 1..6 {
            world.update_to_version(version);
            world.pass(Duration::from_secs(60));
            assert_eq!(world.update_state(), Some(UpdateState::Completed), "{order:?}, {max_replicas}");
            assert_eq!(world.running(), "n1:1 n2:1", "{order:?}, {max_replicas}, update {version}");
        }
    }
}

#[test]
fn node_that_returns_in_time_keeps_its_tasks() {
    let mut world = World::new(2, replicated(4));
    world.settle();
    let before: Vec<_> = world.tables.tasks.iter().map(|task| task.id).collect();
    // The node keeps its tasks for 10 s. It is down for 4 s, and then for 12 s.
    for (away, is_kept) in [(4, true), (12, false)] {
        let now = world.now;
        world.node(2, |node| {
            node.status.state = NodeState::Down;
            (node.status.since, node.status.keeps_tasks_until) = (now, now.plus(Duration::from_secs(10)));
        });
        world.pass(Duration::from_secs(away));
        world.node(2, |node| node.status.state = NodeState::Ready);
        world.pass(Duration::from_secs(1));
        let live = world.live_tasks().map(|task| task.id);
        assert_eq!(live.eq(before.iter().copied()), is_kept, "after {away} s");
    }
}

/// Returns a cluster whose only task has failed so often that its restart delay is at the maximum. Its next task runs.
fn after_many_failures() -> World {
    let mut world = World::new(1, replicated(1));
    world.outcome = |_| TaskState::Failed;
    world.pass(Duration::from_secs(600));
    world.outcome = |_| TaskState::Running;
    world
}

#[test]
fn long_run_resets_the_restart_delay() {
    let mut world = after_many_failures();
    world.pass(Duration::from_secs(300));
    world.fail_running_tasks();
    world.pass(Duration::from_secs(6));
    assert_eq!(world.running(), "n1:1");
}

#[test]
fn outage_of_the_node_resets_the_restart_delay() {
    let mut world = after_many_failures();
    // The node has just come back.
    let now = world.now;
    world.node(1, |node| node.status.since = now);
    world.pass(Duration::from_secs(6));
    assert_eq!(world.running(), "n1:1");
}

#[test]
fn job_that_has_completed_does_not_run_again_if_the_clock_was_set_back() {
    let mut world = World::new(1, job(1, 1));
    world.settle();
    let mut stopped = Task::clone(world.tables.tasks.iter().next().unwrap());
    stopped.desired_state = TaskState::Shutdown;
    stopped.status.state = TaskState::Shutdown;
    world.write(vec![Action::Update(stopped.into())]);

    // The replacement completes, but has an earlier time than the task that was stopped.
    world.set_clock_back(Duration::from_secs(600));
    world.outcome = |_| TaskState::Complete;
    for _ in 0..3 {
        world.now = world.now.plus(Duration::from_secs(20));
        world.settle();
    }
    assert_eq!(world.tables.tasks.iter().filter(|task| task.is_done()).count(), 1);
}

#[test]
fn task_of_skep_up_stays_on_its_lost_node_until_another_node_may_run_it() {
    let mut spec = replicated(1);
    Arc::make_mut(&mut spec.task_template).placement.constraints = vec!["node.labels.web==yes".into()];
    let label = |node: &mut skep_model::Node| drop(node.spec.labels.insert("web".into(), "yes".into()));
    let mut world = World::new(2, spec);
    world.on_start = |task| task.follows_compose = true;
    world.node(1, label);
    world.settle();
    let runnable = |world: &World| Vec::from_iter(world.live_tasks().map(|task| (task.id, task.node_id)));
    let before = runnable(&world);

    let now = world.now;
    world.node(1, |node| (node.status.state, node.status.since) = (NodeState::Down, now));
    world.pass(Duration::from_secs(60));
    assert_eq!(runnable(&world), before, "node 2 lacks the label");

    world.node(2, label);
    world.pass(Duration::from_secs(60));
    assert_matches!(runnable(&world)[..], [(_, Some(node))] if node == NodeId::from_u128(2));
}
