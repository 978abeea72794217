//! Creates the operations that are due: failovers, updates of standby copies, backups, pruning and checks.
//! Also deletes the copies and operations that are no longer needed.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_model::adoption::AdoptionPhase;
use skep_model::backup::{Attempt, MANUAL_KEPT_FOR};
use skep_model::backup_plan::BackupPlan;
use skep_model::condition::ConditionKind;
use skep_model::managed_volume::{CopyState, TrashId, TrashReason, VolumeCopy};
use skep_model::volume_operation::{Phase, Request};
use skep_model::volume_policy::LEASE_PERIOD;
use skep_model::{BackupTarget, ManagedVolume, Node, ObjectKey, OperationId, Timestamp, VolumeOperation};
use skep_tables::{Tables, Transaction};

use super::backup_plans::backup_plan;
use super::catalog::{derive_id, is_temporary, stored, target};
use super::group::{Group, is_lost, only_copy, standby_policy, tasks_of};
use super::mounts::named_mounts;
use super::outcome::{BACKUPS_MAX, all_backups, edit, edit_attempts};
use super::reverted::is_up;
use super::steps::unfinished;
use super::{backup_sets, failed_restore, joint_pause, last_writes, start};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;

pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
/// Delay before a failed backup is repeated, unless its schedule says so earlier.
pub(super) const BACKUP_RETRY_DELAY: Duration = Duration::from_secs(15 * 60);
/// Delay before the first backup of a volume whose services ask for no schedule.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(10 * 60);
/// Number of expired backups at which the leader prunes, even if it has done so within a day.
const EXPIRED_MAX: usize = 100;
/// Maximum number of operations that are kept after their end, for up to a day.
const ENDED_MAX: usize = 200;
/// The IDs in a batch are so far apart that their short forms differ.
const ID_STEP_BITS: u32 = 96;

pub(super) fn plan(tables: &Tables, now: Timestamp, wakeup: &mut NextWakeup) -> Result<Transaction, ControlError> {
    let mut draft = Draft::new(tables, now);
    let mut requests = plan_standby_copies(&mut draft, wakeup)?;
    if let Some(target) = target(tables).filter(|target| !target.is_drill) {
        requests.extend(due_backups(tables, target, now, wakeup));
    }
    if !requests.is_empty() {
        let batch = derive_id(tables, format_args!("schedule {}", now.as_nanos()));
        create(&mut draft, batch, requests, true)?;
    }
    delete_ended_operations(&mut draft, wakeup)?;
    Ok(draft.transaction())
}

/// Creates a batch of operations. The first one gets the ID `batch`.
pub(super) fn create(
    draft: &mut Draft<'_>,
    batch: u128,
    requests: Vec<Request>,
    is_automatic: bool,
) -> Result<(), ControlError> {
    let now = draft.now();
    let mut operations = Vec::new();
    for (index, request) in (0..).zip(requests) {
        let id = OperationId::from_u128(batch.wrapping_add(index << ID_STEP_BITS));
        let batch = OperationId::from_u128(batch);
        operations.push(VolumeOperation { batch, is_automatic, ..VolumeOperation::new(id, request, now) });
    }
    joint_pause::assign(draft.tables(), &mut operations);

    for operation in operations {
        edit_attempts(draft, &operation.request, |attempt| attempt.at = now)?;
        draft.put(operation)?;
    }
    Ok(())
}

/// Returns the failovers and updates that are due. Gets rid of the standby and incomplete copies that nothing needs.
fn plan_standby_copies(draft: &mut Draft<'_>, wakeup: &mut NextWakeup) -> Result<Vec<Request>, ControlError> {
    let tables = &draft.tables().clone();
    let now = draft.now();
    let mut busy: BTreeSet<&str> = unfinished(tables).flat_map(VolumeOperation::volumes).collect();
    let adopting = tables.adoptions.iter().filter(|adoption| adoption.phase <= AdoptionPhase::Finishing);
    busy.extend(adopting.flat_map(|adoption| &adoption.copies).map(|copy| copy.volume.as_str()));
    let mut requests = Vec::new();
    let mut protected = BTreeSet::new();
    for volume in tables.managed_volumes.iter() {
        let (Some(policy), Some(copy)) = (standby_policy(tables, volume), only_copy(volume)) else { continue };
        // The first policy in a group decides for all of its volumes.
        if protected.contains(&volume.name) {
            continue;
        }
        let group = Group::of(tables, &volume.name, copy);
        let others = || {
            unfinished(tables).filter(|operation| group.copies.keys().any(|name| operation.volumes().contains(&**name)))
        };
        if is_lost(tables, copy.node, now) {
            if let Some(node) = tables.nodes.get(copy.node) {
                wakeup.has_passed(node.status.since, last_writes::RETURN_TIMEOUT, now);
            }
            let failover = failover(tables, volume, now).ok().flatten();
            requests.extend(
                failover.filter(|_| !others().any(|operation| matches!(operation.request, Request::Promote { .. }))),
            );
        } else if is_up(tables, copy)
            && others().all(|operation| {
                matches!(operation.request, Request::BackUp { .. } | Request::Duplicate { copy: Some(_), .. })
            })
            && (wakeup.has_passed(volume.standby_attempt.at, policy.every.duration(), now)
                || last_writes::is_transfer_due(tables, volume))
        {
            requests.push(Request::UpdateStandby { volume: volume.name.clone() });
        }
        protected.extend(group.copies.into_keys());
    }
    for volume in tables.managed_volumes.iter().filter(|volume| !busy.contains(volume.name.as_str())) {
        // While the current copy is out of reach, the standby copy may be all that is left.
        let current = volume.copies_in(CopyState::Current).find(|copy| is_up(tables, copy));
        let is_needless = |copy: &VolumeCopy| {
            !protected.contains(&volume.name) || current.is_some_and(|other| other.node == copy.node)
        };
        let is_surplus = |copy: &VolumeCopy| match copy.state {
            CopyState::Incomplete => is_needless(copy),
            CopyState::Standby => current.is_some() && is_needless(copy),
            CopyState::Current | CopyState::Outdated | CopyState::Trashed | CopyState::Deleted => false,
        };
        // After `skep down` and `skep up`, the standby copy goes on, instead of filling the disk a second time.
        // If the volume was removed in between, that copy has the old data, and must not follow the new one.
        let was_removed_since = |time| {
            let mut entries = volume.copies.iter().filter_map(|copy| copy.trash.as_ref());
            entries.any(|trash| trash.reason == TrashReason::Removed && trash.since >= time)
        };
        let is_wanted_again = |copy: &VolumeCopy| {
            copy.trash
                .as_ref()
                .is_some_and(|trash| trash.reason == TrashReason::StandbyRemoved && !was_removed_since(trash.since))
                && current.is_some()
                && !is_needless(copy)
        };
        let returning = volume.copies.iter().filter(|copy| is_wanted_again(copy)).max_by_key(|copy| copy.data_time);
        let returning = returning.filter(|_| volume.copies_in(CopyState::Standby).next().is_none()).map(|copy| copy.id);
        if returning.is_none() && !volume.copies.iter().any(is_surplus) {
            continue;
        }

        let id = TrashId::from_u128(derive_id(tables, format_args!("standby {:?}", volume.owner)));
        edit(draft, &volume.name, |volume| {
            for copy in &mut volume.copies {
                match copy.state {
                    _ if Some(copy.id) == returning => copy.set_state(CopyState::Standby),
                    _ if !is_surplus(copy) => {}
                    // After a move to its node, the current copy has replaced the standby copy.
                    CopyState::Standby if !protected.contains(&volume.name) => {
                        copy.put_in_trash(id, TrashReason::StandbyRemoved, now);
                    }
                    _ => copy.state = CopyState::Deleted,
                }
            }
        })?;
    }
    Ok(requests)
}

/// Returns the promotion for a volume whose node is lost, or `None` if it is not time for one.
/// Returns the reason if the leader refuses the failover.
pub(super) fn failover(tables: &Tables, volume: &ManagedVolume, now: Timestamp) -> Result<Option<Request>, String> {
    let max_loss = standby_policy(tables, volume).and_then(|policy| policy.failover_max_loss);
    let (Some(max_loss), Some(copy)) = (max_loss, only_copy(volume)) else { return Ok(None) };
    if !is_lost(tables, copy.node, now) {
        return Ok(None);
    }
    let node = tables.nodes.get(copy.node).ok_or("its node was removed")?;
    // The data is safe on a node that is rebooted on purpose, and a failover would lose its last writes.
    if node.is_rebooting() {
        return Ok(None);
    }
    if node.taints.is_out_of_service && !node.description.conditions.keys().any(|kind| kind.is_disk_fault()) {
        return Err(format!("the disk of node {} works, and has newer data than the standby copy", copy.node_name));
    }
    let standby = volume.copies_in(CopyState::Standby).next().ok_or("it has no standby copy")?;
    if tables.nodes.get(standby.node).is_some_and(|node| !has_room(node)) {
        return Err(format!("the disk of node {}, which has its standby copy, is full", standby.node_name));
    }
    if standby.data_time > node.status.since.plus(LEASE_PERIOD) {
        return Err("the age of its standby copy is unknown, because the clock was set back".to_owned());
    }
    let loss = node.status.since.plus(LEASE_PERIOD).since(standby.data_time);
    if loss > max_loss.duration() {
        return Err(format!("that could lose the writes of {} s, which is more than max-loss", loss.as_secs()));
    }
    let group = Group::of(tables, &volume.name, copy);
    let tasks = tasks_of(tables, &group.users).filter(|task| task.node_id == Some(node.id));
    for task in tasks.filter(|task| !task.status.state.is_terminal()) {
        let writes = named_mounts(task).any(|(name, mount)| !mount.read_only && group.copies.contains_key(&name));
        if task.spec.exclusive {
            return Ok(None);
        } else if writes {
            return Err(format!("service {} is not exclusive, and may still run", task.service_name));
        }
    }
    if let Some(reason) = last_writes::reason_to_wait(tables, volume, node, standby.data_time, now) {
        return Err(reason);
    }
    let request = Request::Promote { volume: volume.name.clone(), copy: standby.id };
    start::prepare(tables, &request).map_err(|error| error.message)?;
    let has_failed = tables
        .volume_operations
        .iter()
        .find(|operation| operation.request == request && operation.phase == Phase::Failed);
    match has_failed.filter(|operation| now.end_of_wait(operation.since, LEASE_PERIOD).is_some()) {
        Some(failed) => Err(failed.message.clone()),
        None => Ok(group.services(tables).any(|service| !service.stopped).then_some(request)),
    }
}

fn has_room(node: &Node) -> bool {
    !node.description.conditions.contains_key(&ConditionKind::DiskFull)
}

/// The copy that would take over by itself.
pub(crate) struct Failover<'a> {
    pub(crate) standby: &'a VolumeCopy,
    /// The longest time for which the writes would be lost.
    pub(crate) loss: Duration,
}

/// Predicts the failover of a volume. In `tables`, the node with its current copy was lost just now.
pub(crate) fn failover_after_loss<'a>(tables: &'a Tables, name: &str, now: Timestamp) -> Option<Failover<'a>> {
    let volume = standby_owner(tables, name)?;
    let max_loss = standby_policy(tables, volume)?.failover_max_loss?;
    let standby = volume.copies_in(CopyState::Standby).next()?;
    let loss = now.plus(LEASE_PERIOD).since(standby.data_time);
    let request = Request::Promote { volume: volume.name.clone(), copy: standby.id };
    let is_possible = tables.nodes.get(standby.node).is_some_and(|node| node.accepts_tasks() && has_room(node));
    let has_known_age = standby.data_time <= now.plus(LEASE_PERIOD);
    (is_possible && has_known_age && loss <= max_loss.duration() && start::prepare(tables, &request).is_ok())
        .then_some(Failover { standby, loss })
}

/// Returns the first scheduled time of a volume's backup after `time`.
pub(super) fn scheduled_after(tables: &Tables, volume: &ManagedVolume, time: Timestamp) -> Option<Timestamp> {
    let start = target(tables)?.meta.created_at.max(volume.meta.created_at);
    volume.copies_in(CopyState::Current).next().filter(|_| !is_temporary(tables, volume))?;
    let plan = backup_plan(volume);
    let next = plan.schedule.as_ref()?.next_after(time.max(start)).ok()?;
    let first = start.plus(FIRST_BACKUP_DELAY);
    let awaits_first = volume.backups.is_empty() && time < first && plan == BackupPlan::default();
    Some(if awaits_first { next.min(first) } else { next })
}

fn due_backups(tables: &Tables, target: &BackupTarget, now: Timestamp, wakeup: &mut NextWakeup) -> Vec<Request> {
    let running = || unfinished(tables).filter(|operation| matches!(operation.request, Request::BackUp { .. }));
    let busy: BTreeSet<&str> = running().flat_map(VolumeOperation::volumes).collect();
    let mut due = Vec::new();
    for volume in tables.managed_volumes.iter().filter(|volume| !busy.contains(volume.name.as_str())) {
        // The time of the last attempt is in the future if the clock was set back.
        let Attempt { at, error } = &volume.backup_attempt;
        let Some(next) = scheduled_after(tables, volume, now.min(*at)) else { continue };
        if next <= now || error.is_some() && wakeup.has_passed(*at, BACKUP_RETRY_DELAY, now) {
            due.push(&**volume);
        } else {
            wakeup.request(next);
        }
    }
    // Volumes with the same schedule also stay together for a first backup, and for the repetition of a failed one.
    let rhythm =
        |volume: &ManagedVolume| Some((joint_pause::application_of(tables, volume)?, backup_plan(volume).schedule?));
    let due_rhythms = Vec::from_iter(due.iter().filter_map(|volume| rhythm(volume)));
    let mut companions = Vec::new();
    for volume in tables.managed_volumes.iter().filter(|volume| !busy.contains(volume.name.as_str())) {
        if !due_rhythms.is_empty() && rhythm(volume).is_some_and(|own| due_rhythms.contains(&own)) {
            companions.push(&**volume);
        }
    }
    let mut requests = backup_sets::requests(tables, &due, &companions);
    // A full list would lose its oldest backups. Without new ones, pruning gets its turn.
    let is_full = |name: &String| stored(tables, name).is_some_and(|volume| volume.backups.len() >= BACKUPS_MAX);
    requests.retain(|request| !matches!(request, Request::BackUp { volumes, .. } if volumes.iter().any(is_full)));
    let has = |wanted: fn(&Request) -> bool| unfinished(tables).any(|operation| wanted(&operation.request));
    let interval = |attempt: &Attempt| if attempt.error.is_none() { DAY } else { BACKUP_RETRY_DELAY };
    // An empty cluster may have been set up for a restore. Its state must not become the latest one.
    let is_state_due = !tables.services.is_empty()
        && !has(|request| *request == Request::BackUpCluster)
        && wakeup.has_passed(target.cluster_attempt.at, interval(&target.cluster_attempt), now);
    if !requests.is_empty() || is_state_due {
        requests.push(Request::BackUpCluster);
    } else if unfinished(tables).all(|operation| start::location(tables, &operation.request) == Ok(None)) {
        let snapshots = backup_sets::expired(tables, now);
        // Other backups only expire when a newer one is made.
        let manual = all_backups(tables).filter(|backup| backup.is_manual);
        let ends = manual.map(|backup| backup.time.plus(MANUAL_KEPT_FOR));
        ends.filter(|&end| end > now).for_each(|end| wakeup.request(end));
        let attempt = &target.prune_attempt;
        let interval = if snapshots.len() >= EXPIRED_MAX { BACKUP_RETRY_DELAY } else { DAY };
        if !snapshots.is_empty() && wakeup.has_passed(attempt.at, interval, now) {
            requests.push(Request::Prune { snapshots });
        } else if is_check_due(target, now, wakeup) {
            requests.push(Request::Verify);
        }
    }
    requests
}

/// Returns whether it is time to read the next share of the target's data.
fn is_check_due(target: &BackupTarget, now: Timestamp, wakeup: &mut NextWakeup) -> bool {
    let Attempt { at, error } = &target.verify_attempt;
    match (target.checks.is_due, error) {
        (true, None) => true,
        (true, Some(_)) => wakeup.has_passed(*at, BACKUP_RETRY_DELAY, now),
        (false, _) => !target.cluster_backups.is_empty() && wakeup.has_passed(*at, DAY, now),
    }
}

/// Deletes periodic operations once their batch has ended, and others after a day.
fn delete_ended_operations(draft: &mut Draft<'_>, wakeup: &mut NextWakeup) -> Result<(), ControlError> {
    let tables = &draft.tables().clone();
    let now = draft.now();
    let open: BTreeSet<OperationId> = unfinished(tables).map(|operation| operation.batch).collect();
    let mut ended: Vec<_> =
        tables.volume_operations.iter().filter(|operation| !open.contains(&operation.batch)).collect();
    ended.sort_by_key(|operation| std::cmp::Reverse(operation.meta.version));
    for (index, operation) in ended.into_iter().enumerate() {
        let is_periodic =
            operation.is_automatic && !matches!(operation.request, Request::Promote { .. } | Request::Move { .. });
        let is_over = match failed_restore::is_open(tables, operation) {
            true => failed_restore::is_repaired(tables, operation, now, wakeup),
            false => is_periodic || index >= ENDED_MAX || wakeup.has_passed(operation.since, DAY, now),
        };
        if is_over {
            draft.delete(ObjectKey::VolumeOperation(operation.id))?;
        } else if operation.is_automatic && operation.phase == Phase::Failed {
            // A failed failover is tried again.
            wakeup.has_passed(operation.since, LEASE_PERIOD, now);
        }
    }
    Ok(())
}

/// Returns the volume with the policy that protects `name`: itself, or another one in its group.
pub(super) fn standby_owner<'a>(tables: &'a Tables, name: &str) -> Option<&'a ManagedVolume> {
    let volume = stored(tables, name)?;
    let group = Group::of(tables, name, only_copy(volume)?);
    let members = tables.managed_volumes.iter().filter(|volume| group.copies.contains_key(&volume.name));
    members.map(AsRef::as_ref).find(|volume| standby_policy(tables, volume).is_some())
}
