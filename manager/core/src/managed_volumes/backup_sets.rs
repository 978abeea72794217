//! Backs up, restores and deletes the volumes that one task writes to as one set.
//!
//! A database with its files in one volume and its log in another is broken by any two backups of different times.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::backup::Backup;
use skep_model::managed_volume::{CopyState, VolumeCopy, VolumeUser};
use skep_model::volume_operation::Request;
use skep_model::volume_policy::Retention;
use skep_model::{ManagedVolume, OperationId, Timestamp};
use skep_tables::{Key, Tables};

use super::backup_plans::{backup_plan, backup_policy};
use super::catalog::{stored, target};
use super::group::present_users;
use crate::outcome::ControlError;

/// Returns the replicas that may write to a copy. A service that was removed counts as a writer.
fn writers<'a>(tables: &Tables, name: &str, copy: &'a VolumeCopy) -> BTreeSet<&'a VolumeUser> {
    let only_reads = |user: &VolumeUser| {
        let Some(service) = tables.services.by_name(&user.service) else { return false };
        let mounts = service.spec.task_template.container.mounts.iter();
        let mut own = mounts.filter(|mount| mount.local_volume() == Some(name)).peekable();
        own.peek().is_some() && own.all(|mount| mount.read_only)
    };
    present_users(tables, name, copy).filter(|user| !user.service.is_empty() && !only_reads(user)).collect()
}

pub(super) fn is_live(tables: &Tables, volume: &ManagedVolume) -> bool {
    backup_policy(tables, volume).is_some_and(|policy| policy.live)
}

/// Returns the names of the volumes that are backed up with a current copy, including its own. A volume that is read
/// without a pause shows no instant, so it is in no set with the others.
pub(super) fn members(tables: &Tables, volume: &ManagedVolume, copy: &VolumeCopy) -> BTreeSet<String> {
    let mut candidates = Vec::new();
    for other in tables.managed_volumes.find(Key::Node(copy.node)).filter(|other| other.id != volume.id) {
        let Some(found) = other.current_on(copy.node).filter(|found| found.replica() == copy.replica()) else {
            continue;
        };
        if backup_plan(other).schedule.is_some() && is_live(tables, other) == is_live(tables, volume) {
            candidates.push((&other.name, writers(tables, &other.name, found)));
        }
    }

    let mut names = BTreeSet::from([volume.name.clone()]);
    let mut users = writers(tables, &volume.name, copy);
    while let Some(index) = candidates.iter().position(|(_, others)| !others.is_disjoint(&users)) {
        let (name, others) = candidates.remove(index);
        names.insert(name.clone());
        users.extend(others);
    }
    names
}

/// Returns the requests that back up all current copies of `volumes`, with the other members of their sets. Also
/// includes `companions`, although they are not due.
pub(super) fn requests(tables: &Tables, volumes: &[&ManagedVolume], companions: &[&ManagedVolume]) -> Vec<Request> {
    let mut sets: Vec<(String, BTreeSet<String>)> = Vec::new();
    for volume in volumes.iter().chain(companions) {
        for copy in volume.copies_in(CopyState::Current).filter(|copy| tables.nodes.get(copy.node).is_some()) {
            // A volume without a schedule is no member of another one's set, but can join two of them.
            let replica = copy.replica();
            let mut names = members(tables, volume, copy);
            let overlaps =
                |(other, set): &mut (String, BTreeSet<String>)| *other == replica && !set.is_disjoint(&names);
            let joined: Vec<_> = sets.extract_if(.., overlaps).collect();
            names.extend(joined.into_iter().flat_map(|(_, set)| set));
            sets.push((replica, names));
        }
    }
    sets.sort();
    let request = |(replica, names): (String, BTreeSet<String>)| {
        let companions =
            names.iter().filter(|name| volumes.iter().all(|volume| volume.name != **name)).cloned().collect();
        Request::BackUp { volumes: names.into_iter().collect(), replica, companions }
    };
    sets.into_iter().map(request).collect()
}

/// Returns the IDs of the backups that are no longer needed. A set stays while one of its volumes keeps its part.
///
/// The plan for the backups that a volume has inherited from another cluster is unknown, until a service uses it.
pub(super) fn expired(tables: &Tables, now: Timestamp) -> Vec<String> {
    let mut expired: Vec<&Backup> = Vec::new();
    let mut kept_sets: BTreeSet<OperationId> = BTreeSet::new();
    for volume in tables.managed_volumes.iter() {
        let mut own = backup_plan(volume).keep.expired(&volume.backups, now);
        own.retain(|backup| volume.backup_plan.is_some() || backup.time > volume.meta.created_at);
        let ids: BTreeSet<&str> = own.iter().map(|backup| backup.snapshot.as_str()).collect();
        kept_sets.extend(
            volume
                .backups
                .iter()
                .filter(|backup| !ids.contains(backup.snapshot.as_str()))
                .filter_map(|backup| backup.set),
        );
        expired.append(&mut own);
    }
    expired.retain(|backup| backup.set.is_none_or(|set| !kept_sets.contains(&set)));
    let of_cluster =
        target(tables).into_iter().flat_map(|target| Retention::DEFAULT.expired(&target.cluster_backups, now));
    of_cluster.chain(expired).map(|backup| backup.snapshot.clone()).collect()
}

/// Returns a backup and the others of its set.
pub(super) fn set_of<'a>(tables: &'a Tables, backup: &'a Backup) -> Vec<&'a Backup> {
    let all = tables.managed_volumes.iter().flat_map(|volume| &volume.backups);
    let others = all.filter(|other| backup.set.is_some() && other.set == backup.set && other.volume != backup.volume);
    let others: BTreeMap<&str, &Backup> = others.map(|other| (other.volume.as_str(), other)).collect();
    std::iter::once(backup).chain(others.into_values()).collect()
}

/// Fails if a restore of `chosen` would give a task volumes from different times. Volumes that are not backed up do
/// not count.
pub(super) fn check_consistent(tables: &Tables, chosen: &[&Backup]) -> Result<(), ControlError> {
    for backup in chosen {
        let Some(volume) = stored(tables, &backup.volume).filter(|volume| !is_live(tables, volume)) else { continue };
        let Some(copy) = volume.copies_in(CopyState::Current).find(|copy| copy.replica() == backup.replica) else {
            continue;
        };
        for name in members(tables, volume, copy) {
            let other = chosen.iter().find(|other| other.volume == name && other.replica == backup.replica);
            if other.is_none_or(|other| other.set != backup.set) {
                let (id, own) = (backup.short_id(), &backup.volume);
                return Err(ControlError::invalid(format!(
                    "one task writes to volumes {own} and {name}, but backup {id} of {own} has no matching one of \
                     {name}, and a database cannot start on such a mixture: choose another backup, or restore one \
                     volume at a time with --only"
                )));
            }
        }
    }
    Ok(())
}
