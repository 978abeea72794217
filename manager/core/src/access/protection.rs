//! Compares the protection of routes and ports, and keeps deployers from weakening what an admin has set.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_model::entry_points::EntryPoints;
use skep_model::port::PortConfig;
use skep_model::route::{AddressRange, Route, parse_users};
use skep_model::{Application, ObjectKey};
use skep_tables::Tables;

use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::{releases, services_of};

/// Returns the routes and ports at which an application gets traffic.
pub(crate) fn entry_points(tables: &Tables, application: &Application) -> EntryPoints {
    EntryPoints::of(services_of(tables, application).map(|service| service.served_spec()))
}

/// Returns a sentence for each route and port of `new` that admits more clients than `old`, by its address or number.
///
/// A new address is compared with the other ones that lead to the same port of the same service.
pub(crate) fn weakenings(tables: &Tables, old: &EntryPoints, new: &EntryPoints) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut addresses = Vec::from_iter(old.routes.iter().chain(&new.routes).map(|(_, route)| route.clone()));
    // A new host also leads to the paths that have their own routes on other hosts.
    for (service, added) in new.routes.iter().filter(|(_, route)| old.serving_pages(route).is_none()) {
        let paths = old.routes.iter().filter(|(name, route)| name == service && !route.strip_prefix);
        addresses.extend(paths.map(|(_, route)| Route { host: added.host.clone(), ..route.clone() }));
    }
    for wanted in &addresses {
        let loss = route_weakness(tables, old, new, wanted).or_else(|| {
            // The protection of such a route for /admin also covers /admin.php.
            let longer = Route { path: format!("{}.", wanted.path), ..wanted.clone() };
            route_weakness(tables, old, new, &longer).filter(|_| wanted.plain_prefix)
        });
        let address = wanted.address();
        found.extend(loss.map(|loss| (address.clone(), format!("The route {address} {loss}."))));
    }

    // A route that strips its prefix leads to all paths of its port.
    let is_new = |added: &Route| !old.routes.iter().any(|(_, it)| it.strip_prefix && it.address() == added.address());
    for (service, added) in new.routes.iter().filter(|(_, route)| route.strip_prefix && is_new(route)) {
        for path in routes_to(old, service, added.port).filter(|route| !route.path.is_empty() && !route.strip_prefix) {
            let detour = Route { path: format!("{}{}", added.path, path.path), ..added.clone() };
            if new.serving_pages(&detour).is_some_and(|(_, route)| lost_protection(tables, path, route).is_some()) {
                let address = detour.address();
                found.insert(
                    address.clone(),
                    format!("The route {address} lacks the protection of {}.", path.address()),
                );
            }
        }
    }

    for (service, port) in &new.ports {
        let mut before = Vec::from_iter(old.with_number(port).map(|(_, old)| old));
        if before.is_empty() {
            let own = old.ports.iter().filter(|(name, _)| name == service).map(|(_, old)| old);
            before.extend(own.filter(|old| (old.protocol, old.target_port) == (port.protocol, port.target_port)));
        }
        let is_bypassed = |route: &&Route| {
            route.basic_auth.is_some() || route.forward_auth.is_some() || !covers(&route.allow, &port.allow)
        };
        let loss = match routes_to(old, service, port.target_port).find(is_bypassed) {
            _ if !before.is_empty() && before.iter().all(|old| admits_more(port, old)) => {
                "admits more addresses".into()
            }
            Some(route) if before.is_empty() && !port.is_local() => {
                format!("lacks the protection of {}", route.address())
            }
            Some(_) | None => continue,
        };
        found.insert(port.label(), format!("The port {} of service {service} {loss}.", port.label()));
    }
    found
}

/// Returns the routes that lead to a port of a service.
fn routes_to<'a>(all: &'a EntryPoints, service: &'a str, port: u16) -> impl Iterator<Item = &'a Route> {
    all.routes.iter().filter(move |(name, route)| name == service && route.port == port).map(|(_, route)| route)
}

/// Returns a clause about the protection that the address of `wanted` loses, if any.
fn route_weakness(tables: &Tables, old: &EntryPoints, new: &EntryPoints, wanted: &Route) -> Option<&'static str> {
    let (service, route) = new.serving_pages(wanted)?;
    if let Some((old_service, before)) = old.serving_pages(wanted) {
        let loses_https = route.http_only && !before.http_only && route.address() == before.address();
        let loss = lost_protection(tables, before, route).or_else(|| loses_https.then_some("loses HTTPS"));
        if loss.is_some() || old_service == service {
            return loss;
        }
    }
    let mut others = Vec::from_iter(routes_to(old, service, route.port));
    let has_path = |other: &&Route| {
        let place = Route { host: other.host.clone(), ..wanted.clone() };
        old.serving(&place).is_some_and(|(_, serving)| serving == *other)
    };
    if others.iter().any(has_path) {
        others.retain(has_path);
    }
    let lacks_protection =
        !others.is_empty() && others.iter().all(|other| lost_protection(tables, other, route).is_some());
    lacks_protection.then_some("lacks the protection of the other routes to these pages")
}

fn lost_protection(tables: &Tables, old: &Route, new: &Route) -> Option<&'static str> {
    let check = |route: &Route| route.forward_auth.as_ref().map(|auth| (auth.service.clone(), auth.path.clone()));
    if old.basic_auth.is_some() && new.basic_auth.is_none() {
        Some("loses its password")
    } else if admits_former_users(tables, old, new) {
        Some("admits earlier users or passwords again")
    } else if old.forward_auth.is_some() && check(old) != check(new) {
        Some("loses its present authentication service")
    } else {
        (!covers(&old.allow, &new.allow)).then_some("admits more addresses")
    }
}

/// Returns whether `next` admits a user or a password that `running` lacks, and that was removed from the route before.
fn admits_former_users(tables: &Tables, running: &Route, next: &Route) -> bool {
    let secret = |route: &Route| tables.secrets.get(route.basic_auth.as_ref()?.id?);
    let users =
        |route: &Route| secret(route).and_then(|it| parse_users(it.spec.data.expose()).ok()).unwrap_or_default();
    let Some((present, wanted)) = secret(running).zip(secret(next)) else { return false };
    let known = users(running);
    let mut added = users(next);
    added.retain(|user| !known.contains(user));

    // A rollback does not remove a user on purpose.
    let mut history = tables.application(present.owner).map(|found| releases(tables, found)).unwrap_or_default();
    history.retain(|release| release.has_ever_succeeded() && release.reason.rollback_target().is_none());
    let lists = Vec::from_iter(history.iter().map(|release| {
        let routes = release.spec.services.iter().flat_map(|service| &service.spec.routes);
        Vec::from_iter(routes.filter(|route| route.address() == running.address()).flat_map(users))
    }));
    let is_older = wanted.meta.created_at < present.meta.created_at;
    added.iter().any(|user| {
        is_older
            || lists.iter().any(|list| list.contains(user)) && !lists.last().is_some_and(|list| list.contains(user))
    })
}

/// Returns whether the list `all` allows each address that `some` allows. An empty list allows every address.
fn covers(all: &[AddressRange], some: &[AddressRange]) -> bool {
    let is_covered = |inner: &AddressRange| all.iter().any(|range| range.covers(inner));
    all.is_empty() || (!some.is_empty() && some.iter().all(is_covered))
}

/// Returns `None` for a port on all addresses.
fn host_address(port: &PortConfig) -> Option<Ipv4Addr> {
    port.host_ip.filter(|address| !address.is_unspecified())
}

fn admits_more(new: &PortConfig, old: &PortConfig) -> bool {
    let has_other_address = host_address(old).is_some() && host_address(old) != host_address(new);
    !new.is_local() && (has_other_address || !covers(&old.allow, &new.allow))
}

/// Gives a route the authentication and the allowlist of `old` that it would otherwise lose.
pub(crate) fn keep_for_route(route: &mut Route, old: &Route) {
    route.basic_auth = route.basic_auth.take().or_else(|| old.basic_auth.clone());
    route.forward_auth = route.forward_auth.take().or_else(|| old.forward_auth.clone());
    if covers(&route.allow, &old.allow) {
        route.allow.clone_from(&old.allow);
    }
}

/// Gives a port the allowlist and the host address of `old` that it would otherwise lose.
pub(crate) fn keep_for_port(port: &mut PortConfig, old: &PortConfig) {
    if covers(&port.allow, &old.allow) {
        port.allow.clone_from(&old.allow);
    }
    if host_address(port).is_none() || old.is_local() {
        port.host_ip = old.host_ip;
    }
}

/// Returns the applications whose services `draft` changes, without previews and other copies.
fn changed_applications(draft: &Draft<'_>) -> Vec<Application> {
    let tables = draft.tables();
    let mut owners = BTreeSet::new();
    for action in draft.transaction().actions {
        if let ObjectKey::Service(id) = action.key() {
            owners.extend(tables.services.get(id).map(|service| service.owner));
        }
    }
    let applications = owners.into_iter().filter_map(|owner| tables.application(owner));
    applications.filter(|found| found.original().is_none()).map(|found| Application::clone(found)).collect()
}

/// Replaces the ports in `recorded` that have the number of a changed one. A range can have thousands of ports.
fn record_ports(recorded: &mut Vec<(String, PortConfig)>, before: &EntryPoints, after: &EntryPoints) {
    let number =
        |(_, port): &(String, PortConfig)| (port.frontend(), (port.published_port == 0).then_some(port.target_port));
    let mut known: BTreeMap<_, Vec<_>> = BTreeMap::new();
    before.ports.iter().for_each(|port| known.entry(number(port)).or_default().push(port));
    let is_changed = |port: &&_| known.get(&number(port)).is_none_or(|same| !same.contains(port));
    let changed = BTreeMap::from_iter(after.ports.iter().filter(is_changed).map(|port| (number(port), port)));
    recorded.retain(|port| !changed.contains_key(&number(port)));
    recorded.extend(changed.into_values().cloned());
}

/// Adds the routes and ports that an admin's command has changed to [`Application::admin_protection`].
pub(super) fn record(draft: &mut Draft<'_>) -> Result<(), ControlError> {
    for application in changed_applications(draft) {
        let before = entry_points(draft.base(), &application);
        let after = entry_points(draft.tables(), &application);
        let lifted = weakenings(draft.tables(), &before, &after);

        let mut recorded = application.admin_protection.clone();
        recorded.routes.retain(|(_, route)| !lifted.contains_key(&route.address()));
        for changed in after.routes.iter().filter(|&route| !before.routes.contains(route)) {
            recorded.routes.retain(|(_, route)| route.address() != changed.1.address());
            recorded.routes.push(changed.clone());
        }
        record_ports(&mut recorded.ports, &before, &after);

        if recorded != application.admin_protection {
            draft.put(Application { admin_protection: recorded, ..application })?;
        }
    }
    Ok(())
}

/// Fails if a deployer's command weakens protection that an admin has set.
pub(super) fn check(draft: &Draft<'_>) -> Result<(), ControlError> {
    for application in changed_applications(draft) {
        let missing = |tables| weakenings(tables, &application.admin_protection, &entry_points(tables, &application));
        // The record may be stricter than what runs, for example while a release waits.
        let known = missing(draft.base());
        let new =
            Vec::from_iter(missing(draft.tables()).into_iter().filter(|(subject, _)| !known.contains_key(subject)));
        if !new.is_empty() {
            let sentences = Vec::from_iter(new.into_iter().map(|(_, sentence)| sentence)).join(" ");
            return Err(ControlError::forbidden(format!(
                "nothing was changed, because only an admin may weaken protection that an admin has set. {sentences} \
                 Use the latest Compose files, or ask an admin to make this change"
            )));
        }
    }
    Ok(())
}
