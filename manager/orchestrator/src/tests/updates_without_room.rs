//! Tests rolling updates whose new tasks find no node.

use std::sync::Arc;
use std::time::Duration;

use skep_model::container::{Mount, MountKind};
use skep_model::node::testing;
use skep_model::resources::Resources;
use skep_model::service::{UpdateConfig, UpdateState};
use skep_model::{NodeState, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec, TaskState};
use skep_tables::Action;

use super::{World, with_update};

/// Returns services with three tasks that are scheduled in different ways.
fn services() -> Vec<(&'static str, ServiceSpec)> {
    let plain = with_update(3, UpdateConfig::ABSENT);
    let with = |change: fn(&mut TaskSpec)| {
        let mut spec = plain.clone();
        change(Arc::make_mut(&mut spec.task_template));
        spec
    };
    vec![
        ("plain", plain.clone()),
        ("global", ServiceSpec { mode: ServiceMode::Global, ..plain.clone() }),
        ("reservation", with(|spec| reserve(spec, 1 << 20))),
        ("one per node", with(|spec| spec.placement.max_replicas = 1)),
        (
            "local volume",
            with(|spec| {
                let mount = Mount { kind: MountKind::Volume, source: "data".into(), ..Mount::default() };
                spec.container.mounts.push(Mount { target: "/data".into(), ..mount });
            }),
        ),
    ]
}

fn reserve(spec: &mut TaskSpec, bytes: i64) {
    let mut reserved = Resources::default();
    reserved.memory_bytes.0 = bytes;
    spec.resources.reservations = Some(reserved);
}

fn memory_of_a_node() -> i64 {
    testing::node(1).description.resources.memory_bytes.0
}

fn waiting_tasks(world: &World) -> usize {
    world.tables.tasks.iter().filter(|task| task.is_runnable() && task.status.error.contains("node")).count()
}

/// Updates the service, and lets a minute pass. Returns the number of nodes with a running task, and the state of the
/// update.
fn update(world: &mut World, change: impl FnOnce(&mut TaskSpec)) -> (usize, Option<UpdateState>) {
    world.pass(Duration::from_secs(1));
    world.update(change);
    world.pass(Duration::from_secs(60));
    (world.running().split_whitespace().count(), world.update_state())
}

#[test]
fn updates_that_find_no_node_stop_no_tasks() {
    let blockers: [fn(&mut TaskSpec); 2] = [
        |spec| reserve(spec, memory_of_a_node() + 1),
        |spec| spec.placement.constraints = vec!["node.labels.no == x".into()],
    ];
    for (name, service) in services() {
        // Skip the constraint for a global service: it would remove the tasks instead of waiting.
        let count = if service.mode == ServiceMode::Global { 1 } else { blockers.len() };
        for blocker in &blockers[..count] {
            let mut world = World::new(3, service.clone());
            // However often the user tries, all three old tasks keep running, and only one new task waits.
            for version in [1, 2, 2, 3] {
                let result = update(&mut world, |spec| {
                    spec.force_update = version;
                    blocker(spec);
                });
                assert_eq!(result, (3, Some(UpdateState::Updating)), "{name}, version {version}");
                assert_eq!(waiting_tasks(&world), 1, "{name}, version {version}");
            }
            let repaired = TaskSpec { force_update: 4, ..(*service.task_template).clone() };
            assert_eq!(update(&mut world, |spec| *spec = repaired), (3, Some(UpdateState::Completed)), "{name}");
        }
    }
}

#[test]
fn scaling_down_while_an_update_waits_keeps_the_remaining_tasks() {
    let mut world = World::new(3, with_update(3, UpdateConfig::ABSENT));
    update(&mut world, |spec| reserve(spec, memory_of_a_node() + 1));
    for replicas in [2, 1] {
        world.change(|service| service.spec.mode = ServiceMode::Replicated { replicas });
        world.pass(Duration::from_secs(60));
        assert_eq!(world.running().split_whitespace().count() as u64, replicas);
    }
}

#[test]
fn update_begins_on_the_nodes_that_have_room() {
    let global = ServiceSpec { mode: ServiceMode::Global, ..with_update(0, UpdateConfig::ABSENT) };
    let mut world = World::new(3, global);
    let renewed = |world: &World| {
        let new = world.tables.tasks.iter().filter(|task| task.spec.resources.reservations.is_some());
        new.filter(|task| task.running_since.is_some()).count()
    };
    world.node(3, |node| node.description.resources.memory_bytes.0 *= 2);
    assert_eq!(update(&mut world, |spec| reserve(spec, memory_of_a_node() + 1)), (3, Some(UpdateState::Updating)));
    assert_eq!(renewed(&world), 1);

    for number in [1, 2] {
        world.node(number, |node| node.description.resources.memory_bytes.0 *= 2);
    }
    world.pass(Duration::from_secs(60));
    assert_eq!((renewed(&world), world.update_state()), (3, Some(UpdateState::Completed)));
}

#[test]
fn task_moves_if_only_another_node_has_room() {
    let mut world = World::new(2, with_update(1, UpdateConfig::ABSENT));
    world.settle();
    assert_eq!(world.running(), "n1:1");
    world.node(2, |node| node.description.resources.memory_bytes.0 *= 2);
    let result = update(&mut world, |spec| reserve(spec, memory_of_a_node() + 1));
    assert_eq!((result, world.running().as_str()), ((1, Some(UpdateState::Completed)), "n2:1"));
}

#[test]
fn waiting_tasks_of_another_service_do_not_take_the_room_of_updated_tasks() {
    let mut spec = with_update(3, UpdateConfig::ABSENT);
    reserve(Arc::make_mut(&mut spec.task_template), memory_of_a_node());
    let mut world = World::new(3, spec);
    world.settle();
    // Without a priority, the service with the lower id would come first.
    let mut other = Service { id: ServiceId::from_u128(0), ..world.service().clone() };
    other.spec.name = "other".into();
    world.write(vec![Action::Create(other.into())]);
    for version in 1..=3 {
        assert_eq!(update(&mut world, |spec| spec.force_update = version), (3, Some(UpdateState::Completed)));
        let mut running = world.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running);
        assert!(running.all(|task| task.service_name == "web"), "version {version}");
    }
}

#[test]
fn tasks_of_one_batch_do_not_count_on_the_same_room() {
    for parallelism in 0..=3 {
        let mut spec = with_update(3, UpdateConfig { parallelism, ..UpdateConfig::ABSENT });
        reserve(Arc::make_mut(&mut spec.task_template), memory_of_a_node() / 100 * 30);
        let mut world = World::new(1, spec);
        world.settle();
        // The node has enough memory to replace one task, but not two.
        update(&mut world, |spec| reserve(spec, memory_of_a_node() / 100 * 39));
        assert_eq!(world.running(), "n1:3", "parallelism {parallelism}");
        update(&mut world, |spec| reserve(spec, memory_of_a_node() / 100 * 33));
        let result = (world.running(), world.update_state());
        assert_eq!(result, ("n1:3".to_owned(), Some(UpdateState::Completed)), "parallelism {parallelism}");
    }
}

#[test]
fn updates_of_two_services_do_not_count_on_the_same_room() {
    let percent = |share: i64| memory_of_a_node() / 100 * share;
    let mut spec = with_update(1, UpdateConfig::ABSENT);
    reserve(Arc::make_mut(&mut spec.task_template), percent(40));
    let mut world = World::new(1, spec);
    let mut other = Service { id: ServiceId::from_u128(2), ..world.service().clone() };
    other.spec.name = "other".into();
    world.write(vec![Action::Create(other.clone().into())]);
    world.settle();

    // Both grow from 40 % to 55 % of the node. Only one of them can.
    other.meta = world.tables.services.get(other.id).unwrap().meta;
    reserve(Arc::make_mut(&mut other.spec.task_template), percent(55));
    world.write(vec![Action::Update(other.into())]);
    world.update(|spec| reserve(spec, percent(55)));
    world.pass(Duration::from_secs(60));
    assert_eq!((world.running().as_str(), world.update_state()), ("n1:2", Some(UpdateState::Completed)));

    // The waiting update of the other service must not take the room of a restarting task.
    world.outcome = |task| if task.service_name == "web" { TaskState::Failed } else { TaskState::Running };
    world.settle();
    world.outcome = |_| TaskState::Running;
    world.pass(Duration::from_secs(60));
    assert_eq!(world.running(), "n1:2");
}

#[test]
fn update_goes_on_but_does_not_complete_while_the_node_of_a_local_volume_is_lost() {
    let (_, service) = services().into_iter().find(|(name, _)| *name == "local volume").unwrap();
    let mut world = World::new(3, service);
    world.settle();
    world.node(3, |node| node.status.state = NodeState::Down);
    assert_eq!(update(&mut world, |spec| spec.force_update = 1), (2, Some(UpdateState::Updating)));
    world.node(3, |node| node.status.state = NodeState::Ready);
    world.pass(Duration::from_secs(60));
    assert_eq!((world.running().as_str(), world.update_state()), ("n1:1 n2:1 n3:1", Some(UpdateState::Completed)));
}
