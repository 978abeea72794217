//! Restricts the routes that a rollback restores.

use std::path::Path;

use skep_model::ServiceSpec;
use skep_model::route::{AddressRange, Route};

use super::access::{AccessNote, EntryPoint, Policy, Present, covers, is_scaled_to_zero};
use super::logins;

/// Limits the routes of the `earlier` specs to the clients that the present services admit.
pub(super) fn restrict(present: &Present<'_>, earlier: &mut [&mut ServiceSpec]) -> Vec<AccessNote> {
    let earlier_routes = Vec::from_iter(earlier.iter().flat_map(|spec| &spec.routes).cloned());
    let mut notes = Vec::new();

    // Decide which routes return.
    for spec in earlier.iter_mut() {
        let mut routes = Vec::new();
        for old in &spec.routes {
            let parts = open_routes(&present.services)
                .filter(|new| !is_redirect(old) && route_serving(&earlier_routes, new) == Some(old));
            // A redirect hides the pages at its address.
            let (redirects, remaining): (Vec<_>, Vec<_>) = parts.partition(|new| is_redirect(new));
            let is_removed = is_removed(present, spec, old);
            let closed = redirects.iter().copied().chain(is_removed.then_some(old)).map(entry_point);
            if present.policy != Policy::KeepClosed {
                notes.extend(closed.map(AccessNote::Reopened));
                routes.push(old.clone());
                continue;
            }

            notes.extend(closed.map(AccessNote::StaysClosed));
            if is_removed {
                let own = remaining.into_iter().filter(|new| belongs_to(present, spec, new));
                routes.extend(own.map(|new| at_address_of(new, old)));
                // Without a route at this address, a wider one would serve its pages.
                let is_hidden = redirects.iter().any(|redirect| redirect.address() == old.address());
                if !is_hidden && has_wider_route(present, spec, old) {
                    routes.push(Route { allow: nobody(), ..old.clone() });
                }
            } else {
                routes.push(old.clone());
            }
            routes.extend(redirects.into_iter().cloned());
        }
        spec.routes = routes;
    }

    // Give each address the protection that it has now, or had last.
    let last_routes = last_routes(present);
    for route in earlier.iter_mut().flat_map(|spec| &mut spec.routes).filter(|route| !is_closed(route)) {
        let serving = route_serving(last_routes.iter().copied(), route);
        if serving.is_none_or(|new| new.basic_auth.is_none()) {
            notes.extend(logins::update_users(present, route));
        }
        if let Some(new) = serving {
            notes.extend(protect(present, route, new));
        }
    }
    for new in last_routes {
        notes.extend(add_narrower_route(present, earlier, new));
    }

    for route in earlier.iter().flat_map(|spec| &spec.routes).filter(|route| !route.is_restricted()) {
        if let Some(note) = notes.iter_mut().find(|note| **note == AccessNote::Reopened(entry_point(route))) {
            *note = AccessNote::ReopenedToAll(route.address());
        }
    }
    notes
}

/// Returns the present routes and the last version of each removed route, without redirects.
fn last_routes<'a>(present: &Present<'a>) -> Vec<&'a Route> {
    let mut found: Vec<&Route> = Vec::new();
    for services in std::iter::once(&present.services).chain(&present.history) {
        let is_gone = |route: &&Route| !is_redirect(route) && route_serving(found.iter().copied(), route).is_none();
        let further = Vec::from_iter(open_routes(services).filter(is_gone));
        found.extend(further);
    }
    found
}

/// Returns the routes of `services`, without those that an earlier rollback has closed.
fn open_routes<'a>(services: &[&'a ServiceSpec]) -> impl Iterator<Item = &'a Route> {
    services.iter().flat_map(|spec| &spec.routes).filter(|route| !is_closed(route))
}

/// Returns a list of allowed addresses that no client is on.
fn nobody() -> Vec<AddressRange> {
    vec!["0.0.0.0".parse().expect("this is an IP address")]
}

fn is_closed(route: &Route) -> bool {
    route.allow == nobody()
}

/// Returns whether a service has at least one open route that is not a redirect.
pub(super) fn has_pages(spec: &ServiceSpec) -> bool {
    open_routes(&[spec]).any(|route| !is_redirect(route))
}

/// Returns the routes of `running` whose pages the `restored` specs do not serve.
pub(super) fn lost(running: &[&ServiceSpec], restored: &[&ServiceSpec]) -> Vec<EntryPoint> {
    let is_lost = |new: &&Route| {
        !is_redirect(new) && route_serving(restored.iter().flat_map(|spec| &spec.routes), new).is_none_or(is_redirect)
    };
    open_routes(running).filter(is_lost).map(entry_point).collect()
}

/// Returns the routes of `old` whose pages `new` serves without their login, or to all addresses.
pub(super) fn opened(old: &[&ServiceSpec], new: &[&ServiceSpec]) -> Vec<EntryPoint> {
    let has_login = |route: &Route| route.basic_auth.is_some() || route.forward_auth.is_some();
    let is_opened = |old: &&Route| {
        let serving = route_serving(new.iter().flat_map(|spec| &spec.routes), old);
        let Some(new) = serving.filter(|new| !is_redirect(new)) else { return false };
        (has_login(old) && !has_login(new)) || (!old.allow.is_empty() && new.allow.is_empty())
    };
    old.iter().flat_map(|spec| &spec.routes).filter(is_opened).map(entry_point).collect()
}

/// Names the `restored` routes that have HTTPS now, but not after the rollback.
pub(super) fn without_https(present: &Present<'_>, restored: &[&ServiceSpec]) -> Vec<AccessNote> {
    let has_https = |old: &&Route| route_serving(open_routes(&present.services), old).is_some_and(|new| !new.http_only);
    let plain = open_routes(restored).filter(|old| old.http_only);
    plain.filter(has_https).map(|old| AccessNote::HttpsRemoved(old.address())).collect()
}

fn entry_point(route: &Route) -> EntryPoint {
    EntryPoint::Route(route.address())
}

fn is_redirect(route: &Route) -> bool {
    !route.redirect.is_empty()
}

/// Returns the one of `routes` that gets the requests for the address of `wanted`.
fn route_serving<'a>(routes: impl IntoIterator<Item = &'a Route>, wanted: &Route) -> Option<&'a Route> {
    let wildcard = wanted.host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    let has_path = |route: &&Route| {
        Path::new(&wanted.path).starts_with(&route.path) || (route.plain_prefix && wanted.path.starts_with(&route.path))
    };
    routes
        .into_iter()
        .filter(|route| route.host == wanted.host || Some(&route.host) == wildcard.as_ref())
        .filter(has_path)
        .max_by_key(|route| (route.host == wanted.host, route.path.len()))
}

/// Returns whether the present route `new` leads to the service `earlier`.
fn belongs_to(present: &Present<'_>, earlier: &ServiceSpec, new: &Route) -> bool {
    present.service(&earlier.name).is_some_and(|service| service.routes.contains(new))
}

/// Returns whether the route `old` of the service `earlier` would show pages that nobody can reach at its address now.
fn is_removed(present: &Present<'_>, earlier: &ServiceSpec, old: &Route) -> bool {
    if is_redirect(old) || is_closed(old) {
        return false;
    }
    if let Some(new) = route_serving(open_routes(&present.services), old) {
        let is_own = belongs_to(present, earlier, new);
        if new.address() == old.address() {
            // Another service with this address may be a gateway that checks logins.
            let may_be_gateway = present.service(&earlier.name).is_some();
            let has_no_tasks = present.services.iter().any(|spec| is_scaled_to_zero(spec) && spec.routes.contains(new));
            return is_redirect(new) || (!is_own && (may_be_gateway || has_no_tasks));
        }
        // Protected pages have probably been removed or renamed, rather than opened to everybody.
        if old.is_restricted() && !new.is_restricted() {
            return true;
        }
        if is_own && has_same_pages(old, new) {
            return false;
        }
    }
    !has_wider_route(present, earlier, old)
}

/// Returns whether another route of the service `earlier` returns, and would serve the same pages at the address of `old`.
/// A route such as /admin may only add a login to the route for the whole host.
fn has_wider_route(present: &Present<'_>, earlier: &ServiceSpec, old: &Route) -> bool {
    let wider = route_serving(earlier.routes.iter().filter(|other| other.address() != old.address()), old);
    wider.is_some_and(|wider| has_same_pages(old, wider) && !is_removed(present, earlier, wider))
}

fn has_same_pages(route: &Route, wider: &Route) -> bool {
    wider.port == route.port && !route.strip_prefix
}

/// Adds the logins and the allowed addresses of `new` to `route`.
fn protect(present: &Present<'_>, route: &mut Route, new: &Route) -> Vec<AccessNote> {
    if is_redirect(route) || !new.is_restricted() {
        return Vec::new();
    }
    let mut notes = logins::keep(present, route, new);
    if !covers(&new.allow, &route.allow) {
        route.allow = present.common_addresses(&route.allow, &new.allow);
        notes.push(match covers(&new.allow, &route.allow) {
            true => AccessNote::AddressesKept(entry_point(route)),
            false => AccessNote::AddressesRestored(entry_point(route)),
        });
    }
    // With this option, the protection of /admin also applies to /admin.php.
    route.plain_prefix |= new.plain_prefix && new.path == route.path;
    notes
}

/// Returns the part of the route `wider` that has the address of `new`.
fn at_address_of(new: &Route, wider: &Route) -> Route {
    Route {
        host: new.host.clone(),
        path: new.path.clone(),
        plain_prefix: new.plain_prefix,
        strip_prefix: new.strip_prefix && wider.strip_prefix,
        ..wider.clone()
    }
}

/// Adds a route for the address of `new` if a more open route would get its requests. Without a route for /admin, for
/// example, the route for the whole host serves that path.
fn add_narrower_route(present: &Present<'_>, earlier: &mut [&mut ServiceSpec], new: &Route) -> Vec<AccessNote> {
    let serving = route_serving(earlier.iter().flat_map(|spec| &spec.routes), new);
    let Some(wider) = serving.filter(|route| route.address() != new.address()).cloned() else {
        return Vec::new();
    };
    let mut narrower = at_address_of(new, &wider);
    let notes = protect(present, &mut narrower, new);
    if notes.iter().any(AccessNote::is_restriction)
        && let Some(spec) = earlier.iter_mut().find(|spec| spec.routes.contains(&wider))
    {
        spec.routes.push(narrower);
    }
    notes
}
