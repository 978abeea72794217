//! Finds the services and releases of applications.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::{Application, ManagedVolumeId, Release, Service, Timestamp};
pub use skep_orchestrator::owners::{follows_compose, release, services_of};
use skep_tables::{Key, Tables};

/// Returns the releases of an application, oldest first.
#[must_use]
pub fn releases<'a>(tables: &'a Tables, application: &Application) -> Vec<&'a Arc<Release>> {
    let mut found: Vec<_> = tables.releases.find(Key::Owner(application.owner())).collect();
    found.sort_by_key(|release| release.number);
    found
}

/// Like [`releases`], without those that wait for their backup or their rehearsal, or have ended there.
#[must_use]
pub fn applied_releases<'a>(tables: &'a Tables, application: &Application) -> Vec<&'a Arc<Release>> {
    let mut found = releases(tables, application);
    found.retain(|release| !release.preparation.is_held);
    found
}

/// Returns whether the last change of an application was a rollback, by a user or by the cluster.
pub(crate) fn is_rolled_back(tables: &Tables, application: &Application) -> bool {
    let newest = applied_releases(tables, application).pop();
    newest.is_some_and(|newest| newest.number != application.current || newest.reason.rollback_target().is_some())
}

/// Returns the releases whose secrets, configs and images must be kept, each with its application.
/// An application that has no services, for example after `docker stack rm`, keeps nothing.
pub(crate) fn protected_releases(tables: &Tables) -> impl Iterator<Item = (&Arc<Application>, &Arc<Release>)> {
    let is_deployed = |application: &&Arc<Application>| services_of(tables, application).next().is_some();
    let deployed = tables.applications.iter().filter(is_deployed);
    deployed.flat_map(|application| releases(tables, application).into_iter().map(move |found| (application, found)))
}

/// Returns the applications with a service that mounts a volume.
pub(crate) fn applications_using<'a>(tables: &'a Tables, volume: &str) -> Vec<&'a Arc<Application>> {
    let mut owners =
        BTreeSet::from_iter(tables.services.find(Key::Mounts(volume.to_owned())).map(|service| service.owner));
    owners.extend(tables.managed_volumes.get(ManagedVolumeId::of(volume)).and_then(|volume| volume.owner));
    owners.into_iter().filter_map(|owner| tables.application(owner)).collect()
}

/// Returns the jobs that a deployment runs, such as migrations.
pub(crate) fn deployed_jobs<'a>(tables: &'a Tables, application: &Application) -> Vec<&'a Arc<Service>> {
    services_of(tables, application)
        .filter(|service| service.spec.mode.is_job() && service.spec.schedule.is_none())
        .collect()
}

/// Names the releases and the jobs that may have changed a volume since a backup, in one text for each application.
#[must_use]
pub fn changes_since(tables: &Tables, volume: &str, time: Timestamp) -> Vec<String> {
    let mut texts = Vec::new();
    for application in applications_using(tables, volume) {
        let later = applied_releases(tables, application).into_iter().filter(|release| release.updated_at() > time);
        let mut changes = Vec::from_iter(later.map(|release| format!("release {}", release.number)));
        let has_run = |job: &&Arc<Service>| {
            job.spec.mode.is_job() && tables.tasks_of_service(job.id).any(|task| task.status.timestamp > time)
        };
        changes.extend(services_of(tables, application).filter(has_run).map(|job| format!("job {}", job.spec.name)));
        if changes.is_empty() {
            continue;
        }
        let advice = match deployed_jobs(tables, application).is_empty() {
            true => "If the code needs a newer schema, migrate the data again",
            false => "Afterwards, 'skep up' runs the migrations again",
        };
        texts.push(format!(
            "since this backup, {} has had {}. {advice}, or 'skep rollback' returns to earlier code",
            application.name,
            changes.join(", ")
        ));
    }
    texts
}
