//! Tests that replicas keep their host names.

use std::collections::BTreeSet;

use skep_model::task::ContainerStatus;

use super::*;
use crate::applications::choices::Dialect;

/// Deploys two replicas, and returns their host names.
fn names_after(world: &mut World, image: &str, follows_compose: bool) -> BTreeSet<Option<String>> {
    let queue = ServiceSpec { mode: ServiceMode::Replicated { replicas: 2 }, ..service("queue", image) };
    world.deploy(Deployment {
        dialect: if follows_compose { Dialect::Compose } else { Dialect::Swarm },
        ..deployment(world, vec![queue])
    });
    world.tables.tasks.iter().filter(|task| task.is_runnable()).map(|task| task.host_name.clone()).collect()
}

#[test]
fn replicas_keep_their_names_under_compose_only() {
    let mut world = cluster();
    let first = names_after(&mut world, "1", true);
    assert_eq!((first.len(), names_after(&mut world, "2", true)), (2, first));
    assert_eq!(names_after(&mut cluster(), "1", false), [None].into());
}

#[test]
fn first_up_after_a_stack_keeps_the_ids_of_the_running_containers_as_names() {
    let mut world = cluster();
    world.on_start = |task| {
        let container_id = format!("{:x<64}", u128::from_be_bytes(task.id.to_bytes()));
        task.status.container_status = Some(ContainerStatus { container_id, ..ContainerStatus::default() });
    };
    names_after(&mut world, "1", false);
    let containers = world.tables.tasks.iter().filter_map(|task| task.status.container_status.as_ref());
    let short_ids = containers.map(|container| Some(container.container_id[..12].to_owned())).collect();
    assert_eq!(names_after(&mut world, "2", true), short_ids);
}
