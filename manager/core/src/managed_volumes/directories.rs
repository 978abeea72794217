//! Chooses the first copy of a volume that stands for a directory of a project, and says where its files are.

use skep_model::managed_volume::{AdoptedDirectory, CopyState, VolumeCopy};
use skep_model::node_path::NodePath;
use skep_model::volume_operation::Phase;
use skep_model::work::CopyOrigin;
use skep_model::{ManagedVolume, NodeId, VolumeOperation};
use skep_tables::Tables;

use super::catalog::{new_copy, stored};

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
pub fn left_directories(tables: &Tables, operation: &VolumeOperation) -> Vec<String> {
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

/// Adds the first copy of a volume, which its node has yet to create. With `place`, the copy is that directory.
pub(crate) fn add_first_copy(tables: &Tables, volume: &mut ManagedVolume, node: NodeId, place: Option<NodePath>) {
    let Some(node) = tables.nodes.get(node) else { return };
    let copy = VolumeCopy { is_unconfirmed: true, ..new_copy(tables, &volume.name, node, CopyState::Current) };
    if let Some(place) = place {
        volume.adopted = Some(AdoptedDirectory { copy: copy.id, place });
    }
    volume.copies.push(copy);
}
