//! The records of all managed volumes, brought up to date with the nodes' reports and the tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use skep_model::backup::History;
use skep_model::container::Mount;
use skep_model::managed_volume::{CopyReport, CopyState, VolumeCopy, VolumeSharing, VolumeUser};
use skep_model::task::Slot;
use skep_model::{
    BackupTarget, CopyId, ManagedVolume, ManagedVolumeId, Node, NodeId, NodeState, Object, ObjectKey, ServiceMode,
    Task, TaskState,
};
use skep_tables::{Key, Tables, Transaction};

use super::mounts::{named_mounts, names_in_spec};
use crate::draft::Draft;
use crate::error::ControlError;
use crate::volumes::owners::foreign_volume_owner;

/// Returns the stored record of a volume.
pub fn stored<'a>(tables: &'a Tables, name: &str) -> Option<&'a Arc<ManagedVolume>> {
    tables.managed_volumes.get(ManagedVolumeId::of(name))
}

/// Changes the record of a volume, and creates it if it is missing. Fails if that would split a shared volume.
pub fn edit(draft: &mut Draft<'_>, name: &str, change: impl FnOnce(&mut ManagedVolume)) -> Result<(), ControlError> {
    let before =
        stored(draft.tables(), name).map_or_else(|| ManagedVolume::new(name), |volume| ManagedVolume::clone(volume));
    let mut volume = before.clone();
    change(&mut volume);
    if volume.sharing == VolumeSharing::Shared && volume.is_split() {
        return Err(ControlError::invalid(format!("volume {name} is shared, and cannot get a second current copy")));
    }
    if volume == before { Ok(()) } else { draft.put(volume) }
}

/// Returns the cluster's backup target, if it has one.
#[must_use]
pub fn target(tables: &Tables) -> Option<&Arc<BackupTarget>> {
    tables.backup_targets.get(BackupTarget::ID)
}

/// Returns the history of the cluster's backups.
#[must_use]
pub fn history(tables: &Tables) -> History {
    let ancestors = target(tables).map(|target| target.ancestors.clone()).unwrap_or_default();
    History { cluster: tables.cluster().map(|cluster| cluster.id), ancestors }
}

/// Returns a new ID that workers cannot guess. The same state and label give the same ID, which
/// keeps plans repeatable.
pub fn derive_id(tables: &Tables, label: std::fmt::Arguments<'_>) -> u128 {
    let secret = tables.cluster().map_or(&[][..], |cluster| cluster.root_ca.key_pem.expose());
    let digest = Sha256::new().chain_update(secret).chain_update(format!("{} {label}", tables.index)).finalize();
    digest.first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes))
}

/// Returns a copy with a new ID.
pub fn new_copy(tables: &Tables, volume: &str, node: &Node, state: CopyState) -> VolumeCopy {
    VolumeCopy::new(CopyId::from_u128(derive_id(tables, format_args!("copy {volume} {}", node.id))), node, state)
}

/// Returns whether the data of a lost copy can be recovered, at least in part.
pub fn is_recoverable(volume: &ManagedVolume, lost: &VolumeCopy) -> bool {
    volume.backups.iter().any(|backup| backup.replica == lost.replica()) || older_copies(volume).next().is_some()
}

/// Returns whether a volume belongs to a temporary copy of an application.
pub fn is_temporary(tables: &Tables, volume: &ManagedVolume) -> bool {
    volume.owner.is_some_and(|owner| tables.is_temporary(owner))
}

/// Returns the copies that a user can promote.
pub fn older_copies(volume: &ManagedVolume) -> impl Iterator<Item = &VolumeCopy> {
    volume.copies.iter().filter(|copy| matches!(copy.state, CopyState::Standby | CopyState::Outdated))
}

/// Returns the node that has a copy whose own node is down or removed, because the host has left
/// the cluster and joined again.
pub fn rejoined_host<'a>(tables: &'a Tables, copy: &VolumeCopy) -> Option<&'a Node> {
    if tables.nodes.get(copy.node).is_some_and(|node| node.status.state != NodeState::Down) {
        return None;
    }
    tables.nodes.find(Key::Volumes).map(AsRef::as_ref).find(|other| {
        other.status.state == NodeState::Ready
            && other.description.hostname == copy.node_name
            && other.description.copies.iter().any(|report| report.id == copy.id && !report.is_deleted)
    })
}

/// The managed volumes of a cluster.
#[derive(Debug)]
pub struct Catalog<'a> {
    pub tables: &'a Tables,
    volumes: BTreeMap<String, Arc<ManagedVolume>>,
}

impl<'a> Catalog<'a> {
    #[must_use]
    pub fn new(tables: &'a Tables) -> Self {
        let volumes = tables.managed_volumes.iter().map(|volume| (volume.name.clone(), volume.clone())).collect();
        let mut catalog = Self { tables, volumes };
        let mut tasks: Vec<&Task> = tables.tasks.find(Key::Volumes).map(AsRef::as_ref).collect();
        tasks.retain(|task| task.status.state >= TaskState::Assigned);
        tasks.sort_by_key(|task| (task.is_runnable(), task.meta.spec_version));
        let in_use = catalog.record_tasks(&tasks);
        catalog.apply_reports(&in_use);
        catalog
    }

    /// Returns a catalog for a plan that concerns no volumes.
    pub const fn empty(tables: &'a Tables) -> Self {
        Self { tables, volumes: BTreeMap::new() }
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ManagedVolume> {
        self.volumes.get(name).map(AsRef::as_ref)
    }

    /// Returns whether a mount names a shared volume. The volumes of further replicas count like that of the first.
    pub fn is_shared(&self, mount: &Mount) -> bool {
        self.get(&mount.of_first_replica().source).is_some_and(ManagedVolume::is_shared)
    }

    /// Returns the volumes, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &ManagedVolume> {
        self.volumes.values().map(AsRef::as_ref)
    }

    /// Returns the nodes with a volume of this name that is not a recorded copy, such as one that a
    /// user has created. The node with the oldest volume comes first.
    #[must_use]
    pub fn unrecorded(&self, name: &str) -> Vec<&'a Node> {
        let copies = self.get(name).map_or(&[][..], |volume| &volume.copies);
        let found = self.tables.nodes.find(Key::Volumes).filter_map(|node| {
            let found = node.description.volume(name).filter(|found| !found.has_device)?;
            let is_it = |copy: &VolumeCopy| found.copy == Some(copy.id) || copy.node == node.id && copy.is_unconfirmed;
            (!copies.iter().any(is_it)).then_some((found.created, &**node))
        });
        let mut found: Vec<_> = found.collect();
        found.sort_by_key(|(created, node)| (*created, node.id));
        found.into_iter().map(|(_, node)| node).collect()
    }

    /// Returns the services whose data is in a node's volume, including stopped and removed ones.
    #[must_use]
    pub fn services(&self, node: NodeId, name: &str) -> BTreeSet<String> {
        let current = || self.get(name).into_iter().flat_map(|volume| volume.copies_in(CopyState::Current));
        if let Some(copy) = current().find(|copy| copy.node == node) {
            return copy.services();
        }
        // A volume that was filled by hand may wait for the first task of its service.
        let is_awaited = current().next().is_none() && self.unrecorded(name).iter().any(|found| found.id == node);
        let services = self.tables.services.iter().filter(|service| is_awaited && !service.removed);
        let waiting = services.filter(|service| names_in_spec(&service.spec).contains(name));
        waiting.map(|service| service.spec.name.clone()).collect()
    }

    /// Returns the volumes whose data would be lost with a node, each with its services. The data of previews and
    /// rehearsals does not count, because it must not keep a node from its maintenance.
    pub fn data_on(&self, node: &Node) -> BTreeMap<String, BTreeSet<String>> {
        let names = node.description.volumes.iter().map(|volume| &volume.name).chain(self.volumes.keys());
        let owner = |name: &str| self.get(name).and_then(|volume| volume.owner).unwrap_or_default();
        let found = names.filter(|name| !self.tables.gives_way(owner(name))).filter_map(|name| {
            let services = self.services(node.id, name);
            let has_data = match self.get(name).and_then(|volume| Some((volume, volume.current_on(node.id)?))) {
                Some((_, copy)) if rejoined_host(self.tables, copy).is_some() => false,
                Some((_, copy)) if copy.is_unconfirmed && node.description.volume(name).is_none() => false,
                Some((volume, copy)) => !copy.users.is_empty() || volume.copies_in(CopyState::Current).count() == 1,
                None => !services.is_empty(),
            };
            has_data.then(|| (name.clone(), services))
        });
        found.collect()
    }

    /// Returns whether a backup or another copy has at least a part of the data on a node.
    pub fn is_recoverable(&self, name: &str, node: NodeId) -> bool {
        self.get(name).is_some_and(|volume| volume.current_on(node).is_some_and(|copy| is_recoverable(volume, copy)))
    }

    fn edit(&mut self, name: &str) -> &mut ManagedVolume {
        Arc::make_mut(self.volumes.entry(name.to_owned()).or_insert_with(|| Arc::new(ManagedVolume::new(name))))
    }

    /// Records the copies of assigned tasks that the store lacks. Returns the volumes that unfinished
    /// tasks use, each with its node.
    fn record_tasks(&mut self, tasks: &[&Task]) -> BTreeSet<(String, NodeId)> {
        let tables = self.tables;
        let mut in_use = BTreeSet::new();
        for task in tasks {
            let Some(node) = task.node_id.and_then(|id| tables.nodes.get(id)) else { continue };
            for (name, mount) in named_mounts(task) {
                let is_needed = match stored(tables, &name) {
                    // A user has removed the volume just after the task was assigned.
                    Some(volume) => {
                        let has_copy = volume.current_on(node.id).or_else(|| volume.copy_of(&VolumeUser::of(task)));
                        task.is_runnable() && has_copy.is_none()
                    }
                    None if task.is_runnable() => true,
                    None => {
                        let is_known = self.get(&name).is_some();
                        !is_known && node.description.volume(&name).is_some_and(|found| found.copy.is_none())
                    }
                };
                if is_needed {
                    self.record_use(&name, mount, task, node);
                }
                if !task.status.state.is_terminal() {
                    in_use.insert((name, node.id));
                }
            }
        }
        in_use
    }

    /// Records that a task uses its volumes on a node, and no longer on any other.
    pub(crate) fn record_placement(&mut self, task: &Task, node: NodeId) {
        let Some(node) = self.tables.nodes.get(node) else { return };
        let is_one_off = self.tables.services.get(task.service_id).is_some_and(|service| service.one_off.is_some());
        for (name, mount) in named_mounts(task) {
            // A one-off container only visits the data of its service.
            if !is_one_off || self.get(&name).and_then(|volume| volume.current_on(node.id)).is_none() {
                self.record_use(&name, mount, task, node);
            }
        }
    }

    fn record_use(&mut self, name: &str, mount: &Mount, task: &Task, node: &Node) {
        if node.description.volume(name).is_some_and(|found| found.has_device) {
            return;
        }
        let tables = self.tables;
        let user = VolumeUser::of(task);
        let is_further_replica = mount.source != name && self.is_shared(mount);
        let volume = self.edit(name);
        if is_further_replica && !volume.is_split() {
            volume.sharing = VolumeSharing::Shared;
        }
        // The service has claimed the volume of its first replica. That of another one has the same owner.
        if volume.owner.is_none() {
            volume.owner = Some(foreign_volume_owner(tables, name, task.owner).unwrap_or(task.owner));
        }
        volume.targets.retain(|service, _| tables.services.by_name(service).is_some());
        volume.targets.insert(task.service_name.clone(), mount.target.clone());
        if let Some(options) = &mount.volume_options {
            // A service that only refers to the volume must not take it from its application.
            if volume.labels.is_empty() {
                volume.labels.clone_from(&options.labels);
            }
            if let Some(driver) = options.driver_config.as_ref().filter(|_| volume.options.is_empty()) {
                volume.options = driver.options.clone();
                volume.options.retain(|_, value| !value.is_empty());
            }
        }
        if volume.current_on(node.id).is_none() {
            volume.copies.push(VolumeCopy { is_unconfirmed: true, ..new_copy(tables, name, node, CopyState::Current) });
        }
        let is_shared = volume.is_shared() && matches!(user.slot, Slot::Replica(_));
        for copy in volume.copies.iter_mut().filter(|copy| copy.state == CopyState::Current) {
            if is_shared && !tables.nodes.contains(copy.node) {
                // The data was lost with its node. The other users follow this task to the new copy.
                copy.users.clear();
            } else if copy.node != node.id {
                copy.users.remove(&user);
            } else if copy.users.insert(user.clone()) {
                // The new user takes over from services that were removed or renamed.
                copy.users.retain(|other| *other == user || tables.services.by_name(&other.service).is_some());
            }
        }
    }

    fn apply_reports(&mut self, in_use: &BTreeSet<(String, NodeId)>) {
        let tables = self.tables;
        let reports = tables
            .nodes
            .find(Key::Volumes)
            .flat_map(|node| node.description.copies.iter().map(|report| ((node.id, report.id), report)));
        let reports: BTreeMap<(NodeId, CopyId), &CopyReport> = reports.collect();
        for volume in self.volumes.values_mut() {
            let mut copies = volume.copies.clone();
            copies.retain_mut(|copy| match (tables.nodes.get(copy.node), reports.get(&(copy.node, copy.id))) {
                (None, _) => keeps_without_node(tables, volume, copy),
                (Some(_), Some(report)) => {
                    copy.is_unconfirmed = false;
                    copy.size = report.size.unwrap_or(copy.size);
                    copy.generation = copy.generation.max(report.generation);
                    !report.is_deleted
                }
                // The deployment has chosen the node for a directory of its project.
                (Some(_), None) if volume.project_path.is_some() && copy.state == CopyState::Current => true,
                // The node may be creating the copy right now, and only this record could make it delete the copy again.
                (Some(_), None) if is_temporary(tables, volume) => true,
                // Forget a copy that was never created, because its task failed before that.
                (Some(node), None) => {
                    !copy.is_unconfirmed
                        || node.status.state != NodeState::Ready
                        || node.description.volume(&volume.name).is_some()
                        || in_use.contains(&(volume.name.clone(), node.id))
                }
            });
            if copies != volume.copies {
                Arc::make_mut(volume).copies = copies;
            }
            if volume.seed.is_some() && !needs_seed(tables, volume) {
                Arc::make_mut(volume).seed = None;
            }
        }
    }

    /// Adds the changed records to a transaction.
    pub fn write(self, transaction: &mut Transaction) {
        for mut volume in self.volumes.into_values() {
            if volume.copies_in(CopyState::Current).count() > 1 {
                tell_copies_apart(Arc::make_mut(&mut volume));
            }
            let is_empty = volume.copies.is_empty() && volume.backups.is_empty() && !keeps_owner(self.tables, &volume);
            match self.tables.managed_volumes.get(volume.id) {
                None if is_empty => {}
                None => transaction.create(Object::ManagedVolume(volume)),
                Some(before) if is_empty => {
                    transaction.delete(ObjectKey::ManagedVolume(before.id), before.meta.version)
                }
                Some(before) if Arc::ptr_eq(before, &volume) || *before == volume => {}
                Some(_) => transaction.update(Object::ManagedVolume(volume)),
            }
        }
    }
}

/// Gives each current copy its own backups. The first replicas of two services would otherwise have the same ones.
fn tell_copies_apart(volume: &mut ManagedVolume) {
    let mut labels = BTreeSet::new();
    for copy in volume.copies.iter_mut().filter(|copy| copy.state == CopyState::Current) {
        if !labels.insert(copy.replica()) {
            let service = copy.services().pop_first().filter(|service| labels.insert(service.clone()));
            copy.backup_label = Some(service.unwrap_or_else(|| copy.id.to_string()));
        }
    }
    // A task that was assigned before the volume became shared can bring its own copy. Only a user may give that up.
    if volume.sharing == VolumeSharing::Shared && volume.is_split() {
        volume.sharing = VolumeSharing::Undecided;
    }
}

/// Returns whether a node may still create the first copy of a volume, or one for a global service.
fn needs_seed(tables: &Tables, volume: &ManagedVolume) -> bool {
    let has_files = volume.copies_in(CopyState::Current).any(|copy| !copy.is_unconfirmed);
    let mut services = tables.services.find(Key::Mounts(volume.name.clone()));
    volume.copies_in(CopyState::Current).any(|copy| copy.is_unconfirmed)
        || services
            .any(|service| !has_files || matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob))
}

/// Returns whether a record without data is still needed for its owner: a service has yet to create the volume,
/// the volume mounts a device, or it must be deleted with a temporary application.
fn keeps_owner(tables: &Tables, volume: &ManagedVolume) -> bool {
    if is_temporary(tables, volume) {
        return true;
    }
    let mut on_nodes = tables.nodes.find(Key::Volumes).filter_map(|node| node.description.volume(&volume.name));
    tables.services.has(Key::Mounts(volume.name.clone())) || on_nodes.any(|found| found.has_device)
}

/// Returns whether to keep the record of a copy whose node was removed. If the host has joined
/// again, the copy now belongs to its new node.
fn keeps_without_node(tables: &Tables, volume: &ManagedVolume, copy: &mut VolumeCopy) -> bool {
    let is_free = |node: &&Node| copy.state != CopyState::Current || volume.current_on(node.id).is_none();
    if let Some(node) = rejoined_host(tables, copy).filter(is_free) {
        copy.node = node.id;
        copy.users.retain(|user| matches!(user.slot, Slot::Replica(_)));
        return true;
    }
    let replicas = || copy.users.iter().filter(|user| matches!(user.slot, Slot::Replica(_)));
    let is_awaited = replicas().any(|user| tables.services.by_name(&user.service).is_some());
    let is_only = volume.copies_in(CopyState::Current).count() == 1;
    copy.state == CopyState::Current
        && (is_awaited || (is_only || replicas().next().is_some()) && is_recoverable(volume, copy))
}
