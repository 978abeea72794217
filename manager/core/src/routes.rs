//! Checks the routes of services against each other, and chooses the nodes that serve them.
//!
//! `certificates`, `dns`, `floating_ip` and `public_addresses` bring visitors to the routes. `route_errors` counts failures.
//!
//! `docs/design/routes.md` explains the design.

pub mod certificates;
pub mod dns;
pub mod floating_ip;
pub mod public_addresses;
pub mod route_errors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::certificate::{DashboardRoute, HookState, RouteSettings, RouteSettingsSpec};
use skep_model::condition::ConditionKind;
use skep_model::constraint::Constraint;
use skep_model::dns::DnsConnection;
use skep_model::port::{Protocol, PublishMode};
use skep_model::route::{self, PAGE_LEN_MAX, PROXY_PORTS, Route, RoutePause, parse_users};
use skep_model::{
    NetworkAttachment, Node, NodeId, Object, ObjectKey, Owner, Service, ServiceId, ServiceSpec, TaskState, Timestamp,
};
pub use skep_orchestrator::allocator::proxies;
use skep_pki::server_certificate;
use skep_tables::{Action, Key, Tables, Transaction};

use crate::outcome::{ControlError, ControlErrorKind, Outcome};

/// Workers only report the listening ports of tasks below this number.
const REPORTED_PORTS_END: u16 = 32768;

/// Returns the cluster's settings for routes.
#[must_use]
pub fn settings(tables: &Tables) -> RouteSettingsSpec {
    tables.route_settings.iter().next().map(|stored| stored.spec.clone()).unwrap_or_default()
}

/// Changes the stored settings, and creates them if there are none yet.
pub(crate) fn edit_settings(tables: &Tables, tx: &mut Transaction, change: impl FnOnce(&mut RouteSettings)) {
    let stored = tables.route_settings.iter().next();
    let mut settings = stored.map(|stored| RouteSettings::clone(stored)).unwrap_or_default();
    change(&mut settings);
    if stored.is_some() { tx.update(settings) } else { tx.create(settings) }
}

/// Returns the cluster's DNS provider, if it has one.
#[must_use]
pub fn dns_connection(tables: &Tables) -> Option<&DnsConnection> {
    tables.route_settings.iter().next()?.dns.as_ref()
}

/// Returns the routes that get traffic, each with its service.
pub fn all(tables: &Tables) -> impl Iterator<Item = (&Arc<Service>, &Route)> {
    let services = tables.services.find(Key::Routes).filter(|service| !service.removed);
    services.flat_map(|service| service.served_routes().map(move |route| (service, route)))
}

/// Returns the route of the dashboard, if it has one.
#[must_use]
pub fn dashboard(tables: &Tables) -> Option<&Route> {
    stored_dashboard(tables).map(|stored| &stored.route)
}

pub(crate) fn stored_dashboard(tables: &Tables) -> Option<&DashboardRoute> {
    tables.route_settings.iter().next()?.dashboard.as_ref()
}

/// Returns everything that the proxies serve: the routes of the services, and that of the dashboard.
pub fn served(tables: &Tables) -> impl Iterator<Item = &Route> {
    all(tables).map(|(_, route)| route).chain(dashboard(tables))
}

/// Returns the nodes that should serve routes. There are none while no route exists.
#[must_use]
pub fn selected_nodes(tables: &Tables) -> Vec<&Arc<Node>> {
    if served(tables).next().is_none() {
        return Vec::new();
    }
    let constraints: Vec<Constraint> =
        settings(tables).constraints.iter().filter_map(|constraint| constraint.parse().ok()).collect();
    tables.nodes.iter().filter(|node| constraints.iter().all(|constraint| constraint.is_satisfied_by(node))).collect()
}

/// Returns whether an attachment belongs to a proxy. Only the leader creates attachments in the
/// ingress network, so a node cannot make itself a proxy.
pub fn is_proxy(tables: &Tables, attachment: &NetworkAttachment) -> bool {
    tables.networks.get(attachment.network).is_some_and(|network| network.spec.ingress)
}

/// Returns why each of the selected nodes that do not serve routes cannot do so.
#[must_use]
pub fn proxy_problems(tables: &Tables) -> BTreeMap<NodeId, String> {
    let nodes = selected_nodes(tables).into_iter();
    let full = "the ingress network has no free address for the proxy: select fewer nodes with 'skep settings'";
    let mut problems: BTreeMap<_, _> = nodes.map(|node| (node.id, full.to_owned())).collect();
    for node in proxies(tables).filter_map(|attachment| tables.nodes.get(attachment.node)) {
        match node.description.conditions.get(&ConditionKind::Proxy) {
            None => problems.remove(&node.id),
            Some(condition) => problems.insert(node.id, condition.cause.clone()),
        };
    }
    problems
}

/// Explains why a route's port is probably wrong: the running tasks only listen on others.
#[must_use]
pub fn port_problem(tables: &Tables, service: &Service, route: &Route) -> Option<String> {
    let running = tables.tasks_of_service(service.id).filter(|task| task.status.state == TaskState::Running);
    let ports: BTreeSet<u16> = running.flat_map(|task| task.status.listening_ports.iter().copied()).collect();
    let is_reported = (1..REPORTED_PORTS_END).contains(&route.port) && !ports.is_empty();
    (is_reported && !ports.contains(&route.port)).then(|| {
        let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
        format!("the route has port {}, but the tasks were only seen listening on {}", route.port, ports.join(", "))
    })
}

/// Replaces the cluster's settings for routes. `version` is the stored settings' version, or 0.
pub(crate) fn update_settings(
    tables: &Tables,
    tx: &mut Transaction,
    version: u64,
    spec: RouteSettingsSpec,
) -> Result<Outcome, ControlError> {
    let constraints: Result<Vec<Constraint>, _> = spec.constraints.iter().map(|text| text.parse()).collect();
    let constraints = constraints.map_err(ControlError::invalid)?;
    if !tables.nodes.iter().any(|node| constraints.iter().all(|constraint| constraint.is_satisfied_by(node))) {
        return Err(ControlError::invalid("no node satisfies these constraints, so none would serve routes"));
    }
    let acme = &spec.acme;
    if !acme.directory_url().starts_with("https://") || acme.directory_url().parse::<http::Uri>().is_err() {
        return Err(ControlError::invalid(format!(
            "invalid ACME directory {:?}: must be an https URL",
            acme.directory
        )));
    }
    // The CA would refuse the account, and so issue no certificate.
    let has_domain = acme.email.split_once('@').is_some_and(|(user, domain)| !user.is_empty() && domain.contains('.'));
    if !acme.email.is_empty() && (!has_domain || acme.email.contains([' ', ',', ':', '<'])) {
        return Err(ControlError::invalid(format!("invalid contact {:?}: must be one e-mail address", acme.email)));
    }
    if acme.eab_key_id.is_empty() != acme.eab_key.is_empty() {
        return Err(ControlError::invalid("external account binding needs both the key ID and the key"));
    }
    check_page_len(&spec.error_page)?;
    // The leader may have created the object for an account or a CA since the client's read.
    if let Some(stored) = tables.route_settings.iter().next()
        && (version != 0 || stored.spec != RouteSettingsSpec::default())
    {
        ControlError::check_version("settings", version, &stored.meta)?;
    }
    edit_settings(tables, tx, |settings| {
        // A new hook has not announced the holder yet.
        if let Some(holder) =
            settings.floating_ip_holder.as_mut().filter(|_| settings.spec.floating_ip_hook != spec.floating_ip_hook)
        {
            holder.hook = if spec.floating_ip_hook.is_empty() { HookState::Done } else { HookState::Due };
        }
        settings.spec = spec;
    });
    Ok(Outcome::Done)
}

fn check_page_len(page: &str) -> Result<(), ControlError> {
    if page.len() > PAGE_LEN_MAX {
        let (len, len_max) = (page.len().div_ceil(1024), PAGE_LEN_MAX / 1024);
        return Err(ControlError::invalid(format!("the page has {len} KiB, and at most {len_max} KiB are allowed")));
    }
    Ok(())
}

/// Pauses or resumes the route `HOST/PATH`, or all routes of `HOST`.
pub(crate) fn set_pause(
    tables: &Tables,
    tx: &mut Transaction,
    address: &str,
    pause: Option<&RoutePause>,
) -> Result<Outcome, ControlError> {
    pause.map_or(Ok(()), |pause| check_page_len(&pause.page))?;
    let wanted = Route::at(address);
    let is_selected =
        |route: &Route| route.host == wanted.host && (wanted.path.is_empty() || route.path == wanted.path);
    let mut changed: BTreeMap<ServiceId, Service> = BTreeMap::new();
    for (service, route) in all(tables).filter(|(_, route)| is_selected(route)) {
        let service = changed.entry(service.id).or_insert_with(|| Service::clone(service));
        if pause.is_none() && !wanted.path.is_empty() && service.paused_routes.contains_key(&route.host) {
            return Err(ControlError::invalid(format!(
                "all of {0} is paused: run 'skep route resume {0}'",
                route.host
            )));
        }
        service.paused_routes.retain(|paused, _| !is_selected(&Route::at(paused)));
        service.paused_routes.extend(pause.map(|pause| (wanted.address(), pause.clone())));
    }
    if changed.is_empty() {
        let message = format!("no service has the route {}: see 'skep route ls'", wanted.address());
        return Err(ControlError::new(ControlErrorKind::NotFound, message));
    }
    changed.into_values().for_each(|service| tx.update(service));
    Ok(Outcome::Done)
}

/// Returns the pauses for the routes of a new spec. They come from all services of the owner, because a release may add a
/// route to a paused host, or replace a service with another one.
pub(crate) fn pauses_for(
    tables: &Tables,
    owner: Owner,
    spec: &ServiceSpec,
    now: Timestamp,
) -> BTreeMap<String, RoutePause> {
    let counts = |service: &&Arc<Service>| {
        !service.paused_routes.is_empty()
            && service.owner == owner
            && (!service.removed || service.meta.updated_at == now)
    };
    let mut pauses = BTreeMap::new();
    for route in &spec.routes {
        for service in tables.services.iter().filter(counts) {
            let applying =
                service.paused_routes.iter().filter(|(key, _)| **key == route.host || **key == route.address());
            pauses.extend(applying.map(|(key, pause)| (key.clone(), pause.clone())));
        }
    }
    pauses
}

/// Returns a note for users if routes show their maintenance page.
pub fn pause_note<'a>(services: impl Iterator<Item = &'a Arc<Service>>) -> Option<String> {
    let services = services.filter(|service| !service.removed);
    let paused: BTreeSet<&String> = services
        .flat_map(|service| service.spec.routes.iter().filter_map(|route| Some(service.pause_of(route)?.0)))
        .collect();
    let paused = skep_model::list::shortened(paused.into_iter().cloned());
    let first = paused.first()?;
    Some(format!("visitors of {} get a maintenance page: end that with 'skep route resume {first}'", paused.join(", ")))
}

/// Replaces the route of the dashboard, or removes it.
pub(crate) fn set_dashboard(
    tables: &Tables,
    tx: &mut Transaction,
    route: Option<Route>,
) -> Result<Outcome, ControlError> {
    let route = route.map(|route| prepare_dashboard(tables, route, tx.at)).transpose()?;
    let dashboard = route.map(|route| DashboardRoute { route, set_at: tx.at });
    edit_settings(tables, tx, |settings| settings.dashboard = dashboard);
    Ok(Outcome::Done)
}

/// Completes and checks a new route for the dashboard.
fn prepare_dashboard(tables: &Tables, mut route: Route, now: Timestamp) -> Result<Route, ControlError> {
    route.port = route::DASHBOARD_PORT;
    route.validate().map_err(ControlError::invalid)?;
    if !route.path.is_empty() || route.host.contains('*') {
        return Err(ControlError::invalid("the dashboard needs a whole domain, such as skep.example.com"));
    }
    if route.container_https || !route.redirect.is_empty() {
        return Err(ControlError::invalid("the route of the dashboard cannot have container-https or redirect"));
    }
    if !tables.networks.has(Key::Ingress) {
        return Err(ControlError::invalid(
            "routes need an ingress network: run 'skep network create --driver overlay --ingress ingress'",
        ));
    }
    if let Some((service, _)) = all(tables).find(|(_, other)| other.host == route.host) {
        return Err(shared_with_dashboard(service, &route));
    }
    resolve_route_secrets(tables, &mut route)?;
    check_ports(tables, &route)?;
    check_references(tables, &route, now)?;
    Ok(route)
}

/// Returns the error for a service on the dashboard's host. Its pages could read tokens and links.
fn shared_with_dashboard(service: &Service, route: &Route) -> ControlError {
    let name = &service.spec.name;
    let host = &route.host;
    let message = format!("service {name} and the dashboard cannot share {host}: the dashboard needs its own domain");
    ControlError::new(ControlErrorKind::Conflict, message)
}

/// Chooses the newest version of each secret that the routes of `spec` only name.
pub(crate) fn resolve_secrets(tables: &Tables, spec: &mut ServiceSpec) -> Result<(), ControlError> {
    spec.routes.iter_mut().try_for_each(|route| resolve_route_secrets(tables, route))
}

fn resolve_route_secrets(tables: &Tables, route: &mut Route) -> Result<(), ControlError> {
    for secret in route.secrets_mut().filter(|secret| secret.id.is_none()) {
        let missing = || ControlError::invalid(format!("secret {} does not exist: create it first", secret.name));
        secret.id = Some(tables.secrets.by_name(&secret.name).ok_or_else(missing)?.id);
    }
    Ok(())
}

/// Checks the routes and ports of the services that `transaction` changes, against the state after
/// it. Two services of a release can therefore swap their routes.
pub(crate) fn check(before: &Tables, transaction: &Transaction) -> Result<(), ControlError> {
    check_dashboard_secrets(before, transaction)?;
    let written = transaction.actions.iter().filter_map(|action| match action {
        Action::Create(Object::Service(service)) | Action::Update(Object::Service(service)) => Some(service),
        Action::Create(_) | Action::Update(_) | Action::Delete(..) => None,
    });
    let is_changed = |service: &&Arc<Service>| {
        let old =
            before.services.get(service.id).map(|old| (&old.spec.routes, &old.endpoint.ports, &old.closed_frontends));
        let is_relevant = !service.spec.routes.is_empty() || proxy_port(before, service).is_some();
        !service.removed
            && is_relevant
            && old != Some((&service.spec.routes, &service.endpoint.ports, &service.closed_frontends))
    };
    let changed: Vec<_> = written.filter(is_changed).collect();
    if changed.is_empty() {
        return Ok(());
    }
    let mut after = before.clone();
    after.apply_to_copy(transaction.clone())?;
    if let Some(route) = served(&after).next() {
        check_ports(&after, route)?;
    }
    for service in changed.into_iter().filter(|service| !service.spec.routes.is_empty()) {
        for route in service.served_routes() {
            check_unique(&after, service, route)?;
            check_references(&after, route, transaction.at)?;
        }
    }
    Ok(())
}

/// Fails if `transaction` deletes a secret that the route of the dashboard uses.
fn check_dashboard_secrets(tables: &Tables, transaction: &Transaction) -> Result<(), ControlError> {
    for secret in dashboard(tables).into_iter().flat_map(Route::secrets) {
        let deletes_it =
            |action: &Action| matches!(action, Action::Delete(ObjectKey::Secret(id), _) if secret.id == Some(*id));
        if transaction.actions.iter().any(deletes_it) {
            let message = format!(
                "the route of the dashboard uses secret {}: run 'skep dashboard --route' again first",
                secret.name
            );
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }
    Ok(())
}

/// Returns a published port of `service` that the proxies need. A port in host mode is accepted if
/// only some nodes serve routes. If it still conflicts, the node reports that.
fn proxy_port(tables: &Tables, service: &Service) -> Option<u16> {
    let ports = service.endpoint.ports.iter();
    let mut ports = ports.filter(|port| port.protocol == Protocol::Tcp && PROXY_PORTS.contains(&port.published_port));
    let found = ports.find(|port| port.publish_mode == PublishMode::Ingress || settings(tables).constraints.is_empty());
    found.map(|port| port.published_port)
}

/// Fails if a service publishes a port that the proxies need. `route` is the example in the message.
fn check_ports(tables: &Tables, route: &Route) -> Result<(), ControlError> {
    let mut services = tables.services.find(Key::Ports);
    let Some((service, port)) = services.find_map(|service| Some((service, proxy_port(tables, service)?))) else {
        return Ok(());
    };
    let name = &service.spec.name;
    let address = route.address();
    let remedy = match service.spec.routes.first() {
        Some(own) => format!("remove that port, because the route {} already leads to {name}", own.address()),
        None => format!("give {name} a route instead, or publish another port"),
    };
    let message = format!("service {name} publishes port {port}, which routes such as {address} need: {remedy}");
    Err(ControlError::new(ControlErrorKind::Conflict, message))
}

fn check_unique(tables: &Tables, service: &Service, route: &Route) -> Result<(), ControlError> {
    if dashboard(tables).is_some_and(|dashboard| dashboard.host == route.host) {
        return Err(shared_with_dashboard(service, route));
    }
    for (owner, other) in all(tables).filter(|(_, other)| other.host == route.host) {
        let name = &service.spec.name;
        let owner_name = &owner.spec.name;
        let certificates = route.certificate.as_ref().zip(other.certificate.as_ref());
        let message = if owner.id != service.id && other.path == route.path {
            let remedy = if owner.owner == service.owner && service.owner != Owner::Cluster {
                "keep it in one. If the other inherits it through a YAML anchor or 'extends', give that one 'x-routes: []'"
            } else {
                "remove one"
            };
            format!("services {name} and {owner_name} both have the route {}: {remedy}", route.address())
        } else if certificates.is_some_and(|(own, other)| own.name != other.name) {
            format!("the routes {} and {} have different certificates for one host", route.address(), other.address())
        } else {
            continue;
        };
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }
    Ok(())
}

/// Checks the content of a route's secrets, and the service that authenticates its requests.
fn check_references(tables: &Tables, route: &Route, now: Timestamp) -> Result<(), ControlError> {
    let invalid = |reason: String| ControlError::invalid(format!("invalid route {}: {reason}", route.address()));
    if route.needs_dns_challenge() && dns_connection(tables).is_none() {
        let reason = "a CA only issues a wildcard's certificate through DNS: run 'skep dns connect' first, or give the \
                      route a certificate of your own";
        return Err(invalid(reason.to_owned()));
    }
    if let Some(secret) = &route.basic_auth
        && let Some(stored) = secret.id.and_then(|id| tables.secrets.get(id))
    {
        parse_users(stored.spec.data.expose())
            .map_err(|reason| invalid(format!("secret {}: {reason}", secret.name)))?;
    }
    if let Some(secret) = &route.certificate
        && let Some(stored) = secret.id.and_then(|id| tables.secrets.get(id))
    {
        let checked = server_certificate::check(stored.spec.data.expose(), &route.host);
        let end = checked.map_err(|reason| invalid(format!("secret {}: {reason}", secret.name)))?.not_after;
        if end < now {
            return Err(invalid(format!("secret {}: the certificate expired at {end}", secret.name)));
        }
    }
    let Some(name) = route.forward_auth.as_ref().map(|auth| &auth.service) else { return Ok(()) };
    match tables.services.by_name(name) {
        Some(service) if service.spec.mesh_ports().next().is_some() => Ok(()),
        Some(_) => Err(invalid(format!("the proxy cannot reach service {name}: give it a route or a published port"))),
        None => Err(invalid(format!("service {name} of forward_auth does not exist"))),
    }
}
