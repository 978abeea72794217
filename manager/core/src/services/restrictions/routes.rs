//! Restricts the routes that a rollback restores.

use std::path::Path;

use skep_model::ServiceSpec;
use skep_model::route::{ForwardAuth, Route};

use super::access::{AccessNote, Removals, covers, is_protected};

/// Limits the routes of the `earlier` specs to the clients that the `present` services admit.
pub(super) fn restrict(
    present: &[&ServiceSpec],
    earlier: &mut [&mut ServiceSpec],
    removals: Removals,
) -> Vec<AccessNote> {
    let present_routes = || present.iter().flat_map(|spec| &spec.routes);
    let earlier_routes = Vec::from_iter(earlier.iter().flat_map(|spec| &spec.routes).cloned());
    let mut notes = Vec::new();

    // Decide which routes return.
    let mut moved_back = Vec::new();
    for spec in earlier.iter_mut() {
        let mut routes = Vec::new();
        for old in &spec.routes {
            if !is_removed(present, spec, old) {
                routes.push(old.clone());
                continue;
            }
            let successor = successor(present, spec, old);
            if removals == Removals::Undo || successor.is_some() {
                moved_back.extend(successor.into_iter().flat_map(|new| move_back(present, new, old)));
                routes.push(old.clone());
                notes.push(AccessNote::RouteRestored(old.address()));
            } else {
                // Parts of the route may remain, such as one path, or a redirect in its place.
                let parts = present_routes().filter(|new| route_serving(&earlier_routes, new) == Some(old));
                routes.extend(parts.map(|new| if is_redirect(new) { new.clone() } else { at_address_of(new, old) }));
                notes.push(AccessNote::RouteStaysRemoved(old.address()));
            }
        }
        spec.routes = routes;
    }

    // Give each address the protection that it has now.
    for route in earlier.iter_mut().flat_map(|spec| &mut spec.routes) {
        for new in [route_serving(present_routes(), route), route_serving(&moved_back, route)].into_iter().flatten() {
            notes.extend(protect(route, new));
        }
    }
    for new in present_routes().chain(&moved_back) {
        notes.extend(add_narrower_route(earlier, new));
    }
    notes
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

/// Returns the present routes to the same service and port as `old`.
fn with_same_target<'a>(present: &[&'a ServiceSpec], earlier: &ServiceSpec, old: &Route) -> Vec<&'a Route> {
    let of_service = present.iter().filter(|spec| spec.name == earlier.name).flat_map(|spec| &spec.routes);
    of_service.filter(|new| new.port == old.port).collect()
}

/// Returns whether the route `old` of the service `earlier` would show pages that nobody can reach at its address now.
fn is_removed(present: &[&ServiceSpec], earlier: &ServiceSpec, old: &Route) -> bool {
    if is_redirect(old) {
        return false;
    }
    let serving = route_serving(present.iter().flat_map(|spec| &spec.routes), old);
    if let Some(new) = serving {
        if new.address() == old.address() {
            return is_redirect(new);
        }
        if with_same_target(present, earlier, old).contains(&new) {
            return false;
        }
    }
    // A route such as /admin may only add a login to a wider route. It must return whenever the wider one does.
    let wider = route_serving(earlier.routes.iter().filter(|other| other.address() != old.address()), old);
    match wider.filter(|wider| wider.port == old.port) {
        Some(wider) => is_removed(present, earlier, wider) && successor(present, earlier, wider).is_none(),
        None => true,
    }
}

/// Returns the route to which `old` has moved, if all routes to its port have new addresses. The rollback removes those
/// addresses, so the port would be unreachable without `old`.
fn successor<'a>(present: &[&'a ServiceSpec], earlier: &ServiceSpec, old: &Route) -> Option<&'a Route> {
    let routes = with_same_target(present, earlier, old);
    let is_new = |route: &&Route| route_serving(&earlier.routes, route).is_none_or(is_redirect);
    if !routes.iter().all(is_new) {
        return None;
    }
    routes.into_iter().min_by_key(|new| (new.path != old.path, new.path.len(), is_protected(new) != is_protected(old)))
}

/// Returns the route `new` and the present routes below it, as if they were at the address of `old`.
fn move_back(present: &[&ServiceSpec], new: &Route, old: &Route) -> Vec<Route> {
    let mut moved = Vec::new();
    for route in present.iter().flat_map(|spec| &spec.routes).filter(|route| route.host == new.host) {
        if let Some(rest) = route.path.strip_prefix(&new.path).filter(|rest| rest.is_empty() || rest.starts_with('/')) {
            moved.push(Route { host: old.host.clone(), path: format!("{}{rest}", old.path), ..route.clone() });
        }
    }
    moved
}

/// Gives `route` the logins of `new`, and its allowed addresses unless the route's own list is stricter.
fn protect(route: &mut Route, new: &Route) -> Vec<AccessNote> {
    let mut notes = Vec::new();
    if is_redirect(route) || !is_protected(new) {
        return notes;
    }
    if let Some(users) = &new.basic_auth
        && route.basic_auth.as_ref().is_none_or(|old| old.id != users.id)
    {
        route.basic_auth = Some(users.clone());
        notes.push(AccessNote::LoginKept(route.address()));
    }
    if let Some(check) = &new.forward_auth {
        let kept = Some(merge_checks(route.forward_auth.as_ref(), check));
        if route.forward_auth != kept {
            route.forward_auth = kept;
            notes.push(AccessNote::LoginKept(route.address()));
        }
    }
    if !covers(&new.allow, &route.allow) {
        route.allow.clone_from(&new.allow);
        notes.push(AccessNote::AddressesKept(route.address()));
    }
    // With this option, the protection of /admin also applies to /admin.php.
    route.plain_prefix |= new.plain_prefix && new.path == route.path;
    notes
}

/// Returns the check `new`, adapted to the earlier programs: they trust the earlier headers, and listen on the earlier port.
fn merge_checks(old: Option<&ForwardAuth>, new: &ForwardAuth) -> ForwardAuth {
    let Some(old) = old else { return new.clone() };
    let port = if old.service == new.service { old.port } else { new.port };
    ForwardAuth { port, headers: old.headers.clone(), ..new.clone() }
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
fn add_narrower_route(earlier: &mut [&mut ServiceSpec], new: &Route) -> Vec<AccessNote> {
    let serving = route_serving(earlier.iter().flat_map(|spec| &spec.routes), new);
    let Some(wider) = serving.filter(|route| route.address() != new.address()).cloned() else {
        return Vec::new();
    };
    let mut narrower = at_address_of(new, &wider);
    let notes = protect(&mut narrower, new);
    if !notes.is_empty()
        && let Some(spec) = earlier.iter_mut().find(|spec| spec.routes.contains(&wider))
    {
        spec.routes.push(narrower);
    }
    notes
}
