//! Looks up what the owner of a service means for its tasks.

use std::sync::Arc;

use skep_model::{Application, Owner, Release, Service};
use skep_tables::{Key, Tables};

/// Returns the release of an application with this number, if it is still kept.
#[must_use]
pub fn release<'a>(tables: &'a Tables, application: &Application, number: u64) -> Option<&'a Arc<Release>> {
    tables.releases.find(Key::Owner(application.owner())).find(|release| release.number == number)
}

/// Returns whether the services of an owner come from `skep up`. A copy without a release is like its original.
#[must_use]
pub fn follows_compose(tables: &Tables, owner: Owner) -> bool {
    let Some(application) = tables.application(owner) else { return false };
    let original = application.original().and_then(|id| tables.applications.get(id));
    let mut current = std::iter::once(application).chain(original).filter_map(|it| release(tables, it, it.current));
    current.next().is_some_and(|current| current.spec.follows_compose)
}

/// Returns the services of an application, without those that are being removed and one-off containers.
pub fn services_of<'a>(
    tables: &'a Tables,
    application: &Application,
) -> impl Iterator<Item = &'a Arc<Service>> + use<'a> {
    tables
        .services
        .find(Key::Owner(application.owner()))
        .filter(|service| !service.removed && service.one_off.is_none())
}
