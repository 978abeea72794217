//! Chooses the first copy of a volume that stands for a directory of a project, and says where its files are (ADR 64).

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::managed_volume::{AdoptedDirectory, CopyState, VolumeCopy, VolumeUser};
use skep_model::node_path::NodePath;
use skep_model::operation::Phase;
use skep_model::task::Slot;
use skep_model::work::CopyOrigin;
use skep_model::{Availability, ManagedVolume, Node, NodeId, Operation, Owner, Service};
use skep_tables::{Key, Tables};

use super::catalog::{Catalog, new_copy, stored};
use super::choice::replicas;
use super::group::Group;
use super::mounts::names_in_spec;
use crate::bind_mounts;

/// Returns the place from which a node gets the files of a copy that it creates.
pub(super) fn origin(volume: &ManagedVolume, copy: &VolumeCopy) -> CopyOrigin {
    match (&volume.adopted, &volume.seed) {
        (Some(adopted), _) if adopted.copy == copy.id => {
            CopyOrigin::Directory(adopted.place.path.clone(), adopted.place.inode)
        }
        (_, Some(image)) if copy.is_unconfirmed => CopyOrigin::Image(image.clone()),
        (_, _) => CopyOrigin::Empty,
    }
}

/// Returns the user's directory of a volume. It follows its copy if the host joins the cluster again.
pub(crate) fn adopted_place(volume: &ManagedVolume) -> Option<NodePath> {
    let AdoptedDirectory { copy, place } = volume.adopted.as_ref()?;
    Some(NodePath { node: volume.copy(*copy).map_or(place.node, |copy| copy.node), ..place.clone() })
}

/// Returns the user's directory of a volume if that is a current copy.
#[must_use]
pub fn directory_in_use(volume: &ManagedVolume) -> Option<NodePath> {
    let copy = volume.copy(volume.adopted.as_ref()?.copy)?;
    adopted_place(volume).filter(|_| copy.state == CopyState::Current)
}

/// Describes the place of a volume's files: `in /srv/shop/data on node n1`.
pub(crate) fn describe_place(volume: &ManagedVolume) -> String {
    let describe = |copy: &VolumeCopy| match origin(volume, copy) {
        CopyOrigin::Directory(path, _) => format!("in {path} on node {}", copy.node_name),
        CopyOrigin::Image(_) | CopyOrigin::Empty => format!("on node {}", copy.node_name),
    };
    let places: Vec<String> = volume.copies_in(CopyState::Current).map(describe).collect();
    if places.is_empty() { "on no node yet".to_owned() } else { places.join(" and ") }
}

/// Returns a sentence for each user's directory that an operation has replaced with another copy.
#[must_use]
pub fn left_directories(tables: &Tables, operation: &Operation) -> Vec<String> {
    let mut sentences = Vec::new();
    for part in operation.parts.iter().filter(|_| operation.phase == Phase::Succeeded) {
        let Some(volume) = stored(tables, &part.volume) else { continue };
        let adopted = volume.adopted.as_ref().filter(|adopted| part.old == Some(adopted.copy));
        let new = part.new.and_then(|id| volume.copy(id)).filter(|copy| copy.state == CopyState::Current);
        let (Some(adopted), Some(new)) = (adopted, new) else { continue };
        let name = &volume.name;
        let node = &new.node_name;
        sentences.push(format!(
            "The directory {} is no longer used, and keeps its old files. The data is now in volume {name} on node \
             {node}: 'skep --node {node} volume inspect {name}' shows its path",
            adopted.place.path
        ));
    }
    sentences
}

/// The services that must run on the node of a new volume, because they share it or other volumes.
pub(crate) struct Neighbours<'a> {
    tables: &'a Tables,
    services: Vec<&'a Arc<Service>>,
    /// For each of their volumes that exists, the nodes that have it.
    data_nodes: Vec<BTreeSet<NodeId>>,
}

impl<'a> Neighbours<'a> {
    /// Returns the services of `owner` that are tied to a volume. Global services run on every node, and do not count.
    pub(crate) fn of(tables: &'a Tables, owner: Owner, volume: &str) -> Self {
        let mut others: Vec<_> = tables.services.find(Key::Owner(owner)).collect();
        others.retain(|service| !service.removed && service.one_off.is_none() && replicas(&service.spec) != usize::MAX);
        let mut volumes = BTreeSet::from([volume.to_owned()]);
        let mut services: Vec<&Arc<Service>> = Vec::new();
        let follows =
            |guest: &Service, host: &Service| guest.spec.task_template.providers().any(|it| it == host.spec.name);
        loop {
            let is_tied = |other: &&Arc<Service>| {
                !names_in_spec(&other.spec).is_disjoint(&volumes)
                    || services.iter().any(|service| follows(service, other) || follows(other, service))
            };
            let Some(index) = others.iter().position(is_tied) else { break };
            let service = others.remove(index);
            volumes.extend(names_in_spec(&service.spec));
            services.push(service);
        }

        let catalog = Catalog::new(tables);
        let nodes_with = |name: &String| -> BTreeSet<NodeId> {
            let copies = catalog.get(name).into_iter().flat_map(|volume| volume.copies_in(CopyState::Current));
            let nodes = copies.map(|copy| copy.node).chain(catalog.unrecorded(name).into_iter().map(|node| node.id));
            nodes.filter(|node| tables.nodes.contains(*node)).collect()
        };
        let data_nodes = volumes.iter().map(nodes_with).filter(|nodes| !nodes.is_empty()).collect();
        Self { tables, services, data_nodes }
    }

    pub(crate) fn names(&self) -> Vec<&str> {
        self.services.iter().map(|service| service.spec.name.as_str()).collect()
    }

    /// Returns whether the constraints, the images and the other data of the services let them run on a node.
    fn can_run_on(&self, node: &Node) -> bool {
        let is_allowed = |service: &&Arc<Service>| {
            bind_mounts::allows(self.tables, &service.spec.task_template, node)
                && !crate::platforms::avoids(self.tables, &service.spec.task_template, node)
                && bind_mounts::home(self.tables, service, Slot::Replica(1)).is_none_or(|(home, _)| home == node.id)
        };
        self.services.iter().all(is_allowed) && self.data_nodes.iter().all(|nodes| nodes.contains(&node.id))
    }

    /// Returns whether the volume can start on the node that has its directory.
    pub(crate) fn can_stay_on(&self, node: NodeId) -> bool {
        let node = self.tables.nodes.get(node);
        node.is_some_and(|node| node.spec.availability == Availability::Active && self.can_run_on(node))
    }

    /// Returns the best node for the services: one that has room for them now, with the fewest tasks.
    pub(crate) fn best_node(&self) -> Option<NodeId> {
        let user = |name: &str| VolumeUser { service: name.to_owned(), slot: Slot::Replica(1) };
        let group = Group { users: self.names().into_iter().map(user).collect(), ..Group::default() };
        let best = self.tables.nodes.iter().filter(|node| self.can_run_on(node)).min_by_key(|node| {
            let tasks = self.tables.tasks_of_node(node.id).filter(|task| task.is_runnable()).count();
            (group.check_node(self.tables, node).is_err(), !node.accepts_tasks(), tasks)
        });
        best.map(|node| node.id)
    }
}

/// Adds the first copy of a volume, which its node has yet to create. With `place`, the copy is that directory.
pub(crate) fn add_first_copy(tables: &Tables, volume: &mut ManagedVolume, node: NodeId, place: Option<NodePath>) {
    let Some(node) = tables.nodes.get(node) else { return };
    let copy = VolumeCopy { is_unconfirmed: true, ..new_copy(tables, &volume.name, node, CopyState::Current) };
    if let Some(place) = place {
        volume.adopted = Some(AdoptedDirectory { copy: copy.id, place });
    }
    volume.copies.push(copy);
}
