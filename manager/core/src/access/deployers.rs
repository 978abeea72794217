//! Keeps the transactions of a deployer to its own applications.

use std::time::Duration;

use skep_model::units::Nanos;
use skep_model::{Application, ManagedVolume, Network, Object, Owner, Service, ServiceSpec, User};
use skep_tables::{Action, Key, Tables, Transaction};

use super::check_change;
use crate::access::confinement;
use crate::access::ownership::reserving_application;
use crate::routes;

/// The longest grace period, and the longest drain timeout, that a deployer may choose. A thief's task outlasts its
/// removal by both.
const STOP_DELAY_MAX: Duration = Duration::from_secs(120);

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
    confinement::changed_services(before, transaction).try_for_each(|service| check_stop_delay(before, service))
}

/// Fails if the tasks of a service could take longer to stop than an admin has allowed for the application.
fn check_stop_delay(before: &Tables, service: &Service) -> Result<(), String> {
    let delay = |spec: &ServiceSpec| {
        let delays = [spec.task_template.container.stop_grace_period, spec.drain_timeout()];
        delays.into_iter().flatten().map(Nanos::duration).fold(STOP_DELAY_MAX, Duration::max)
    };
    let running = before.services.find(Key::Owner(service.owner)).map(|other| &other.spec);
    let released = before.releases.find(Key::Owner(service.owner)).flat_map(|release| &release.spec.services);
    let allowed = running.chain(released.map(|other| &other.spec)).map(delay).fold(STOP_DELAY_MAX, Duration::max);
    if delay(&service.spec) > allowed {
        return Err(format!(
            "only admins may give service {} a grace period or a drain timeout of more than {} s: deploy it once as an admin",
            service.spec.name,
            allowed.as_secs()
        ));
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
    if new.trust != old.trust || new.grants != old.grants {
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
        Object::Service(_) => before.services.by_name(name).map(|service| service.owner),
        Object::Secret(_) => before.secrets.by_name(name).map(|secret| secret.owner),
        Object::Config(_) => before.configs.by_name(name).map(|config| config.owner),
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
