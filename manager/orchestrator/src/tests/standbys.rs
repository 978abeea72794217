//! Tests updates of services with a readiness check. A *standby* is a replica that runs but is not ready, like the
//! follower of a database.
//!
//! The tests update three replicas from image `1` to image `2`, and describe the running tasks slot by slot. Each task
//! is written as its image, followed by `+` if it is ready. A slot with an old and a new task has them joined by `/`.
//!
//! | notation | meaning |
//! | --- | --- |
//! | `"2 1+ 1+"` | slot 1 runs image 2 but is not ready; slots 2 and 3 run image 1 and are ready |
//! | `"1+/2 1+ 1+"` | the same, but the old task of slot 1 still runs and is ready |

use std::sync::Arc;
use std::time::Duration;

use skep_model::readiness::{Probe, ReadinessCheck};
use skep_model::service::{UpdateConfig, UpdateOrder, UpdateState};
use skep_model::task::Slot;
use skep_model::{Task, TaskState};
use skep_tables::Action;

use super::{World, with_update};

/// Returns a cluster with three replicas of image `1`. Those in the slots `ready` pass their check.
fn world(order: UpdateOrder, ready: &[u64]) -> World {
    let mut spec = with_update(3, UpdateConfig { order, ..UpdateConfig::ABSENT });
    let template = Arc::make_mut(&mut spec.task_template);
    template.container.image = "1".into();
    template.ready = Some(Box::new(ReadinessCheck::new(Probe::Http { port: 80, path: "/".into() })));
    let mut world = World::new(3, spec);
    world.settle();
    ready.iter().for_each(|&slot| make_ready(&mut world, slot));
    world
}

fn running(world: &World) -> Vec<&Task> {
    let tasks = world.tables.tasks.iter().filter(|task| task.is_runnable() && task.status.state == TaskState::Running);
    let mut tasks: Vec<&Task> = tasks.map(AsRef::as_ref).collect();
    tasks.sort_by_key(|task| (task.slot, &task.spec.container.image));
    tasks
}

/// Lets the newest task of a slot pass its check, and lets a minute pass.
fn make_ready(world: &mut World, slot: u64) {
    let mut task = running(world).into_iter().rfind(|task| task.slot == Slot::Replica(slot)).unwrap().clone();
    task.status.ready = Some(true);
    world.write(vec![Action::Update(task.into())]);
    world.pass(Duration::from_secs(60));
}

/// Describes the running tasks in the notation of this module.
fn images(world: &World) -> String {
    let describe = |task: &&Task| format!("{}{}", task.spec.container.image, if task.is_ready() { "+" } else { "" });
    let tasks = running(world);
    let slots = tasks.chunk_by(|a, b| a.slot == b.slot);
    let slots: Vec<_> = slots.map(|tasks| Vec::from_iter(tasks.iter().map(describe)).join("/")).collect();
    slots.join(" ")
}

#[test]
fn update_replaces_standbys_without_waiting_for_them_and_the_serving_task_last() {
    for primary in 1..=3 {
        let mut world = world(UpdateOrder::StopFirst, &[primary]);
        world.update(|task| task.container.image = "2".into());
        world.pass(Duration::from_secs(600));
        let mut order: Vec<_> = world.tables.tasks.iter().filter(|task| task.spec.container.image == "2").collect();
        order.sort_by_key(|task| task.meta.version);
        assert_eq!(order.len(), 3);
        assert_eq!(order[2].slot, Slot::Replica(primary), "the primary is replaced last");
        assert_eq!(world.update_state(), Some(UpdateState::Updating), "no task serves yet");

        // Another replica becomes the primary.
        make_ready(&mut world, primary % 3 + 1);
        assert_eq!(world.update_state(), Some(UpdateState::Completed));
    }
}

#[test]
fn update_waits_for_each_task_that_warms_up() {
    for (order, steps) in [
        (UpdateOrder::StopFirst, ["2 1+ 1+", "2+ 2 1+", "2+ 2+ 2"]),
        (UpdateOrder::StartFirst, ["1+/2 1+ 1+", "2+ 1+/2 1+", "2+ 2+ 1+/2"]),
    ] {
        let mut world = world(order, &[1, 2, 3]);
        world.update(|task| task.container.image = "2".into());
        world.pass(Duration::from_secs(600));
        // The update stays at each step until the new task is ready.
        for (slot, expected) in (1..).zip(steps) {
            assert_eq!((images(&world).as_str(), world.update_state()), (expected, Some(UpdateState::Updating)));
            make_ready(&mut world, slot);
        }
        assert_eq!((images(&world).as_str(), world.update_state()), ("2+ 2+ 2+", Some(UpdateState::Completed)));
    }
}

#[test]
fn replica_that_has_stopped_being_ready_is_not_taken_for_a_standby() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut world = world(order, &[1, 2, 3]);
        let mut broken = running(&world)[0].clone();
        broken.status.ready = Some(false);
        world.write(vec![Action::Update(broken.into())]);
        world.update(|task| task.container.image = "2".into());
        world.pass(Duration::from_secs(600));
        // A standby would be replaced without waiting. Here, the update waits for the new task in slot 1.
        assert_eq!(images(&world), "2 1+ 1+");
    }
}

#[test]
fn new_check_that_no_task_passes_leaves_the_last_one_serving() {
    let mut world = world(UpdateOrder::StopFirst, &[1, 2, 3]);
    // Without a check, all tasks count as ready. Then an update adds a check, which the new tasks do not pass.
    let check = world.service().spec.task_template.ready.clone();
    world.update(|task| task.ready = None);
    world.pass(Duration::from_secs(60));
    world.update(|task| task.ready = check);
    world.pass(Duration::from_secs(600));
    assert_eq!(images(&world), "1 1 1+");

    // Once a new task passes, the last old task is replaced.
    make_ready(&mut world, 1);
    assert_eq!((images(&world).as_str(), world.update_state()), ("1+ 1 1", Some(UpdateState::Completed)));
}
