//! Decides to which application an object belongs, and keeps deployers to their own applications.

use std::collections::BTreeMap;

use skep_model::anonymous_volumes::NAMESPACE_LABEL;
use skep_model::user::{Role, UserSpec};
use skep_model::{Network, Object, Service, ServiceSpec, Task};
use skep_tables::{Action, Tables, Transaction};

use super::confinement::Confinement;
use crate::applications::Deployment;

/// Returns the application to which a secret, config, network or volume belongs: the one in its labels,
/// or else the one with the longest name `APP` such that the object's name starts with `APP_`.
#[must_use]
pub fn owner<'a>(tables: &'a Tables, name: &str, labels: &'a BTreeMap<String, String>) -> Option<&'a str> {
    labels.get(NAMESPACE_LABEL).map(String::as_str).or_else(|| owner_of_name(tables, name))
}

pub(super) fn owner_of_name<'a>(tables: &'a Tables, name: &str) -> Option<&'a str> {
    let deployed = tables.services.iter().filter_map(|service| service.spec.application());
    let planned = tables.users.iter().flat_map(|user| &user.spec.applications).map(String::as_str);
    let is_prefix = |application: &&str| name.strip_prefix(*application).is_some_and(|rest| rest.starts_with('_'));
    deployed.chain(planned).filter(is_prefix).max_by_key(|application| application.len())
}

/// Returns the application of a service. A one-off container belongs to that of its origin.
#[must_use]
pub fn application_of<'a>(tables: &'a Tables, service: &'a Service) -> Option<&'a str> {
    match &service.one_off {
        Some(one_off) => tables.services.get(one_off.origin)?.spec.application(),
        None => service.spec.application(),
    }
}

/// Returns the reason why a user may not run a command in the container of a task, if there is one.
pub fn check_exec(tables: &Tables, user: &UserSpec, task: &Task) -> Result<(), String> {
    if user.role == Role::Admin {
        return Ok(());
    }
    let service = tables.services.get(task.service_id).ok_or("the service was removed")?;
    let application = require_own(user, "service", &task.service_name, application_of(tables, service))?;
    let confined = Confinement { tables, application }.check_task(&task.spec);
    confined.map_err(|reason| format!("only admins may enter the containers of {}: {reason}", task.service_name))
}

fn require_own<'a>(user: &UserSpec, kind: &str, name: &str, owner: Option<&'a str>) -> Result<&'a str, String> {
    owner.filter(|application| user.may_change(application)).ok_or_else(|| {
        let own = user.applications.iter().cloned().collect::<Vec<_>>().join(", ");
        match user.role {
            Role::Viewer => format!("{} is a viewer, and has no access to {kind} {name}", user.name),
            Role::Deployer | Role::Admin => {
                format!("{} may only change {own}, and {kind} {name} is not part of it", user.name)
            }
        }
    })
}

/// Refuses to declare the secrets and configs of others. Comparing their content would confirm a guess.
pub(super) fn check_declared(tables: &Tables, user: &UserSpec, deployment: &Deployment) -> Result<(), String> {
    let secrets = deployment.secrets.iter().filter_map(|declared| tables.secrets.by_name(&declared.name));
    let configs = deployment.configs.iter().filter_map(|declared| tables.configs.by_name(&declared.name));
    let secrets = secrets.map(|it| ("secret", &it.spec.name, &it.spec.labels));
    let mut all = secrets.chain(configs.map(|it| ("config", &it.spec.name, &it.spec.labels)));
    all.try_for_each(|(kind, name, labels)| require_own(user, kind, name, owner(tables, name, labels)).map(drop))
}

/// Checks both the old and the new version of each object that a deployer changes.
pub(super) fn check_changes(user: &UserSpec, before: &Tables, after: &Tables, tx: &Transaction) -> Result<(), String> {
    for action in &tx.actions {
        let key = match action {
            Action::Create(object) | Action::Update(object) => object.key(),
            Action::Delete(key, _) => *key,
        };
        let (old, new) = (before.get(key), after.get(key));
        if old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| is_bookkeeping(old, new)) {
            continue;
        } else if let Some(old) = &old {
            check_owner(user, before, old)?;
        }
        let Some(new) = &new else { continue };
        let (kind, name, application) = check_owner(user, after, new)?;
        if old.is_none() && !is_free_name(before, new, name, application) {
            return Err(format!("the name of the new {kind} {name} must start with {application}_"));
        }
        let confinement = Confinement { tables: after, application };
        let checked = match (old, new) {
            (Some(Object::Service(old)), Object::Service(new)) if is_only_scaled(&old.spec, &new.spec) => Ok(()),
            (old, Object::Service(service)) => {
                // Hooks and sidecars of the new spec would also reach the tasks of the old one.
                let earlier = Confinement { tables: before, application };
                let old = if let Some(Object::Service(old)) = &old {
                    earlier.check_task(&old.spec.task_template)
                } else {
                    Ok(())
                };
                confinement.check_service(&service.spec).and(old).and_then(|()| earlier.check_tasks_of(name))
            }
            (_, Object::Network(network)) if network.spec.ingress || network.spec.driver.name != "overlay" => {
                Err("it is not a plain overlay network".to_owned())
            }
            (_, Object::Secret(secret)) if secret.spec.driver.is_some() => Err("it has a driver".to_owned()),
            _ => Ok(()),
        };
        checked.map_err(|reason| format!("only admins may deploy {kind} {name}: {reason}"))?;
    }
    Ok(())
}

/// Returns whether an object is only written because an address or a subnet was allocated.
fn is_bookkeeping(old: &Object, new: &Object) -> bool {
    let mut same = new.clone();
    same.set_meta(old.meta());
    match (old, same) {
        (Object::Network(old), Object::Network(new)) => Network { cursor: old.cursor, ..Network::clone(&new) } == **old,
        (Object::Cluster(_), same) => same == *old,
        _ => false,
    }
}

/// Returns the kind, the name and the application of an object, if it is the user's.
fn check_owner<'a>(
    user: &UserSpec,
    tables: &'a Tables,
    object: &'a Object,
) -> Result<(&'static str, &'a str, &'a str), String> {
    let labelled = |kind, name: &'a String, labels| (kind, name.as_str(), owner(tables, name, labels));
    let (kind, name, application) = match object {
        Object::Application(it) => ("application", it.name.as_str(), Some(it.name.as_str())),
        Object::Release(it) => {
            let name = tables.applications.get(it.application).map(|application| application.name.as_str());
            ("application", name.unwrap_or_default(), name)
        }
        Object::Service(it) => ("service", it.spec.name.as_str(), application_of(tables, it)),
        Object::Secret(it) => labelled("secret", &it.spec.name, &it.spec.labels),
        Object::Config(it) => labelled("config", &it.spec.name, &it.spec.labels),
        Object::Network(it) => labelled("network", &it.spec.name, &it.spec.labels),
        other => return Err(format!("only admins may change objects of the kind {}", other.key().kind())),
    };
    Ok((kind, name, require_own(user, kind, name, application)?))
}

/// Returns whether a new object has a name that no other application could want.
fn is_free_name(before: &Tables, object: &Object, name: &str, application: &str) -> bool {
    // A new version takes the name of an object whose change is checked, too.
    owner_of_name(before, name) == Some(application)
        || match object {
            Object::Application(_) | Object::Release(_) => true,
            Object::Service(service) => service.one_off.is_some() || before.services.by_name(name).is_some(),
            Object::Secret(_) => before.secrets.by_name(name).is_some(),
            Object::Config(_) => before.configs.by_name(name).is_some(),
            _ => false,
        }
}

/// Returns whether an update only stops, scales or restarts a service. A deployer may do that even if
/// an admin has given the service further rights.
fn is_only_scaled(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let mut same = ServiceSpec { mode: old.mode, ..new.clone() };
    let task = std::sync::Arc::make_mut(&mut same.task_template);
    task.force_update = old.task_template.force_update;
    same == *old
}
