//! Endpoints for the DNS records of routes.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Path;
use skep_api_types::dns as api;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_manager_core::routes::dns::{self, DnsCommand};
use skep_manager_core::routes::{self, public_addresses};
use skep_model::dns::DnsControl;
use skep_raft_store::Tables;

pub(crate) async fn status(state: State) -> Result<Json<api::DnsStatus>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let connection = routes::dns_connection(&tables);
    let mut addresses = public_addresses::of_proxies(&tables);
    // Before the first route, no node has a proxy.
    if addresses.is_empty() {
        addresses = public_addresses::of_nodes(tables.nodes.iter().map(AsRef::as_ref).collect::<Vec<_>>().into_iter());
    }
    if let Some(floating) = routes::settings(&tables).floating_ip {
        addresses.values_mut().for_each(|own| *own = BTreeSet::from([floating.into()]));
    }
    let used = dns::used_hosts(&tables);
    let hosts: BTreeSet<&str> = tables.dns_names.iter().map(|name| name.host.as_str()).chain(used.clone()).collect();
    Ok(Json(api::DnsStatus {
        provider: connection.map(|connection| connection.provider.describe()),
        ttl_seconds: connection.map_or(0, |connection| connection.ttl_seconds),
        is_private: !addresses.values().flatten().any(|&address| public_addresses::is_public(address)),
        node_addresses: addresses
            .into_iter()
            .filter_map(|(id, own)| Some((tables.nodes.get(id)?.display_name(), own)))
            .collect(),
        names: hosts.into_iter().map(|host| describe(&tables, host, used.contains(host))).collect(),
    }))
}

fn describe(tables: &Tables, host: &str, is_used: bool) -> api::DnsName {
    let name = tables.dns_names.by_name(host);
    let control = name.map(|name| name.control.clone()).unwrap_or_default();
    api::DnsName {
        host: host.to_owned(),
        state: match control {
            _ if routes::dns_connection(tables).is_none() || tables.is_drill() => api::DnsNameState::Manual,
            _ if !is_used => api::DnsNameState::Unused,
            DnsControl::Foreign if name.is_some_and(|name| name.may_adopt) => api::DnsNameState::Pending,
            DnsControl::Unknown => api::DnsNameState::Pending,
            DnsControl::Managed => api::DnsNameState::Managed,
            DnsControl::Foreign => api::DnsNameState::Foreign,
            DnsControl::Alias(_) => api::DnsNameState::Alias,
            DnsControl::NoZone => api::DnsNameState::NoZone,
        },
        addresses: name.map(|name| name.addresses.clone()).unwrap_or_default(),
        alias_of: if let DnsControl::Alias(target) = control { target } else { String::new() },
        problem: name.and_then(|name| name.error.clone()).unwrap_or_default(),
    }
}

pub(crate) async fn connect(state: State, caller: Caller, body: JsonBody) -> Result<Json<api::Connected>, ApiError> {
    let api::ConnectRequest { provider, ttl_seconds } = parse(&body)?;
    let tables = state.swarm.manager().await?.read().await?;
    let checked = skep_manager::dns::check(&provider, &Vec::from_iter(dns::used_hosts(&tables))).await;
    let zones = checked
        .map_err(|reason| ApiError::bad_request(format!("cannot connect to {}: {reason}", provider.describe())))?;
    execute(&state, &caller, DnsCommand::Connect { provider, ttl_seconds }).await?;
    Ok(Json(api::Connected { zones }))
}

pub(crate) async fn disconnect(state: State, caller: Caller) -> Result<(), ApiError> {
    execute(&state, &caller, DnsCommand::Disconnect).await
}

pub(crate) async fn adopt(state: State, caller: Caller, Path(host): Path<String>) -> Result<(), ApiError> {
    execute(&state, &caller, DnsCommand::Adopt { host }).await
}

async fn execute(state: &State, caller: &Caller, command: DnsCommand) -> Result<(), ApiError> {
    state.swarm.manager().await?.execute(caller.principal(), Command::Dns { command }).await?;
    Ok(())
}
