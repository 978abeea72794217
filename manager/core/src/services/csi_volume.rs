//! Creates, updates and removes cluster volumes. The manager's server calls their storage drivers.

use std::sync::Arc;

use skep_model::id::CsiVolumeId;
use skep_model::{CsiVolume, CsiVolumeSpec, Meta, NodeId, NodeState, ObjectKey, Owner};
use skep_tables::{Tables, Transaction};

use crate::access::ownership::set_label;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};

pub(crate) fn create(
    tables: &Tables,
    tx: &mut Transaction,
    id: CsiVolumeId,
    owner: Owner,
    mut spec: CsiVolumeSpec,
) -> Result<Outcome, ControlError> {
    spec.validate()?;
    set_label(tables, owner, &mut spec.labels);
    for wanted in &mut spec.cluster.secrets {
        let by_id = wanted.secret.parse().ok().and_then(|id| tables.secrets.get(id));
        let secret = by_id.or_else(|| tables.secrets.by_name(&wanted.secret)).ok_or_else(|| {
            ControlError::invalid(format!(
                "volume {}: secret {} does not exist: create it first",
                spec.name, wanted.secret
            ))
        })?;
        wanted.secret = secret.id.to_string();
    }
    tx.create(CsiVolume {
        id,
        meta: Meta::default(),
        owner,
        spec,
        info: None,
        publish_status: Vec::new(),
        pending_delete: false,
        problem: None,
    });
    Ok(Outcome::Created(id.to_string()))
}

pub(crate) fn update(
    tables: &Tables,
    tx: &mut Transaction,
    id: CsiVolumeId,
    version: u64,
    spec: CsiVolumeSpec,
) -> Result<Outcome, ControlError> {
    let before = find(tables, id)?;
    ControlError::check_version("volume", version, &before.meta)?;
    let mut volume = CsiVolume::clone(before);
    volume.spec.cluster.availability = spec.cluster.availability;
    if volume.spec != spec {
        return Err(ControlError::invalid(format!(
            "volume {}: only the availability can be changed: create another volume for other settings",
            before.spec.name
        )));
    }
    tx.update(volume);
    Ok(Outcome::Done)
}

/// Marks a volume for removal, which completes once its storage driver has deleted it.
///
/// With `force`, the volume is removed from the swarm immediately, and the driver may keep its
/// data.
///
/// Fails while tasks use the volume, even with `force`. However, `force` ignores tasks on nodes
/// that are down.
pub(crate) fn remove(
    tables: &Tables,
    tx: &mut Transaction,
    id: CsiVolumeId,
    force: bool,
) -> Result<Outcome, ControlError> {
    let before = find(tables, id)?;
    let users: Vec<_> = tables
        .tasks
        .iter()
        .filter(|task| !task.status.state.is_terminal() && task.volumes.iter().any(|attached| attached.id == id))
        .filter(|task| !force || !task.node_id.is_some_and(|node| is_lost(tables, node)))
        .map(|task| task.name())
        .collect();
    if let Some(user) = users.first() {
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!(
                "volume {} is in use by {} task(s), including {user}: drain it (volume update --availability drain), or \
                 remove their services first",
                before.spec.name,
                users.len()
            ),
        ));
    }
    if force {
        tx.delete(ObjectKey::CsiVolume(id), before.meta.version);
        return Ok(Outcome::Done);
    }
    tx.update(CsiVolume { pending_delete: true, ..CsiVolume::clone(before) });
    Ok(Outcome::Done)
}

fn is_lost(tables: &Tables, node: NodeId) -> bool {
    tables.nodes.get(node).is_none_or(|node| node.status.state == NodeState::Down)
}

fn find(tables: &Tables, id: CsiVolumeId) -> Result<&Arc<CsiVolume>, ControlError> {
    tables.csi_volumes.get(id).ok_or_else(|| ControlError::not_found("volume", id))
}
