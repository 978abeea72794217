//! Defers the changes of a release that would send traffic to something that does not work yet.
//!
//! A command first makes and checks all changes. [`defer`] then takes some of them back, and stores them in the rollout.
//! Each time that all services work, [`advance`] makes the next ones:
//!
//! 1. Routes and ports move to their new services. The services that have handed them over get their new version.
//! 2. Protection that the release removes ends, and the services that it removes stop.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::application::{DeferredChanges, Rollout};
use skep_model::container::{Mount, MountKind};
use skep_model::entry_points::EntryPoints;
use skep_model::port::{PortConfig, PublishMode};
use skep_model::route::Route;
use skep_model::service::UpdateOrder;
use skep_model::target::Frontend;
use skep_model::{Application, Service, TaskState};
use skep_tables::{Key, Tables, Transaction};

use super::request::can_run_twice;
use super::services;
use crate::access::{confinement, protection};
use crate::managed_volumes::stored;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::queries::releases::{release, services_of};
use crate::services::service;
use crate::{risks, routes};

/// Returns the transaction of a command without the changes that have to wait. `name` is that of the application for which
/// the command may have created a release.
pub(crate) fn defer(tables: &Tables, transaction: Transaction, name: &str) -> Result<Transaction, ControlError> {
    let Some(before) = tables.applications.by_name(name).filter(|found| found.original().is_none()) else {
        return Ok(transaction);
    };
    let mut draft = Draft::new(tables, transaction.at);
    draft.change(|_, tx| {
        *tx = transaction.clone();
        Ok(())
    })?;
    let application = draft.tables().applications.get(before.id).expect("a release keeps its application");
    let new =
        release(draft.tables(), application, application.current).filter(|_| application.current != before.current);
    if !new.is_some_and(|new| new.spec.follows_compose) {
        return Ok(transaction);
    }

    hold_back(&mut draft, before, true)?;
    // A deployer's tasks cannot keep running in an application that becomes trusted.
    let deferred = draft.transaction();
    Ok(if confinement::check(tables, &deferred).is_ok() { deferred } else { transaction })
}

/// Makes the next deferred changes of a rollout whose services work. `rollout` replaces that of the application.
pub(super) fn advance(
    draft: &mut Draft<'_>,
    application: &Application,
    mut rollout: Rollout,
) -> Result<(), ControlError> {
    let DeferredChanges { specs, waiting, leaving } = rollout.deferred.take().unwrap_or_default();
    let find = |draft: &Draft<'_>, name: &str| {
        draft.tables().service_of(application.owner(), name).map(|service| Service::clone(service))
    };
    let mut receivers = specs.iter().filter_map(|spec| find(draft, &spec.name));
    let moves_traffic = !waiting.is_empty() || receivers.any(|service| !service.closed_frontends.is_empty());

    // Free the ports before other services take them.
    for name in &leaving {
        let Some(old) = find(draft, name) else { continue };
        draft.change(|tables, tx| service::remove(tables, tx, old.id))?;
    }
    for spec in &specs {
        let Some(mut service) = find(draft, &spec.name) else { continue };
        let others = || specs.iter().filter(|other| other.name != spec.name).flat_map(|other| other.ports());
        service.endpoint.ports.retain(|port| !others().any(|taken| taken.conflicts_with(port)));
        service.closed_frontends.clear();
        draft.put(service)?;
    }

    let current = release(draft.base(), application, application.current);
    let is_rollback = current.is_some_and(|current| current.reason.rollback_target().is_some());
    for spec in specs {
        let Some(service) = find(draft, &spec.name) else { continue };
        if !waiting.contains(&spec.name) || spec == service.spec {
            services::put_with_ports(draft, Service { spec, ..service })?;
            continue;
        }
        services::update(draft, &service, spec)?;
        if is_rollback && let Some(updated) = find(draft, &service.spec.name) {
            draft.put(Service { awaits_dependencies: false, ..updated })?;
        }
    }
    routes::check(draft.base(), &draft.transaction())?;

    draft.put(Application { rollout: Some(Rollout { started_at: draft.now(), ..rollout }), ..application.clone() })?;
    if moves_traffic {
        hold_back(draft, application, false)?;
    }
    confinement::check(draft.base(), &draft.transaction()).map_err(ControlError::forbidden)
}

/// Fails if a release has yet to change a service, because that would undo an update.
pub(crate) fn check_not_deferred(tables: &Tables, service: &Service) -> Result<(), ControlError> {
    let Some(application) = tables.application(service.owner) else { return Ok(()) };
    let name = &service.spec.name;
    let deferred = application.rollout.as_ref().and_then(|rollout| rollout.deferred.as_ref());
    if deferred.is_some_and(|later| later.leaving.contains(name) || later.specs.iter().any(|spec| spec.name == *name)) {
        let number = application.current;
        let message = format!(
            "release {number} has yet to change the routes or ports of {name}: wait for it, or cancel it (see 'skep \
             operation ls')"
        );
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }
    Ok(())
}

/// Takes back the changes in `draft` that have to wait, and stores them in the rollout. With `keeps_traffic`, routes and
/// ports stay with their present services.
fn hold_back(draft: &mut Draft<'_>, application: &Application, keeps_traffic: bool) -> Result<(), ControlError> {
    let before = draft.base();
    let after = draft.tables().clone();
    let running = protection::entry_points(before, application);
    let wanted = protection::entry_points(&after, application);

    // Choose the services that stay as they are. One that gets traffic from another has to be updated first.
    let moves = moves(&running, &wanted);
    let mut deferred = DeferredChanges::default();
    let mut services = BTreeMap::new();
    for old in services_of(before, application) {
        let name = &old.spec.name;
        let Some(new) = after.services.get(old.id).filter(|new| can_stay(before, &after, old, new)) else { continue };
        let only_gives = moves.iter().any(|(giver, _)| giver == name) && moves.iter().all(|(_, taker)| taker != name);
        if new.removed {
            deferred.leaving.insert(name.clone());
        } else if keeps_traffic && only_gives {
            deferred.waiting.insert(name.clone());
        } else {
            continue;
        }
        services.insert(name.clone(), Service::clone(old));
    }
    for new in services_of(&after, application) {
        services.entry(new.spec.name.clone()).or_insert_with(|| Service::clone(new));
    }

    let stays = |name: &str| keeps_traffic && (deferred.waiting.contains(name) || deferred.leaving.contains(name));
    let interim = EntryPoints {
        routes: interim_routes(&running, &wanted, &stays),
        ports: interim_ports(&running, &wanted, &stays),
    };
    let mut specs = Vec::new();
    for mut service in services.into_values() {
        set_entry_points(&mut service, &interim);
        let released = after.services.get(service.id).expect("a removed service keeps its record");
        if service == **released {
            continue;
        }
        if !released.removed {
            specs.push(released.spec.clone());
        }
        draft.put(service)?;
    }

    let mut changed = Application::clone(after.applications.get(application.id).expect("it has a rollout"));
    if let Some(rollout) = changed.rollout.as_mut().filter(|_| !specs.is_empty() || !deferred.leaving.is_empty()) {
        rollout.deferred = Some(DeferredChanges { specs, ..deferred });
        draft.put(changed)?;
    }
    Ok(())
}

/// Returns the names of the old and the new service for each address that changes its service.
fn moves<'a>(running: &'a EntryPoints, wanted: &'a EntryPoints) -> Vec<(&'a str, &'a str)> {
    let mut moves = Vec::new();
    for (service, route) in wanted.routes.iter().filter(|(_, route)| route.redirect.is_empty()) {
        moves.extend(running.serving_pages(route).map(|(giver, _)| (giver, service.as_str())));
    }
    for (service, port) in wanted.ports.iter().filter(|(_, port)| can_move(port)) {
        moves.extend(predecessor(running, service, port).map(|(giver, _)| (giver, service.as_str())));
    }
    moves.retain(|(giver, taker)| giver != taker);
    moves
}

/// Returns whether a port can open and close without a new task, and keeps its number in another service.
fn can_move(port: &PortConfig) -> bool {
    port.publish_mode == PublishMode::Ingress && port.published_port != 0
}

/// Returns the running port whose place a port of `service` takes.
fn predecessor<'a>(running: &'a EntryPoints, service: &str, port: &PortConfig) -> Option<(&'a str, &'a PortConfig)> {
    let own = running.with_number(port).find(|&(name, _)| name == service);
    own.or_else(|| running.with_number(port).find(|(_, old)| old.addresses_overlap(port)))
        .filter(|(_, old)| can_move(old))
}

/// Returns whether a service runs, and can go on as it is next to the other services of the release. `new` is its next
/// version, which may be removed.
fn can_stay(before: &Tables, after: &Tables, old: &Service, new: &Service) -> bool {
    let runs =
        before.tasks_of_service(old.id).any(|task| task.is_runnable() && task.status.state == TaskState::Running);
    let kept = (!new.removed).then_some(&new.spec);

    // Another service may need what this one gives up. A deleted port has to close at once.
    let is_written = |mount: &&Mount| !mount.read_only && mount.kind != MountKind::Tmpfs;
    let keeps_mount = |mount: &Mount| kept.is_some_and(|spec| spec.task_template.container.mounts.contains(mount));
    let keeps_port = |port: &PortConfig| kept.is_some_and(|spec| spec.ports().any(|other| other == port));
    let is_renamed = |volume: &String| {
        let has_data = |tables| stored(tables, volume).is_some_and(|volume| volume.has_data());
        has_data(before) && !has_data(after)
    };
    let is_taken = old
        .endpoint
        .virtual_ips
        .iter()
        .any(|vip| after.services.find(Key::Address(vip.network, vip.address)).any(|other| other.id != old.id));
    let gives_up_nothing = old.spec.task_template.container.mounts.iter().filter(is_written).all(keeps_mount)
        && old.spec.ports().filter(|port| !can_move(port)).all(keeps_port)
        && !old.spec.named_volumes().keys().any(is_renamed)
        && !is_taken;

    // A new service may be this one under another name, so the rules for two tasks of one service apply.
    let starts_first = old.spec.update_config.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst);
    let may_overlap = starts_first && can_run_twice(&old.spec) && !old.spec.task_template.exclusive;
    let has_free_name = after.services.by_name(&old.spec.name).is_none();
    runs && gives_up_nothing
        && !risks::is_from_removed_user(before, &old.spec)
        && (!new.removed || may_overlap && has_free_name)
}

/// Returns the routes for the time until the next step. Each address has the protection of both versions.
fn interim_routes(running: &EntryPoints, wanted: &EntryPoints, stays: &dyn Fn(&str) -> bool) -> Vec<(String, Route)> {
    let addresses = BTreeSet::from_iter(running.routes.iter().chain(&wanted.routes).map(|(_, route)| route.address()));
    let mut routes = Vec::new();
    for address in addresses {
        let place = Route::at(&address);
        let Some((service, new)) = wanted.serving(&place) else { continue };
        let is_page = new.redirect.is_empty();
        let is_wanted = new.address() == address;
        let old = running.serving_pages(&place).filter(|_| is_page);

        let (service, target) = match old {
            Some((giver, old)) if stays(giver) && (is_wanted || giver == service) => (giver, old),
            // The earlier version of the service may not have these pages.
            None if is_page && stays(service) => continue,
            Some(_) | None => (service, new),
        };
        let is_own = target.address() == address;
        let mut versions = std::iter::once(new).chain(old.map(|(_, old)| old));
        let mut route = Route {
            host: place.host,
            path: place.path,
            plain_prefix: versions.any(|version| version.plain_prefix && version.address() == address),
            strip_prefix: target.strip_prefix && is_own,
            basic_auth: new.basic_auth.clone(),
            forward_auth: new.forward_auth.clone(),
            allow: new.allow.clone(),
            ..target.clone()
        };
        old.inspect(|(_, old)| protection::keep_for_route(&mut route, old));

        // Otherwise, the wider route serves this address in the same way.
        let protection = |route: &Route| (route.basic_auth.clone(), route.forward_auth.clone(), route.allow.clone());
        if is_own || protection(&route) != protection(target) || is_wanted && !target.strip_prefix {
            routes.push((service.to_owned(), route));
        }
    }
    routes
}

/// Like [`interim_routes`], for the ports that can move.
fn interim_ports(
    running: &EntryPoints,
    wanted: &EntryPoints,
    stays: &dyn Fn(&str) -> bool,
) -> Vec<(String, PortConfig)> {
    let mut ports = Vec::new();
    for (service, new) in wanted.ports.iter().filter(|(_, port)| can_move(port)) {
        let old = predecessor(running, service, new);
        let (service, mut port) = match old {
            Some((giver, old)) if stays(giver) => (giver, PortConfig { target_port: old.target_port, ..new.clone() }),
            None if stays(service) => continue,
            Some(_) | None => (service.as_str(), new.clone()),
        };
        old.inspect(|(_, old)| protection::keep_for_port(&mut port, old));
        ports.push((service.to_owned(), port));
    }
    ports
}

/// Gives a service its part of `all`, and closes its other routes and ports.
fn set_entry_points(service: &mut Service, all: &EntryPoints) {
    let name = service.spec.name.clone();
    let mut closed = BTreeSet::from_iter(service.spec.routes.iter().map(|route| Frontend::Route(route.address())));
    closed.extend(service.spec.ports().filter(|port| can_move(port)).map(PortConfig::frontend));

    for (_, route) in all.routes.iter().filter(|(owner, _)| *owner == name) {
        closed.remove(&Frontend::Route(route.address()));
        match service.spec.routes.iter_mut().find(|own| own.address() == route.address()) {
            Some(own) => own.clone_from(route),
            None => service.spec.routes.push(route.clone()),
        }
    }
    for (_, port) in all.ports.iter().filter(|(owner, _)| *owner == name) {
        closed.remove(&port.frontend());
        let requested = service.spec.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports);
        let copies = requested.chain(&mut service.endpoint.spec.ports).chain(&mut service.endpoint.ports);
        copies.filter(|own| own.has_number_of(port)).for_each(|own| own.clone_from(port));
    }

    service.endpoint.ports.retain(|port| !closed.contains(&port.frontend()));
    service.closed_frontends = closed;
}
