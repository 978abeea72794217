//! Compares an application before and after a release, and carries out a release that has waited.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::anonymous_volumes::without_replica;
use skep_model::application::{ApplicationSpec, Origin, ReleaseReason};
use skep_model::preparation::{Patch, PendingChange, PendingRelease};
use skep_model::risk::RiskKind;
use skep_model::user::Principal;
use skep_model::{Application, ObjectKey, Release, ReleaseId, Service, encoding};
use skep_tables::Tables;

use crate::applications::choices::Dialect;
use crate::applications::deployment::{NewRelease, start_release, transaction_for};
use crate::applications::request::{Deployment, RolloutOptions};
use crate::applications::{services, traffic};
use crate::managed_volumes::release_backups;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::{release, services_of};

/// An application with and without its next release.
pub(super) struct Change<'a> {
    pub(super) before: &'a Tables,
    pub(super) after: &'a Tables,
    /// The version in `before`.
    pub(super) application: &'a Application,
    pub(super) release: &'a Release,
}

impl<'a> Change<'a> {
    /// Returns `None` unless `after` has the release `id`.
    pub(super) fn new(
        before: &'a Tables,
        after: &'a Tables,
        application: &'a Application,
        id: ReleaseId,
    ) -> Option<Self> {
        Some(Self { before, after, application, release: after.releases.get(id)? })
    }

    /// Like [`Self::new`], but also returns `None` for a stack, a preview and a new application, which never wait.
    pub(super) fn of_deployment(
        before: &'a Tables,
        after: &'a Tables,
        id: ReleaseId,
        deployment: &Deployment,
    ) -> Option<Self> {
        let application = before.applications.by_name(&deployment.application)?;
        Self::new(before, after, application, id)
            .filter(|_| deployment.dialect == Dialect::Compose && application.original().is_none())
    }

    /// Returns whether the application has neither services nor data yet.
    pub(super) fn is_first(&self) -> bool {
        let mut volumes = self.before.managed_volumes.find(skep_tables::Key::Owner(self.application.owner()));
        services_of(self.before, self.application).next().is_none() && !volumes.any(|volume| volume.has_data())
    }

    pub(super) fn new_services(&self) -> impl Iterator<Item = &'a Arc<Service>> + use<'a> {
        services_of(self.after, self.application)
    }

    /// Returns whether a service is a job that the release runs.
    pub(super) fn runs(&self, new: &Service) -> bool {
        let old = self.before.services.get(new.id);
        services::runs_once(&new.spec) && !new.stopped && old.is_none_or(|old| old.job_status != new.job_status)
    }

    /// Returns whether a service is new, or its tasks get other settings. A restart does not count.
    pub(super) fn is_changed(&self, new: &Service) -> bool {
        self.before.services.get(new.id).is_none_or(|old| {
            let mut template = skep_model::TaskSpec::clone(&old.spec.task_template);
            template.force_update = new.spec.task_template.force_update;
            template != *new.spec.task_template
        })
    }

    pub(super) fn has_new_image(&self, new: &Service) -> bool {
        self.before.services.get(new.id).is_none_or(|old| image(old) != image(new))
    }

    /// Returns the volumes of both versions that have data and are backed up.
    pub(super) fn backed_up_volumes(&self) -> Vec<String> {
        let services = services_of(self.before, self.application).chain(self.new_services());
        let mounted = services.flat_map(|service| service.spec.named_volumes().into_keys()).collect();
        release_backups::select(self.before, self.application.owner(), &mounted)
    }

    /// Returns those volumes if the release can migrate them: it runs a job, or gives one of their writers another image.
    pub(super) fn volumes_to_save(&self) -> Vec<String> {
        let volumes = self.backed_up_volumes();
        let writes_to_one = |service: &Service| {
            let mut written = service.spec.named_volumes().into_iter().filter(|(_, mount)| !mount.read_only);
            // A volume that the release renames has its data under the old name.
            written.any(|(name, _)| {
                volumes.iter().any(|volume| *volume == name || without_replica(volume) == name)
                    || self.is_renamed(&name)
            })
        };
        let can_migrate = |new: &Arc<Service>| self.runs(new) || self.has_new_image(new) && writes_to_one(new);
        if self.new_services().any(can_migrate) { volumes } else { Vec::new() }
    }

    fn is_renamed(&self, volume: &str) -> bool {
        let has_backups =
            |tables| crate::managed_volumes::stored(tables, volume).is_some_and(|it| !it.backups.is_empty());
        has_backups(self.after) && !has_backups(self.before)
    }
}

pub(super) fn image(service: &Service) -> &str {
    &service.spec.task_template.container.image
}

/// Returns the names of all direct and indirect dependencies of some services.
pub(super) fn dependencies<'a>(tables: &'a Tables, of: impl Iterator<Item = &'a Arc<Service>>) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut unread = Vec::from_iter(of);
    while let Some(service) = unread.pop() {
        for dependency in &service.spec.depends_on {
            if found.insert(dependency.service.as_str()) {
                unread.extend(tables.service_of(service.owner, &dependency.service));
            }
        }
    }
    found
}

/// Returns the names of the services and jobs for which a running service of an application waits.
pub(super) fn awaited<'a>(tables: &'a Tables, application: &Application) -> BTreeSet<&'a str> {
    dependencies(tables, services_of(tables, application).filter(|it| !it.spec.mode.is_job() && !it.stopped))
}

/// Returns the request of a user, with that user. A patch has none.
pub(super) fn request(change: &PendingChange) -> Option<(Principal, Deployment)> {
    match change {
        PendingChange::Deployment(stored) | PendingChange::Plan(stored) => Some((
            stored.user.map_or(Principal::Root, Principal::User),
            encoding::decode(stored.request.expose()).ok()?,
        )),
        PendingChange::Patch(_) => None,
    }
}

pub(super) fn accepts(change: &PendingChange, kind: RiskKind) -> bool {
    request(change).is_some_and(|(_, deployment)| deployment.accepts(kind))
}

/// Returns the error for a request that no longer has the effect that was checked.
pub(super) fn outdated() -> ControlError {
    ControlError::invalid("the application has changed in the meantime: deploy again")
}

/// Whether the changes that move traffic wait until the other ones work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Deferred,
    /// The result is only read.
    AtOnce,
}

/// Makes the changes of a pending release, in place of its held release.
pub(super) fn carry_out(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
    traffic: Traffic,
) -> Result<(), ControlError> {
    draft.delete(ObjectKey::Release(pending.id))?;
    let stored = draft.tables().applications.get(application.id).expect("the application has a pending release");
    let application = Application { pending: None, ..Application::clone(stored) };
    draft.put(application.clone())?;

    draft.change(|tables, tx| {
        if let PendingChange::Patch(patch) = &pending.change {
            let mut patched = Draft::new(tables, tx.at);
            apply_patch(&mut patched, &application, pending.id, patch)?;
            *tx = patched.transaction();
            return Ok(());
        }
        let (principal, deployment) = request(&pending.change).ok_or_else(outdated)?;
        let (whole, notes) = transaction_for(tables, principal, pending.id, &deployment, tx.at)?;
        if notes.needs_client() {
            return Err(outdated());
        }
        *tx = if traffic == Traffic::Deferred { traffic::defer(tables, whole, &application.name)? } else { whole };
        Ok(())
    })
}

/// Creates the release `id`, which only replaces images, unless it would change nothing. Of the jobs that get a new
/// image, it only runs those that services wait for.
pub(super) fn apply_patch(
    draft: &mut Draft<'_>,
    application: &Application,
    id: ReleaseId,
    patch: &Patch,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let current = release(tables, application, application.current).ok_or_else(outdated)?;
    let awaited = awaited(tables, application);
    let mut known = ApplicationSpec::clone(&current.spec);
    let mut watched = BTreeSet::new();
    for (name, new_image) in &patch.images {
        let before = tables.service_of(application.owner(), name).ok_or_else(outdated)?;
        if image(before) == new_image {
            continue;
        }
        let mut spec = before.spec.clone();
        Arc::make_mut(&mut spec.task_template).container.image.clone_from(new_image);
        // The new image has the same inputs, so the next deployment need not build it again.
        for released in known.services.iter_mut().filter(|released| released.spec.name == *name) {
            released.spec = spec.clone();
        }

        if spec.mode.is_job() && !awaited.contains(name.as_str()) {
            draft.put(Service { spec, ..Service::clone(before) })?;
        } else {
            services::update(draft, before, spec)?;
            watched.insert(name.clone());
        }
    }
    if draft.transaction().is_empty() {
        return Ok(());
    }
    watched.extend(services::restart_dependents(draft, application.owner())?);

    let origin = Origin { user: "(cluster)".to_owned(), ..current.origin.clone() };
    let options = RolloutOptions { origin, warnings: current.warnings.clone(), ..RolloutOptions::default() };
    let tag = patch.source.split_once('@').map_or(&*patch.source, |(tag, _)| tag);
    let spec = services::snapshot(draft.tables(), application, &[&known]);
    let new =
        NewRelease { id, spec, reason: ReleaseReason::Patch(tag.to_owned()), services: watched, risks: Vec::new() };
    start_release(draft, application, new, &options)
}
