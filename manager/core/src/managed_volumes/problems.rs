//! Explains what is wrong with volumes and backups.

use std::time::Duration;

use skep_model::backup::Attempt;
use skep_model::cluster::{LostVolume, describe_volume};
use skep_model::list::shortened;
use skep_model::managed_volume::{CopyState, VolumeCopy};
use skep_model::node::Evacuation;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::units::describe_duration;
use skep_model::volume_operation::{Phase, Request};
use skep_model::{ManagedVolume, ManagedVolumeId, NodeState, ServiceSpec, Timestamp, VolumeOperation};
use skep_tables::Tables;

use super::backup_plans::{backup_plan, backup_policy};
use super::catalog::{is_recoverable, is_temporary, stored, target};
use super::choice::{minute, ways_out};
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
    // The record of a removed volume stays for its backups and for the trash.
    volumes.retain(|volume| has_copy(volume));
    volumes.sort_by_key(|volume| &volume.name);
    let mut problems = Vec::new();
    for volume in volumes {
        problems.extend(split::problem(tables, volume));
        problems.extend(split::returned_copies(tables, volume));
        problems.extend(copy_problems(tables, volume));
        problems.extend(backup_problem(tables, volume, now));
        problems.extend(standby_problem(tables, volume, now));
        problems.extend(failovers(tables, volume));
        problems.extend(super::readings::difference_problem(volume, now));
    }
    for (volume, copy) in reverted::held_copies(tables) {
        let (evidence, remedy) = reverted::choices(tables, volume, copy);
        let problem =
            Problem::new(reverted::describe(tables, &volume.name, copy) + ". Its tasks wait until you choose")
                .with_remedy(remedy);
        let title = format!("volume {:?} has lost data", volume.name);
        let problem = problem.about(ProblemSubject::Volume(volume.id), ProblemKind::Copy(copy.id), title);
        let services = copy.services().into_iter().collect();
        problems.insert(0, Problem { evidence, services, node: copy.node_name.clone(), ..problem });
    }
    if let Some(target) = target(tables) {
        let again = "Wait for the next attempt, or try again now";
        let attempts = [
            (
                ProblemKind::Backup,
                "the last backup of the cluster's state",
                &target.cluster_attempt,
                Remedy::run(again, "skep backup now"),
            ),
            (
                ProblemKind::Prune,
                "the last pruning of backups",
                &target.prune_attempt,
                Remedy::run(again, "skep backup prune"),
            ),
            (
                ProblemKind::Verify,
                "the last check of the backups",
                &target.verify_attempt,
                Remedy::run(again, "skep backup verify"),
            ),
        ];
        for (kind, what, attempt, remedy) in attempts {
            let Some(error) = &attempt.error else { continue };
            let problem = Problem::new(error).with_remedy(remedy);
            problems.push(problem.about(ProblemSubject::BackupTarget, kind, format!("{what} has failed")));
        }
    }
    // If the node was drained all the same, the services that do not work have problems of their own.
    for node in tables.nodes.iter().filter(|node| node.removal.is_none() && !node.is_drained()) {
        if let Some(Evacuation::Failed(reason)) = &node.evacuation {
            let name = node.display_name();
            let problem = Problem::new(reason)
                .about(ProblemSubject::Node(node.id), ProblemKind::Drain, format!("node {name} was not drained"))
                .with_remedy(Remedy::run("Fix the cause, and drain the node again", format!("skep node drain {name}")));
            problems.push(Problem { node: name, ..problem });
        }
    }
    let exists = |name: &String| tables.services.by_name(name).is_some_and(|service| !service.removed);
    for lost in tables.cluster().into_iter().flat_map(|cluster| &cluster.lost_volumes) {
        if now.since(lost.removed_at) < LOSS_REPORT_TIME && lost.services.iter().any(exists) {
            problems.push(describe_loss(lost));
        }
    }
    problems
}

fn has_copy(volume: &ManagedVolume) -> bool {
    volume.copies.iter().any(|copy| !matches!(copy.state, CopyState::Deleted | CopyState::Trashed))
}

fn of_volume(volume: &ManagedVolume, kind: ProblemKind, title: String, cause: &str) -> Problem {
    Problem {
        services: volume.copies.iter().flat_map(VolumeCopy::services).collect(),
        ..Problem::new(cause).about(ProblemSubject::Volume(volume.id), kind, title)
    }
}

fn describe_loss(LostVolume { volume, services, node, removed_at }: &LostVolume) -> Problem {
    let title = format!("volume {volume:?} has lost its data");
    let cause = format!(
        "volume {} was lost when node {node} was removed, at {}: unless you have restored it, its tasks start with \
         an empty volume",
        describe_volume(volume, services),
        minute(*removed_at)
    );
    Problem {
        services: services.iter().cloned().collect(),
        ..Problem::new(cause)
            .about(ProblemSubject::Volume(ManagedVolumeId::of(volume)), ProblemKind::Lost(node.clone()), title)
            .with_remedy(Remedy::say(
                "If that host still exists, copy the files from it: the removal has not deleted them",
            ))
    }
}

/// Returns a warning for each volume of a service that will be created empty, but is in the trash or has backups.
#[must_use]
pub fn empty_start_warnings(tables: &Tables, spec: &ServiceSpec) -> Vec<String> {
    let warn = |name: String| {
        let volume = stored(tables, &name)?;
        let has_data = has_copy(volume)
            || tables
                .nodes
                .iter()
                .any(|node| node.description.volume(&name).is_some_and(|volume| volume.copy.is_none()));
        if has_data {
            return None;
        }
        if trash::entries_of(volume).next().is_some() {
            return Some(format!(
                "volume {name} starts empty, but is in the trash: see 'skep restore {name} --from trash'"
            ));
        }
        // Without the ID, the command would soon restore a backup of the empty volume.
        let backup = volume.backups.last()?;
        let command = format!("skep restore {name} --from {}", backup.short_id());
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

fn copy_problems(tables: &Tables, volume: &ManagedVolume) -> Vec<Problem> {
    let name = &volume.name;
    let is_busy = unfinished(tables).any(|operation| operation.volumes().contains(volume.name.as_str()));
    let problem = |copy: &VolumeCopy| {
        if reverted::reverted_to(tables, copy).is_some() {
            return None;
        }
        let of_copy = |title, cause: &str| of_volume(volume, ProblemKind::Copy(copy.id), title, cause);
        let Some(node) = tables.nodes.get(copy.node) else {
            return is_recoverable(volume, copy).then(|| {
                let cause = format!("it was on node {}, which is no longer in the cluster", copy.node_name);
                of_copy(format!("volume {name:?} has lost its node"), &cause)
                    .with_remedy(ways_out(tables, volume, copy))
            });
        };
        if let Some(restore) = failed_restore::of_copy(tables, copy.id) {
            let has_service = copy.services().iter().any(|service| tables.services.by_name(service).is_some());
            return has_service.then(|| {
                of_copy(format!("the restore of volume {name:?} has failed"), &restore.message).with_remedy(
                    Remedy::say("Repair the service")
                        .or(Remedy::run("Choose other data", format!("skep restore {name}"))),
                )
            });
        }
        let is_reported = node.description.copies.iter().any(|report| report.id == copy.id);
        (node.status.state == NodeState::Ready && !copy.is_unconfirmed && !is_reported).then(|| {
            let title = format!("volume {name:?} is missing on node {}", node.display_name());
            of_copy(title, "the node is up, but does not find the volume's files")
                .with_remedy(Remedy::say("Check its disks").or(ways_out(tables, volume, copy)))
        })
    };
    volume.copies_in(CopyState::Current).filter(|_| !is_busy).filter_map(problem).collect()
}

fn backup_problem(tables: &Tables, volume: &ManagedVolume, now: Timestamp) -> Option<Problem> {
    let problem = |title, cause: &str| {
        of_volume(volume, ProblemKind::Backup, title, cause)
            .with_remedy(Remedy::run("Make a new backup", "skep backup now"))
    };
    let (name, Attempt { at, error }) = (&volume.name, &volume.backup_attempt);
    let is_retrying = |operation: &&VolumeOperation| {
        matches!(operation.request, Request::BackUp { .. })
            && operation.retries > 0
            && operation.volumes().contains(name.as_str())
    };
    if let Some(backup) = unfinished(tables).find(is_retrying) {
        return Some(problem(
            format!("the backup of volume {name:?} has failed, and is being retried"),
            &backup.message,
        ));
    }
    let failure = error.as_ref().map(|error| problem(format!("the last backup of volume {name:?} has failed"), error));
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
            let problem = problem(format!("volume {name:?} is not backed up"), "the cluster has no backup target");
            return Some(problem.with_remedy(Remedy::run("Choose a target", "skep backup init TARGET")));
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
    let cause = format!("it is overdue by {}", describe_duration(delay));
    (delay > grace).then(|| problem(format!("the backup of volume {name:?} is late"), &cause))
}

fn standby_problem(tables: &Tables, volume: &ManagedVolume, now: Timestamp) -> Option<Problem> {
    let name = &volume.name;
    let problem =
        |state: &str, cause: &str| of_volume(volume, ProblemKind::Standby, format!("volume {name:?} {state}"), cause);
    let policy = standby_policy(tables, volume)?;
    if volume.copies_in(CopyState::Current).count() > 1 {
        let problem = problem("has no standby copy", "its replicas are on several nodes");
        return Some(problem.with_remedy(Remedy::say("Run one replica, or remove x-standby from the volume")));
    }
    standby_owner(tables, name).filter(|owner| owner.name == *name)?;
    if let Err(reason) = failover(tables, volume, now) {
        return Some(
            problem("does not fail over", &reason)
                .with_remedy(Remedy::run("See its copies", format!("skep restore {name}"))),
        );
    }
    only_copy(volume).filter(|copy| reverted::is_up(tables, copy))?;
    let age = volume.copies_in(CopyState::Standby).next().map(|copy| now.since(copy.data_time));
    let is_too_old = |age: &Duration| *age > policy.every.duration().saturating_mul(3).saturating_add(STANDBY_GRACE);
    let old = |age| format!("the copy is {} old", describe_duration(age));
    let problem = match (&volume.standby_attempt.error, age) {
        (None, age) => problem("has an old standby copy", &old(age.filter(is_too_old)?)),
        (Some(error), None) => problem("has no standby copy", error),
        (Some(error), Some(age)) => {
            problem("has an old standby copy", &format!("{}, and its update fails: {error}", old(age)))
        }
    };
    Some(
        problem.with_remedy(
            Remedy::say(
                "Check that a second manager, or a worker with --standby-copies=true, is up and has enough space",
            )
            .and(Remedy::say("The cluster then tries again by itself")),
        ),
    )
}

/// Reports the failovers of the last day, until the user has removed the outdated copy.
fn failovers(tables: &Tables, volume: &ManagedVolume) -> impl Iterator<Item = Problem> {
    let done = tables
        .volume_operations
        .iter()
        .filter(|operation| operation.is_automatic && operation.phase == Phase::Succeeded);
    done.filter(|operation| matches!(operation.request, Request::Promote { .. })).filter_map(|operation| {
        let name = &volume.name;
        let part = operation.parts.first().filter(|part| part.volume == volume.name)?;
        let old = volume.copy(part.old?).filter(|old| old.state == CopyState::Outdated)?;
        // After a later move or failover, the promoted copy is no longer current.
        let new = part.new.and_then(|id| volume.copy(id)).filter(|new| new.state == CopyState::Current);
        let target = new.map(|new| format!(" to {}", new.node_name)).unwrap_or_default();
        let title = format!("volume {name:?} has failed over from node {}{target}", old.node_name);
        let writes =
            new.map_or_else(|| "last writes".to_owned(), |new| format!("writes after {}", minute(new.data_time)));
        let cause = format!("the standby copy lacks the {writes}");
        let mut problem = of_volume(volume, ProblemKind::Copy(old.id), title, &cause);
        problem.evidence.extend(super::directories::left_directories(tables, operation));
        Some(
            problem.with_remedy(
                Remedy::run(
                    "To read the old copy, make it a volume",
                    format!("skep restore {name} --from outdated --as NAME"),
                )
                .and(Remedy::run("When you no longer need it, delete it", format!("skep volume rm --outdated {name}"))),
            ),
        )
    })
}
