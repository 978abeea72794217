//! Tests the life of the containers of `skep up`: when they are kept, and what their crashes and their health cause.

use skep_model::problem::ProblemKind;
use skep_model::task::{ContainerStatus, FailureKind, Interruption, PastFailure};
use skep_model::{Availability, NodeId, Service, TaskId};

use super::*;
use crate::problems;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster whose nodes give each task a container: the inherited one, or else one with the task's ID.
fn lab() -> World {
    let mut world = cluster();
    world.on_start = |task| {
        let inherited = task.inherited.as_ref().filter(|inherited| Some(inherited.node) == task.node_id);
        let container_id = inherited.map_or_else(|| task.id.to_string(), |inherited| inherited.id.clone());
        task.status.container_status = Some(ContainerStatus { container_id, pid: 1, exit_code: 0 });
        task.status.listening_ports = if task.service_name == "beat" { Vec::new() } else { vec![80] };
    };
    world
}

fn deploy(world: &mut World, spec: ServiceSpec) {
    world.deploy(compose(world, vec![spec]));
}

fn replicas(count: u64) -> ServiceSpec {
    ServiceSpec { mode: ServiceMode::Replicated { replicas: count }, ..service("api", "1") }
}

fn api(world: &World) -> Service {
    Service::clone(world.tables.services.by_name("api").unwrap())
}

/// Returns the live tasks, by their slots.
fn tasks(world: &World) -> Vec<Task> {
    let mut tasks = Vec::from_iter(world.live_tasks().cloned());
    tasks.sort_by_key(|task| task.slot);
    tasks
}

fn ids(world: &World) -> Vec<TaskId> {
    tasks(world).iter().map(|task| task.id).collect()
}

fn containers(world: &World) -> Vec<String> {
    tasks(world).iter().map(|task| task.status.container_status.clone().unwrap().container_id).collect()
}

fn command(world: &mut World, command: Command) {
    execute(world, command).unwrap();
    world.pass(60 * SECOND);
}

fn stop_and_start(world: &mut World) {
    let id = api(world).id;
    command(world, Command::StopService { id });
    assert_eq!(ids(world), []);
    command(world, Command::StartService { id, version: api(world).meta.version });
}

fn force(world: &mut World, kind: fn(Box<ServiceSpec>) -> ServiceChange) {
    let Service { id, meta, mut spec, .. } = api(world);
    Arc::make_mut(&mut spec.task_template).force_update += 1;
    command(world, Command::UpdateService { id, version: meta.version, change: kind(Box::new(spec)) });
}

/// Runs the orchestrator, but not the workers.
fn plan_once(world: &mut World) {
    let mut next_task = world.next_task;
    let plan = crate::services::tests::plan(&world.tables, world.now, &mut || {
        next_task += 1;
        TaskId::from_u128(next_task)
    });
    world.next_task = next_task;
    world.write(plan.transaction.actions);
}

/// Stores a report of a task's node, as the leader does.
fn report(world: &mut World, id: TaskId, change: impl FnOnce(&mut TaskStatus)) {
    let task = world.tables.tasks.get(id).unwrap();
    let mut status = task.status.clone();
    change(&mut status);
    let task = task.with_report(status, world.now, world.tables.index + 1);
    world.write(vec![Action::Update(task.into())]);
}

/// Lets the tasks with these indexes fail their health checks for another 10 s.
fn fail_checks(world: &mut World, indexes: &[usize]) {
    world.pass(10 * SECOND);
    report_failed_checks(world, indexes);
}

fn report_failed_checks(world: &mut World, indexes: &[usize]) {
    let (timestamp, ids) = (world.now, ids(world));
    for &index in indexes {
        report(world, ids[index], |status| {
            let was_up = !std::mem::replace(&mut status.unhealthy, true);
            let (kind, error, duration) = (FailureKind::Unhealthy, "sick".to_owned(), Nanos::from_secs(10));
            status.add_failure(PastFailure { timestamp, error, kind, duration, was_up, ..PastFailure::default() });
        });
    }
    world.settle();
}

#[test]
fn replica_keeps_its_container_until_its_spec_or_its_node_changes() {
    let mut world = lab();
    let mut cluster = skep_model::Cluster::clone(world.tables.cluster().unwrap());
    cluster.spec.orchestration.task_history_retention_limit = 1;
    world.write(vec![Action::Update(cluster.into())]);
    deploy(&mut world, replicas(3));
    let first = containers(&world);

    stop_and_start(&mut world);
    assert_eq!(containers(&world), first);
    let before = ids(&world);
    force(&mut world, ServiceChange::Restart);
    assert!(ids(&world).iter().all(|id| !before.contains(id)));
    assert_eq!(containers(&world), first);
    for id in ids(&world) {
        report(&mut world, id, |status| {
            status.state = TaskState::Failed;
            status.interruption = Some(Interruption::HostFailure);
        });
    }
    world.settle();
    assert_eq!(containers(&world), first, "the containers are back without a delay");

    force(&mut world, ServiceChange::Spec);
    let forced = containers(&world);
    assert!(forced.iter().all(|id| !first.contains(id)));
    world.node(1, |node| node.spec.availability = Availability::Drain);
    world.pass(60 * SECOND);
    assert!(tasks(&world).iter().all(|task| task.node_id == Some(NodeId::from_u128(2))));
    assert_ne!(containers(&world), forced);
}

#[test]
fn stack_gets_new_containers() {
    let mut world = lab();
    world.deploy(deployment(&world, vec![replicas(1)]));
    let first = containers(&world);
    stop_and_start(&mut world);
    assert_ne!(containers(&world), first);
}

#[test]
fn failed_update_does_not_cost_the_old_container() {
    let mut world = lab();
    deploy(&mut world, replicas(1));
    let first = containers(&world);
    let old = ids(&world)[0];
    let update = compose(&world, vec![service("api", "2")]);
    submit(&mut world, update).unwrap();
    plan_once(&mut world);

    // The new task crashes before it is healthy. Its node would restart it for ever.
    let (new, timestamp) = (ids(&world).into_iter().find(|&id| id != old).unwrap(), world.now);
    report(&mut world, new, |status| {
        status.state = TaskState::Starting;
        status.container_status = Some(ContainerStatus { container_id: "new".into(), pid: 0, exit_code: 3 });
        status.add_failure(PastFailure { timestamp, error: "exit 3".into(), ..PastFailure::default() });
    });
    finish(&mut world);
    assert_eq!(ids(&world), [old]);

    stop_and_start(&mut world);
    assert_eq!(containers(&world), first);
}

#[test]
fn unhealthy_containers_keep_running_while_no_replica_is_healthy() {
    let mut world = lab();
    deploy(&mut world, replicas(2));
    let first = ids(&world);

    // One replica notices the fault earlier, and its end later.
    fail_checks(&mut world, &[0]);
    for _ in 0..5 {
        fail_checks(&mut world, &[0, 1]);
    }
    let found = problems::of_service(&world.tables, &api(&world), world.now);
    assert_eq!((&found[0].key.kind, found[0].title.as_str()), (&ProblemKind::Tasks, "service api is unhealthy"));
    assert!(format!("{:?}", found[0].remedy).contains("x-restart-unhealthy"));
    world.pass(5 * SECOND);
    report(&mut world, first[1], |status| status.unhealthy = false);
    world.pass(5 * SECOND);
    report_failed_checks(&mut world, &[0]);
    assert_eq!(ids(&world), first);
}

#[test]
fn unhealthy_container_without_data_is_restarted_in_place_next_to_a_healthy_one() {
    for has_data in [false, true] {
        let mut world = lab();
        let mut spec = replicas(2);
        let data = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
        Arc::make_mut(&mut spec.task_template).container.mounts.extend(has_data.then_some(data));
        spec.fresh_volumes = true;
        deploy(&mut world, spec);
        let (first, kept) = (ids(&world), containers(&world));

        fail_checks(&mut world, &[0]);
        fail_checks(&mut world, &[0]);
        assert_eq!((ids(&world)[0] == first[0], ids(&world)[1]), (has_data, first[1]));
        assert_eq!(containers(&world), kept);
    }
}

#[test]
fn service_can_ask_for_restarts_of_unhealthy_containers_which_come_one_at_a_time() {
    let mut world = lab();
    deploy(&mut world, ServiceSpec { restart_unhealthy: true, ..replicas(2) });
    let (first, kept) = (ids(&world), containers(&world));
    for &id in &first {
        report(&mut world, id, |status| status.unhealthy = true);
    }

    plan_once(&mut world);
    assert_eq!(ids(&world)[1], first[1], "the second replica waits for the first");
    world.settle();
    assert!(tasks(&world).iter().all(|task| task.is_up() && !first.contains(&task.id)));
    assert_eq!(containers(&world), kept);
}

#[test]
fn crashes_of_a_restarted_container_fail_its_release() {
    let mut world = lab();
    deploy(&mut world, replicas(1));
    deploy(&mut world, service("api", "2"));
    world.pass(10 * SECOND);
    assert_eq!(tasks(&world)[0].spec.container.image, "2");

    for _ in 0..2 {
        let (id, timestamp) = (ids(&world)[0], world.now);
        report(&mut world, id, |status| {
            status.restarts += 1;
            let (error, duration) = ("exit 3".to_owned(), Nanos::from_secs(10));
            status.add_failure(PastFailure { timestamp, error, duration, was_up: true, ..PastFailure::default() });
        });
        world.pass(10 * SECOND);
    }
    finish(&mut world);
    assert_eq!(tasks(&world)[0].spec.container.image, "1");
}

#[test]
fn task_without_a_port_stops_before_its_successor_starts() {
    for (name, overlaps) in [("beat", false), ("api", true)] {
        let mut world = lab();
        deploy(&mut world, service(name, "1"));
        let old = ids(&world)[0];
        let second = compose(&world, vec![service(name, "2")]);
        submit(&mut world, second).unwrap();
        plan_once(&mut world);

        let new = tasks(&world).into_iter().find(|task| task.id != old).unwrap();
        assert_eq!(new.desired_state == TaskState::Running, overlaps, "{name}");
    }
}

#[test]
fn start_runs_the_earlier_version_while_its_migration_has_failed() {
    let mut world = lab();
    let release = |migration, image| after_migration(migration, service("api", image));
    world.deploy(compose(&world, release("1", "1")));
    let first = containers(&world);
    let mut failing = compose(&world, release("bad", "2"));
    failing.options.no_rollback = true;
    world.deploy(failing);

    stop_and_start(&mut world);
    assert_eq!((tasks(&world)[0].spec.container.image.as_str(), containers(&world)), ("1", first));
}

#[test]
fn release_of_a_stopped_service_waits_for_its_migration() {
    let mut world = lab();
    let release = |migration, image| after_migration(migration, service("api", image));
    world.deploy(compose(&world, release("1", "1")));
    let id = api(&world).id;
    command(&mut world, Command::StopService { id });

    world.deploy(compose(&world, release("bad", "2")));
    let mut ran = world.tables.tasks_of_service(id).filter(|task| task.running_since.is_some());
    assert!(ran.all(|task| task.spec.container.image == "1"));
}
