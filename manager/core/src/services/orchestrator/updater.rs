//! Performs rolling updates: replaces a service's tasks in batches when its spec has changed.
//! Pauses, continues or rolls back if too many new tasks fail.
//!
//! The progress of an update is derived from the tasks themselves. A new leader can therefore
//! continue it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::container::{Mount, MountKind};
use skep_model::port::PortConfig;
use skep_model::resources::Resources;
use skep_model::service::{FailureAction, UpdateConfig, UpdateObstacle, UpdateOrder, UpdateState, UpdateStatus};
use skep_model::task::{RestartCondition, Slot};
use skep_model::{Service, ServiceSpec, Task, TaskState, Timestamp};
use skep_tables::Transaction;

use super::readiness::has_health_check;
use super::restart::{assign_global_task, may_restart};
use super::room::Room;
use super::service_plan::ServicePlan;
use super::standbys::{self, ReadyCount};
use super::{ClusterSnapshot, NextWakeup, TaskChange, TaskIdGenerator, update_config};
use crate::access::confinement;
use crate::managed_volumes::mounts::uses_local_volumes;
use crate::outcome::ControlError;
use crate::services::listening::{Novelty, PortNeed, START_TIME, closed_port, closed_route_port};
use crate::services::previous_version;

/// The progress of an update.
#[derive(Default)]
struct UpdateProgress {
    /// Slots that the update still has to replace, because all their live tasks have an older spec.
    /// Slots without a running task come first.
    dirty: Vec<Slot>,
    /// Slots whose old task must now be stopped, because the new task has already exited or failed.
    /// Exception: if the new task of a start-first update fails while the old one runs, the slot is
    /// in `still_on_old_task` instead.
    to_stop: Vec<Slot>,
    /// Slots whose new task has failed before the old one was stopped. The old task keeps running.
    still_on_old_task: Vec<Slot>,
    /// Number of slots that are being updated right now: their new task is still starting, or has
    /// run for less than the delay between batches.
    in_flight: usize,
    /// The time until which the update watches its new tasks for failures. `None` if no task is
    /// being watched.
    monitored_until: Option<Timestamp>,
    failures: usize,
    slots: usize,
}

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
    let started_at = plan.service.update_status.as_ref().map_or(cluster.now, |status| status.started_at);
    let rolling_back = state == Some(UpdateState::RollbackStarted);
    let config = update_config::effective(cluster, &plan.service, rolling_back);
    let progress = measure_progress(plan, cluster, &config, started_at, wakeup);
    if too_many_failures(&progress, &config) && handle_failure(plan, cluster, &config, rolling_back) {
        return;
    }
    stop_live(plan, &progress.to_stop.iter().copied().collect());
    replace_by_prepared_tasks(plan, room, config.order);
    if config.stop_first_if_full && config.order == UpdateOrder::StartFirst {
        make_room(plan, room);
    }
    let ready = ReadyCount::new(plan, cluster, progress.slots, wakeup);
    if progress.dirty.is_empty() && progress.in_flight == 0 {
        // Without enough ready tasks the update is not over, unless it has failed.
        if ready.is_none_or(|ready| ready.missing == 0) || !progress.still_on_old_task.is_empty() {
            finish(plan, cluster, &progress, rolling_back, wakeup);
        }
        return;
    }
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
        start_update(service, now);
    }
}

/// Returns whether the update has to replace the task.
fn is_outdated(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>, change: &TaskChange) -> bool {
    change.is_live() && plan.is_dirty(&change.task) && !cluster.is_paused(change.task.slot)
}

/// Sets the service's update status to UPDATING.
pub(crate) fn start_update(service: &mut Service, now: Timestamp) {
    start(service, now, UpdateState::Updating, "update in progress");
}

/// Sets the status of a paused rollback to ROLLBACK_STARTED again.
pub(crate) fn resume_rollback(service: &mut Service, now: Timestamp) {
    service.update_status = service.update_status.take().map(|paused| UpdateStatus {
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
        state,
        started_at: now,
        completed_at: None,
        message: message.to_owned(),
        obstacle: None,
        is_automatic_rollback: false,
    });
}

fn monitor(config: &UpdateConfig) -> Duration {
    config.monitor.unwrap_or(UpdateConfig::MONITOR_DEFAULT).duration()
}

fn measure_progress(
    plan: &ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    config: &UpdateConfig,
    started_at: Timestamp,
    wakeup: &mut NextWakeup,
) -> UpdateProgress {
    let mut slots: BTreeMap<Slot, Vec<&Task>> = BTreeMap::new();
    let counts =
        |change: &&TaskChange| change.task.desired_state < TaskState::Remove && !cluster.is_paused(change.task.slot);
    for change in plan.changes.iter().filter(counts) {
        slots.entry(change.task.slot).or_default().push(&change.task);
    }
    // If the delay between batches is longer than the monitoring period, a new task that ends
    // during the delay also counts as failed.
    let failure_window = monitor(config).max(config.delay.duration());
    let runs = |task: &&&Task| task.status.state == TaskState::Running;
    let policy = plan.service.spec.task_template.restart_policy.as_ref();
    let may_complete = policy.is_some_and(|policy| policy.condition != RestartCondition::Any);
    let mut running_dirty = Vec::new();
    let mut progress = UpdateProgress { slots: slots.len(), ..UpdateProgress::default() };
    let mut failed: BTreeSet<Slot> = BTreeSet::new();
    // With fewer suitable nodes than slots, some slots always wait for a node. They must not block
    // the update, so count two kinds of slots:
    //
    // - `displaced`: the update stopped the slot's task, and the new task has no node.
    // - `revived`: the slot had no running task for the update to stop, and its new task runs.
    //
    // A revived slot makes up for a displaced one, because the number of running tasks stays the
    // same. So only the difference, `displaced` minus `revived`, counts as being updated and uses
    // up the update's parallelism.
    let mut revived = 0;
    let mut displaced = 0_usize;
    let was_stopped_by_update = |tasks: &[&Task]| {
        tasks.iter().any(|task| {
            let is_lost = task.node_id.is_none_or(|node| cluster.is_lost(node));
            plan.is_dirty(task) && task.running_since.is_some() && task.meta.updated_at >= started_at && !is_lost
        })
    };
    for (slot, tasks) in slots {
        let live = tasks.iter().filter(|task| task.is_runnable());
        let (old, new): (Vec<&&Task>, Vec<&&Task>) = live.partition(|task| plan.is_dirty(task));
        let is_from_update = |task: &&Task| !plan.is_dirty(task) && task.meta.created_at >= started_at;
        let is_complete = |task: &Task| may_complete && task.status.state == TaskState::Complete;
        // A task from the future is older than the update: the clock was set back since.
        let (own, future): (Vec<&&Task>, Vec<_>) = tasks.iter().partition(|task| task.meta.created_at <= cluster.now);
        future.iter().for_each(|task| wakeup.request(task.meta.created_at));
        let has_failed = own.iter().any(|it| is_from_update(it) && !is_complete(it) && has_failed(it, failure_window));
        let has_completed = tasks.iter().any(|task| is_from_update(task) && is_complete(task));
        if has_failed {
            failed.insert(slot);
        }
        match (old.is_empty(), new.iter().rev().find(|task| is_from_update(task))) {
            (false, None) if new.is_empty() && has_completed => progress.to_stop.push(slot),
            (false, None) if new.is_empty() && has_failed => match config.order {
                UpdateOrder::StartFirst if old.iter().any(runs) => progress.still_on_old_task.push(slot),
                UpdateOrder::StopFirst if old.iter().any(|task| awaits_preparation(plan, task)) => {
                    progress.still_on_old_task.push(slot)
                }
                // The restart policy will replace the failed new task. The update goes on without
                // waiting for that replacement.
                UpdateOrder::StartFirst | UpdateOrder::StopFirst => progress.to_stop.push(slot),
            },
            (false, None) if new.is_empty() && old.iter().any(runs) => running_dirty.push(slot),
            (false, None) if new.is_empty() => progress.dirty.push(slot),
            // An earlier update to the same spec has created the new task.
            (false, None) => progress.in_flight += 1,
            (_, Some(_)) if has_failed => {}
            (_, Some(newest)) => match newest.running_since {
                None if waits_for_node(newest) && old.is_empty() => {
                    displaced += usize::from(was_stopped_by_update(&tasks))
                }
                None => progress.in_flight += 1,
                // The old task serves until the new one is ready.
                Some(_) if !old.is_empty() => progress.in_flight += 1,
                Some(since) => {
                    revived += usize::from(!was_stopped_by_update(&tasks));
                    let delay = config.delay.duration().max(start_time_after_move(plan, newest, cluster.now));
                    if let Some(settled) = cluster.now.end_of_wait(since, delay) {
                        progress.in_flight += 1;
                        wakeup.request(settled);
                    }
                    progress.monitored_until =
                        progress.monitored_until.max(cluster.now.end_of_wait(since, monitor(config)));
                }
            },
            // The slot has no live task of an older spec, and none that this update created. It may
            // have a task of the current spec from before this update began, for example from an
            // earlier update to the same spec. Count the slot as being updated while that task
            // starts or restarts.
            (true, None) if !new.iter().any(runs) => {
                let newest = tasks.iter().rev().find(|task| !plan.is_dirty(task));
                progress.in_flight +=
                    usize::from(newest.is_some_and(|task| is_restarting(plan, cluster, task, &tasks, wakeup)));
            }
            (true, None) => {}
        }
    }
    let blocked = if running_dirty.is_empty() { 0 } else { count_blocked_slots(plan) };
    progress.in_flight += displaced.saturating_sub(revived).max(blocked);
    progress.dirty.append(&mut running_dirty);
    progress.failures = failed.len();
    progress
}

/// Returns how long a move waits for a running task that does not listen on the ports of the task before it.
fn start_time_after_move(plan: &ServicePlan, task: &Task, now: Timestamp) -> Duration {
    if plan.service.moving.is_empty() {
        return Duration::ZERO;
    }
    let closed = closed_port(&plan.service.spec, None, task, Novelty::Data, now);
    if closed.is_some_and(|closed| closed.need == PortNeed::Required) { START_TIME } else { Duration::ZERO }
}

/// Returns the number of slots whose only live task waits for a node, for a reason that would keep
/// every other new task of the service waiting too.
///
/// Stopping more tasks cannot help these slots. They therefore use up the update's parallelism, even
/// if it was an earlier update that stopped their old task.
fn count_blocked_slots(plan: &ServicePlan) -> usize {
    let live = plan.changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);
    let (old, new): (Vec<&Task>, Vec<&Task>) = live.partition(|task| plan.is_dirty(task));
    let with_old_task: BTreeSet<Slot> = old.iter().map(|task| task.slot).collect();
    let is_blocked = |task: &Task| waits_for_node(task) && !may_wait_alone(task);
    new.iter().filter(|task| is_blocked(task) && !with_old_task.contains(&task.slot)).count()
}

/// Returns whether a task may find no node although other tasks of the same spec do: it competes
/// with them for room on the nodes, or it needs a particular node.
fn may_wait_alone(task: &Task) -> bool {
    let spec = &task.spec;
    let competes =
        spec.resources.reserved() != Resources::default() || spec.placement.max_replicas != 0 || !task.ports.is_empty();
    let uses_cluster_volumes = spec.container.mounts.iter().any(|mount| mount.kind == MountKind::Cluster);
    competes || uses_cluster_volumes || uses_local_volumes(task) || matches!(task.slot, Slot::Node(_))
}

/// Returns whether no node is suitable for the task at the moment.
fn waits_for_node(task: &Task) -> bool {
    task.status.state == TaskState::Pending && !task.status.error.is_empty()
}

/// Returns whether a task of the current spec is still starting, or has ended and will be replaced.
fn is_restarting(
    plan: &ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    task: &Task,
    history: &[&Task],
    wakeup: &mut NextWakeup,
) -> bool {
    let state = task.status.state;
    match state.is_terminal() {
        true => may_restart(plan, cluster, task, history.iter().copied(), wakeup),
        false => state < TaskState::Running && !waits_for_node(task),
    }
}

/// Returns whether a task ended too early: before it reached RUNNING, or at most `monitor` after
/// that. The states FAILED, REJECTED and COMPLETE all count as ended.
fn has_failed(task: &Task, monitor: Duration) -> bool {
    let ended = matches!(task.status.state, TaskState::Failed | TaskState::Rejected | TaskState::Complete);
    ended && task.running_since.is_none_or(|since| task.status.timestamp.since(since) <= monitor)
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
    // The spec has not changed, so there is nothing to roll back or to resume.
    if !plan.service.moving.is_empty() {
        let message = format!("move stopped: {reason}");
        set_status_with(plan, cluster, UpdateState::Completed, &message, Some(UpdateObstacle::FailedMoves));
        return true;
    }
    match (config.failure_action, rolling_back, previous_version::restored_spec(&plan.service)) {
        (FailureAction::Continue, ..) => return false,
        (_, true, _) => set_status(plan, cluster, UpdateState::RollbackPaused, &format!("rollback paused: {reason}")),
        (FailureAction::Rollback, false, Some(restored)) => {
            match check_automatic_rollback(cluster, &plan.service, &restored) {
                Ok(()) => {
                    let service = Arc::make_mut(&mut plan.service);
                    roll_back(service, restored, cluster.now, &format!("update rolled back: {reason}"));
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

/// Fails if the store would refuse the plan in which a service returns to its previous spec.
fn check_automatic_rollback(
    cluster: &ClusterSnapshot<'_>,
    service: &Service,
    previous: &ServiceSpec,
) -> Result<(), ControlError> {
    previous_version::check(cluster.tables, service, previous)?;
    let mut transaction = Transaction::new(cluster.now);
    transaction.update(Service { spec: previous.clone(), ..service.clone() });
    confinement::check(cluster.tables, &transaction).map_err(ControlError::forbidden)
}

/// Gives a service the spec `restored`, and starts a rollback to it.
pub(crate) fn roll_back(service: &mut Service, restored: ServiceSpec, now: Timestamp, message: &str) {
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
    obstacle: Option<UpdateObstacle>,
) {
    let before = plan.service.update_status.as_ref();
    let status = Some(UpdateStatus {
        state,
        started_at: before.map_or(cluster.now, |status| status.started_at),
        completed_at: (!state.is_in_progress()).then_some(cluster.now),
        message: message.to_owned(),
        obstacle,
        is_automatic_rollback: before.is_some_and(|status| status.is_automatic_rollback),
    });
    if plan.service.update_status != status {
        let service = Arc::make_mut(&mut plan.service);
        service.update_status = status;
        service.moving.retain(|_| state.is_in_progress());
        service.ready_before.take_if(|_| matches!(state, UpdateState::Completed | UpdateState::RollbackCompleted));
    }
}

/// Ends the update after the monitoring period of the last new task, unless a slot still waits.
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
    let still_on_old_task = progress.still_on_old_task.len();
    // A move is only responsible for its own tasks, and those have been replaced.
    let awaits_all_slots = still_on_old_task == 0 && plan.service.moving.is_empty();
    if let Some((reason, obstacle)) = waiting_reason(plan, cluster).filter(|_| awaits_all_slots) {
        let (state, name) =
            if rolling_back { (UpdateState::RollbackStarted, "rollback") } else { (UpdateState::Updating, "update") };
        return set_status_with(plan, cluster, state, &format!("{name} waits: {reason}"), obstacle);
    }
    let (state, message) = match (rolling_back, still_on_old_task) {
        _ if !plan.service.moving.is_empty() => (UpdateState::Completed, "move completed".to_owned()),
        (false, 0) => (UpdateState::Completed, "update completed".to_owned()),
        (true, 0) => (UpdateState::RollbackCompleted, "rollback completed".to_owned()),
        (_, still_on_old_task) => {
            let (state, name) =
                if rolling_back { (UpdateState::RollbackPaused, "rollback") } else { (UpdateState::Paused, "update") };
            let slots = progress.slots;
            (
                state,
                format!(
                    "{name} paused: {still_on_old_task} of {slots} new tasks failed, and the old ones keep running"
                ),
            )
        }
    };
    set_status(plan, cluster, state, &message);
}

/// Returns why a slot does not run the current spec, although the update has done all that it can.
fn waiting_reason(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>) -> Option<(String, Option<UpdateObstacle>)> {
    plan.changes.iter().filter(|change| change.is_live()).find_map(|change| match &*change.task {
        task if task.status.state < TaskState::Assigned && !task.status.error.is_empty() => {
            Some((task.status.error.clone(), None))
        }
        task if cluster.is_paused(task.slot) && plan.is_dirty(task) => {
            let host = &cluster.tables.nodes.get(task.node_id?)?.description.hostname;
            Some((format!("node {host} is paused"), Some(UpdateObstacle::PausedNode)))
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
    // Without a health check, the ports of the old task are the only sign that the new one is ready.
    let awaits_ports = order == UpdateOrder::StartFirst && !has_health_check(&plan.service.spec);
    let live = plan.changes.iter().filter(|change| change.is_live() && awaits_ports);
    let mut listening: BTreeMap<Slot, Vec<u16>> =
        live.map(|change| (change.task.slot, change.task.status.listening_ports.clone())).collect();
    let mut to_stop: BTreeSet<Slot> = batch.ready.iter().copied().collect();
    let desired = match order {
        // The new task is prepared while the old one stops, or before that if its preparation may fail.
        UpdateOrder::StopFirst => {
            for change in
                plan.changes.iter().filter(|change| change.is_live() && awaits_preparation(plan, &change.task))
            {
                to_stop.remove(&change.task.slot);
            }
            TaskState::Ready
        }
        UpdateOrder::StartFirst => {
            let runs = |change: &&TaskChange| change.is_live() && change.task.status.state == TaskState::Running;
            for change in plan.changes.iter().filter(runs) {
                to_stop.remove(&change.task.slot);
            }
            TaskState::Running
        }
    };
    stop_live(plan, &to_stop);
    for slot in batch.ready.into_iter().chain(batch.without_room) {
        let mut change = plan.new_task(cluster, slot, desired, ids);
        assign_global_task(&mut change.task, slot);
        if let Some(ports) = listening.remove(&slot) {
            Arc::make_mut(&mut change.task).awaited_ports = ports;
        }
        plan.changes.push(change);
    }
}

/// Returns whether an old task runs until its node has prepared the replacement. That may turn out to be impossible, because
/// of an image, the options of a volume, a directory or a port of the host.
fn awaits_preparation(plan: &ServicePlan, old: &Task) -> bool {
    let new = &plan.service.spec.task_template;
    let needs_check = |mount: &Mount| {
        let has_options = mount.volume_options.as_ref().is_some_and(|options| options.driver_config.is_some());
        (has_options || mount.kind == MountKind::Bind) && !old.spec.container.mounts.contains(mount)
    };
    let is_new_port = |port: &PortConfig| old.ports.iter().all(|other| other.frontend() != port.frontend());
    let has_other_needs = plan.service.spec.host_ports().any(is_new_port)
        || !Arc::ptr_eq(&old.spec, new)
            && (!old.spec.images().eq(new.images()) || new.container.mounts.iter().any(needs_check));
    // The node to which a task moves may not have the images either.
    old.status.state == TaskState::Running && (has_other_needs || plan.service.moving.contains(&old.id))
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
    let waits = |change: &TaskChange| {
        let waits = match order {
            UpdateOrder::StartFirst => change.task.desired_state == TaskState::Ready,
            UpdateOrder::StopFirst => !change.task.is_ready(),
        };
        waits && change.is_live() && !plan.is_dirty(&change.task)
    };
    let changes = plan.changes.iter().enumerate();
    let waiting: BTreeMap<Slot, usize> =
        changes.filter(|(_, change)| waits(change)).map(|(at, change)| (change.task.slot, at)).collect();
    for at in 0..plan.changes.len() {
        let old = &plan.changes[at];
        let Some(&new) = waiting.get(&old.task.slot) else { continue };
        if old.is_live() && plan.is_dirty(&old.task) {
            let status = &plan.changes[new].task.status;
            let is_preparing = status.state < TaskState::Ready && status.error.is_empty();
            let needs_room = old.task.status.state == TaskState::Running
                && plan.changes[new].task.status.state < TaskState::Assigned;
            match order {
                UpdateOrder::StartFirst => plan.changes[new].advance_desired_state(TaskState::Running),
                UpdateOrder::StopFirst if is_preparing && awaits_preparation(plan, &old.task) => {}
                UpdateOrder::StopFirst if needs_room && !room.claim_in_place_of(&plan.service, &old.task) => {}
                UpdateOrder::StopFirst => plan.changes[at].advance_desired_state(TaskState::Shutdown),
            }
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
    let is_old = |change: &TaskChange| {
        // Visitors stay with the old task until the new one can answer them.
        let serves_routes = |new: &Task| {
            !new.is_ready() || closed_route_port(new).is_none() || closed_route_port(&change.task).is_some()
        };
        let is_replaced = renewed
            .get(&change.task.slot)
            .is_some_and(|new| serves_routes(new) && standbys::can_replace(plan, new, &change.task));
        change.is_live() && is_replaced && plan.is_dirty(&change.task)
    };
    let old: Vec<bool> = plan.changes.iter().map(is_old).collect();
    for (change, _) in plan.changes.iter_mut().zip(old).filter(|(_, old)| *old) {
        change.advance_desired_state(TaskState::Shutdown);
    }
}
