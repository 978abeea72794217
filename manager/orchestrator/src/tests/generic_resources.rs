//! Tests services that reserve generic resources by name and by number.

use std::sync::Arc;
use std::time::Duration;

use skep_model::generic_resource::GenericResource;
use skep_model::service::{UpdateConfig, UpdateState};
use skep_model::{Service, ServiceId, ServiceSpec, TaskState};
use skep_tables::Action;

use super::{World, with_update};

/// Parses a list such as `"gpu=a gpu=2"`. `gpu=a` is the GPU with the name `a`, and `gpu=2` means any two GPUs.
fn resources(text: &str) -> Vec<GenericResource> {
    text.split_whitespace().map(|word| word.parse().unwrap()).collect()
}

fn reserving(replicas: u64, text: &str) -> ServiceSpec {
    let mut spec = with_update(replicas, UpdateConfig::ABSENT);
    Arc::make_mut(&mut spec.task_template).resources.reservations.get_or_insert_default().generic = resources(text);
    spec
}

/// Returns a cluster in which the first node has the GPUs `a` and `b`, and the second has `c`.
fn cluster(spec: ServiceSpec) -> World {
    let mut world = World::new(2, spec);
    world.node(1, |node| node.description.resources.generic = resources("gpu=a gpu=b"));
    world.node(2, |node| node.description.resources.generic = resources("gpu=c"));
    world
}

fn add_service(world: &mut World, spec: ServiceSpec) {
    let spec = ServiceSpec { name: "other".into(), ..spec };
    let service = Service { id: ServiceId::from_u128(2), spec, ..world.service().clone() };
    world.write(vec![Action::Create(service.into())]);
}

/// Lets a minute pass, and returns the resources of the running tasks. `"1:gpu=a"` means that a task of service 1 has
/// GPU `a`.
fn assigned(world: &mut World) -> String {
    world.pass(Duration::from_secs(60));
    let mut all = Vec::new();
    for task in world.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running) {
        let service = u128::from_be_bytes(task.service_id.to_bytes());
        all.extend(task.assigned.iter().map(|resource| format!("{service}:{resource}")));
    }
    all.sort();
    all.join(" ")
}

#[test]
fn task_gets_the_resource_that_it_names() {
    // An empty result means that no node has everything that the task reserves.
    for (replicas, reserved, want) in [
        (1, "gpu=b", "1:gpu=b"),
        (1, "gpu=c", "1:gpu=c"),
        (2, "gpu=a", "1:gpu=a"),
        (1, "gpu=1 gpu=a", "1:gpu=a 1:gpu=b"),
        (1, "gpu=1 gpu=c", ""),
        (1, "gpu=a gpu=c", ""),
        (1, "gpu=unknown", ""),
    ] {
        assert_eq!(assigned(&mut cluster(reserving(replicas, reserved))), want, "{replicas} times {reserved}");
    }
}

#[test]
fn task_that_takes_any_resource_leaves_the_one_that_another_task_names() {
    let mut world = cluster(reserving(2, "gpu=1"));
    add_service(&mut world, reserving(1, "gpu=a"));
    assert_eq!(assigned(&mut world), "1:gpu=b 1:gpu=c 2:gpu=a");
}

#[test]
fn task_waits_if_the_resource_that_it_names_is_taken() {
    let mut world = cluster(reserving(2, "gpu=1"));
    assert_eq!(assigned(&mut world), "1:gpu=a 1:gpu=c");
    add_service(&mut world, reserving(1, "gpu=a"));
    assert_eq!(assigned(&mut world), "1:gpu=a 1:gpu=c");
}

#[test]
fn update_hands_a_name_to_the_new_task() {
    let mut world = cluster(reserving(1, "gpu=b"));
    world.pass(Duration::from_secs(1));
    world.update(|spec| spec.container.env.push("V=2".into()));
    assert_eq!(assigned(&mut world), "1:gpu=b");
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}
