//! Creation of networks.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::str::FromStr;

use axum::Json;
use axum::http::StatusCode;
use skep_api_types::network::{CreateResponse, IpamConfig, NetworkCreate};
use skep_engine::{Ipv6Subnet, LocalNetworkSpec};
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_model::container::Driver;
use skep_model::network::Ipam;
use skep_model::owner::requested_application;
use skep_model::{NetworkSpec, Subnet, SubnetV6};

use crate::services::created;

/// The driver for networks on a physical interface of the host.
const MACVLAN: &str = "macvlan";

/// Returns the addresses that no container may get, by name. `kind` is "IPv4" or "IPv6", for error
/// messages.
fn reserved<A: FromStr>(config: &IpamConfig, kind: &str) -> Result<BTreeMap<String, A>, ApiError> {
    let address = |(name, text): (&String, &String)| {
        let invalid = || ApiError::bad_request(format!("auxiliary address {name}={text:?} is not an {kind} address"));
        Ok((name.clone(), text.parse().map_err(|_| invalid())?))
    };
    config.auxiliary_addresses.iter().chain(&config.aux_address).map(address).collect()
}

/// The IPv6 settings of a network.
#[derive(Clone, Default)]
struct Ipv6Config {
    subnet: Option<SubnetV6>,
    subnet_as_written: Option<String>,
    gateway: Option<Ipv6Addr>,
    range: Option<SubnetV6>,
    reserved: BTreeMap<String, Ipv6Addr>,
}

/// Converts a request to the spec of a swarm network.
fn spec(mut request: NetworkCreate) -> Result<NetworkSpec, ApiError> {
    if request.config_only || request.config_from.as_ref().is_some_and(|from| !from.network.is_empty()) {
        return Err(ApiError::unsupported("config-only networks are not supported"));
    }
    if !matches!(request.ipam.driver.as_str(), "" | "default") {
        return Err(ApiError::not_found(format!(
            "could not resolve IPAM driver {} in registry: remove the option, as only the built-in address management is supported",
            request.ipam.driver
        )));
    }
    let v6 = take_ipv6(&mut request)?;
    let of_v6 = v6.clone().unwrap_or_default();
    if of_v6.range.is_some() || !of_v6.reserved.is_empty() {
        return Err(ApiError::unsupported(
            "IPv6 ranges and reserved addresses are not supported in cluster networks: remove them, as IPv6 \
                 addresses are derived from IPv4 addresses",
        ));
    }
    let mut configs = request.ipam.config.into_iter();
    let config = configs.next().unwrap_or_default();
    if configs.next().is_some() {
        return Err(ApiError::unsupported("more than one subnet per network is not supported yet"));
    }
    Ok(NetworkSpec {
        name: request.name,
        labels: request.labels,
        driver: Driver { name: request.driver, options: request.options },
        ipam: Ipam {
            driver: request.ipam.driver,
            options: request.ipam.options,
            subnet: read::<Subnet>(&config.subnet)?,
            range: read::<Subnet>(&config.ip_range)?,
            gateway: match config.gateway.as_str() {
                "" => None,
                text => Some(
                    text.parse()
                        .map_err(|_| ApiError::bad_request(format!("gateway {text:?} is not an IPv4 address")))?,
                ),
            },
            reserved: reserved(&config, "IPv4")?,
            subnet_v6: of_v6.subnet,
            gateway_v6: of_v6.gateway,
        },
        ipv6: request.enable_ipv6.unwrap_or_else(|| v6.is_some()),
        internal: request.internal,
        attachable: request.attachable,
        ingress: request.ingress,
    })
}

/// Converts a request to the spec of a network on this host.
fn local_spec(mut request: NetworkCreate) -> Result<LocalNetworkSpec, ApiError> {
    let on_parent = request.driver == MACVLAN;
    let ipv6_only = request.enable_ipv4 == Some(false);
    let config_v6 = take_ipv6(&mut request)?;
    if let Some(config) = request.ipam.config.iter().find(|config| ipv6_only && !config.subnet.is_empty()) {
        let subnet = &config.subnet;
        return Err(ApiError::bad_request(format!(
            "subnet {subnet} requires IPv4, which is turned off: remove the subnet or EnableIPv4=false"
        )));
    }
    let wanted = request.enable_ipv6.unwrap_or_else(|| config_v6.is_some());
    let v6 = wanted.then(|| {
        let Ipv6Config { subnet, subnet_as_written, gateway, range, reserved } = config_v6.unwrap_or_default();
        Ipv6Subnet {
            subnet_as_written,
            range,
            reserved,
            ..Ipv6Subnet::new(subnet.unwrap_or_else(SubnetV6::unique_local), gateway)
        }
    });
    let spec = spec(request)?;
    Ok(LocalNetworkSpec {
        on_parent,
        ipv6_only,
        name: spec.name,
        labels: spec.labels,
        options: spec.driver.options,
        ipam_options: spec.ipam.options,
        attachable: spec.attachable,
        subnet: spec.ipam.subnet,
        range: spec.ipam.range,
        gateway: spec.ipam.gateway,
        reserved: spec.ipam.reserved,
        internal: spec.internal,
        v6,
    })
}

/// Removes the IPv6 subnet from the request and returns it. A subnet implies that IPv6 is enabled.
fn take_ipv6(request: &mut NetworkCreate) -> Result<Option<Ipv6Config>, ApiError> {
    let is_v6 = |config: &mut IpamConfig| config.subnet.contains(':') || config.gateway.contains(':');
    let mut configs = request.ipam.config.extract_if(.., is_v6);
    let (first, second) = (configs.next(), configs.next());
    drop(configs);
    let Some(config) = first else { return Ok(None) };
    if request.enable_ipv6 == Some(false) {
        let subnet = config.subnet;
        return Err(ApiError::bad_request(format!(
            "subnet {subnet} requires IPv6, which is turned off: enable it with --ipv6"
        )));
    }
    if second.is_some() {
        return Err(ApiError::unsupported("more than one IPv6 subnet per network is not supported yet"));
    }
    Ok(Some(Ipv6Config {
        subnet: read(&config.subnet)?,
        gateway: read(&config.gateway)?,
        range: read(&config.ip_range)?,
        reserved: reserved(&config, "IPv6")?,
        subnet_as_written: Some(config.subnet).filter(|text| !text.is_empty()),
    }))
}

/// Parses a body as a swarm network and as a local network, for a fuzz target.
#[cfg(test)]
pub(crate) fn check_body(body: &[u8]) {
    for read in [|request| spec(request).map(drop), |request| local_spec(request).map(drop)] {
        let _ = parse(body).and_then(read);
    }
}

fn read<T: FromStr<Err: std::fmt::Display>>(text: &str) -> Result<Option<T>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(ApiError::bad_request)
}

/// Returns an error if a local or a swarm network already has this name, so that names are
/// unambiguous.
async fn require_free_name(state: &State, name: &str) -> Result<(), ApiError> {
    let of_swarm = match state.swarm.manager().await {
        Ok(manager) => manager.stale_view().networks.by_name(name).is_some(),
        Err(_) => false,
    };
    if of_swarm || state.engine.networks().list().iter().any(|network| network.name == name) {
        return Err(ApiError::conflict(format!("network with name {name} already exists")));
    }
    Ok(())
}

pub(crate) async fn create(
    state: State,
    caller: Caller,
    body: JsonBody,
) -> Result<(StatusCode, Json<CreateResponse>), ApiError> {
    let body: NetworkCreate = parse(&body)?;
    if body.name.is_empty() {
        return Err(ApiError::bad_request("the network's name is missing: set Name"));
    }
    if skep_http::predefined_networks::predefined_name(&body.name).is_some() {
        return Err(ApiError::forbidden(format!(
            "operation is not permitted on predefined {} network: choose another name",
            body.name
        )));
    }
    require_free_name(&state, &body.name).await?;
    if body.driver != "overlay" && body.scope != "swarm" && !body.ingress {
        if matches!(body.driver.as_str(), "host" | "null") {
            let driver = &body.driver;
            return Err(ApiError::forbidden(format!("only one instance of \"{driver}\" network is allowed")));
        }
        if !matches!(body.driver.as_str(), "" | "bridge" | "default" | MACVLAN) {
            return Err(ApiError::not_found(format!(
                "could not resolve driver {} in registry: use bridge or macvlan, or overlay in a cluster: others are not \
                 supported yet",
                body.driver
            )));
        }
        let mut spec = local_spec(body)?;
        let driver = if spec.on_parent { MACVLAN } else { "bridge" };
        state.config.networks.add_default_options(driver, &mut spec.options);
        let id = state.engine.networks().create(spec)?;
        return Ok((StatusCode::CREATED, Json(CreateResponse { id, warning: String::new() })));
    }
    let spec = overlay_spec(&state, body)?;
    let outcome = state
        .swarm
        .manager()
        .await?
        .execute(caller.principal(), Command::CreateNetwork { application: requested_application(&spec.labels), spec })
        .await?;
    Ok((StatusCode::CREATED, Json(CreateResponse { id: created(outcome), warning: String::new() })))
}

/// Converts a request to the spec of a swarm network, with the daemon's default options.
pub fn overlay_spec(state: &State, body: NetworkCreate) -> Result<NetworkSpec, ApiError> {
    if body.enable_ipv4 == Some(false) {
        return Err(ApiError::unsupported(
            "cluster networks without IPv4 are not supported: remove EnableIPv4=false, and add IPv6 with --ipv6",
        ));
    }
    let mut spec = spec(body)?;
    state.config.networks.add_default_options("overlay", &mut spec.driver.options);
    Ok(spec)
}
