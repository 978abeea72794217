//! Endpoints for routes, their certificates and their settings.

use std::net::{Ipv4Addr, TcpListener};
use std::time::SystemTime;

use axum::Json;
use axum::extract::Path;
use skep_api_types::route as api;
use skep_docker_api::services;
use skep_host_net::Netlink;
use skep_host_net::floating::Uplink;
use skep_host_net::port_use::{is_in_use, port_owner};
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_manager_core::routes::certificates::{self, CertificateState};
use skep_manager_core::routes::{self, floating_ip};
use skep_model::application::ApplicationSpec;
use skep_model::certificate::{AcmeSettings, RouteSettingsSpec};
use skep_model::constraint::Constraint;
use skep_model::route::{PROXY_PORTS, Route, RoutePause};
use skep_model::{NodeId, NodeState, SecretBytes, Timestamp};
use skep_raft_store::{Key, Tables};

/// Maximum number of characters that are shown of a node's problem.
const PROBLEM_LEN_MAX: usize = 500;

pub(crate) async fn list(state: State) -> Result<Json<api::RouteList>, ApiError> {
    Ok(Json(describe_routes(&*state.swarm.manager().await?.read().await?)))
}

/// Returns all routes with the state of their certificates.
#[must_use]
pub fn describe_routes(tables: &Tables) -> api::RouteList {
    let now = Timestamp::from_system(SystemTime::now());
    let mut list = api::RouteList::default();
    for service in tables.services.iter().filter(|service| !service.removed && !service.spec.routes.is_empty()) {
        let tasks = services::status(service, tables);
        for route in service.served_routes() {
            list.routes.push(api::RouteStatus {
                service: Some(service.spec.name.clone()),
                healthy_tasks: tasks.running_tasks,
                desired_tasks: tasks.desired_tasks,
                is_paused: service.pause_of(route).is_some(),
                port_problem: routes::port_problem(tables, service, route).unwrap_or_default(),
                ..describe_route(tables, route, now)
            });
        }
    }
    if let Some(route) = routes::dashboard(tables) {
        let managers = || tables.nodes.find(Key::Manager);
        list.routes.push(api::RouteStatus {
            healthy_tasks: managers().filter(|node| node.status.state == NodeState::Ready).count() as u64,
            desired_tasks: managers().count() as u64,
            ..describe_route(tables, route, now)
        });
    }
    list.routes.sort_by(|a, b| (&a.host, &a.path).cmp(&(&b.host, &b.path)));
    for (id, problem) in routes::proxy_problems(tables) {
        let Some(node) = tables.nodes.get(id) else { continue };
        let problem: String = problem.chars().take(PROBLEM_LEN_MAX).collect();
        list.proxy_problems.push(format!("node {} cannot serve routes: {problem}", node.display_name()));
    }
    list
}

/// Describes the address and the certificate of a route.
fn describe_route(tables: &Tables, route: &Route, now: Timestamp) -> api::RouteStatus {
    let certificate = certificates::status(tables, route, now);
    api::RouteStatus {
        host: route.host.clone(),
        path: route.path.clone(),
        certificate: match certificate.state {
            CertificateState::NotNeeded => api::RouteCertificateState::None,
            CertificateState::Pending => api::RouteCertificateState::Pending,
            CertificateState::Valid => api::RouteCertificateState::Valid,
            CertificateState::Failed => api::RouteCertificateState::Failed,
        },
        expires: certificate.not_after,
        problem: certificate.problem,
        ..api::RouteStatus::default()
    }
}

pub(crate) async fn set_dashboard(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let api::DashboardRouteBody { route } = parse(&body)?;
    let command = Command::SetDashboardRoute { route: Some(Box::new(route)) };
    state.swarm.manager().await?.execute(caller.principal(), command).await?;
    Ok(())
}

pub(crate) async fn remove_dashboard(state: State, caller: Caller) -> Result<(), ApiError> {
    state.swarm.manager().await?.execute(caller.principal(), Command::SetDashboardRoute { route: None }).await?;
    Ok(())
}

pub(crate) async fn ca(state: State) -> Result<Json<api::RouteCa>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let missing = "the cluster has no CA for routes yet: it is created for the first private name, such as shop.test";
    let certificate = certificates::root_pem(&tables).ok_or_else(|| ApiError::not_found(missing))?;
    Ok(Json(api::RouteCa { certificate }))
}

pub(crate) async fn retry(state: State, caller: Caller, Path(host): Path<String>) -> Result<(), ApiError> {
    state
        .swarm
        .manager()
        .await?
        .execute(caller.principal(), Command::RetryCertificate { host: Route::at(&host).host })
        .await?;
    Ok(())
}

pub(crate) async fn settings(state: State) -> Result<Json<api::RouteSettingsBody>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let RouteSettingsSpec {
        constraints,
        trusted_proxies,
        acme,
        floating_ip,
        floating_ip_hook,
        error_page,
        logs_queries,
    } = routes::settings(&tables);
    let holder = floating_ip::holder(&tables).filter(|holder| Some(holder.address) == floating_ip);
    let holder = holder.and_then(|holder| tables.nodes.get(holder.node));
    Ok(Json(api::RouteSettingsBody {
        version: tables.route_settings.iter().next().map_or(0, |stored| stored.meta.version),
        constraints,
        trusted_proxies: trusted_proxies.iter().map(ToString::to_string).collect(),
        acme_directory: acme.directory,
        acme_ca: acme.ca_pem,
        email: acme.email,
        eab_key_id: acme.eab_key_id,
        eab_key: SecretBytes::default(),
        skip_dns_check: acme.skip_check,
        floating_ip,
        floating_ip_holder: holder.map(|node| node.display_name()).unwrap_or_default(),
        has_floating_ip_hook: !floating_ip_hook.is_empty(),
        floating_ip_hook: SecretBytes::default(),
        error_page,
        logs_queries,
    }))
}

pub(crate) async fn update_settings(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let request: api::RouteSettingsBody = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let stored = routes::settings(&*manager.read().await?);
    let keeps_key = request.eab_key.is_empty() && !request.eab_key_id.is_empty();
    let trusted_proxies: Result<_, String> = request.trusted_proxies.iter().map(|text| text.parse()).collect();
    let keeps_hook = request.floating_ip_hook.is_empty() && request.has_floating_ip_hook;
    if !request.floating_ip_hook.is_empty() {
        let validated = skep_process::script::validate(request.floating_ip_hook.expose());
        validated.map_err(|error| ApiError::bad_request(format!("invalid hook: {error}")))?;
    }
    if let Some(address) = request.floating_ip.filter(|_| request.floating_ip != stored.floating_ip) {
        require_unused(address).await?;
    }
    let spec = RouteSettingsSpec {
        floating_ip: request.floating_ip,
        floating_ip_hook: if keeps_hook { stored.floating_ip_hook } else { request.floating_ip_hook },
        error_page: request.error_page,
        logs_queries: request.logs_queries,
        constraints: request.constraints,
        trusted_proxies: trusted_proxies.map_err(ApiError::bad_request)?,
        acme: AcmeSettings {
            directory: request.acme_directory,
            email: request.email,
            ca_pem: request.acme_ca,
            eab_key_id: request.eab_key_id,
            eab_key: if keeps_key { stored.acme.eab_key } else { request.eab_key },
            skip_check: request.skip_dns_check,
        },
    };
    manager
        .execute(caller.principal(), Command::UpdateRouteSettings { version: request.version, spec: Box::new(spec) })
        .await?;
    Ok(())
}

/// Fails if a host in this node's LAN answers for an address. The holder would take its traffic.
async fn require_unused(address: Ipv4Addr) -> Result<(), ApiError> {
    let asked = async { Uplink::find(Netlink::open()?.handle(), address).await?.find_user(address).await };
    // This node may be in another LAN, so a failure says nothing.
    let Ok(Some(mac)) = asked.await else { return Ok(()) };
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    Err(ApiError::bad_request(format!(
        "cannot use {address} as the floating address: the host {mac} in the LAN has it"
    )))
}

pub(crate) async fn pause(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let api::PauseRequest { name, page, allow } = parse(&body)?;
    let allow: Result<_, String> = allow.iter().map(|text| text.parse()).collect();
    let pause = Some(RoutePause { page, allow: allow.map_err(ApiError::bad_request)? });
    state.swarm.manager().await?.execute(caller.principal(), Command::PauseRoutes { address: name, pause }).await?;
    Ok(())
}

pub(crate) async fn resume(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let api::PauseRequest { name, .. } = parse(&body)?;
    state
        .swarm
        .manager()
        .await?
        .execute(caller.principal(), Command::PauseRoutes { address: name, pause: None })
        .await?;
    Ok(())
}

/// Returns a warning for each node whose firewall would keep the visitors of the routes in `spec` out.
pub(crate) fn firewall_warnings(tables: &Tables, spec: &ApplicationSpec) -> Vec<String> {
    let mut routes = spec.services.iter().flat_map(|service| &service.spec.routes);
    if routes.all(Route::is_for_localhost) {
        return Vec::new();
    }
    let warnings = routes::selected_nodes(tables).into_iter().filter_map(|node| {
        let command = node.description.closed_web_ports.as_ref()?;
        Some(format!("the firewall of node {} blocks the ports 80 and 443: run '{command}' there", node.display_name()))
    });
    skep_model::list::shortened(warnings)
}

/// Returns a warning for each port of the proxy that another program on this node uses, if `spec`
/// has the cluster's first routes. Once a route exists, each node reports such a conflict itself.
pub(crate) fn port_warnings(tables: &Tables, own_id: NodeId, spec: &ApplicationSpec) -> Vec<String> {
    let has_routes = spec.services.iter().any(|service| !service.spec.routes.is_empty());
    let is_first = has_routes && routes::served(tables).next().is_none();
    let Some(node) = tables.nodes.get(own_id).filter(|_| is_first) else { return Vec::new() };
    let excludes_node = |text: &String| text.parse::<Constraint>().is_ok_and(|rule| !rule.is_satisfied_by(node));
    if routes::settings(tables).constraints.iter().any(excludes_node) {
        return Vec::new();
    }
    let warning = |port: u16| {
        let is_used = is_in_use(&TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).map(drop));
        // Skep itself may hold the port for a service that this release changes.
        let owner = is_used.then(|| port_owner("tcp", port)).flatten().filter(|owner| !owner.starts_with("skep"))?;
        Some(format!("node {} cannot serve routes while {owner} uses port {port}", node.display_name()))
    };
    PROXY_PORTS.into_iter().filter_map(warning).collect()
}
