//! Keeps each application's map from names to images.
//!
//! A manager records an image once the application has built, loaded or pulled all of its content. The leader lets
//! deployers and previews use no other image, so nodes can run and transfer the images of tasks by their digests.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_image_spec::name::{is_builtin, name_with_digest, normalize};
use skep_model::application::ApplicationSpec;
use skep_model::owned_image::{ImageOrigin, OwnedImage};
use skep_model::{AddressRules, Application, ApplicationId, Owner, Timestamp};
use skep_tables::{Key, Tables};

use crate::access::preview_limits;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// Maximum number of entries of an application. The oldest one is dropped.
const ENTRIES_MAX: usize = 300;

/// The time for which nodes keep an image that has not become part of a release.
const UNRELEASED_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns the form in which two names of the same image are equal.
#[must_use]
pub fn reference(image: &str) -> String {
    name_with_digest(image).unwrap_or_else(|| image.to_owned())
}

/// Returns the entries of an application, without those that a removed user has built or loaded.
pub fn entries<'a>(
    tables: &'a Tables,
    application: &'a Application,
) -> impl DoubleEndedIterator<Item = &'a OwnedImage> {
    application.images.iter().filter(|entry| match entry.origin {
        ImageOrigin::User(Some(user)) => tables.users.contains(user),
        ImageOrigin::User(None) | ImageOrigin::Registry | ImageOrigin::Host => true,
    })
}

/// Returns the entries of all applications that still wait for a release, or serve as the base of builds.
pub fn recent(tables: &Tables, now: Timestamp) -> impl Iterator<Item = &str> {
    let all = tables.applications.iter().flat_map(|application| entries(tables, application));
    all.filter(move |entry| now.since(entry.recorded_at) < UNRELEASED_LIFETIME).map(|entry| entry.reference.as_str())
}

/// Returns the entry for the tag in a name.
#[must_use]
pub fn by_tag<'a>(tables: &'a Tables, application: &'a Application, name: &str) -> Option<&'a OwnedImage> {
    let tag = normalize(name)?;
    entries(tables, application).find(|entry| entry.tag.as_ref() == Some(&tag))
}

/// Returns the references of the images in an owner's services, releases and new volumes.
fn in_use(tables: &Tables, owner: Owner) -> BTreeSet<String> {
    let services = tables.services.find(Key::Owner(owner)).filter(|service| !service.removed);
    let current = services.flat_map(|service| std::iter::once(&service.spec).chain(&service.previous_spec));
    let released = tables.releases.find(Key::Owner(owner)).flat_map(|release| &release.spec.services);
    let images = current.chain(released.map(|service| &service.spec)).flat_map(|spec| spec.task_template.images());
    let seeds = tables.managed_volumes.find(Key::Owner(owner)).filter_map(|volume| volume.seed.as_deref());
    BTreeSet::from_iter(images.chain(seeds)).into_iter().map(reference).collect()
}

/// Returns the references of all images that the deployers of an application may use.
#[must_use]
pub fn all(tables: &Tables, application: &Application) -> BTreeSet<String> {
    let mut all = in_use(tables, application.owner());
    all.extend(entries(tables, application).map(|entry| entry.reference.clone()));
    all
}

/// Returns the rules for a manager that asks the registry of an image by itself. A preview may have chosen that registry.
#[must_use]
pub fn address_rules(tables: &Tables, image: &str) -> AddressRules {
    let image = reference(image);
    match tables.applications.find(Key::Preview).find(|preview| all(tables, preview).contains(&image)) {
        Some(preview) => preview_limits::address_rules(tables, Some(preview)),
        None => AddressRules::NoMetadata,
    }
}

/// Fails if a command has given an application an image that it has neither used `before`, nor has an entry for.
pub(crate) fn check(before: &Tables, after: &Tables, application: &Application) -> Result<(), String> {
    let owned = all(before, application);
    match in_use(after, application.owner()).difference(&owned).find(|image| !is_builtin(image)) {
        Some(image) => Err(format!("image {image} is not part of {}: build or pull it first", application.name)),
        None => Ok(()),
    }
}

/// Returns whether a name with a tag and a digest is known to be the image of a registry or of an admin.
pub(crate) fn is_genuine(tables: &Tables, application: &Application, image: &str) -> bool {
    let tag = image.split_once('@').map_or(image, |(tag, _)| tag);
    by_tag(tables, application, tag)
        .is_some_and(|entry| entry.reference == reference(image) && !matches!(entry.origin, ImageOrigin::User(_)))
}

/// Adds entries. Each replaces the one with its tag.
pub(crate) fn record(draft: &mut Draft<'_>, id: ApplicationId, images: &[OwnedImage]) -> Result<(), ControlError> {
    let recorded_at = draft.now();
    edit(draft, id, |entries| {
        for new in images {
            entries.retain(|old| old.tag != new.tag || old.tag.is_none() && old.reference != new.reference);
            entries.push(OwnedImage { recorded_at, ..new.clone() });
        }
        entries.drain(..entries.len().saturating_sub(ENTRIES_MAX));
    })
}

/// Drops the entries for the images that only a deleted release has used.
pub(crate) fn forget(draft: &mut Draft<'_>, id: ApplicationId, deleted: &ApplicationSpec) -> Result<(), ControlError> {
    let images = deleted.services.iter().flat_map(|service| service.spec.task_template.images());
    let ended = &images.map(reference).collect::<BTreeSet<_>>() - &in_use(draft.tables(), Owner::Application(id));
    edit(draft, id, |entries| entries.retain(|entry| !ended.contains(&entry.reference)))
}

fn edit(
    draft: &mut Draft<'_>,
    id: ApplicationId,
    change: impl FnOnce(&mut Vec<OwnedImage>),
) -> Result<(), ControlError> {
    let before = draft.tables().applications.get(id).ok_or_else(|| ControlError::not_found("application", id))?;
    let mut images = before.images.clone();
    change(&mut images);
    if images == before.images { Ok(()) } else { draft.put(Application { images, ..Application::clone(before) }) }
}
