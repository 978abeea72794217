//! The versions of secrets and configs.
//!
//! Their content is immutable, so a new version is a new object. It takes over the name, and the old
//! version gets a number: `key` becomes `key.1`. Services and releases refer to a version by its id.

use std::collections::BTreeSet;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use skep_model::application::{ApplicationSpec, ReleaseReason};
use skep_model::owner::Author;
use skep_model::route::Route;
use skep_model::{Config, ConfigId, ConfigSpec, Object, Owner, Release, Secret, SecretId, SecretSpec, encoding};
use skep_tables::{Table, Tables};

use crate::access::ownership::{check_no_collision, set_label};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::services::payload;

/// A secret or config.
pub(super) trait Versioned: skep_tables::Indexed + Into<Object> {
    const KIND: &'static str;
    fn table(tables: &Tables) -> &Table<Self>;
    fn name_mut(&mut self) -> &mut String;
    fn owner(&self) -> Owner;
    fn series(&self) -> &str;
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
            fn owner(&self) -> Owner {
                self.owner
            }
            fn series(&self) -> &str {
                &self.series
            }
            fn has_content_of(&self, other: &Self) -> bool {
                self.spec.data == other.spec.data && self.spec.templating == other.spec.templating
            }
        }
    };
}

versioned!(Secret, "secret", secrets);
versioned!(Config, "config", configs);

/// Returns `name.N`, with a higher number than any other name of this form has.
fn next_version_name<T: Versioned>(table: &Table<T>, name: &str) -> String {
    let number = |other: &Arc<T>| other.unique_name()?.strip_prefix(name)?.strip_prefix('.')?.parse::<u64>().ok();
    format!("{name}.{}", table.iter().filter_map(number).max().unwrap_or(0).saturating_add(1))
}

/// Stores a new version. It takes the name from the one before it, but not from another owner.
pub(super) fn add<T: Versioned>(draft: &mut Draft<'_>, mut new: T) -> Result<(), ControlError> {
    let table = T::table(draft.tables());
    let numbered = next_version_name(table, new.series());
    match table.by_name(new.series()).map(|old| T::clone(old)) {
        Some(mut old) if old.owner() == new.owner() => {
            *old.name_mut() = numbered;
            draft.put(old)?;
        }
        Some(_) => *new.name_mut() = numbered,
        None => {}
    }
    draft.create(new)
}

/// Returns the id of the version `name` that has the content of `declared`, and creates it if
/// necessary. Without `declared`, the object is external, and the newest version is used.
fn resolve<T: Versioned>(draft: &mut Draft<'_>, name: &str, declared: Option<T>) -> Result<T::Id, ControlError> {
    let table = T::table(draft.tables());
    let kind = T::KIND;
    let newest = table.by_name(name);
    let Some(new) = declared else {
        return newest.map(|found| found.id()).ok_or_else(|| {
            ControlError::invalid(format!(
                "{kind} {name} is declared as external, but could not be found: create it with 'skep {kind} create'"
            ))
        });
    };
    if let Some(other) = newest {
        check_no_collision(draft.tables(), kind, name, new.owner(), other.owner())?;
    }
    // Never compare with the content of another owner: that would confirm a guess.
    let versions = newest.into_iter().chain(table.iter().filter(|other| other.series() == name));
    if let Some(same) = versions.filter(|other| other.owner() == new.owner()).find(|other| other.has_content_of(&new)) {
        return Ok(same.id());
    }
    let id = new.id();
    add(draft, new).map(|()| id)
}

/// Sets the ids of the secrets and configs that `spec` refers to by name. Creates the versions that
/// do not exist yet.
pub(super) fn resolve_all(
    draft: &mut Draft<'_>,
    owner: Owner,
    author: Author,
    spec: &mut ApplicationSpec,
    secrets: &[SecretSpec],
    configs: &[ConfigSpec],
) -> Result<(), ControlError> {
    let secret = |draft: &mut Draft<'_>, name: &str| {
        let declared = secrets.iter().find(|declared| declared.name == name);
        declared.map(SecretSpec::validate).transpose()?;
        let mut new = declared.map(|spec| Secret::new(SecretId::random(), owner, author, spec.clone()));
        if let Some(new) = &mut new {
            set_label(draft.tables(), owner, &mut new.spec.labels);
        }
        resolve(draft, name, new)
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
            let mut new = declared.map(|spec| Config::new(ConfigId::random(), owner, author, spec.clone()));
            if let Some(new) = &mut new {
                set_label(draft.tables(), owner, &mut new.spec.labels);
            }
            reference.config_id = resolve(draft, &reference.config_name, new)?;
        }

        // The content of a declared object is the user's own, whoever has stored it first.
        let tables = draft.tables();
        let external_secrets =
            container.secrets.iter().filter(|used| secrets.iter().all(|secret| secret.name != used.secret_name));
        let external_configs =
            container.configs.iter().filter(|used| configs.iter().all(|config| config.name != used.config_name));
        let of_secrets = external_secrets.filter_map(|used| Some(tables.secrets.get(used.secret_id)?.author));
        let of_configs = external_configs.filter_map(|used| Some(tables.configs.get(used.config_id)?.author));
        service.spec.author = of_secrets.chain(of_configs).fold(service.spec.author, Ord::max);
    }
    for reference in spec.volumes.iter_mut().flat_map(|volume| &mut volume.cluster.secrets) {
        reference.secret = secret(draft, &reference.secret)?.to_string();
    }
    Ok(())
}

/// Deletes the application's secrets and configs that a deleted release has used, unless they are
/// still needed.
pub(super) fn delete_unused(draft: &mut Draft<'_>, owner: Owner, deleted: &ApplicationSpec) {
    // A fallback has the changes since its release, such as those of `service update`.
    let application = draft.tables().application(owner).cloned();
    let of_rollout = application.iter().flat_map(|it| &it.rollout).flat_map(|rollout| &rollout.fallback);
    let of_windows = application.iter().flat_map(|it| &it.monitoring_windows).flat_map(|window| &window.fallback);
    let fallbacks = Vec::from_iter(of_rollout.chain(of_windows).map(|fallback| &*fallback.spec));

    // Ignore errors: they mean that a service, a volume or another release needs the object.
    for id in secrets_of(deleted).filter(|&id| !fallbacks.iter().any(|spec| secrets_of(spec).any(|used| used == id))) {
        if draft.tables().secrets.get(id).is_some_and(|secret| secret.owner == owner && !secret.is_external) {
            drop(draft.change(|tables, tx| payload::remove_secret(tables, tx, id, false)));
        }
    }
    for id in configs_of(deleted).filter(|&id| !fallbacks.iter().any(|spec| configs_of(spec).any(|used| used == id))) {
        if draft.tables().configs.get(id).is_some_and(|config| config.owner == owner && !config.is_external) {
            drop(draft.change(|tables, tx| payload::remove_config(tables, tx, id, false)));
        }
    }
}

/// Returns sentences about the rotations that the rollback of `failed` to `restored` takes back. Their values keep the
/// names: other services may work with them, and the earlier value of a secret may have leaked.
pub(super) fn describe_unused_values(tables: &Tables, failed: &Release, restored: &ApplicationSpec) -> Vec<String> {
    let is_rotation = matches!(failed.reason, ReleaseReason::SecretRotation(_));
    let mut rotated = BTreeSet::new();
    for id in secrets_of(&failed.spec).filter(|&id| secrets_of(restored).all(|used| used != id)) {
        let Some(new) = tables.secrets.get(id).filter(|new| new.is_external || is_rotation) else { continue };
        if secrets_of(restored).filter_map(|used| tables.secrets.get(used)).any(|old| old.series == new.series) {
            rotated.insert((Secret::KIND, &new.series));
        }
    }
    for id in configs_of(&failed.spec).filter(|&id| configs_of(restored).all(|used| used != id)) {
        let Some(new) = tables.configs.get(id).filter(|new| new.is_external) else { continue };
        if configs_of(restored).filter_map(|used| tables.configs.get(used)).any(|old| old.series == new.series) {
            rotated.insert((Config::KIND, &new.series));
        }
    }
    let describe = |(kind, name)| {
        format!(
            "The services have the earlier value of {kind} {name} again, but the next deployment uses the new one. If that \
             value is wrong, run 'skep {kind} rotate {name}' before the next deployment."
        )
    };
    rotated.into_iter().map(describe).collect()
}

/// Returns a digest of the services of a release. It covers the content of secrets and configs instead of
/// their IDs, which differ each time that a deployment is planned.
pub(super) fn fingerprint(tables: &Tables, spec: &ApplicationSpec) -> String {
    let mut digest = Sha256::new();
    secrets_of(spec).for_each(|id| digest.update(encoding::encode(&tables.secrets.get(id).map(|it| it.spec.clone()))));
    configs_of(spec).for_each(|id| digest.update(encoding::encode(&tables.configs.get(id).map(|it| it.spec.clone()))));
    for service in &spec.services {
        let mut spec = service.spec.clone();
        spec.routes.iter_mut().flat_map(Route::secrets_mut).for_each(|reference| reference.id = None);
        let container = &mut Arc::make_mut(&mut spec.task_template).container;
        container.secrets.iter_mut().for_each(|reference| reference.secret_id = SecretId::from_u128(0));
        container.configs.iter_mut().for_each(|reference| reference.config_id = ConfigId::from_u128(0));
        digest.update(encoding::encode(&spec));
    }
    format!("{:032x}", u128::from_be_bytes(*digest.finalize().first_chunk().expect("a digest has 32 bytes")))
}

fn secrets_of(spec: &ApplicationSpec) -> impl Iterator<Item = SecretId> {
    spec.services.iter().flat_map(|service| service.spec.secret_ids())
}

fn configs_of(spec: &ApplicationSpec) -> impl Iterator<Item = ConfigId> {
    let references = spec.services.iter().flat_map(|service| &service.spec.task_template.container.configs);
    references.map(|reference| reference.config_id)
}
