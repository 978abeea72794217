//! Gives a secret a new value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::application::{Origin, ReleaseReason};
use skep_model::owner::Author;
use skep_model::route::Route;
use skep_model::{Owner, ReleaseId, Secret, SecretBytes, SecretId, SecretSpec, Service};

use super::deployment::{NewRelease, start_release};
use super::request::RolloutOptions;
use super::{services, versions};
use crate::operations;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::release;

/// Creates the version `new` of the secret `id`, and updates all services that use any version of
/// it. Each application among them gets a new release. Jobs do not run again.
pub(crate) fn rotate(
    draft: &mut Draft<'_>,
    id: SecretId,
    new: SecretId,
    data: SecretBytes,
    author: Author,
    origin: &Origin,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let old = tables.secrets.get(id).ok_or_else(|| ControlError::not_found("secret", id))?;
    let is_version = |id: SecretId| {
        tables.secrets.get(id).is_some_and(|secret| secret.owner == old.owner && secret.series == old.series)
    };
    // After a rollback, services have an earlier version, and may need the same value once more.
    let is_outdated = |service: &Arc<Service>| {
        !service.removed && versions::secrets_of_service(&service.spec).any(|used| used != id && is_version(used))
    };
    if old.spec.data == data && !tables.services.iter().any(is_outdated) {
        return Err(ControlError::invalid(format!("secret {} already has this value", old.spec.name)));
    }
    let spec = SecretSpec { name: old.series.clone(), data, ..old.spec.clone() };
    spec.validate()?;
    versions::add(draft, Secret { is_external: old.is_external, ..Secret::new(new, old.owner, author, spec) })?;

    let mut users: BTreeMap<Owner, BTreeSet<String>> = BTreeMap::new();
    for before in tables.services.iter().filter(|service| !service.removed && service.one_off.is_none()) {
        let mut spec = before.spec.clone();
        for reference in &mut Arc::make_mut(&mut spec.task_template).container.secrets {
            if is_version(reference.secret_id) {
                reference.secret_id = new;
                reference.secret_name.clone_from(&old.series);
            }
        }
        for reference in spec.routes.iter_mut().flat_map(Route::secrets_mut) {
            if reference.id.is_some_and(is_version) {
                reference.id = Some(new);
                reference.name.clone_from(&old.series);
            }
        }
        if spec == before.spec {
            continue;
        }
        spec.author = spec.author.max(author);
        let watched = users.entry(before.owner).or_default();
        if spec.mode.is_job() {
            draft.put(Service { spec, ..Service::clone(before) })?;
        } else {
            watched.insert(spec.name.clone());
            services::update(draft, before, spec)?;
        }
    }

    for (owner, services) in users {
        let Some(application) = tables.application(owner) else { continue };
        let Some(current) = release(tables, application, application.current) else { continue };
        operations::require_claims(tables, &operations::deployment_of(application))?;
        let spec = services::snapshot(draft.tables(), application, &[&current.spec]);
        let reason = ReleaseReason::SecretRotation(old.series.clone());
        let options =
            RolloutOptions { origin: origin.clone(), warnings: current.warnings.clone(), ..RolloutOptions::default() };
        let new = NewRelease { id: ReleaseId::random(), spec, reason, services, risks: Vec::new() };
        start_release(draft, application, new, &options)?;
    }
    Ok(())
}
