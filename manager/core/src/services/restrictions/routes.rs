//! Restricts the routes that a rollback restores.

use std::path::Path;

use skep_model::ServiceSpec;
use skep_model::route::Route;

use super::access::{AccessNote, EntryPoint, Policy, Present, covers};
use super::logins;

/// Limits the routes of the `earlier` specs to the clients that the present services admit.
pub(super) fn restrict(present: &Present<'_>, earlier: &mut [&mut ServiceSpec]) -> Vec<AccessNote> {
    let earlier_routes = Vec::from_iter(earlier.iter().flat_map(|spec| &spec.routes).cloned());
    let mut notes = Vec::new();

    // Decide which routes return.
    for spec in earlier.iter_mut() {
        let mut routes = Vec::new();
        for old in &spec.routes {
            let parts =
                present.routes().filter(|new| !is_redirect(old) && route_serving(&earlier_routes, new) == Some(old));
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
            } else {
                routes.push(old.clone());
            }
            routes.extend(redirects.into_iter().cloned());
        }
        spec.routes = routes;
    }

    // Give each address the protection that it has now.
    for route in earlier.iter_mut().flat_map(|spec| &mut spec.routes) {
        let serving = route_serving(present.routes(), route);
        if serving.is_none_or(|new| new.basic_auth.is_none()) {
            notes.extend(logins::update_users(present, route));
        }
        if let Some(new) = serving {
            notes.extend(protect(present, route, new));
        }
    }
    for new in present.routes() {
        notes.extend(add_narrower_route(present, earlier, new));
    }
    notes
}

/// Names the present routes whose pages the `restored` specs do not serve.
pub(super) fn lost(present: &Present<'_>, restored: &[&mut ServiceSpec]) -> Vec<AccessNote> {
    let is_lost = |new: &&Route| {
        !is_redirect(new) && route_serving(restored.iter().flat_map(|spec| &spec.routes), new).is_none_or(is_redirect)
    };
    present.routes().filter(is_lost).map(entry_point).map(AccessNote::Lost).collect()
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
    if is_redirect(old) {
        return false;
    }
    let has_same_pages = |wider: &&Route| wider.port == old.port && !old.strip_prefix;
    if let Some(new) = route_serving(present.routes(), old) {
        let is_own = belongs_to(present, earlier, new);
        if new.address() == old.address() {
            // Another service with this address may be a gateway that checks logins.
            return is_redirect(new) || (!is_own && present.service(&earlier.name).is_some());
        }
        if is_own && has_same_pages(&new) {
            return false;
        }
    }
    // A route such as /admin may only add a login to a wider route. It must return whenever the wider one does.
    let wider = route_serving(earlier.routes.iter().filter(|other| other.address() != old.address()), old);
    wider.filter(has_same_pages).is_none_or(|wider| is_removed(present, earlier, wider))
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
