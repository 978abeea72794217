//! Finds the services and releases of applications.

use std::sync::Arc;

use skep_model::{Application, Release, Service};
use skep_tables::{Key, Tables};

/// Returns the releases of an application, oldest first.
#[must_use]
pub fn releases<'a>(tables: &'a Tables, application: &Application) -> Vec<&'a Arc<Release>> {
    let mut found: Vec<_> = tables.releases.find(Key::Owner(application.owner())).collect();
    found.sort_by_key(|release| release.number);
    found
}

/// Returns the release of an application with this number, if it is still kept.
#[must_use]
pub fn release<'a>(tables: &'a Tables, application: &Application, number: u64) -> Option<&'a Arc<Release>> {
    tables.releases.find(Key::Owner(application.owner())).find(|release| release.number == number)
}

/// Returns the services of an application, without those that are being removed and one-off containers.
pub fn services_of<'a>(
    tables: &'a Tables,
    application: &Application,
) -> impl Iterator<Item = &'a Arc<Service>> + use<'a> {
    tables.services.find(Key::Owner(application.owner())).filter(|it| !it.removed && it.one_off.is_none())
}

/// Returns the releases whose secrets, configs and images must be kept, each with its application.
/// An application that has no services, for example after `docker stack rm`, keeps nothing.
pub(crate) fn protected_releases(tables: &Tables) -> impl Iterator<Item = (&Arc<Application>, &Arc<Release>)> {
    let is_deployed = |application: &&Arc<Application>| services_of(tables, application).next().is_some();
    let deployed = tables.applications.iter().filter(is_deployed);
    deployed.flat_map(|application| releases(tables, application).into_iter().map(move |found| (application, found)))
}
