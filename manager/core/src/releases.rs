//! Finds the services and releases of applications.

use std::sync::Arc;

use skep_model::{Application, Release, Service};
use skep_tables::{Key, Tables};

/// Returns the releases of an application, oldest first.
#[must_use]
pub fn releases<'a>(tables: &'a Tables, application: &Application) -> Vec<&'a Arc<Release>> {
    let mut found: Vec<_> = tables.releases.find(Key::Application(application.id)).collect();
    found.sort_by_key(|release| release.number);
    found
}

/// Returns the release of an application with this number, if it is still kept.
#[must_use]
pub fn release<'a>(tables: &'a Tables, application: &Application, number: u64) -> Option<&'a Arc<Release>> {
    tables.releases.find(Key::Application(application.id)).find(|release| release.number == number)
}

/// Returns the services that belong to the application or stack `name`.
pub fn services_of<'a>(tables: &'a Tables, name: &'a str) -> impl Iterator<Item = &'a Arc<Service>> {
    tables.services.find(Key::Stack(name.to_owned()))
}

/// Returns the releases whose secrets, configs and images must be kept, each with its application.
/// An application that has no services, for example after `docker stack rm`, keeps nothing.
pub(crate) fn protected_releases(tables: &Tables) -> impl Iterator<Item = (&Arc<Application>, &Arc<Release>)> {
    let is_deployed = |application: &&Arc<Application>| services_of(tables, &application.name).next().is_some();
    let deployed = tables.applications.iter().filter(is_deployed);
    deployed.flat_map(|application| releases(tables, application).into_iter().map(move |found| (application, found)))
}
