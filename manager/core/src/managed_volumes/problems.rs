//! Explains what is wrong with volumes and backups.

use std::time::Duration;

use skep_model::backup::Attempt;
use skep_model::cluster::{LostVolume, describe_volume};
use skep_model::list::shortened;
use skep_model::managed_volume::{CopyState, VolumeCopy};
use skep_model::node::Evacuation;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::units::describe_duration;
use skep_model::volume_operation::{Phase, Request};
use skep_model::{CopyId, ManagedVolume, ManagedVolumeId, NodeState, ServiceSpec, Timestamp, VolumeOperation};
use skep_tables::Tables;

use super::backup_plans::{backup_plan, backup_policy};
use super::catalog::{is_recoverable, is_temporary, stored, target};
use super::choice::{explain_loss, minute, ways_out};
use super::group::{only_copy, standby_policy};
use super::mounts::names_in_spec;
use super::schedule::{BACKUP_RETRY_DELAY, DAY, failover, scheduled_after, standby_owner};
use super::steps::unfinished;
use super::{failed_restore, reverted, split, trash};

/// A standby copy is too old once this time and three intervals have passed.
const STANDBY_GRACE: Duration = Duration::from_secs(60);
/// How long a running backup may take before it counts as overdue.
const BACKUP_DURATION_MAX: Duration = Duration::from_secs(6 * 3600);
/// How long a volume that was lost with its node counts as a problem.
const LOSS_REPORT_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Returns the problems of volumes and backups.
pub(crate) fn problems(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let mut volumes: Vec<&ManagedVolume> = tables.managed_volumes.iter().map(AsRef::as_ref).collect();
    volumes.retain(|volume| !is_temporary(tables, volume));
    volumes.sort_by_key(|volume| &volume.name);
    let mut problems = Vec::new();
    for volume in volumes {
        problems.extend(split::problem(tables, volume));
        problems.extend(split::returned_copies(tables, volume));
        let copies = copy_problems(tables, volume).into_iter().map(|(id, cause)| (ProblemKind::Copy(id), cause));
        let backup = backup_problem(tables, volume, now).map(|cause| (ProblemKind::Backup, cause));
        let standby = standby_problem(tables, volume, now).map(|cause| (ProblemKind::Standby, cause));
        let failovers = failovers(tables, volume).map(|(id, cause)| (ProblemKind::Copy(id), cause));
        problems.extend(copies.chain(backup).chain(standby).chain(failovers).map(|(kind, cause)| Problem {
            services: volume.copies.iter().flat_map(VolumeCopy::services).collect(),
            ..Problem::new(cause).about(ProblemSubject::Volume(volume.id), kind)
        }));
    }
    for (volume, copy) in reverted::held_copies(tables) {
        let (evidence, remedy) = reverted::choices(tables, volume, copy);
        let problem = Problem::new(reverted::describe(tables, &volume.name, copy)).with_remedy(remedy);
        let problem = problem.about(ProblemSubject::Volume(volume.id), ProblemKind::Copy(copy.id));
        let services = copy.services().into_iter().collect();
        problems.insert(0, Problem { evidence, services, node: copy.node_name.clone(), ..problem });
    }
    problems
        .extend(tables.managed_volumes.iter().filter_map(|volume| super::readings::difference_problem(volume, now)));
    if let Some(target) = target(tables) {
        let attempts = [
            (ProblemKind::Backup, "the last backup of the cluster's state", &target.cluster_attempt),
            (ProblemKind::Prune, "the last pruning of backups", &target.prune_attempt),
            (ProblemKind::Verify, "the last check of the backups", &target.verify_attempt),
        ];
        for (kind, what, attempt) in attempts {
            let Some(error) = &attempt.error else { continue };
            problems
                .push(Problem::new(format!("{what} has failed: {error}")).about(ProblemSubject::BackupTarget, kind));
        }
    }
    for node in tables.nodes.iter().filter(|node| node.removal.is_none()) {
        if let Some(Evacuation::Failed(reason)) = &node.evacuation {
            let name = node.display_name();
            let problem = Problem::new(format!("node {name} was not drained: {reason}"));
            problems.push(Problem { node: name, ..problem.about(ProblemSubject::Node(node.id), ProblemKind::Drain) });
        }
    }
    let lost = tables.cluster().into_iter().flat_map(|cluster| &cluster.lost_volumes);
    problems.extend(lost.filter(|lost| now.since(lost.removed_at) < LOSS_REPORT_TIME).map(describe_loss));
    problems
}

fn describe_loss(LostVolume { volume, services, node, removed_at }: &LostVolume) -> Problem {
    let cause = format!(
        "volume {} was lost when node {node} was removed, at {}: unless you have restored it, its tasks start with \
         an empty volume. The removal has not deleted it from that host",
        describe_volume(volume, services),
        minute(*removed_at)
    );
    Problem {
        services: services.iter().cloned().collect(),
        ..Problem::new(cause)
            .about(ProblemSubject::Volume(ManagedVolumeId::of(volume)), ProblemKind::Lost(node.clone()))
    }
}

/// Returns a warning for each volume of a service that will be created empty, but is in the trash or has backups.
#[must_use]
pub fn empty_start_warnings(tables: &Tables, spec: &ServiceSpec) -> Vec<String> {
    let warn = |name: String| {
        let volume = stored(tables, &name)?;
        let has_data = volume.copies.iter().any(|copy| !matches!(copy.state, CopyState::Deleted | CopyState::Trashed))
            || tables
                .nodes
                .iter()
                .any(|node| node.description.volume(&name).is_some_and(|volume| volume.copy.is_none()));
        if has_data {
            return None;
        }
        if trash::entries_of(volume).next().is_some() {
            return Some(format!("volume {name} starts empty, but is in the trash: see 'skep volume recover {name}'"));
        }
        // Without the ID, the command would soon restore a backup of the empty volume.
        let backup = volume.backups.last()?;
        let command = format!("skep restore {name} --backup {}", backup.short_id());
        Some(format!("volume {name} starts empty, but has a backup from {}: see '{command}'", minute(backup.time)))
    };
    names_in_spec(spec).into_iter().filter_map(warn).collect()
}

/// Names the volumes that have data and no backup, and says what to do. Returns `None` if there are none.
#[must_use]
pub fn backup_note(tables: &Tables) -> Option<String> {
    let lacks_backup = |volume: &&ManagedVolume| {
        let mut current = volume.copies_in(CopyState::Current);
        current.any(|copy| volume.backups.iter().all(|backup| backup.replica != copy.replica()))
    };
    let mut volumes: Vec<&ManagedVolume> =
        tables.managed_volumes.iter().map(AsRef::as_ref).filter(lacks_backup).collect();
    volumes.retain(|volume| !is_temporary(tables, volume));
    volumes.sort_by_key(|volume| &volume.name);
    let is_off = |volume: &ManagedVolume| backup_plan(volume).schedule.is_none();
    let name =
        |volume: &&ManagedVolume| format!("{}{}", volume.name, if is_off(volume) { " (x-backup: false)" } else { "" });
    let names = shortened(volumes.iter().map(name)).join(", ");
    let remedy = match target(tables) {
        _ if volumes.iter().all(|volume| is_off(volume)) => "",
        None => ". 'skep backup init TARGET' sets up daily backups",
        Some(_) => ". 'skep backup now' makes the first one",
    };
    match volumes.len() {
        0 => None,
        1 => Some(format!("this volume has no backup: {names}{remedy}")),
        _ => Some(format!("these volumes have no backup: {names}{remedy}")),
    }
}

fn copy_problems(tables: &Tables, volume: &ManagedVolume) -> Vec<(CopyId, String)> {
    let name = &volume.name;
    let is_busy = unfinished(tables).any(|operation| operation.volumes().contains(volume.name.as_str()));
    let problem = |copy: &VolumeCopy| {
        if reverted::reverted_to(tables, copy).is_some() {
            return None;
        }
        let Some(node) = tables.nodes.get(copy.node) else {
            return is_recoverable(volume, copy).then(|| explain_loss(tables, volume, copy));
        };
        if let Some(restore) = failed_restore::of_copy(tables, copy.id) {
            let has_service = copy.services().iter().any(|service| tables.services.by_name(service).is_some());
            return has_service.then(|| format!("the restore of volume {name:?} has failed: {}", restore.message));
        }
        let is_reported = node.description.copies.iter().any(|report| report.id == copy.id);
        (node.status.state == NodeState::Ready && !copy.is_unconfirmed && !is_reported).then(|| {
            let node = node.display_name();
            let ways = ways_out(tables, volume, copy);
            format!("volume {name:?} is missing on node {node}: check its disks, or {ways}")
        })
    };
    volume
        .copies_in(CopyState::Current)
        .filter(|_| !is_busy)
        .filter_map(|copy| Some((copy.id, problem(copy)?)))
        .collect()
}

fn backup_problem(tables: &Tables, volume: &ManagedVolume, now: Timestamp) -> Option<String> {
    let (name, Attempt { at, error }) = (&volume.name, &volume.backup_attempt);
    let is_retrying = |operation: &&VolumeOperation| {
        matches!(operation.request, Request::BackUp { .. })
            && operation.retries > 0
            && operation.volumes().contains(name.as_str())
    };
    if let Some(backup) = unfinished(tables).find(is_retrying) {
        return Some(format!("the backup of volume {name:?} has failed, and is being retried: {}", backup.message));
    }
    let failure = error.as_ref().map(|error| format!("the last backup of volume {name:?} has failed: {error}"));
    // Without a target, a volume whose services have asked for nothing only gets a note.
    let has_target = target(tables).is_some_and(|target| !target.is_drill);
    let is_expected = backup_plan(volume).schedule.is_some()
        && volume.copies_in(CopyState::Current).next().is_some()
        && (has_target || backup_policy(tables, volume).is_some_and(|policy| !policy.disabled));
    if !is_expected {
        // Nothing repeats such a backup, so the problem would never end.
        return failure.filter(|_| now.since(*at) < DAY);
    }
    match target(tables) {
        None => {
            return Some(format!("volume {name:?} is not backed up: choose a target with 'skep backup init TARGET'"));
        }
        // The drill is a problem of its own.
        Some(target) if target.is_drill => return None,
        Some(_) => {}
    }
    if failure.is_some() {
        return failure;
    }
    let last = volume.backups.last().map_or(Timestamp::NEVER, |backup| backup.time);
    let is_running = |operation: &VolumeOperation| {
        matches!(operation.request, Request::BackUp { .. })
            && operation.phase == Phase::Copying
            && operation.volumes().contains(name.as_str())
    };
    let grace = if unfinished(tables).any(is_running) { BACKUP_DURATION_MAX } else { BACKUP_RETRY_DELAY };
    let delay = now.since(scheduled_after(tables, volume, last)?);
    (delay > grace).then(|| format!("the backup of volume {name:?} is overdue by {}", describe_duration(delay)))
}

fn standby_problem(tables: &Tables, volume: &ManagedVolume, now: Timestamp) -> Option<String> {
    let name = &volume.name;
    let policy = standby_policy(tables, volume)?;
    if volume.copies_in(CopyState::Current).count() > 1 {
        return Some(format!("volume {name:?} has no standby copy: its replicas are on several nodes"));
    }
    standby_owner(tables, name).filter(|owner| owner.name == *name)?;
    if let Err(reason) = failover(tables, volume, now) {
        return Some(format!("volume {name:?} does not fail over: {reason}. See 'skep volume promote --help'"));
    }
    only_copy(volume).filter(|copy| reverted::is_up(tables, copy))?;
    let age = volume.copies_in(CopyState::Standby).next().map(|copy| now.since(copy.data_time));
    let is_too_old = |age: &Duration| *age > policy.every.duration().saturating_mul(3).saturating_add(STANDBY_GRACE);
    match (&volume.standby_attempt.error, age) {
        (None, age) => age
            .filter(is_too_old)
            .map(|age| format!("the standby copy of volume {name:?} is {} old", describe_duration(age))),
        (Some(error), None) => Some(format!("volume {name:?} has no standby copy: {error}")),
        (Some(error), Some(age)) => Some(format!(
            "the standby copy of volume {name:?} is {} old, and its update fails: {error}",
            describe_duration(age)
        )),
    }
}

/// Reports the failovers of the last day, until the user has removed the outdated copy.
fn failovers(tables: &Tables, volume: &ManagedVolume) -> impl Iterator<Item = (CopyId, String)> {
    let done = tables
        .volume_operations
        .iter()
        .filter(|operation| operation.is_automatic && operation.phase == Phase::Succeeded);
    done.filter(|operation| matches!(operation.request, Request::Promote { .. })).filter_map(|operation| {
        let name = &volume.name;
        let part = operation.parts.first().filter(|part| part.volume == volume.name)?;
        let old = volume.copy(part.old?).filter(|old| old.state == CopyState::Outdated)?;
        let new = volume.copy(part.new?)?;
        let cause = format!(
            "volume {name:?} has failed over from node {} to {}, and lacks the writes after {}. The old copy is kept \
             until 'skep volume rm --outdated {name}'",
            old.node_name,
            new.node_name,
            minute(new.data_time)
        );
        let left = super::directories::left_directories(tables, operation);
        Some((old.id, left.iter().fold(cause, |cause, sentence| format!("{cause}. {sentence}"))))
    })
}
