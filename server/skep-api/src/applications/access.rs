//! Endpoints for what applications may do: their trust and their grants.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Path;
use skep_api_types::application as api;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::access::AccessChange;
use skep_manager_core::access::confinement::reason_for_trust;
use skep_manager_core::access::ownership::deployers;
use skep_manager_core::control::Command;
use skep_model::Application;
use skep_model::owner::{PortGrant, Trust};
use skep_model::route::Route;
use skep_model::user::{Principal, Role};

pub(crate) async fn list(state: State, caller: Caller) -> Result<Json<Vec<api::Access>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let describe = |application: &Application| {
        let own_deployers = || deployers(&tables, application.owner());
        let is_admin = caller.role() == Role::Admin;
        let is_insider = is_admin || own_deployers().any(|user| caller.principal() == Principal::User(user.id));
        api::Access {
            name: application.name.clone(),
            is_trusted: application.trust == Trust::Trusted,
            reason: reason_for_trust(&tables, application).filter(|_| is_insider),
            deployers: own_deployers().filter(|_| is_insider).map(|user| user.spec.name.clone()).collect(),
            domains: application.grants.domains.iter().cloned().collect(),
            ports: application.grants.ports.iter().map(ToString::to_string).collect(),
        }
    };
    Ok(Json(
        tables
            .applications
            .iter()
            .filter(|it| it.preview().is_none())
            .map(|application| describe(application))
            .collect(),
    ))
}

pub(crate) async fn update(
    state: State,
    caller: Caller,
    Path(application): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let request: api::AccessRequest = parse(&body)?;
    let ports = |texts: &[String]| {
        let parsed: Result<BTreeSet<PortGrant>, _> = texts.iter().map(|text| text.parse()).collect();
        parsed.map_err(ApiError::bad_request)
    };
    let domains = |texts: &[String]| texts.iter().map(|text| domain(text)).collect::<Result<BTreeSet<_>, _>>();
    let change = AccessChange {
        trust: request.trust.map(|trust| if trust { Trust::Trusted } else { Trust::Confined }),
        metadata: request.metadata,
        add_domains: domains(&request.add_domains)?,
        remove_domains: domains(&request.remove_domains)?,
        add_ports: ports(&request.add_ports)?,
        remove_ports: ports(&request.remove_ports)?,
    };
    state.swarm.manager().await?.execute(caller.principal(), Command::UpdateAccess { application, change }).await?;
    Ok(())
}

fn domain(text: &str) -> Result<String, ApiError> {
    let route = Route::at(text);
    if !route.path.is_empty() {
        return Err(ApiError::bad_request(format!("invalid domain {text:?}: a path cannot be granted by itself")));
    }
    skep_model::route::check_host(route.host.trim_prefix("*."))
        .map_err(|reason| ApiError::bad_request(format!("invalid domain {text:?}: {reason}")))?;
    Ok(route.host)
}
