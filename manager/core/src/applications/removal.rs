//! Removes an application: first its services and releases, then the objects that its tasks needed.
//!
//! The application itself stays while it has volumes or deployers. A later deployment then finds them again.

use std::collections::BTreeSet;

use skep_model::application::Removal;
use skep_model::managed_volume::CopyState;
use skep_model::operation::OperationResult;
use skep_model::owner::Trust;
use skep_model::{Application, ManagedVolumeId, ObjectKey, OperationId};
use skep_tables::{Key, Tables, Transaction};

use crate::access::{confinement, ownership};
use crate::managed_volumes::commands::remove_volume;
use crate::operations;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::draft::Draft;
use crate::queries::releases::{releases, services_of};
use crate::services::{csi_volume, network, payload, service};

/// Removes the services and releases of an application, and marks it for [`finish`]. `volumes` are the names of
/// the volumes to delete, too. Returns the ID of the operation, which is `new` unless it continues a running removal.
pub(crate) fn start(
    tables: &Tables,
    tx: &mut Transaction,
    new: u128,
    name: &str,
    volumes: BTreeSet<String>,
) -> Result<Outcome, ControlError> {
    let application = tables.applications.by_name(name).ok_or_else(|| ControlError::not_found("application", name))?;
    let owner = application.owner();
    for volume in &volumes {
        if !volumes_of(tables, application).contains(volume) {
            return Err(ControlError::invalid(format!("volume {volume} is not part of application {name}")));
        }
        let mut users = tables.services.find(Key::Mounts(volume.clone()));
        if let Some(other) = users.find(|other| other.owner != owner) {
            let message = format!("volume {volume} is in use by service {}: remove that first", other.spec.name);
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }

    for found in tables.services.find(Key::Owner(owner)).filter(|found| !found.removed) {
        service::remove(tables, tx, found.id)?;
    }
    for release in releases(tables, application) {
        tx.delete(ObjectKey::Release(release.id), release.meta.version);
    }
    // If this command spares a volume, the running removal will not do what it was asked to. A new ID cancels it.
    let continued = application.removal.as_ref().filter(|running| running.volumes.is_subset(&volumes));
    let operation = continued.map_or_else(|| OperationId::from_u128(new), |running| running.operation);
    tx.update(Application {
        current: 0,
        rollout: None,
        pending: None,
        rehearsal: None,
        patches: None,
        requires_rehearsal: false,
        monitoring_windows: Vec::new(),
        removal: Some(Removal { operation, volumes }),
        images: Vec::new(),
        ..Application::clone(application)
    });
    Ok(Outcome::Created(operation.to_string()))
}

/// Returns the names of an application's volumes that exist on a node or in a storage system.
#[must_use]
pub fn volumes_of(tables: &Tables, application: &Application) -> BTreeSet<String> {
    let key = || Key::Owner(application.owner());
    let managed = tables.managed_volumes.find(key()).filter(|volume| {
        // A volume that mounts a device has no copies.
        let is_reported = || tables.nodes.iter().any(|node| node.description.volume(&volume.name).is_some());
        volume.copies.iter().any(|copy| copy.state != CopyState::Trashed) || is_reported()
    });
    let csi = tables.csi_volumes.find(key()).map(|volume| volume.spec.name.clone());
    managed.map(|volume| volume.name.clone()).chain(csi).collect()
}

/// Ends a removal once the tasks have stopped. Deletes the networks, secrets and configs that nothing else uses.
pub(super) fn finish(draft: &mut Draft<'_>, application: &Application, removal: &Removal) -> Result<(), ControlError> {
    let mut finished = Application { removal: None, ..application.clone() };
    let tables = draft.tables().clone();
    let key = || Key::Owner(application.owner());
    // If `docker stack deploy` has created services in the meantime, they need the objects. That cancels the removal.
    if services_of(&tables, application).next().is_some() {
        return draft.put(finished);
    }
    if tables.services.has(key()) {
        return Ok(());
    }

    // Ignore errors: they mean that an object is in use, or is gone. The client reports what is left.
    for name in &removal.volumes {
        if let Some(found) = tables.csi_volumes.by_name(name).filter(|found| found.owner == application.owner()) {
            drop(draft.change(|tables, tx| csi_volume::remove(tables, tx, found.id, false)));
        }
        if tables
            .managed_volumes
            .get(ManagedVolumeId::of(name))
            .is_some_and(|volume| volume.owner == Some(application.owner()))
        {
            drop(remove_volume(draft, name));
        }
    }
    for found in tables.secrets.find(key()).filter(|found| !found.is_external) {
        drop(draft.change(|tables, tx| payload::remove_secret(tables, tx, found.id, false)));
    }
    for found in tables.configs.find(key()).filter(|found| !found.is_external) {
        drop(draft.change(|tables, tx| payload::remove_config(tables, tx, found.id, false)));
    }
    for found in tables.networks.find(key()) {
        drop(draft.change(|tables, tx| network::remove(tables, tx, found.id)));
    }

    operations::end_in(draft, removal.operation, OperationResult::Succeeded)?;
    if !ownership::is_in_use(draft.tables(), application) {
        return draft.delete(ObjectKey::Application(application.id));
    }
    if confinement::reason_for_trust(draft.tables(), application).is_none() {
        finished.trust = Trust::Confined;
    }
    draft.put(finished)
}
