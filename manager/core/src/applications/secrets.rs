//! The versions of secrets and configs.
//!
//! Their content is immutable, so a new version is a new object. It takes over the name, and the old
//! version gets a number: `key` becomes `key.1`. Services and releases refer to a version by its id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::anonymous_volumes::NAMESPACE_LABEL;
use skep_model::application::{ApplicationSpec, Origin, ReleaseReason};
use skep_model::route::Route;
use skep_model::{
    Config, ConfigId, ConfigSpec, Meta, Object, ReleaseId, Secret, SecretBytes, SecretId, SecretSpec, Service,
    Timestamp,
};
use skep_tables::{Table, Tables, Transaction};

use super::deployment::{NewRelease, RolloutOptions, check_no_rollout, start_release};
use super::{application_name, release, services};
use crate::draft::Draft;
use crate::objects::payload;
use crate::outcome::ControlError;

/// A secret or config.
trait Versioned: skep_tables::Indexed + Into<Object> {
    const KIND: &'static str;
    fn table(tables: &Tables) -> &Table<Self>;
    fn name_mut(&mut self) -> &mut String;
    fn labels(&self) -> &BTreeMap<String, String>;
    fn has_content_of(&self, other: &Self) -> bool;
}

macro_rules! versioned {
    ($type:ty, $kind:literal, $table:ident) => {
        impl Versioned for $type {
            const KIND: &'static str = $kind;
            fn table(tables: &Tables) -> &Table<Self> {
                &tables.$table
            }
            fn name_mut(&mut self) -> &mut String {
                &mut self.spec.name
            }
            fn labels(&self) -> &BTreeMap<String, String> {
                &self.spec.labels
            }
            fn has_content_of(&self, other: &Self) -> bool {
                self.spec.data == other.spec.data && self.spec.templating == other.spec.templating
            }
        }
    };
}

versioned!(Secret, "secret", secrets);
versioned!(Config, "config", configs);

/// Returns `name.N`, with a higher number than any existing version has.
fn next_version_name<T: Versioned>(table: &Table<T>, name: &str) -> String {
    let numbers = table.iter().filter_map(|other| version_number(other.unique_name()?, name));
    format!("{name}.{}", numbers.max().unwrap_or(0).saturating_add(1))
}

fn version_number(version: &str, name: &str) -> Option<u64> {
    version.strip_prefix(name)?.strip_prefix('.')?.parse().ok()
}

/// Stores `new`, and gives the object that had its name a numbered one.
fn add_version<T: Versioned>(draft: &mut Draft<'_>, name: &str, new: T) -> Result<(), ControlError> {
    let table = T::table(draft.tables());
    if let Some(mut old) = table.by_name(name).map(|old| T::clone(old)) {
        *old.name_mut() = next_version_name(table, name);
        draft.put(old)?;
    }
    draft.put(new)
}

/// Returns the id of the version `name` that has the content of `declared`, and creates it if
/// necessary. Without `declared`, the object is external, and the newest version is used.
fn resolve<T: Versioned>(draft: &mut Draft<'_>, name: &str, declared: Option<T>) -> Result<T::Id, ControlError> {
    let table = T::table(draft.tables());
    let newest = table.by_name(name);
    let Some(mut new) = declared else {
        let kind = T::KIND;
        return newest.map(|found| found.id()).ok_or_else(|| {
            ControlError::invalid(format!(
                "{kind} {name} is declared as external, but could not be found: create it with 'skep {kind} create'"
            ))
        });
    };
    let is_own = |other: &T| other.labels().get(NAMESPACE_LABEL) == new.labels().get(NAMESPACE_LABEL);
    let is_version = |other: &&Arc<T>| {
        is_own(other) && other.unique_name().is_some_and(|version| version_number(version, name).is_some())
    };
    let same = newest.into_iter().chain(table.iter().filter(is_version)).find(|version| version.has_content_of(&new));
    if let Some(same) = same {
        return Ok(same.id());
    }
    let id = new.id();
    if newest.is_some_and(|other| !is_own(other)) {
        // Do not take the name from another application.
        *new.name_mut() = next_version_name(table, name);
        draft.put(new)?;
    } else {
        add_version(draft, name, new)?;
    }
    Ok(id)
}

/// Sets the ids of the secrets and configs that `spec` refers to by name. Creates the versions that
/// do not exist yet.
pub(super) fn resolve_all(
    draft: &mut Draft<'_>,
    spec: &mut ApplicationSpec,
    secrets: &[SecretSpec],
    configs: &[ConfigSpec],
) -> Result<(), ControlError> {
    let secret = |draft: &mut Draft<'_>, name: &str| {
        let declared = secrets.iter().find(|declared| declared.name == name);
        declared.map(SecretSpec::validate).transpose()?;
        let new = |spec: &SecretSpec| Secret { id: SecretId::random(), meta: Meta::default(), spec: spec.clone() };
        resolve(draft, name, declared.map(new))
    };
    for service in &mut spec.services {
        for reference in service.spec.routes.iter_mut().flat_map(Route::secrets_mut) {
            reference.id = Some(secret(draft, &reference.name)?);
        }
        let container = &mut Arc::make_mut(&mut service.spec.task_template).container;
        for reference in &mut container.secrets {
            reference.secret_id = secret(draft, &reference.secret_name)?;
        }
        for reference in &mut container.configs {
            let declared = configs.iter().find(|declared| declared.name == reference.config_name);
            declared.map(ConfigSpec::validate).transpose()?;
            let new = |spec: &ConfigSpec| Config { id: ConfigId::random(), meta: Meta::default(), spec: spec.clone() };
            reference.config_id = resolve(draft, &reference.config_name, declared.map(new))?;
        }
    }
    for reference in spec.volumes.iter_mut().flat_map(|volume| &mut volume.cluster.secrets) {
        reference.secret = secret(draft, &reference.secret)?.to_string();
    }
    Ok(())
}

/// Deletes the application's secrets and configs that a deleted release has used, unless they are
/// still needed.
pub(super) fn delete_unused(draft: &mut Draft<'_>, application: &str, deleted: &ApplicationSpec) {
    let is_own = |labels: &BTreeMap<String, String>| labels.get(NAMESPACE_LABEL).is_some_and(|own| own == application);
    // Ignore errors: they mean that a service, a volume or another release needs the object.
    for spec in deleted.services.iter().map(|service| &service.spec) {
        let (container, of_routes) = (&spec.task_template.container, spec.route_secrets().filter_map(|it| it.id));
        for id in container.secrets.iter().map(|reference| reference.secret_id).chain(of_routes) {
            if draft.tables().secrets.get(id).is_some_and(|secret| is_own(&secret.spec.labels)) {
                drop(draft.change(|tables, tx| payload::remove_secret(tables, tx, id, false)));
            }
        }
        for id in container.configs.iter().map(|reference| reference.config_id) {
            if draft.tables().configs.get(id).is_some_and(|config| is_own(&config.spec.labels)) {
                drop(draft.change(|tables, tx| payload::remove_config(tables, tx, id, false)));
            }
        }
    }
}

/// Creates the version `new` of the secret `id`, and updates all services that use any version of
/// it. Each application among them gets a new release. Jobs do not run again.
pub(crate) fn rotate(
    tables: &Tables,
    (id, new): (SecretId, SecretId),
    data: SecretBytes,
    origin: &Origin,
    now: Timestamp,
) -> Result<Transaction, ControlError> {
    let old = tables.secrets.get(id).ok_or_else(|| ControlError::not_found("secret", id))?;
    let name = &old.spec.name;
    if old.spec.data == data {
        return Err(ControlError::invalid(format!("secret {name} already has this value")));
    }
    let spec = SecretSpec { data, ..old.spec.clone() };
    spec.validate()?;
    let mut draft = Draft::new(tables, now);
    add_version(&mut draft, name, Secret { id: new, meta: Meta::default(), spec })?;
    let mut users: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for before in tables.services.iter().filter(|service| !service.removed) {
        let mut spec = before.spec.clone();
        for reference in &mut Arc::make_mut(&mut spec.task_template).container.secrets {
            if reference.secret_id == id || reference.secret_name == *name {
                reference.secret_id = new;
                reference.secret_name.clone_from(name);
            }
        }
        for reference in spec.routes.iter_mut().flat_map(Route::secrets_mut) {
            if reference.id == Some(id) || reference.name == *name {
                reference.id = Some(new);
                reference.name.clone_from(name);
            }
        }
        if spec == before.spec {
            continue;
        }
        let watched = users.entry(application_name(before).unwrap_or_default()).or_default();
        if spec.mode.is_job() {
            draft.put(Service { spec, ..Service::clone(before) })?;
        } else {
            watched.insert(spec.name.clone());
            services::update(&mut draft, before, spec)?;
        }
    }
    for (application, services) in users {
        let Some(application) = tables.applications.by_name(application) else { continue };
        check_no_rollout(tables, application, "wait until it has ended")?;
        let current = release(tables, application, application.current).map(|current| &*current.spec);
        let spec = services::snapshot(draft.tables(), &application.name, current.as_slice());
        let reason = ReleaseReason::SecretRotation(name.clone());
        let options = RolloutOptions { origin: origin.clone(), ..RolloutOptions::default() };
        let new = NewRelease { id: ReleaseId::random(), spec, reason, services };
        start_release(&mut draft, tables, &application.name, new, &options)?;
    }
    Ok(draft.finish())
}
