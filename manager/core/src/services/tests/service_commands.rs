//! Tests stopped services, scheduled jobs and one-off containers, with the commands of clients.

use std::sync::Arc;
use std::time::Duration;

use skep_model::container::Mount;
use skep_model::node::NodeVolume;
use skep_model::one_off::{OneOff, OneOffSpec};
use skep_model::schedule::{RunState, Schedule};
use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::task::{RestartCondition, RestartPolicy};
use skep_model::units::Nanos;
use skep_model::{Availability, ServiceId, ServiceMode, ServiceSpec, Task, TaskState};

use super::World;
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use crate::outcome::{ControlError, Outcome};
use crate::services::service::ServiceChange;

const MINUTE: Duration = Duration::from_secs(60);

fn execute(world: &mut World, command: Command) -> Result<Outcome, ControlError> {
    let (transaction, outcome) = change(
        &world.tables,
        &Quorum::default(),
        RequestId::random(),
        skep_model::user::Principal::Root,
        command,
        world.now,
    )?;
    world.write(transaction.actions);
    world.settle();
    Ok(outcome)
}

fn stop(world: &mut World) {
    let id = world.service().id;
    execute(world, Command::StopService { id }).unwrap();
}

fn start(world: &mut World) {
    let (id, version) = (world.service().id, world.service().meta.version);
    execute(world, Command::StartService { id, version }).unwrap();
}

fn update_image(world: &mut World) {
    let (id, version, mut spec) = (world.service().id, world.service().meta.version, world.service().spec.clone());
    Arc::make_mut(&mut spec.task_template).container.image = "app:2".into();
    execute(world, Command::UpdateService { id, version, change: ServiceChange::Spec(Box::new(spec)) }).unwrap();
}

#[test]
fn change_of_published_ports_is_an_update_and_the_last_port_frees_the_ingress_network() {
    use skep_model::port::PortConfig;
    use skep_model::service::{EndpointSpec, UpdateState};
    let mut world = World::new(1, spec());
    world.write(vec![skep_tables::Action::Create(skep_model::fixtures::cluster().into())]);
    execute(&mut world, Command::CreateNetwork { application: None, spec: skep_model::NetworkSpec::ingress() })
        .unwrap();
    let publish = |world: &mut World, ports: &[u16]| {
        let (id, version, mut spec) = (world.service().id, world.service().meta.version, world.service().spec.clone());
        let port = |&published_port: &u16| PortConfig { target_port: 80, published_port, ..PortConfig::default() };
        spec.endpoint_spec = Some(EndpointSpec { ports: ports.iter().map(port).collect(), ..EndpointSpec::default() });
        execute(world, Command::UpdateService { id, version, change: ServiceChange::Spec(Box::new(spec)) }).unwrap();
        world.pass(MINUTE);
        assert_eq!(world.update_state(), Some(UpdateState::Completed), "{ports:?}");
        world.tables.tasks.iter().find(|task| task.is_runnable()).unwrap().id
    };
    let first = publish(&mut world, &[8080]);
    assert_eq!(publish(&mut world, &[8081]), first, "the task goes on");
    publish(&mut world, &[]);
    let id = world.tables.networks.iter().next().unwrap().id;
    execute(&mut world, Command::RemoveNetwork { id }).unwrap();
}

/// Returns a service whose tasks are not restarted.
fn spec() -> ServiceSpec {
    let mut spec = ServiceSpec { name: "app".into(), ..ServiceSpec::default() };
    let task = Arc::make_mut(&mut spec.task_template);
    task.container.image = "app:1".into();
    task.restart_policy = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    spec
}

/// Returns a cluster with a service whose volume is on node 2.
fn with_volume() -> World {
    let mut spec = spec();
    let mount = Mount { source: "{{.Service.Name}}-data".into(), target: "/data".into(), ..Mount::default() };
    Arc::make_mut(&mut spec.task_template).container.mounts.push(mount);
    let mut world = World::new(3, spec);
    let volume = NodeVolume { name: "app-data".into(), created: world.now, ..NodeVolume::default() };
    world.node(2, |node| node.description.volumes = vec![volume]);
    world.settle();
    world
}

/// Returns a cluster with a job that runs every ten minutes. Its first run is due in 200 s.
fn scheduled(overlap: bool) -> World {
    let schedule = Some(Schedule { cron: "*/10 * * * *".into(), overlap, ..Schedule::default() });
    let mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    let mut world = World::new(1, ServiceSpec { schedule, mode, ..spec() });
    world.settle();
    world
}

fn states(world: &World) -> Vec<RunState> {
    world.service().schedule_status.runs.iter().map(|run| run.state).collect()
}

#[test]
fn stopped_service_stays_stopped_during_an_update_and_returns_to_its_volume() {
    let mut world = with_volume();
    stop(&mut world);
    update_image(&mut world);
    assert_eq!((world.running().as_str(), world.update_state()), ("", None));
    start(&mut world);
    assert_eq!(world.running(), "n2:1");
    assert!(world.tables.tasks.iter().all(|task| task.is_runnable() == (task.spec.container.image == "app:2")));

    world.outcome = |_| TaskState::Failed;
    world.pass(MINUTE);
    world.outcome = |_| TaskState::Running;
    assert_eq!(world.running(), "");
    start(&mut world);
    assert_eq!(world.running(), "n2:1", "the restart policy does not apply to a user's start");
}

#[test]
fn scheduled_job_only_runs_at_its_times_and_keeps_ten_runs() {
    let mut world = scheduled(false);
    world.outcome = |task| if task.job_iteration == Some(2) { TaskState::Failed } else { TaskState::Complete };
    update_image(&mut world);
    assert_eq!(world.tables.tasks.iter().count(), 0);
    world.pass(30 * MINUTE);
    assert_eq!(states(&world), [RunState::Succeeded, RunState::Failed, RunState::Succeeded]);
    world.pass(120 * MINUTE);
    let numbers: Vec<u64> = world.service().schedule_status.runs.iter().map(|run| run.number).collect();
    assert_eq!((numbers, world.tables.tasks.iter().count()), ((6..=15).collect(), 10));
}

#[test]
fn missed_runs_are_made_up_once_unless_the_job_was_stopped() {
    let mut world = scheduled(false);
    world.outcome = |_| TaskState::Complete;
    world.now = world.now.plus(60 * MINUTE);
    world.settle();
    assert_eq!(states(&world), [RunState::Succeeded]);
    stop(&mut world);
    world.pass(60 * MINUTE);
    start(&mut world);
    assert_eq!(states(&world).len(), 1);
    world.pass(10 * MINUTE);
    assert_eq!(states(&world).len(), 2);
}

#[test]
fn job_can_leave_out_the_runs_that_are_missed_or_that_had_to_wait() {
    let mut world = scheduled(false);
    world.change(|service| {
        let schedule = service.spec.schedule.as_mut().unwrap();
        schedule.skips_missed = true;
        schedule.skips_while_busy = true;
        schedule.timeout = Some(Nanos::from_secs(15 * 60));
    });
    world.now = world.now.plus(60 * MINUTE);
    world.settle();
    assert_eq!(states(&world), []);

    // The first run is due in four minutes. It ends at its timeout, five minutes after the second one was due.
    world.pass(21 * MINUTE);
    assert_eq!(states(&world), [RunState::Failed]);
    world.pass(4 * MINUTE);
    assert_eq!(states(&world), [RunState::Failed, RunState::Active]);
}

#[test]
fn job_only_runs_on_its_triggers() {
    use skep_model::schedule::Triggers;
    for (triggers, cron, by_time, by_user) in
        [(Triggers::UsersOnly, "", false, true), (Triggers::TimesOnly, "*/10 * * * *", true, false)]
    {
        let schedule = Some(Schedule { cron: cron.into(), triggers, ..Schedule::default() });
        let mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
        let mut world = World::new(1, ServiceSpec { schedule, mode, ..spec() });
        world.outcome = |_| TaskState::Complete;
        world.settle();
        world.pass(11 * MINUTE);
        assert_eq!(!states(&world).is_empty(), by_time, "{triggers:?}");

        let id = world.service().id;
        let number = world.service().job_status.unwrap().iteration + 1;
        assert_eq!(execute(&mut world, Command::TriggerJob { id, number }).is_ok(), by_user, "{triggers:?}");
        assert_eq!(states(&world), [RunState::Succeeded], "{triggers:?}");
    }
}

#[test]
fn runs_only_overlap_if_the_schedule_allows_it() {
    for (overlap, running) in [(false, "n1:1"), (true, "n1:3")] {
        let mut world = scheduled(overlap);
        world.pass(30 * MINUTE);
        assert_eq!(world.running(), running);
        let (id, number) = (world.service().id, world.service().job_status.unwrap().iteration + 1);
        assert_eq!(execute(&mut world, Command::TriggerJob { id, number }).is_ok(), overlap);
        assert!(execute(&mut world, Command::TriggerJob { id, number }).is_err(), "a command only counts once");
        stop(&mut world);
        assert!(world.running().is_empty() && states(&world).iter().all(|state| *state == RunState::Stopped));
    }
}

#[test]
fn hung_run_is_a_problem_until_a_timeout_ends_it() {
    let mut world = scheduled(false);
    let problems = |world: &World| {
        let found = crate::problems::of_service(&world.tables, world.service(), world.now);
        found.into_iter().map(|problem| problem.to_string()).collect::<Vec<_>>().join("; ")
    };
    world.pass(14 * MINUTE);
    assert_eq!(problems(&world), "");
    world.pass(MINUTE);
    assert_eq!(problems(&world), "job app is overdue: run 1 has not ended after 11 min");

    world.change(|service| service.spec.schedule.as_mut().unwrap().timeout = Some(Nanos::from_secs(120)));
    world.pass(MINUTE);
    assert_eq!(states(&world), [RunState::Failed, RunState::Active]);
    assert_eq!(
        (world.running().as_str(), problems(&world).as_str()),
        ("n1:1", "job app has failed: run 1 was stopped at its timeout")
    );
    world.pass(MINUTE);
    assert_eq!((states(&world), world.running().as_str()), (vec![RunState::Failed; 2], ""));
    world.outcome = |_| TaskState::Complete;
    world.pass(10 * MINUTE);
    assert_eq!((states(&world).pop(), problems(&world).as_str()), (Some(RunState::Succeeded), ""));
}

#[test]
fn replacement_only_waits_for_a_task_on_a_drained_node_if_both_must_not_run_at_once() {
    for (order, desired) in [(UpdateOrder::StartFirst, TaskState::Running), (UpdateOrder::StopFirst, TaskState::Ready)]
    {
        let update_config = Some(UpdateConfig { order, ..UpdateConfig::ABSENT });
        let mut world = World::new(2, ServiceSpec { update_config, ..spec() });
        world.settle();
        let node = world.tables.tasks.iter().find_map(|task| task.node_id).unwrap();
        world.node(u128::from_be_bytes(node.to_bytes()), |node| node.spec.availability = Availability::Drain);
        let plan = crate::services::tests::plan(&world.tables, world.now, &mut skep_model::TaskId::random);
        world.write(plan.transaction.actions);
        assert_eq!(world.tables.tasks.iter().find(|task| task.is_runnable()).unwrap().desired_state, desired);
    }
}

#[test]
fn one_off_container_runs_next_to_the_volume_until_its_lease_ends() {
    let mut world = with_volume();
    let uses =
        |world: &World| world.tables.managed_volumes.iter().map(|volume| volume.copies.clone()).collect::<Vec<_>>();
    stop(&mut world);
    let (before, service) = (uses(&world), world.service().id);
    let created = execute(&mut world, Command::CreateOneOff { service, spec: OneOffSpec::default() });
    let Ok(Outcome::Created(id)) = created else { panic!("{created:?}") };
    let id: ServiceId = id.parse().unwrap();
    let task = |world: &World| world.tables.tasks_of_service(id).next().map(|task| Task::clone(task));
    assert_eq!(task(&world).unwrap().status.state, TaskState::Ready, "it waits for its client");
    execute(&mut world, Command::RenewOneOff { id, is_attached: true }).unwrap();
    // A long time without a leader does not end the lease.
    world.now = world.now.plus(60 * MINUTE);
    world.settle();
    assert_eq!((world.running().as_str(), uses(&world)), ("n2:1", before));
    world.pass(OneOff::LEASE_PERIOD);
    assert!(task(&world).is_none() && world.tables.services.get(id).is_none());
}
