//! Lets the backups of one application freeze their writers at the same moment, also across nodes.
//!
//! ```text
//! order    Wait           Freeze            Thaw
//! node     live passes ▶ Ready ▶ freeze ▶ Frozen ▶ thaw ▶ upload
//! ```
//!
//! Each order is given once all backups have reached the state before it. A node that is still frozen when it gets `Thaw`
//! therefore knows that all writers were frozen at one moment. If a backup fails or is late, each one pauses by itself,
//! dependencies first: files that a database does not list yet do less harm than missing files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_model::backup::Backup;
use skep_model::managed_volume::{CopyState, VolumeCopy};
use skep_model::volume_operation::{JointPause, PauseState, Phase, Request};
use skep_model::work::{PauseOrder, PauseReport};
use skep_model::{ManagedVolume, OperationId, Owner, Timestamp, VolumeOperation};
use skep_tables::Tables;

use super::backup_sets::is_live;
use super::catalog::stored;

/// How long a backup that is ready for its pause waits for the others.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(15 * 60);

/// Returns the application of a volume whose backups pause its writers.
pub(super) fn application_of(tables: &Tables, volume: &ManagedVolume) -> Option<Owner> {
    volume.owner.filter(|owner| matches!(owner, Owner::Application(_)) && !is_live(tables, volume))
}

/// Gives the backups of each application among new operations a joint pause, if there are several.
pub(super) fn assign(tables: &Tables, operations: &mut [VolumeOperation]) {
    let mut groups: BTreeMap<Owner, Vec<&mut VolumeOperation>> = BTreeMap::new();
    for operation in operations {
        let Request::BackUp { volumes, .. } = &operation.request else { continue };
        if let Some(owner) = volumes.iter().find_map(|name| application_of(tables, stored(tables, name)?)) {
            groups.entry(owner).or_default().push(operation);
        }
    }
    for group in groups.into_values().filter(|group| group.len() > 1) {
        let id = group[0].id;
        for operation in group {
            operation.joint_pause = Some(JointPause { id, state: PauseState::Preparing });
        }
    }
}

fn members(tables: &Tables, id: OperationId) -> impl Iterator<Item = (&VolumeOperation, PauseState)> {
    tables
        .volume_operations
        .iter()
        .filter_map(move |operation| Some((&**operation, operation.joint_pause.filter(|pause| pause.id == id)?.state)))
}

/// Returns whether another joint pause has begun, and still needs some of the same volumes. If this one began too, each
/// could wait for a volume that the other one holds.
pub(super) fn is_queued(tables: &Tables, operation: &VolumeOperation) -> bool {
    let has_begun = |id| members(tables, id).any(|(member, _)| member.phase != Phase::Waiting);
    let Some(own) = operation.joint_pause.filter(|pause| !has_begun(pause.id)) else { return false };
    let volumes = BTreeSet::from_iter(members(tables, own.id).flat_map(|(member, _)| member.volumes()));
    tables.volume_operations.iter().filter(|other| !other.phase.has_ended()).any(|other| {
        other.joint_pause.is_some_and(|pause| has_begun(pause.id)) && !other.volumes().is_disjoint(&volumes)
    })
}

/// Returns the time since which a backup has been idle, because it waits for the others.
pub(super) fn ready_since(operation: &VolumeOperation) -> Option<Timestamp> {
    match operation.joint_pause?.state {
        PauseState::Ready(since) => Some(since),
        PauseState::Preparing | PauseState::Frozen | PauseState::Alone => None,
    }
}

/// Returns what the node of a backup may do with the writers.
pub(super) fn order(tables: &Tables, operation: &VolumeOperation) -> PauseOrder {
    let Some(own) = operation.joint_pause.filter(|pause| pause.state != PauseState::Alone) else {
        return PauseOrder::Alone;
    };
    let all = || members(tables, own.id);
    let has_dropped_out = |(member, state): (&VolumeOperation, PauseState)| {
        member.step > 1 || state == PauseState::Alone || member.phase.has_ended() && state != PauseState::Frozen
    };

    if all().any(has_dropped_out) {
        let rank = dependency_count(tables, operation);
        let is_next = all().all(|(other, _)| other.phase.has_ended() || dependency_count(tables, other) >= rank);
        if is_next { PauseOrder::Alone } else { PauseOrder::Wait }
    } else if all().all(|(_, state)| state == PauseState::Frozen) {
        PauseOrder::Thaw
    } else if all().all(|(_, state)| state != PauseState::Preparing) {
        PauseOrder::Freeze
    } else {
        PauseOrder::Wait
    }
}

/// Returns the lowest number of direct and indirect dependencies among the services that use the volumes of a backup. A
/// service has more of them than each of its dependencies.
fn dependency_count(tables: &Tables, operation: &VolumeOperation) -> usize {
    let count = |service: String| {
        let mut found = BTreeSet::new();
        let mut open = vec![service];
        while let Some(name) = open.pop() {
            let dependencies = tables.services.by_name(&name).into_iter().flat_map(|service| &service.spec.depends_on);
            for dependency in dependencies {
                if found.insert(&dependency.service) {
                    open.push(dependency.service.clone());
                }
            }
        }
        found.len()
    };
    let volumes = operation.volumes().into_iter().filter_map(|name| stored(tables, name));
    let services = volumes.flat_map(|volume| volume.copies_in(CopyState::Current)).flat_map(VolumeCopy::services);
    services.map(count).min().unwrap_or(0)
}

/// Returns an operation after a report of its node, or `None` if the report is old.
pub(super) fn with_report(operation: &VolumeOperation, report: PauseReport, now: Timestamp) -> Option<VolumeOperation> {
    let pause = operation.joint_pause?;
    let state = match (pause.state, report) {
        (PauseState::Preparing, PauseReport::Ready) => PauseState::Ready(now),
        (PauseState::Ready(_), PauseReport::Frozen) => PauseState::Frozen,
        _ => return None,
    };
    Some(with_state(operation, state))
}

pub(super) fn with_state(operation: &VolumeOperation, state: PauseState) -> VolumeOperation {
    VolumeOperation {
        joint_pause: operation.joint_pause.map(|pause| JointPause { state, ..pause }),
        ..operation.clone()
    }
}

/// Returns a warning for each application whose backups show different moments. Each backup has the owner of its volume.
pub fn skew_warnings<'a>(backups: impl IntoIterator<Item = (Option<Owner>, &'a Backup)>) -> Vec<String> {
    let mut groups: BTreeMap<Owner, Vec<&Backup>> = BTreeMap::new();
    for (owner, backup) in backups {
        if let Some(owner @ Owner::Application(_)) = owner {
            groups.entry(owner).or_default().push(backup);
        }
    }

    let mut warnings = Vec::new();
    for mut group in groups.into_values() {
        group.sort_by_key(|backup| backup.time);
        let moment = |backup: &Backup| backup.joint_pause.or(backup.set);
        let first = group[0];
        if let Some(last) = group.iter().rfind(|backup| moment(backup) != moment(first)) {
            warnings.push(format!(
                "volumes {} and {} were not backed up in one pause, so their data may not match: the backup of {0} is {} s \
                 older",
                first.volume,
                last.volume,
                last.time.since(first.time).as_secs().max(1)
            ));
        }
    }
    warnings
}
