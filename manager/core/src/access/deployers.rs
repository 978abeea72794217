//! Keeps the transactions of a deployer to its own applications, and to their images.

use std::sync::Arc;

use skep_image_spec::name::{familiar, repository};
use skep_model::owner::{Author, Grants};
use skep_model::{Application, ManagedVolume, Network, Object, Owner, Service, ServiceSpec, User};
use skep_tables::{Action, Tables, Transaction};

use super::{Rights, check_change};
use crate::draft::Draft;
use crate::outcome::ControlError;
use crate::ownership::reserving_application;
use crate::{confinement, routes};

/// Maximum number of repositories that the deployers of one application can build.
const IMAGES_MAX: usize = 1000;
/// The longest time for which the task of a deployer can outlast its removal.
const GRACE_PERIOD_MAX: std::time::Duration = std::time::Duration::from_secs(3600);

/// Fails unless a deployer may make all changes of a transaction. `after` is the state with these changes.
pub(super) fn check(user: &User, before: &Tables, after: &Tables, transaction: &Transaction) -> Result<(), String> {
    for action in &transaction.actions {
        let (old, new) = (before.get(action.key()), after.get(action.key()));
        if old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| is_bookkeeping(old, new)) {
            continue;
        }
        let Some(object) = new.as_ref().or(old.as_ref()) else { continue };
        let kind = object.key().kind();
        let name = name_of(object);
        let Some(owner) = object.owner() else { return Err(format!("only admins may change a {kind}")) };
        check_change(before, user, owner, &format!("{kind} {name}"))?;

        match (&old, &new) {
            (Some(Object::Application(old)), Some(Object::Application(new))) => check_application(old, new)?,
            (Some(Object::ManagedVolume(old)), Some(Object::ManagedVolume(new)))
                if starts_directory(old, new) || only_changes_mounting(old, new) => {}
            (Some(_), _) if matches!(object, Object::ManagedVolume(_)) => {
                return Err(format!("only admins may change volume {name}"));
            }
            _ if matches!(object, Object::CsiVolume(_)) => return Err("only admins may use cluster volumes".into()),
            _ => {}
        }
        if matches!(action, Action::Create(_)) {
            check_name(before, owner, object)?;
        }
    }
    for service in confinement::changed_services(before, transaction) {
        check_images(before, after, service)?;
        if service
            .spec
            .task_template
            .container
            .stop_grace_period
            .is_some_and(|period| period.duration() > GRACE_PERIOD_MAX)
        {
            return Err(format!(
                "only admins may give service {} a grace period of more than an hour",
                service.spec.name
            ));
        }
    }
    Ok(())
}

/// Returns whether an object is only written to allocate an address, or to detect a conflict.
fn is_bookkeeping(old: &Object, new: &Object) -> bool {
    let mut same = new.clone();
    same.set_meta(old.meta());
    match (old, same) {
        (Object::Network(old), Object::Network(new)) => Network { cursor: old.cursor, ..Network::clone(&new) } == **old,
        (_, same) => same == *old,
    }
}

/// Returns whether a change only makes a volume stand for a directory of the project, and gives it a first copy.
fn starts_directory(old: &ManagedVolume, new: &ManagedVolume) -> bool {
    let ManagedVolume { meta, project_path, seed, labels, copies, .. } = old.clone();
    let keeps_data = new.copies == old.copies || !old.has_data() && new.copies.starts_with(&old.copies);
    keeps_data && ManagedVolume { meta, project_path, seed, labels, copies, ..new.clone() } == *old
}

/// Returns whether a change only records how services mount a volume. Its copies, backups and owner stay the same.
fn only_changes_mounting(old: &ManagedVolume, new: &ManagedVolume) -> bool {
    ManagedVolume { meta: old.meta, sharing: old.sharing, targets: old.targets.clone(), ..new.clone() } == *old
}

fn name_of(object: &Object) -> &str {
    match object {
        Object::Service(it) => &it.spec.name,
        Object::Secret(it) => &it.series,
        Object::Config(it) => &it.series,
        Object::Network(it) => &it.spec.name,
        Object::CsiVolume(it) => &it.spec.name,
        Object::ManagedVolume(it) => &it.name,
        Object::Application(it) => &it.name,
        Object::GitSource(it) => &it.spec.url,
        _ => "",
    }
}

fn check_application(old: &Application, new: &Application) -> Result<(), String> {
    if new.trust != old.trust || (Grants { images: old.grants.images.clone(), ..new.grants.clone() }) != old.grants {
        return Err("only admins may make an application trusted, or change what it was granted".into());
    }
    if new.removal != old.removal && new.removal.as_ref().is_some_and(|removal| !removal.volumes.is_empty()) {
        return Err("only admins may delete volumes".into());
    }
    Ok(())
}

/// Fails if another owner could want the name of a new object, or already refers to it.
fn check_name(before: &Tables, owner: Owner, object: &Object) -> Result<(), String> {
    let kind = object.key().kind();
    let name = name_of(object);
    // A new version or a new mode keeps a name that an admin may have chosen.
    let earlier = match object {
        Object::Release(_) => return Ok(()),
        Object::Service(service) if service.one_off.is_some() => return Ok(()),
        Object::Service(_) => before.services.by_name(name).map(|it| it.owner),
        Object::Secret(_) => before.secrets.by_name(name).map(|it| it.owner),
        Object::Config(_) => before.configs.by_name(name).map(|it| it.owner),
        _ => None,
    };
    if earlier == Some(owner) {
        return Ok(());
    }

    let application = before.application(owner).map_or("", |application| &application.name);
    match reserving_application(before, name, &['_']) {
        Some(found) if found.owner() == owner => {}
        Some(other) => return Err(format!("the name of the new {kind} {name} is reserved for {}", other.name)),
        None => return Err(format!("the name of the new {kind} {name} must start with {application}_")),
    }
    let mut referring =
        routes::all(before).filter(|(other, route)| other.owner != owner && route.is_authenticated_by(name));
    match referring.next().filter(|_| matches!(object, Object::Service(_))) {
        Some((other, _)) => Err(format!("only admins may create service {name}: {} refers to it", other.spec.name)),
        None => Ok(()),
    }
}

/// Checks the images that a service did not have before.
fn check_images(before: &Tables, after: &Tables, service: &Service) -> Result<(), String> {
    let origin = service.one_off.as_ref().map_or(service.id, |one_off| one_off.origin);
    let old: Vec<&str> = before.services.get(origin).iter().flat_map(|old| old.spec.task_template.images()).collect();
    for image in service.spec.task_template.images().filter(|image| !old.contains(image)) {
        if !may_use_image(after, &[service.owner], image) {
            return Err(format!("only admins may use image {image}: it is given by ID, or is another application's"));
        }
        // Tasks look for a tag again and again, and would find the image that is later built for another application.
        let full = repository_of(image);
        if !image.contains('@') && !familiar(&full).contains('/') && full.contains(['-', '_']) {
            return Err(format!("image {image} was not found: build or pull it first, or add its digest"));
        }
    }
    Ok(())
}

/// Returns whether the deployers of `owners` may run, inspect or build on an image.
#[must_use]
pub fn may_use_image(tables: &Tables, owners: &[Owner], reference: &str) -> bool {
    // An ID can select any image of a node.
    if reference.starts_with("sha256:") || reference.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return false;
    }
    let wanted = repository_of(reference);
    let mut builders = tables.applications.iter().filter(|it| it.grants.images.contains_key(&wanted)).peekable();
    if builders.peek().is_some() {
        return builders.any(|application| owners.contains(&application.owner()));
    }

    // The images of a preview outlast it on the nodes.
    let has_left = |it: &&Arc<Application>| preview_image_prefix(it).is_some_and(|prefix| wanted.starts_with(&prefix));
    let mut own = owners.iter().filter_map(|&owner| tables.application(owner));
    let original = tables.applications.iter().filter(has_left).max_by_key(|it| it.name.len());
    original.is_none_or(|original| own.any(|it| it.copy_of.unwrap_or(it.id) == original.id))
}

/// Returns the start of the repositories that are built for the previews of an application, if it can have any. It
/// ends with a hyphen, which no repository does.
#[must_use]
pub fn preview_image_prefix(application: &Application) -> Option<String> {
    application.preview_settings.as_ref()?;
    let name = skep_model::preview::application_name(&application.name.to_lowercase(), "");
    Some(format!("docker.io/library/{name}"))
}

/// Returns the repository in the reference to an image, such as `docker.io/library/shop-web`.
pub(super) fn repository_of(reference: &str) -> String {
    repository(reference.split_once('@').map_or(reference, |(name, _)| name))
}

/// Returns the application for which a deployer may give an image this tag, if there is one. Otherwise, a deployer
/// could replace the image that an admin deploys next.
#[must_use]
pub fn application_for_tag<'a>(tables: &'a Tables, user: &User, tag: &str) -> Option<&'a Arc<Application>> {
    let full = repository_of(tag);
    let name = Some(familiar(&full)).filter(|name| !name.contains('/'))?;
    let application = reserving_application(tables, name, &['-', '_'])?;
    let is_allowed = check_change(tables, user, application.owner(), tag).is_ok();
    let uses_it = |service: &&Arc<Service>| service.spec.task_template.images().any(|it| repository_of(it) == full);
    let is_free = application.grants.images.contains_key(&full)
        || tables.services.iter().filter(uses_it).all(|service| service.spec.author == Author::Deployer);
    (is_allowed && is_free && may_use_image(tables, &[application.owner()], tag)).then_some(application)
}

/// Returns whether a service names an image whose tag a deployer may have set. `built` are the images that the user
/// has just built.
pub(crate) fn has_image_from_deployer(tables: &Tables, spec: &ServiceSpec, built: &[&str]) -> bool {
    let mut others = spec.task_template.images().filter(|image| !built.contains(image)).map(repository_of);
    others.any(|name| tables.applications.iter().any(|it| it.grants.images.get(&name) == Some(&Author::Deployer)))
}

/// Makes the repository of a tag that a deployer builds or loads part of an application.
pub(crate) fn claim_image(draft: &mut Draft<'_>, rights: &Rights, tag: &str) -> Result<(), ControlError> {
    let Rights::Deployer(user) = rights else { return Ok(()) };
    let Some(application) = application_for_tag(draft.tables(), user, tag) else {
        return Err(ControlError::forbidden(format!("{} may not create image {tag}", user.spec.name)));
    };
    let mut application = Application::clone(application);
    if application.grants.images.insert(repository_of(tag), Author::Deployer) == Some(Author::Deployer) {
        return Ok(());
    }
    if application.grants.images.len() > IMAGES_MAX {
        return Err(ControlError::invalid(format!("an application can have at most {IMAGES_MAX} names of images")));
    }
    draft.put(application)
}
