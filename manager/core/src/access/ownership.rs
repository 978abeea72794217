//! Gives objects their owners, and finds the objects of an owner.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_model::anonymous_volumes::without_replica;
use skep_model::backup_test::TestPhase;
use skep_model::name::check_object_name;
use skep_model::owner::{Author, NAMESPACE_LABEL};
use skep_model::preview::Preview;
use skep_model::{
    Application, ApplicationId, ManagedVolume, ManagedVolumeId, ObjectKey, Owner, ServiceSpec, Timestamp, User,
};
pub(crate) use skep_orchestrator::volumes::owners::foreign_volume_owner;
use skep_orchestrator::volumes::owners::volume_records;
use skep_tables::{Key, Tables, Transaction};

use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;

/// Returns the application with this name, and creates it if it does not exist.
pub(crate) fn ensure_application(draft: &mut Draft<'_>, name: &str) -> Result<Arc<Application>, ControlError> {
    if let Some(found) = draft.tables().applications.by_name(name) {
        if found.preview().is_some() {
            return Err(ControlError::invalid(format!("application {name} is a preview: use 'skep preview up'")));
        } else if found.original().is_some() {
            return Err(ControlError::invalid(format!("application {name} is temporary: choose another name")));
        }
        return Ok(found.clone());
    }
    check_object_name("application", name.trim_end_matches(['-', '_'])).map_err(ControlError::invalid)?;
    let application = Application::new(name);
    draft.put(application.clone())?;
    Ok(Arc::new(application))
}

/// Returns the users who have the role of a deployer for an owner.
pub fn deployers(tables: &Tables, owner: Owner) -> impl Iterator<Item = &Arc<User>> {
    tables.users.find(Key::Owner(owner)).filter(|user| !user.spec.previews_only)
}

/// Returns the previews of an application, also those that are being removed.
pub fn previews_of(tables: &Tables, original: ApplicationId) -> impl Iterator<Item = (&Arc<Application>, &Preview)> {
    let copies = tables.applications.find(Key::Preview).filter(move |copy| copy.original() == Some(original));
    copies.filter_map(|copy| Some((copy, copy.preview()?)))
}

/// Returns whether an application has a preview with this name that is not being removed.
pub(crate) fn has_preview(tables: &Tables, original: ApplicationId, name: &str) -> bool {
    previews_of(tables, original).any(|(_, preview)| preview.name == name && !preview.is_removing())
}

/// Sets the label that tells Docker's clients the stack of an object.
pub(crate) fn set_label(tables: &Tables, owner: Owner, labels: &mut BTreeMap<String, String>) {
    match tables.application(owner) {
        Some(application) => labels.insert(NAMESPACE_LABEL.to_owned(), application.name.clone()),
        None => labels.remove(NAMESPACE_LABEL),
    };
}

/// Returns the only application whose deployers may give an object this name: the one with the longest name
/// that begins it and is followed by one of `separators`. This reserves names, and says nothing about the owner
/// of an object that exists.
pub(crate) fn reserving_application<'a>(
    tables: &'a Tables,
    name: &str,
    separators: &[char],
) -> Option<&'a Arc<Application>> {
    name.rmatch_indices(separators).find_map(|(end, _)| tables.applications.by_name(&name[..end]))
}

/// Fails if an application declares an object whose generated name another application has taken: `admin_data` of
/// `shop` and `data` of `shop_admin` have the same name. Sharing it would give the data of one to the other.
pub(crate) fn check_no_collision(
    tables: &Tables,
    kind: &str,
    name: &str,
    declared_by: Owner,
    owner: Owner,
) -> Result<(), ControlError> {
    let (Some(own), Some(other)) = (tables.application(declared_by), tables.application(owner)) else { return Ok(()) };
    if own.id == other.id || !name.to_lowercase().starts_with(&format!("{}_", own.name.to_lowercase())) {
        return Ok(());
    }
    let message = format!(
        "{kind} {name} belongs to application {}: give yours another name, or declare it as external to share it",
        other.name
    );
    Err(ControlError::new(ControlErrorKind::Conflict, message))
}

/// Gives an owner to each volume of a service that has none. That happens before any task runs, so that two
/// applications never both take a volume for their own.
pub(crate) fn claim_volumes(
    tables: &Tables,
    tx: &mut Transaction,
    owner: Owner,
    spec: &ServiceSpec,
) -> Result<(), ControlError> {
    for (name, mount) in spec.named_volumes() {
        let is_declared = mount.is_declared_volume();
        let foreign = foreign_volume_owner(tables, &name, owner);
        if let Some(other) = foreign.filter(|_| is_declared) {
            check_no_collision(tables, "volume", &name, owner, other)?;
        }

        let stored = tables.managed_volumes.get(ManagedVolumeId::of(&name));
        if let Some(stored) = stored.filter(|stored| stored.owner.is_some()) {
            // The leader may be about to delete a record that nothing needs. This write makes that fail.
            if stored.copies.is_empty() {
                tx.update(ManagedVolume::clone(stored));
            }
            continue;
        }

        let mut on_nodes = tables.nodes.find(Key::Volumes).flat_map(|node| &node.description.volumes);
        let has_data = stored.is_some() || on_nodes.any(|found| without_replica(&found.name) == without_replica(&name));
        let is_own = volume_records(tables, &name).any(|volume| volume.owner == Some(owner));
        let new_owner = match (foreign, spec.author) {
            (Some(other), _) => other,
            (None, _) if is_own => owner,
            (None, Author::Admin) if is_declared => owner,
            (None, Author::Deployer) if !has_data => owner,
            (None, _) => Owner::Cluster,
        };
        match stored {
            Some(stored) => tx.update(ManagedVolume { owner: Some(new_owner), ..ManagedVolume::clone(stored) }),
            None => tx.create(ManagedVolume { owner: Some(new_owner), ..ManagedVolume::new(&name) }),
        }
    }
    Ok(())
}

/// Returns whether anything refers to an application.
pub(crate) fn is_in_use(tables: &Tables, application: &Application) -> bool {
    let key = || Key::Owner(application.owner());
    tables.services.has(key())
        || tables.releases.has(key())
        || tables.users.has(key())
        || tables.networks.has(key())
        || tables.secrets.has(key())
        || tables.configs.has(key())
        || tables.csi_volumes.has(key())
        || tables.managed_volumes.has(key())
        || tables.git_sources.has(key())
        || !application.registry_logins.is_empty()
        || application.test_run().is_some_and(|run| run.phase == TestPhase::Switching)
        || application.preview().is_some_and(|preview| !preview.is_removing())
        || previews_of(tables, application.id).next().is_some()
}

/// Deletes the applications whose last object is gone, for example after `docker stack rm`. An application stays while an
/// operation works on it, because the last step of that operation must store the result.
#[must_use]
pub fn delete_unused_applications(tables: &Tables, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new(now);
    for application in tables.applications.iter().filter(|application| !is_in_use(tables, application)) {
        let key = ObjectKey::Application(application.id);
        if tables.operations.find(Key::Changing).all(|operation| operation.subject != key) {
            transaction.delete(key, application.meta.version);
        }
    }
    transaction
}
