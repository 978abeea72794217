//! Preserves access restrictions during a rollback: the logins and allowed addresses of routes, and restricted ports.
//!
//! If the earlier spec has its own login or address list, that one is restored: the newer one may have caused the failure.

use std::path::Path;

use skep_model::ServiceSpec;
use skep_model::port::PortConfig;
use skep_model::route::Route;

/// A restriction that the present services have, and their earlier specs lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Restriction {
    /// The login of the route with this address.
    Login(String),
    /// The allowed addresses of the route with this address.
    Addresses(String),
    /// A port that was open to everybody. `port` is the number in the container.
    Port { service: String, port: u16 },
}

impl Restriction {
    /// Returns a sentence about what would happen without the restriction.
    pub(crate) fn describe_risk(&self) -> String {
        match self {
            Self::Login(route) => format!("The route {route} would no longer ask for a login."),
            Self::Addresses(route) => format!("The route {route} would be open to all addresses."),
            Self::Port { service, port } => {
                format!("Port {port} of service {service} would be open to the internet again.")
            }
        }
    }

    /// Returns the message for the user after a rollback has kept the restriction.
    #[must_use]
    pub fn describe_kept(&self) -> String {
        match self {
            Self::Login(route) => format!("The route {route} keeps its login."),
            Self::Addresses(route) => format!("The route {route} keeps its list of allowed addresses."),
            Self::Port { service, port } => format!("Port {port} of service {service} stays closed to the public."),
        }
    }
}

/// Adds the restrictions of the `present` services to the `earlier` specs that lack them, and returns those.
pub fn keep(present: &[&ServiceSpec], earlier: &mut [&mut ServiceSpec]) -> Vec<Restriction> {
    let mut kept = Vec::new();
    let present_routes = || present.iter().flat_map(|spec| &spec.routes);
    for route in earlier.iter_mut().flat_map(|spec| &mut spec.routes) {
        if let Some(source) = route_serving(present_routes(), route) {
            kept.extend(restrict(route, source));
        }
    }
    for source in present_routes() {
        kept.extend(add_narrower_route(earlier, source));
    }
    for spec in earlier {
        if let Some(source) = present.iter().find(|source| source.name == spec.name) {
            kept.extend(restrict_ports(spec, source));
        }
    }
    kept
}

/// Returns the one of `routes` that gets the requests for the address of `wanted`.
fn route_serving<'a>(routes: impl Iterator<Item = &'a Route>, wanted: &Route) -> Option<&'a Route> {
    let wildcard = wanted.host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    routes
        .filter(|route| route.host == wanted.host || Some(&route.host) == wildcard.as_ref())
        .filter(|route| Path::new(&wanted.path).starts_with(&route.path))
        .max_by_key(|route| (route.host == wanted.host, route.path.len()))
}

/// Copies the restrictions that `route` lacks from `source`. A redirect shows nothing, and needs none.
fn restrict(route: &mut Route, source: &Route) -> Vec<Restriction> {
    let has_login = |route: &Route| route.basic_auth.is_some() || route.forward_auth.is_some();
    let mut kept = Vec::new();
    if route.redirect.is_empty() && has_login(source) && !has_login(route) {
        route.basic_auth.clone_from(&source.basic_auth);
        route.forward_auth.clone_from(&source.forward_auth);
        kept.push(Restriction::Login(route.address()));
    }
    if route.redirect.is_empty() && !source.allow.is_empty() && route.allow.is_empty() {
        route.allow.clone_from(&source.allow);
        kept.push(Restriction::Addresses(route.address()));
    }
    kept
}

/// Adds a route for the address of `source` if a more open route would get its requests. Without a route for /admin, for
/// example, the route for the whole host serves that path.
fn add_narrower_route(earlier: &mut [&mut ServiceSpec], source: &Route) -> Vec<Restriction> {
    let Some(wider) = route_serving(earlier.iter().flat_map(|spec| &spec.routes), source).cloned() else {
        return Vec::new();
    };
    let mut narrower = Route {
        host: source.host.clone(),
        path: source.path.clone(),
        plain_prefix: source.plain_prefix,
        strip_prefix: source.strip_prefix,
        ..wider.clone()
    };
    let kept = restrict(&mut narrower, source);
    if !kept.is_empty()
        && let Some(spec) = earlier.iter_mut().find(|spec| spec.routes.contains(&wider))
    {
        spec.routes.push(narrower);
    }
    kept
}

/// Replaces each public port that `source` restricts by the ports of `source`. Removes the public port of a database if
/// `source` does not publish it.
fn restrict_ports(spec: &mut ServiceSpec, source: &ServiceSpec) -> Vec<Restriction> {
    let Some(endpoint) = &mut spec.endpoint_spec else { return Vec::new() };
    let mut kept = Vec::new();
    let mut replacements: Vec<PortConfig> = Vec::new();
    endpoint.ports.retain(|port| {
        let has_same_target =
            |other: &&PortConfig| other.target_port == port.target_port && other.protocol == port.protocol;
        let present: Vec<&PortConfig> = source.ports().filter(has_same_target).collect();
        let is_sensitive = !present.is_empty() || port.exposure(&spec.name).is_some();
        let would_open = port.is_public() && is_sensitive && !present.iter().any(|other| other.is_public());
        if would_open {
            kept.push(Restriction::Port { service: spec.name.clone(), port: port.target_port });
            replacements.extend(present.into_iter().cloned());
        }
        !would_open
    });
    for port in replacements {
        if !endpoint.ports.iter().any(|other| *other == port || other.conflicts_with(&port)) {
            endpoint.ports.push(port);
        }
    }
    kept
}
