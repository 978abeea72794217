//! Renames a volume with its copies and backups.
//!
//! The copies keep their IDs, so each node only renames a directory once the tasks have stopped. All specs get the
//! new name: a rollback must not start a service on an empty volume with the old one.

use std::sync::Arc;

use skep_model::VolumeOperation;
use skep_model::anonymous_volumes::{SERVICE_LABEL, without_replica};
use skep_model::application::ApplicationSpec;
use skep_model::managed_volume::CopyState;
use skep_model::operation::Resource;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::volume_operation::Request;
use skep_model::{Application, ManagedVolume, ManagedVolumeId, ObjectKey, Owner, Release, Service, ServiceSpec};
use skep_tables::{Key, Tables};

use super::catalog::{Catalog, stored};
use super::mounts::stop_tasks;
use super::outcome::{give_way, is_volume_name};
use super::start::find;
use super::steps::unfinished;
use crate::access::ownership::reserving_application;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;

fn conflict(message: String) -> ControlError {
    ControlError::new(ControlErrorKind::Conflict, message)
}

/// Carries out `skep volume rename`. If the new name is meant for another application, the volume leaves its own.
pub(super) fn execute(draft: &mut Draft<'_>, old: &str, new: &str) -> Result<(), ControlError> {
    let tables = draft.base();
    let own = find(tables, old)?.owner;
    let reserved = reserving_application(tables, new, &['_']).map(|application| application.owner());
    let stays = reserved == own || own == Some(Owner::Cluster) && tables.services.has(Key::Mounts(old.to_owned()));
    let owner = stored(tables, new).and_then(|volume| volume.owner).or_else(|| own.filter(|_| stays));
    move_records(draft, old, new, owner)?;
    update_specs(draft, old, new)
}

/// Gives the records of a volume a new name and owner, and stops the tasks that use it. The volumes of further
/// replicas follow. Call [`update_specs`] in the same transaction.
pub(crate) fn move_records(
    draft: &mut Draft<'_>,
    old: &str,
    new: &str,
    owner: Option<Owner>,
) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    if !is_volume_name(new) {
        return Err(ControlError::invalid(format!("invalid volume name {new:?}: use a-z, A-Z, 0-9, _, . and -")));
    }
    check_users(&tables, old, owner)?;
    move_record(draft, old, new, owner)?;
    for replica in tables.managed_volumes.iter().filter(|volume| is_further_replica(&tables, volume)) {
        if let Some(number) = replica.name.strip_prefix(old).filter(|_| without_replica(&replica.name) == old) {
            move_record(draft, &replica.name, &format!("{new}{number}"), owner)?;
        }
    }
    Ok(())
}

/// Returns whether a volume is that of a replica other than the first.
pub(crate) fn is_further_replica(tables: &Tables, volume: &ManagedVolume) -> bool {
    let first = without_replica(&volume.name);
    let has_same_place = stored(tables, first).is_some_and(|first| {
        first.owner == volume.owner
            && volume.targets.values().any(|target| first.targets.values().any(|other| other == target))
    });
    first != volume.name && (volume.labels.contains_key(SERVICE_LABEL) || has_same_place)
}

/// Fails if a service mounts the volume, and cannot follow it.
fn check_users(tables: &Tables, name: &str, owner: Option<Owner>) -> Result<(), ControlError> {
    for service in tables.services.find(Key::Mounts(name.to_owned())) {
        let mounts = &service.spec.task_template.container.mounts;
        let is_template = !mounts.iter().any(|mount| mount.of_first_replica().source == name);
        if is_template || Some(service.owner) != owner {
            let user = &service.spec.name;
            let command = match tables.application_name(service.owner) {
                Some(application) => format!("skep down -p {application}"),
                None => format!("skep service rm {user}"),
            };
            return Err(conflict(format!(
                "volume {name} is in use by service {user}: run '{command}' first, which keeps the data"
            )));
        }
    }
    Ok(())
}

fn move_record(draft: &mut Draft<'_>, old: &str, new: &str, owner: Option<Owner>) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    let earlier = stored(&tables, new);
    let is_on_node =
        tables.nodes.iter().any(|node| node.description.volume(new).is_some_and(|volume| volume.has_device));
    if old == new
        || earlier.is_some_and(|volume| volume.has_data())
        || is_on_node
        || !Catalog::new(&tables).unrecorded(new).is_empty()
    {
        return Err(conflict(format!(
            "volume {new} already exists: choose another name, or rename or remove it first"
        )));
    }
    let is_affected = |operation: &&VolumeOperation| [old, new].iter().any(|name| operation.volumes().contains(name));
    for standby in unfinished(&tables).filter(is_affected) {
        if matches!(standby.request, Request::UpdateStandby { .. }) {
            give_way(draft, standby, "renaming of the volume")?;
        }
    }
    for name in [old, new] {
        let title = format!("renaming of volume {old}");
        crate::operations::require_unclaimed(draft.tables(), Resource::Volume(ManagedVolumeId::of(name)), &title)?;
    }
    stop_tasks(draft, old)?;

    let before = find(&tables, old)?;
    if before.copies_in(CopyState::Current).any(|copy| copy.is_unconfirmed) {
        // Until the node has stored the copy's ID, it only finds the files by their name.
        return Err(conflict(format!("volume {old} is being created: try again once its node has it")));
    }
    let mut volume = ManagedVolume {
        id: ManagedVolumeId::of(new),
        name: new.to_owned(),
        owner: earlier.and_then(|earlier| earlier.owner).or(owner),
        project_path: None,
        standby_attempt: Default::default(),
        ..ManagedVolume::clone(before)
    };
    if volume.owner != before.owner {
        volume.labels.remove(NAMESPACE_LABEL);
        let application = volume.owner.and_then(|owner| tables.application_name(owner));
        volume.labels.extend(application.map(|name| (NAMESPACE_LABEL.to_owned(), name.to_owned())));
    }
    volume.former_names.push((old.to_owned(), draft.now()));
    // A removed volume of the new name may have left backups, and copies that its nodes have yet to delete.
    if let Some(earlier) = earlier {
        volume.copies.extend(earlier.copies.iter().cloned());
        volume.backups.extend(earlier.backups.iter().cloned());
        volume.backups.sort_by_key(|backup| backup.time);
        volume.former_names.extend(earlier.former_names.iter().cloned());
    }
    for backup in &mut volume.backups {
        new.clone_into(&mut backup.volume);
    }
    draft.delete(ObjectKey::ManagedVolume(before.id))?;
    draft.put(volume)
}

/// Replaces the name of a volume in the services and releases of its owner.
pub(crate) fn update_specs(draft: &mut Draft<'_>, old: &str, new: &str) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    let Some(owner) = stored(&tables, new).and_then(|volume| volume.owner) else { return Ok(()) };
    for before in tables.services.iter().filter(|service| service.owner == owner && !service.removed) {
        let mut service = Service::clone(before);
        std::iter::once(&mut service.spec).chain(&mut service.previous_spec).for_each(|spec| rename_in(spec, old, new));
        if service != **before {
            draft.put(service)?;
        }
    }

    let rename_in_all = |spec: &mut Arc<ApplicationSpec>| {
        Arc::make_mut(spec).services.iter_mut().for_each(|service| rename_in(&mut service.spec, old, new));
    };
    for before in tables.releases.find(Key::Owner(owner)) {
        let mut release = Release::clone(before);
        rename_in_all(&mut release.spec);
        if release != **before {
            draft.put(release)?;
        }
    }
    let Some(before) = tables.application(owner) else { return Ok(()) };
    let mut application = Application::clone(before);
    let of_rollout = application.rollout.iter_mut().flat_map(|rollout| &mut rollout.fallback);
    let of_windows = application.monitoring_windows.iter_mut().flat_map(|window| &mut window.fallback);
    of_rollout.chain(of_windows).for_each(|fallback| rename_in_all(&mut fallback.spec));
    let deferred = application.rollout.iter_mut().flat_map(|rollout| &mut rollout.deferred);
    deferred.flat_map(|deferred| &mut deferred.specs).for_each(|spec| rename_in(spec, old, new));
    draft.put(application)
}

fn rename_in(spec: &mut ServiceSpec, old: &str, new: &str) {
    if !spec.named_volumes().contains_key(old) {
        return;
    }
    for mount in &mut Arc::make_mut(&mut spec.task_template).container.mounts {
        if mount.local_volume().is_some() && mount.of_first_replica().source == old {
            let source = mount.source.replacen(old, new, 1);
            for policy in spec.volume_policies.iter_mut().filter(|policy| policy.volume == mount.source) {
                policy.volume.clone_from(&source);
            }
            mount.source = source;
        }
    }
}
