//! Removes an application: first its services and releases, then the objects that its tasks needed.

use std::collections::BTreeMap;

use skep_model::anonymous_volumes::NAMESPACE_LABEL;
use skep_model::{Application, ObjectKey};
use skep_tables::{Tables, Transaction};

use super::{application_name, releases, services_of};
use crate::draft::Draft;
use crate::objects::{network, payload, service};
use crate::outcome::{ControlError, Outcome};

/// Removes the services and releases of an application, and marks it for [`finish`].
pub(crate) fn start(tables: &Tables, transaction: &mut Transaction, name: &str) -> Result<Outcome, ControlError> {
    let application = tables.applications.by_name(name).ok_or_else(|| ControlError::not_found("application", name))?;
    for found in services_of(tables, &application.name) {
        service::remove(tables, transaction, found.id)?;
    }
    for release in releases(tables, application) {
        transaction.delete(ObjectKey::Release(release.id), release.meta.version);
    }
    transaction.update(Application {
        rollout: None,
        removed: true,
        probations: Vec::new(),
        ..Application::clone(application)
    });
    Ok(Outcome::Done)
}

/// Deletes a removed application once its tasks have stopped. Also deletes its networks, secrets
/// and configs, unless something else uses them.
pub(super) fn finish(draft: &mut Draft<'_>, application: &Application) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    let name = &application.name;
    // If `docker stack deploy` has created services in the meantime, the objects now belong to them.
    if services_of(&tables, name).next().is_none() {
        if tables.services.iter().any(|service| application_name(service) == Some(name)) {
            return Ok(());
        }
        let is_own = |labels: &BTreeMap<String, String>| labels.get(NAMESPACE_LABEL) == Some(name);
        // Ignore errors: they mean that an object is in use.
        for found in tables.secrets.iter().filter(|found| is_own(&found.spec.labels)) {
            drop(draft.change(|tables, tx| payload::remove_secret(tables, tx, found.id, false)));
        }
        for found in tables.configs.iter().filter(|found| is_own(&found.spec.labels)) {
            drop(draft.change(|tables, tx| payload::remove_config(tables, tx, found.id, false)));
        }
        for found in tables.networks.iter().filter(|found| is_own(&found.spec.labels)) {
            drop(draft.change(|tables, tx| network::remove(tables, tx, found.id)));
        }
    }
    draft.delete(ObjectKey::Application(application.id))
}
