//! Keeps confined applications away from the hosts and from other owners.
//!
//! Invariant: an application has no [`reason_for_trust`] if it is confined, or if it has a service from a
//! deployer. The store calls [`check`] for each transaction, whether a user or the leader has made it.
//!
//! The invariant only depends on stored specs, so a report from a node cannot break it.

mod settings;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::owner::{Author, Trust, domain_covers};
use skep_model::{Application, Object, Owner, Service, ServiceSpec};
use skep_tables::{Action, Key, Tables, Transaction};

use crate::routes;

pub(crate) use self::settings::allows_ulimit;

/// Returns why an application cannot be confined, such as "service shop_web is privileged".
#[must_use]
pub fn reason_for_trust(tables: &Tables, application: &Application) -> Option<String> {
    if application.grants.metadata {
        return Some("it has access to the metadata service (--allow-metadata)".to_owned());
    }
    let key = || Key::Owner(application.owner());
    for service in tables.services.find(key()).filter(|service| !service.removed) {
        if let Err(reason) = settings::check_service(tables, application, &service.spec) {
            return Some(format!("service {} {reason}", service.spec.name));
        }
    }
    tables.networks.find(key()).find_map(|network| {
        let reason = settings::check_network(&network.spec).err()?;
        Some(format!("network {} {reason}", network.spec.name))
    })
}

/// Like [`reason_for_trust`], but for the tasks that have not ended. They can have an earlier spec.
pub(crate) fn reason_in_tasks(tables: &Tables, application: &Application) -> Option<String> {
    let services = tables.services.find(Key::Owner(application.owner()));
    let tasks = services.flat_map(|service| tables.tasks_of_service(service.id));
    tasks.filter(|task| !task.status.state.is_terminal()).find_map(|task| {
        let reason = settings::check_task(tables, application.owner(), &task.spec).err()?;
        Some(format!("task {} still runs, and {reason}", task.name()))
    })
}

/// Returns the names of an application's services that run what a deployer has chosen.
pub(crate) fn services_from_deployers<'a>(tables: &'a Tables, application: &Application) -> Vec<&'a str> {
    let services = tables.services.find(Key::Owner(application.owner())).filter(|service| !service.removed);
    let chosen = services.filter(|service| service.spec.author == Author::Deployer);
    chosen.map(|service| service.spec.name.as_str()).collect()
}

/// Checks a transaction against the invariant of this module.
///
/// # Errors
///
/// Returns a message if the transaction changes the owner of an object. Also fails if it leaves a [`reason_for_trust`]
/// in an application that is confined, or that has a service from a deployer.
pub fn check(before: &Tables, transaction: &Transaction) -> Result<(), String> {
    for action in &transaction.actions {
        // Tasks are most of all writes, and have the owner of their service.
        if let Action::Update(new) = action
            && !matches!(new, Object::Task(_))
            && let Some(owner) = before.get(new.key()).and_then(|old| old.owner())
            && new.owner() != Some(owner)
        {
            return Err(format!("the owner of {} cannot change", new.key()));
        }
    }

    let affected = affected_owners(before, transaction);
    if affected.is_empty() {
        return Ok(());
    }
    let mut after = before.clone();
    if after.apply_to_copy(transaction.clone()).is_err() {
        // The store refuses the transaction with an error that lets its author try again.
        return Ok(());
    }
    let mut applications = affected.into_iter().filter_map(|owner| after.application(owner));
    applications.try_for_each(|application| check_application(&after, application))
}

fn check_application(tables: &Tables, application: &Application) -> Result<(), String> {
    let from_deployers = services_from_deployers(tables, application);
    if application.trust == Trust::Trusted && from_deployers.is_empty() {
        return Ok(());
    }
    let Some(reason) = reason_for_trust(tables, application) else { return Ok(()) };
    let name = &application.name;
    Err(match application.trust {
        Trust::Confined => format!("application {name} is confined, but {reason}"),
        Trust::Trusted => format!(
            "{reason}, but application {name} runs what a deployer has chosen ({}): deploy all services yourself with \
             'skep up --remove-orphans --trust', and without images, secrets or configs that a deployer has created",
            from_deployers.join(", ")
        ),
    })
}

/// Returns the services to which a transaction gives other settings. Scaling and restarts do not count.
pub(crate) fn changed_services<'a>(
    before: &'a Tables,
    transaction: &'a Transaction,
) -> impl Iterator<Item = &'a Arc<Service>> {
    transaction.actions.iter().filter_map(|action| match action {
        Action::Create(Object::Service(new)) => Some(new),
        Action::Update(Object::Service(new)) => {
            let old = before.services.get(new.id)?;
            (!has_same_settings(&old.spec, &new.spec)).then_some(new)
        }
        Action::Create(_) | Action::Update(_) | Action::Delete(..) => None,
    })
}

/// Returns whether an update at most scales or restarts a service.
pub(crate) fn has_same_settings(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old == new || {
        let mut same = ServiceSpec { mode: old.mode, ..new.clone() };
        Arc::make_mut(&mut same.task_template).force_update = old.task_template.force_update;
        same == *old
    }
}

/// Returns the applications for which a transaction can break the invariant.
pub(crate) fn affected_owners(before: &Tables, transaction: &Transaction) -> BTreeSet<Owner> {
    let mut owners = BTreeSet::new();
    for service in changed_services(before, transaction) {
        owners.insert(service.owner);
        for (other, route) in routes::all(before) {
            let serves_host = service.spec.routes.iter().any(|new| domain_covers(&route.host, &new.host));
            if serves_host || route.is_authenticated_by(&service.spec.name) {
                owners.insert(other.owner);
            }
        }
    }

    for action in &transaction.actions {
        match action {
            Action::Create(Object::Network(network)) => {
                owners.insert(network.owner);
            }
            Action::Update(Object::Application(new)) => {
                let old = before.applications.get(new.id);
                if old.is_none_or(|old| old.trust != new.trust || old.grants != new.grants) {
                    owners.insert(new.owner());
                }
            }
            Action::Create(_) | Action::Update(_) | Action::Delete(..) => {}
        }
    }
    owners.remove(&Owner::Cluster);
    owners
}
