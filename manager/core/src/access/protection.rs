//! Compares the protection of routes and ports, and keeps deployers from weakening what an admin has set (ADR 98).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_model::entry_points::EntryPoints;
use skep_model::port::PortConfig;
use skep_model::route::{AddressRange, Route, RouteSecret, parse_users};
use skep_model::{Application, ObjectKey};
use skep_tables::Tables;

use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::services_of;

/// Returns the routes and ports at which an application gets traffic.
pub(crate) fn entry_points(tables: &Tables, application: &Application) -> EntryPoints {
    EntryPoints::of(services_of(tables, application).map(|service| service.served_spec()))
}

/// Returns a sentence for each route and port of `new` that admits more clients than `old`, by its address or number.
///
/// A new address is compared with the other ones that lead to the same port of the same service.
pub(crate) fn weakenings(tables: &Tables, old: &EntryPoints, new: &EntryPoints) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for (_, wanted) in old.routes.iter().chain(&new.routes) {
        let loss = route_weakness(tables, old, new, wanted).or_else(|| {
            // The protection of such a route for /admin also covers /admin.php.
            let longer = Route { path: format!("{}.", wanted.path), ..wanted.clone() };
            route_weakness(tables, old, new, &longer).filter(|_| wanted.plain_prefix)
        });
        let address = wanted.address();
        found.extend(loss.map(|loss| (address.clone(), format!("The route {address} {loss}."))));
    }

    for (service, port) in &new.ports {
        let mut before = Vec::from_iter(old.with_number(port).map(|(_, old)| old));
        if before.is_empty() {
            let own = old.ports.iter().filter(|(name, _)| name == service).map(|(_, old)| old);
            before.extend(own.filter(|old| (old.protocol, old.target_port) == (port.protocol, port.target_port)));
        }
        if !before.is_empty() && before.iter().all(|old| admits_more(port, old)) {
            found
                .insert(port.label(), format!("The port {} of service {service} admits more addresses.", port.label()));
        }
    }
    found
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
    let mut others = old.routes.iter().filter(|(name, other)| name == service && other.port == route.port).peekable();
    others.peek()?;
    let lacks_protection = others.all(|(_, other)| lost_protection(tables, other, route).is_some());
    lacks_protection.then_some("lacks the protection of the other routes to these pages")
}

fn lost_protection(tables: &Tables, old: &Route, new: &Route) -> Option<&'static str> {
    let check = |route: &Route| route.forward_auth.as_ref().map(|auth| (auth.service.clone(), auth.path.clone()));
    let users = old.basic_auth.as_ref().zip(new.basic_auth.as_ref());
    if old.basic_auth.is_some() && new.basic_auth.is_none() {
        Some("loses its password")
    } else if users.is_some_and(|(old, new)| admits_former_users(tables, old, new)) {
        Some("admits earlier users or passwords again")
    } else if old.forward_auth.is_some() && check(old) != check(new) {
        Some("loses its present authentication service")
    } else {
        (!covers(&old.allow, &new.allow)).then_some("admits more addresses")
    }
}

/// Returns whether `next` is an older secret than `running`, and has a user or a password that `running` lacks.
fn admits_former_users(tables: &Tables, running: &RouteSecret, next: &RouteSecret) -> bool {
    let stored = |secret: &RouteSecret| tables.secrets.get(secret.id?);
    let Some((running, next)) = stored(running).zip(stored(next)) else { return false };
    let known = parse_users(running.spec.data.expose()).unwrap_or_default();
    let admitted = parse_users(next.spec.data.expose()).unwrap_or_default();
    next.meta.created_at < running.meta.created_at && admitted.iter().any(|user| !known.contains(user))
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
    applications.filter(|found| found.copy_of.is_none()).map(|found| Application::clone(found)).collect()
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
        for changed in after.ports.iter().filter(|&port| !before.ports.contains(port)) {
            recorded.ports.retain(|(_, port)| !port.has_number_of(&changed.1));
            recorded.ports.push(changed.clone());
        }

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
        // An automatic rollback may have undone the admin's change.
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
