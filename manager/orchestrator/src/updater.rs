//! Performs rolling updates: replaces a service's tasks in batches when its spec has changed.
//! Pauses, continues or rolls back if too many new tasks fail.
//!
//! The progress of an update is derived from the tasks themselves. A new leader can therefore
//! continue it.
//!
//! A *move*, for a drain or a rebalancing, is an update that replaces only the tasks in `Service::moving`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use skep_model::OperationId;
use skep_model::service::{FailureAction, UpdateBlocker, UpdateConfig, UpdateOrder, UpdateState, UpdateStatus};
use skep_model::task::Slot;
use skep_model::{Service, ServiceSpec, Task, TaskState, Timestamp};

use super::readiness::has_health_check;
use super::restart::assign_global_task;
use super::room::Room;
use super::service_plan::ServicePlan;
use super::standbys::{self, ReadyCount};
use super::update_progress::{Update, UpdateProgress, awaits_preparation, waits_for_node};
use super::{ClusterSnapshot, NextWakeup, TaskChange, TaskIdGenerator, update_config};
use crate::listening::closed_route_port;
use crate::previous_version;

/// Continues the update of a service: replaces as many tasks as its configuration currently allows.
pub(super) fn advance(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    room: &mut Room<'_>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    standbys::observe(plan, cluster, wakeup);
    finish_start_first(plan);

    // Find out whether an update is running, or must begin.
    let state = plan.service.update_status.as_ref().map(|status| status.state);
    match state {
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => return,
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => {}
        None | Some(UpdateState::Completed | UpdateState::RollbackCompleted) => {
            if !plan.changes.iter().any(|change| is_outdated(plan, cluster, change)) {
                return;
            }
            // Record the update and its start time. Otherwise, each run of the orchestrator would
            // begin a new update and replace another batch of tasks.
            start_update(Arc::make_mut(&mut plan.service), cluster.now);
        }
    }
    standbys::count_before_update(plan, cluster);

    // Pause or roll back if too many new tasks have failed.
    let started_at = plan.service.update_status.as_ref().map_or(cluster.now, |status| status.started_at);
    let rolling_back = state == Some(UpdateState::RollbackStarted);
    let config = update_config::effective(cluster, &plan.service, rolling_back);
    let progress = Update { plan, cluster, config: &config, started_at }.measure_progress(wakeup);
    if too_many_failures(&progress, &config) && handle_failure(plan, cluster, &config, rolling_back) {
        return;
    }

    // Continue in the slots in which the update has begun.
    stop_live(plan, &progress.to_stop.iter().copied().collect());
    replace_by_prepared_tasks(plan, room, config.order);
    if config.stop_first_if_full && config.order == UpdateOrder::StartFirst {
        make_room(plan, room);
    }

    // End the update if no slot is left. `ready` only exists for a service with a readiness check.
    let ready = ReadyCount::new(plan, cluster, progress.slots, wakeup);
    if progress.dirty.is_empty() && progress.in_flight == 0 {
        let has_enough_ready_tasks = ready.is_none_or(|ready| ready.missing == 0);
        let has_failed = !progress.still_on_old_task.is_empty();
        if has_enough_ready_tasks || has_failed {
            finish(plan, cluster, &progress, rolling_back, wakeup);
        }
        return;
    }

    // Begin in as many further slots as the parallelism allows.
    let (dirty, in_flight) = match ready {
        Some(ready) => ready.next_slots(plan, &progress.dirty, progress.in_flight),
        None => (progress.dirty, progress.in_flight),
    };
    let free_capacity = match config.parallelism {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX).saturating_sub(in_flight),
    };
    let batch = choose_batch(plan, room, &dirty, free_capacity);
    replace_tasks(plan, cluster, batch, config.order, ids);
}

/// Stops each new task that has failed while the old task of its slot still runs. Its node would keep restarting it.
pub(super) fn stop_failed_successors(plan: &mut ServicePlan) {
    let has_failed = |change: &TaskChange| change.is_live() && !change.task.status.past_failures.is_empty();
    if !plan.changes.iter().any(has_failed) {
        return;
    }
    // The tasks are in the order of their age. After a rollback, the outdated task is the newer one.
    let mut with_old_task: BTreeSet<Slot> = BTreeSet::new();
    for index in 0..plan.changes.len() {
        let change = &plan.changes[index];
        if !change.is_live() {
            continue;
        }
        if plan.is_dirty(&change.task) {
            with_old_task.insert(change.task.slot);
        } else if has_failed(change) && with_old_task.contains(&change.task.slot) {
            plan.changes[index].advance_desired_state(TaskState::Shutdown);
        }
    }
}

/// Stores `reason` in the service's update status, to tell users why the update has not begun.
pub(super) fn postpone(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>, reason: &str) {
    let status = plan.service.update_status.as_ref();
    if status.is_some_and(|status| status.state == UpdateState::Updating && status.message != reason) {
        set_status(plan, cluster, UpdateState::Updating, reason);
    }
}

/// Records that the service's dependencies are ready, and starts its postponed update, if any.
pub(super) fn stop_waiting(service: &mut Service, now: Timestamp) {
    service.awaits_dependencies = false;
    if service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Updating) {
        in_same_operation(service, |service| start_update(service, now));
    }
}

/// Calls `restart`, which gives a service a new update status, and lets the running operation go on with that.
fn in_same_operation(service: &mut Service, restart: impl FnOnce(&mut Service)) {
    let operation = service.update_status.as_ref().and_then(|status| status.operation);
    restart(service);
    if let Some(status) = &mut service.update_status {
        status.operation = operation;
    }
}

/// Returns whether the update has to replace the task.
fn is_outdated(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>, change: &TaskChange) -> bool {
    change.is_live() && plan.is_dirty(&change.task) && !cluster.is_paused(change.task.slot)
}

/// Sets the service's update status to UPDATING.
pub fn start_update(service: &mut Service, now: Timestamp) {
    start(service, now, UpdateState::Updating, "update in progress");
}

/// Sets the status of a paused rollback to ROLLBACK_STARTED again.
pub fn resume_rollback(service: &mut Service, now: Timestamp) {
    let operation = Some(operation_id(service, now));
    service.update_status = service.update_status.take().map(|paused| UpdateStatus {
        operation,
        state: UpdateState::RollbackStarted,
        started_at: now,
        completed_at: None,
        message: "rollback resumed".to_owned(),
        ..paused
    });
}

pub(super) fn start(service: &mut Service, now: Timestamp, state: UpdateState, message: &str) {
    service.moving.clear();
    service.update_status = Some(UpdateStatus {
        operation: Some(operation_id(service, now)),
        parent: None,
        state,
        started_at: now,
        completed_at: None,
        message: message.to_owned(),
        blocker: None,
        is_automatic_rollback: false,
    });
}

/// Returns the ID for an update that begins now.
fn operation_id(service: &Service, now: Timestamp) -> OperationId {
    let digest = Sha256::digest(format!("update {} {} {now}", service.id, service.meta.version));
    OperationId::from_u128(u128::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes")))
}

fn too_many_failures(progress: &UpdateProgress, config: &UpdateConfig) -> bool {
    #[expect(clippy::cast_precision_loss, reason = "a ratio of small counts")]
    let ratio = progress.failures as f32 / progress.slots.max(1) as f32;
    ratio > config.max_failure_ratio
}

/// Applies the configured failure action. Returns whether the update stops.
fn handle_failure(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    config: &UpdateConfig,
    rolling_back: bool,
) -> bool {
    let reason = "too many tasks failed";
    // A move does not change the spec, so there is nothing to roll back or to resume.
    if !plan.service.moving.is_empty() {
        let message = format!("move stopped: {reason}");
        set_status_with(plan, cluster, UpdateState::Completed, &message, Some(UpdateBlocker::FailedMoves));
        return true;
    }
    match (config.failure_action, rolling_back, previous_version::restored_spec(&plan.service)) {
        (FailureAction::Continue, ..) => return false,
        (_, true, _) => set_status(plan, cluster, UpdateState::RollbackPaused, &format!("rollback paused: {reason}")),
        (FailureAction::Rollback, false, Some(restored)) => {
            match (cluster.rules.check_rollback)(cluster.tables, &plan.service, &restored, cluster.now) {
                Ok(()) => {
                    let service = Arc::make_mut(&mut plan.service);
                    let message = format!("update rolled back: {reason}");
                    in_same_operation(service, |service| roll_back(service, restored, cluster.now, &message));
                    service.update_status.iter_mut().for_each(|status| status.is_automatic_rollback = true);
                }
                Err(error) => {
                    let message = format!("update paused: {reason}, and a rollback is not possible: {error}");
                    set_status(plan, cluster, UpdateState::Paused, &message);
                }
            }
        }
        (FailureAction::Pause | FailureAction::Rollback, false, _) => {
            set_status(plan, cluster, UpdateState::Paused, &format!("update paused: {reason}"));
        }
    }
    true
}

/// Gives a service the spec `restored`, and starts a rollback to it.
pub fn roll_back(service: &mut Service, restored: ServiceSpec, now: Timestamp, message: &str) {
    service.previous_spec = Some(std::mem::replace(&mut service.spec, restored));
    start(service, now, UpdateState::RollbackStarted, message);
}

fn set_status(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>, state: UpdateState, message: &str) {
    set_status_with(plan, cluster, state, message, None);
}

fn set_status_with(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    state: UpdateState,
    message: &str,
    blocker: Option<UpdateBlocker>,
) {
    let before = plan.service.update_status.as_ref();
    let status = Some(UpdateStatus {
        operation: before.and_then(|status| status.operation),
        parent: before.and_then(|status| status.parent),
        state,
        started_at: before.map_or(cluster.now, |status| status.started_at),
        completed_at: (!state.is_in_progress()).then_some(cluster.now),
        message: message.to_owned(),
        blocker,
        is_automatic_rollback: before.is_some_and(|status| status.is_automatic_rollback),
    });
    if plan.service.update_status != status {
        let service = Arc::make_mut(&mut plan.service);
        service.update_status = status;
        service.moving.retain(|_| state.is_in_progress());
        service.ready_before.take_if(|_| matches!(state, UpdateState::Completed | UpdateState::RollbackCompleted));
    }
}

/// Ends the update after the monitor period of the last new task, unless a slot still waits.
fn finish(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    progress: &UpdateProgress,
    rolling_back: bool,
    wakeup: &mut NextWakeup,
) {
    if let Some(until) = progress.monitored_until {
        wakeup.request(until);
        return;
    }
    // A move only answers for its own tasks, so it does not wait for other slots.
    if !plan.service.moving.is_empty() {
        return set_status(plan, cluster, UpdateState::Completed, "move completed");
    }

    let (name, running, paused, completed) = if rolling_back {
        ("rollback", UpdateState::RollbackStarted, UpdateState::RollbackPaused, UpdateState::RollbackCompleted)
    } else {
        ("update", UpdateState::Updating, UpdateState::Paused, UpdateState::Completed)
    };
    let failed = progress.still_on_old_task.len();
    if failed > 0 {
        let slots = progress.slots;
        let message = format!("{name} paused: {failed} of {slots} new tasks failed, and the old ones keep running");
        set_status(plan, cluster, paused, &message);
    } else if let Some((reason, blocker)) = waiting_reason(plan, cluster) {
        set_status_with(plan, cluster, running, &format!("{name} waits: {reason}"), blocker);
    } else {
        set_status(plan, cluster, completed, &format!("{name} completed"));
    }
}

/// Returns why a slot does not run the current spec, although the update has done all that it can.
fn waiting_reason(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>) -> Option<(String, Option<UpdateBlocker>)> {
    plan.changes.iter().filter(|change| change.is_live()).find_map(|change| match &*change.task {
        task if task.status.state < TaskState::Assigned && !task.status.error.is_empty() => {
            Some((task.status.error.clone(), None))
        }
        task if cluster.is_paused(task.slot) && plan.is_dirty(task) => {
            let host = &cluster.tables.nodes.get(task.node_id?)?.description.hostname;
            Some((format!("node {host} is paused"), Some(UpdateBlocker::PausedNode)))
        }
        _ => None,
    })
}

/// The slots that an update begins to replace next.
#[derive(Default)]
struct Batch {
    /// Slots whose old task does not run, or would make room for the new task by stopping.
    ready: Vec<Slot>,
    /// Slots whose old task keeps running until there is room for the new task.
    without_room: Vec<Slot>,
}

/// Chooses up to `count` slots of `dirty`. Prefers slots whose new task has room, because the others
/// may block the update for a long time.
fn choose_batch(plan: &ServicePlan, room: &mut Room<'_>, dirty: &[Slot], count: usize) -> Batch {
    let live = plan.changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);
    let running: BTreeMap<Slot, &Task> =
        live.filter(|task| task.status.state == TaskState::Running).map(|task| (task.slot, task)).collect();
    let mut batch = Batch::default();
    for &slot in dirty {
        if batch.ready.len() == count {
            break;
        }
        match running.get(&slot) {
            Some(old) if !room.claim_in_place_of(&plan.service, old) => batch.without_room.push(slot),
            Some(_) | None => batch.ready.push(slot),
        }
    }
    batch.without_room.truncate(count - batch.ready.len());
    batch
}

/// Replaces the task of each slot in `batch`.
fn replace_tasks(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    batch: Batch,
    order: UpdateOrder,
    ids: TaskIdGenerator<'_>,
) {
    let live = || plan.changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);

    // Without a health check, a new task counts as started when it listens on the ports of the old task.
    let mut listening: BTreeMap<Slot, Vec<u16>> = BTreeMap::new();
    if order == UpdateOrder::StartFirst && !has_health_check(&plan.service.spec) {
        listening.extend(live().map(|task| (task.slot, task.status.listening_ports.clone())));
    }

    // Stop the old tasks now, except those that must serve until their replacement is further along.
    let keeps_running = |old: &Task| match order {
        UpdateOrder::StopFirst => awaits_preparation(plan, old),
        UpdateOrder::StartFirst => old.status.state == TaskState::Running,
    };
    let mut to_stop: BTreeSet<Slot> = batch.ready.iter().copied().collect();
    for old in live().filter(|old| keeps_running(old)) {
        to_stop.remove(&old.slot);
    }
    stop_live(plan, &to_stop);

    // With stop-first, the new task is only prepared. It starts when the old task has ended.
    let desired = match order {
        UpdateOrder::StopFirst => TaskState::Ready,
        UpdateOrder::StartFirst => TaskState::Running,
    };
    for slot in batch.ready.into_iter().chain(batch.without_room) {
        let mut change = plan.new_task(cluster, slot, desired, ids);
        assign_global_task(&mut change.task, slot);
        if let Some(ports) = listening.remove(&slot) {
            Arc::make_mut(&mut change.task).awaited_ports = ports;
        }
        plan.changes.push(change);
    }
}

fn stop_live(plan: &mut ServicePlan, slots: &BTreeSet<Slot>) {
    for change in plan.changes.iter_mut().filter(|change| slots.contains(&change.task.slot) && change.is_live()) {
        change.advance_desired_state(TaskState::Shutdown);
    }
}

/// Unblocks slots in which a new task would wait forever for the old task to stop. With
/// start-first, starts the new task. With stop-first, stops the old task.
///
/// This is necessary in four cases:
///
/// - The old task was kept until the new one is prepared.
/// - The old task was kept for lack of room, and now there is room or the new task has a node.
/// - A rollback restores the spec of a task that was prepared but not yet started.
/// - The new task needs the old task's port or memory, and the user then switches the update from
///   start-first to stop-first.
fn replace_by_prepared_tasks(plan: &mut ServicePlan, room: &mut Room<'_>, order: UpdateOrder) {
    // The index of the waiting new task in each slot.
    let mut waiting: BTreeMap<Slot, usize> = BTreeMap::new();
    for (index, change) in plan.changes.iter().enumerate() {
        let is_waiting = match order {
            UpdateOrder::StartFirst => change.task.desired_state == TaskState::Ready,
            UpdateOrder::StopFirst => !change.task.is_ready(),
        };
        if is_waiting && change.is_live() && !plan.is_dirty(&change.task) {
            waiting.insert(change.task.slot, index);
        }
    }

    for old_index in 0..plan.changes.len() {
        let old = &plan.changes[old_index];
        let Some(&new_index) = waiting.get(&old.task.slot) else { continue };
        if !old.is_live() || !plan.is_dirty(&old.task) {
            continue;
        }
        let new = &plan.changes[new_index].task.status;
        let is_preparing = new.state < TaskState::Ready && new.error.is_empty();
        let needs_room = old.task.status.state == TaskState::Running && new.state < TaskState::Assigned;
        match order {
            UpdateOrder::StartFirst => plan.changes[new_index].advance_desired_state(TaskState::Running),
            // The preparation may still fail.
            UpdateOrder::StopFirst if is_preparing && awaits_preparation(plan, &old.task) => {}
            // The new task would find no node even after the old one has stopped.
            UpdateOrder::StopFirst if needs_room && !room.claim_in_place_of(&plan.service, &old.task) => {}
            UpdateOrder::StopFirst => plan.changes[old_index].advance_desired_state(TaskState::Shutdown),
        }
    }
}

/// Stops the old task of each slot whose new task has no node, if that makes room for it.
fn make_room(plan: &mut ServicePlan, room: &mut Room<'_>) {
    let live = || plan.changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);
    let blocked: BTreeSet<Slot> =
        live().filter(|task| !plan.is_dirty(task) && waits_for_node(task)).map(|task| task.slot).collect();
    let old = live().filter(|task| blocked.contains(&task.slot) && plan.is_dirty(task));
    let stopped: BTreeSet<_> = old.filter(|old| room.claim_in_place_of(&plan.service, old)).map(|old| old.id).collect();
    for change in plan.changes.iter_mut().filter(|change| stopped.contains(&change.task.id)) {
        change.advance_desired_state(TaskState::Shutdown);
    }
}

/// Stops the old task of each slot whose new task is running, and ready if it has to be.
fn finish_start_first(plan: &mut ServicePlan) {
    let runs = |change: &&TaskChange| change.is_live() && change.task.status.state == TaskState::Running;
    let current = plan.changes.iter().filter(runs).filter(|change| !plan.is_dirty(&change.task));
    let renewed: BTreeMap<Slot, &Task> = current.map(|change| (change.task.slot, &*change.task)).collect();

    let mut replaced = Vec::new();
    for (index, change) in plan.changes.iter().enumerate() {
        let old = &change.task;
        let Some(new) = renewed.get(&old.slot) else { continue };
        if !change.is_live() || !plan.is_dirty(old) {
            continue;
        }
        // Visitors stay with the old task while it listens on the port of a route, and the new task does not yet.
        let would_break_route = new.is_ready() && closed_route_port(new).is_some() && closed_route_port(old).is_none();
        let is_worse = new.status.unhealthy && old.is_up();
        if !would_break_route && !is_worse && standbys::can_replace(plan, new, old) {
            replaced.push(index);
        }
    }
    for index in replaced {
        plan.changes[index].advance_desired_state(TaskState::Shutdown);
    }
}
