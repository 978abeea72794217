//! Tests rolling updates whose new tasks find no node.

use std::sync::Arc;
use std::time::Duration;

use skep_api::container::{Mount, MountKind};
use skep_api::node::testing;
use skep_api::resources::Resources;
use skep_api::service::{UpdateConfig, UpdateState};
use skep_api::{ServiceMode, ServiceSpec, TaskSpec};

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

/// Updates the service, waits, and returns the number of nodes with a running task.
fn update(world: &mut World, change: impl FnOnce(&mut TaskSpec)) -> (usize, Option<UpdateState>) {
    world.pass(Duration::from_secs(1));
    world.update(change);
    world.pass(Duration::from_secs(60));
    (world.running().split_whitespace().count(), world.update_state())
}

#[test]
fn repeated_updates_that_find_no_node_stop_no_further_tasks() {
    let obstacles: [fn(&mut TaskSpec); 2] = [
        |spec| reserve(spec, memory_of_a_node() + 1),
        |spec| spec.placement.constraints = vec!["node.labels.no == x".into()],
    ];
    for (name, service) in services() {
        // Constraints decide on which nodes a global service has slots, so they block no task.
        let count = if service.mode == ServiceMode::Global { 1 } else { obstacles.len() };
        for obstacle in &obstacles[..count] {
            let mut world = World::new(3, service.clone());
            for version in [1, 2, 2, 3] {
                let result = update(&mut world, |spec| {
                    spec.force_update = version;
                    obstacle(spec);
                });
                assert_eq!(result, (2, Some(UpdateState::Updating)), "{name}, version {version}");
            }
            let repaired = TaskSpec { force_update: 4, ..(*service.task_template).clone() };
            assert_eq!(update(&mut world, |spec| *spec = repaired), (3, Some(UpdateState::Completed)), "{name}");
        }
    }
}

#[test]
fn update_continues_on_the_nodes_that_have_room() {
    let global = ServiceSpec { mode: ServiceMode::Global, ..with_update(0, UpdateConfig::ABSENT) };
    let mut world = World::new(3, global);
    world.node(3, |node| node.description.resources.memory_bytes.0 *= 2);
    for _ in 0..3 {
        update(&mut world, |spec| reserve(spec, memory_of_a_node() + 1));
    }
    let is_new = |spec: &TaskSpec| spec.resources.reservations.is_some();
    let started = world.tables.tasks.iter().filter(|task| is_new(&task.spec) && task.running_since.is_some());
    assert_eq!((started.count(), world.running().as_str()), (1, "n2:1 n3:1"));

    world.node(2, |node| node.description.resources.memory_bytes.0 *= 2);
    world.pass(Duration::from_secs(60));
    assert_eq!((world.running().as_str(), world.update_state()), ("n2:1 n3:1", Some(UpdateState::Completed)));
}
