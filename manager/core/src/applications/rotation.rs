//! Gives a secret or a config a new value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::application::{Origin, ReleaseReason};
use skep_model::owner::Author;
use skep_model::route::Route;
use skep_model::{
    Config, ConfigId, ConfigSpec, Owner, ReleaseId, Secret, SecretBytes, SecretId, SecretSpec, Service, ServiceSpec,
};

use super::deployment::{NewRelease, start_release};
use super::request::RolloutOptions;
use super::{services, versions};
use crate::operations;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::release;

/// Creates the version `new` of the secret `id`, and updates all services that use any version of it. Returns the ID of
/// the version that has the value. That is `id` if the command repeats an earlier one.
pub(crate) fn rotate_secret(
    draft: &mut Draft<'_>,
    id: SecretId,
    new: SecretId,
    data: SecretBytes,
    author: Author,
    origin: &Origin,
) -> Result<SecretId, ControlError> {
    let tables = draft.base();
    let old = tables.secrets.get(id).ok_or_else(|| ControlError::not_found("secret", id))?;
    let is_version = |id: SecretId| {
        tables.secrets.get(id).is_some_and(|secret| secret.owner == old.owner && secret.series == old.series)
    };
    // After a rollback, services have an earlier version, and may need the same value once more.
    let is_outdated = |service: &Arc<Service>| {
        !service.removed && service.spec.secret_ids().any(|used| used != id && is_version(used))
    };
    if old.spec.data == data && !tables.services.iter().any(is_outdated) {
        return Ok(id);
    }
    let spec = SecretSpec { name: old.series.clone(), data, ..old.spec.clone() };
    spec.validate()?;
    versions::add(draft, Secret { is_external: old.is_external, ..Secret::new(new, old.owner, author, spec) })?;

    update_users(draft, author, origin, &ReleaseReason::SecretRotation(old.series.clone()), |spec| {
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
    })?;
    Ok(new)
}

/// Like [`rotate_secret`], for a config. An earlier value is no risk, so its releases are ordinary ones.
pub(crate) fn rotate_config(
    draft: &mut Draft<'_>,
    id: ConfigId,
    new: ConfigId,
    data: SecretBytes,
    author: Author,
    origin: &Origin,
) -> Result<ConfigId, ControlError> {
    let tables = draft.base();
    let old = tables.configs.get(id).ok_or_else(|| ControlError::not_found("config", id))?;
    let is_version = |id: ConfigId| {
        tables.configs.get(id).is_some_and(|config| config.owner == old.owner && config.series == old.series)
    };
    let is_outdated = |service: &Arc<Service>| {
        let mut used = service.spec.task_template.container.configs.iter().map(|reference| reference.config_id);
        !service.removed && used.any(|used| used != id && is_version(used))
    };
    if old.spec.data == data && !tables.services.iter().any(is_outdated) {
        return Ok(id);
    }
    let spec = ConfigSpec { name: old.series.clone(), data, ..old.spec.clone() };
    spec.validate()?;
    versions::add(draft, Config { is_external: old.is_external, ..Config::new(new, old.owner, author, spec) })?;

    let origin = Origin { subject: format!("new value of config {}", old.series), ..origin.clone() };
    update_users(draft, author, &origin, &ReleaseReason::Deployment, |spec| {
        for reference in &mut Arc::make_mut(&mut spec.task_template).container.configs {
            if is_version(reference.config_id) {
                reference.config_id = new;
                reference.config_name.clone_from(&old.series);
            }
        }
    })?;
    Ok(new)
}

/// Updates the services whose spec `replace` changes. Each application among them gets a new release. Jobs do not run again.
fn update_users(
    draft: &mut Draft<'_>,
    author: Author,
    origin: &Origin,
    reason: &ReleaseReason,
    replace: impl Fn(&mut ServiceSpec),
) -> Result<(), ControlError> {
    let tables = draft.base();
    let mut users: BTreeMap<Owner, BTreeSet<String>> = BTreeMap::new();
    for before in tables.services.iter().filter(|service| !service.removed && service.one_off.is_none()) {
        let mut spec = before.spec.clone();
        replace(&mut spec);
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
        // A release that still waits has changed nothing, and would bring the earlier value back. This one replaces it.
        if application.pending.is_none() || application.rollout.is_some() {
            operations::require_claims(tables, &operations::deployment_of(application))?;
        }
        let spec = services::snapshot(draft.tables(), application, &[&current.spec]);
        let options =
            RolloutOptions { origin: origin.clone(), warnings: current.warnings.clone(), ..RolloutOptions::default() };
        let new = NewRelease { id: ReleaseId::random(), spec, reason: reason.clone(), services, risks: Vec::new() };
        start_release(draft, application, new, &options)?;
    }
    Ok(())
}
