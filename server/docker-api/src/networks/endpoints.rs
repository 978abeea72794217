//! Connecting standalone containers to local networks and to attachable swarm networks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use axum::extract::Path;
use skep_api_types::container::EndpointSettings;
use skep_api_types::network::{ConnectRequest, DisconnectRequest};
use skep_engine::{DEFAULT_NETWORK, EndpointSpec, EngineError, LocalNetwork, MacAddress, NetworkRef};
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, State};
use skep_manager_core::services::network::attachment_advice;

use super::{KnownNetwork, find};

/// A network that a standalone container can be connected to.
pub(crate) enum AttachableNetwork {
    Local(Box<LocalNetwork>),
    /// A swarm network. If this node does not know the network, a manager checks later whether it
    /// exists and is attachable.
    Swarm(NetworkRef),
}

impl AttachableNetwork {
    /// Returns the network's id, or its name if this node does not know the network.
    pub(crate) fn id(&self) -> &str {
        match self {
            Self::Local(network) => &network.id,
            Self::Swarm(network) => &network.id,
        }
    }

    fn reference(&self) -> NetworkRef {
        match self {
            Self::Local(network) => {
                NetworkRef { id: network.id.clone(), name: network.name.clone(), kind: network.driver() }
            }
            Self::Swarm(network) => network.clone(),
        }
    }

    /// Parses links, given as `NAME[:ALIAS]`. Returns the containers' names by their aliases.
    pub(crate) fn links(&self, texts: &[String]) -> Result<BTreeMap<String, String>, ApiError> {
        if !texts.is_empty() && matches!(self, Self::Swarm(_)) {
            return Err(ApiError::unsupported(
                "links in networks of the cluster are not supported: use names and aliases",
            ));
        }
        let link = |text: &String| {
            let (name, alias) = skep_engine::parse_link(text)?;
            Ok((alias.to_owned(), name.to_owned()))
        };
        texts.iter().map(link).collect()
    }

    /// Returns an endpoint in this network with default settings.
    pub(crate) fn default_endpoint(&self) -> EndpointSpec {
        let in_swarm = matches!(self, Self::Swarm(_));
        EndpointSpec { network: self.id().to_owned(), in_swarm, ..EndpointSpec::default() }
    }
}

/// Returns an error if an endpoint in a predefined network has aliases.
pub(crate) fn reject_aliases(endpoint: &EndpointSettings) -> Result<(), ApiError> {
    if endpoint.aliases.is_empty() {
        return Ok(());
    }
    Err(ApiError::bad_request("network-scoped alias is supported only for containers in user defined networks"))
}

/// Validates the settings of an endpoint and returns the endpoint in `network`.
pub(crate) fn endpoint_spec(
    endpoint: &EndpointSettings,
    network: &AttachableNetwork,
) -> Result<EndpointSpec, ApiError> {
    let addresses = endpoint.ipam_config.clone().unwrap_or_default();
    let text = &addresses.ipv4_address;
    let address = (!text.is_empty())
        .then(|| text.parse().map_err(|_| ApiError::bad_request(format!("invalid IPv4 address: {text:?}"))))
        .transpose()?;
    let text = &addresses.ipv6_address;
    let address_v6 = (!text.is_empty())
        .then(|| {
            let address = text.parse().ok().filter(|address: &Ipv6Addr| address.to_ipv4_mapped().is_none());
            address.ok_or_else(|| ApiError::bad_request(format!("invalid IPv6 address: {text:?}")))
        })
        .transpose()?;
    if address_v6.is_some() && matches!(network, AttachableNetwork::Swarm(_)) {
        return Err(ApiError::bad_request(
            "cannot choose an IPv6 address in a cluster network, as it is derived from the IPv4 address: choose that \
                 with --ip instead",
        ));
    }
    let is_requested = address.is_some() || address_v6.is_some();
    if network.id() == DEFAULT_NETWORK && is_requested {
        return Err(ApiError::bad_request("user specified IP address is supported on user defined networks only"));
    }
    if network.id() == DEFAULT_NETWORK {
        reject_aliases(endpoint)?;
    }
    if let Some(name) = endpoint.driver_opts.get(skep_engine::INTERFACE_NAME) {
        if matches!(network, AttachableNetwork::Swarm(_)) {
            return Err(ApiError::unsupported("interface names in networks of the cluster are not supported"));
        }
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_plain || !(1..=15).contains(&name.len()) || ["lo", ".", ".."].contains(&name.as_str()) {
            return Err(ApiError::bad_request(format!(
                "invalid interface name {name:?}: use up to 15 letters, digits and -_."
            )));
        }
    }
    let is_unknown =
        |option: &&String| option.starts_with("com.docker.network.") && *option != skep_engine::INTERFACE_NAME;
    if let Some(option) = endpoint.driver_opts.keys().find(is_unknown) {
        return Err(ApiError::unsupported(format!("network endpoint option {option} is not supported yet")));
    }
    let mac = mac_address(&endpoint.mac_address)?;
    if mac.is_some() && matches!(network, AttachableNetwork::Swarm(_)) {
        return Err(ApiError::unsupported("MAC addresses in networks of the cluster are not supported yet"));
    }
    if endpoint.gw_priority != 0 && matches!(network, AttachableNetwork::Swarm(_)) {
        return Err(ApiError::unsupported(
            "gateway priorities are not supported in cluster networks, as these have a separate default route",
        ));
    }
    let link_local = addresses.link_local_ips.iter().map(|text| link_local(text)).collect::<Result<_, _>>()?;
    let driver_options = endpoint.driver_opts.clone();
    let aliases = endpoint.aliases.clone();
    let links = network.links(&endpoint.links)?;
    Ok(EndpointSpec {
        aliases,
        links,
        address,
        address_v6,
        mac,
        link_local,
        driver_options,
        gateway_priority: endpoint.gw_priority,
        ..network.default_endpoint()
    })
}

/// Parses a MAC address. Returns `None` if the text is empty.
pub(crate) fn mac_address(text: &str) -> Result<Option<MacAddress>, ApiError> {
    if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(ApiError::bad_request) }
}

fn link_local(text: &str) -> Result<Ipv4Addr, ApiError> {
    let address: Option<Ipv4Addr> = text.parse().ok();
    address.filter(Ipv4Addr::is_link_local).ok_or_else(|| {
        ApiError::bad_request(format!("invalid link-local address {text:?}: must be an IPv4 address in 169.254.0.0/16"))
    })
}

/// Finds a network that a standalone container can be connected to.
pub(crate) async fn find_attachable(state: &State, name: &str) -> Result<AttachableNetwork, ApiError> {
    let of_swarm =
        |id: String, name: &str| AttachableNetwork::Swarm(NetworkRef { id, name: name.to_owned(), kind: "overlay" });
    match find(state, name).await {
        Ok(KnownNetwork::Local(network)) => Ok(AttachableNetwork::Local(network)),
        Ok(KnownNetwork::Predefined(0)) => {
            Ok(AttachableNetwork::Local(state.engine.networks().get(DEFAULT_NETWORK)?.into()))
        }
        Ok(KnownNetwork::Predefined(1)) => Err(ApiError::bad_request(
            "container cannot be disconnected from host network or connected to host network: run it with \
             --network=host, or another",
        )),
        Ok(KnownNetwork::Predefined(_)) => Err(ApiError::bad_request(
            "container cannot be connected to multiple networks with one of the networks in private (none) mode",
        )),
        Ok(KnownNetwork::Stored(network)) if !network.spec.attachable => {
            let advice = attachment_advice(&state.swarm.manager().await?.stale_view(), &network);
            Err(ApiError::forbidden(format!("could not attach to network {name}: not manually attachable: {advice}")))
        }
        Ok(KnownNetwork::Stored(network)) => Ok(of_swarm(network.id.to_string(), &network.spec.name)),
        Ok(KnownNetwork::Assigned(network)) => Ok(of_swarm(network.id.to_string(), &network.name)),
        // A worker only knows the swarm networks that its tasks use. It asks a manager when the
        // container starts.
        Err(error) => match (state.swarm.active().await, state.swarm.manager().await) {
            (Some(_), Err(_)) if error.is_not_found() => Ok(of_swarm(name.to_owned(), name)),
            _ => Err(error),
        },
    }
}

pub(crate) async fn connect(state: State, Path(name): Path<String>, body: JsonBody) -> Result<(), ApiError> {
    let body: ConnectRequest = parse(&body)?;
    if skep_http::predefined_networks::predefined_name(&name).is_some() {
        reject_aliases(&body.endpoint_config)?;
    }
    let network = find_attachable(&state, &name).await?;
    let spec = endpoint_spec(&body.endpoint_config, &network)?;
    state.engine.networks().connect(&network.reference(), &body.container, spec).await?;
    Ok(())
}

pub(crate) async fn disconnect(state: State, Path(name): Path<String>, body: JsonBody) -> Result<(), ApiError> {
    let body: DisconnectRequest = parse(&body)?;
    let (network, unknown) = match find_attachable(&state, &name).await {
        Ok(network) => (network.reference(), None),
        // The network may belong to a swarm that this host has left. Containers can still be
        // configured for it.
        Err(error) if error.is_not_found() => (NetworkRef { id: name.clone(), name, kind: "overlay" }, Some(error)),
        Err(error) => return Err(error),
    };
    match (state.engine.networks().disconnect(&network, &body.container).await, unknown) {
        (Err(EngineError::NoContainer(_)), _) if body.force => Ok(()),
        (Err(EngineError::Forbidden(_)), Some(unknown)) => Err(unknown),
        (other, _) => Ok(other?),
    }
}
