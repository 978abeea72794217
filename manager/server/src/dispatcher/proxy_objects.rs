//! Computes the routes, certificates and settings for the nodes that have a proxy.

use std::net::SocketAddr;

use skep_manager_core::routes::{self, floating_ip};
use skep_model::certificate::{Certificate, RouteSettingsSpec};
use skep_model::overlay::{NetworkObject, NetworkObjectKey};
use skep_model::proxy::{ProxySettings, ServedCertificate, ServedDashboard, ServedRoute, ServiceRoutes};
use skep_model::route::{Route, RouteSecret};
use skep_model::work::Peer;
use skep_model::{NodeState, SecretBytes, Service};
use skep_raft_store::{Key, Tables};

/// Returns the keys of all objects that a proxy needs.
pub(super) fn keys(tables: &Tables) -> impl Iterator<Item = NetworkObjectKey> {
    let services = tables.services.find(Key::Routes).map(|service| NetworkObjectKey::Routes(service.id));
    let certificates = tables.certificates.iter().map(|certificate| NetworkObjectKey::Certificate(certificate.id));
    services.chain(certificates).chain([NetworkObjectKey::ProxySettings])
}

/// Returns the object with this key, if it exists and is one for proxies.
pub(super) fn get(tables: &Tables, key: NetworkObjectKey) -> Option<NetworkObject> {
    match key {
        NetworkObjectKey::ProxySettings => {
            let cluster = tables.cluster()?.id;
            let RouteSettingsSpec { trusted_proxies, error_page, logs_queries, .. } = routes::settings(tables);
            let keys = tables.route_settings.iter().flat_map(|stored| &stored.ticket_keys);
            let ticket_keys = keys.map(|key| key.secret.clone()).collect();
            Some(NetworkObject::ProxySettings(ProxySettings {
                cluster,
                trusted_proxies,
                ticket_keys,
                dashboard: dashboard(tables).map(Box::new),
                error_page,
                logs_queries,
                withdrawn_nodes: tables
                    .nodes
                    .find(Key::Impaired)
                    .filter(|node| node.taints.gets_no_visitors)
                    .map(|node| node.id)
                    .collect(),
                floating_ip: floating_ip::holder(tables).map(|holder| (holder.address, holder.node)),
            }))
        }
        NetworkObjectKey::Routes(id) => service_routes(tables, tables.services.get(id)?).map(NetworkObject::Routes),
        NetworkObjectKey::Certificate(id) => Some(NetworkObject::Certificate(served(tables.certificates.get(id)?))),
        NetworkObjectKey::Peer(_)
        | NetworkObjectKey::Network(_)
        | NetworkObjectKey::Service(_)
        | NetworkObjectKey::Task(_)
        | NetworkObjectKey::NearTask(_)
        | NetworkObjectKey::Attachment(_) => None,
    }
}

fn service_routes(tables: &Tables, service: &Service) -> Option<ServiceRoutes> {
    if service.removed || service.spec.routes.is_empty() {
        return None;
    }
    let served = |route: &Route| ServedRoute {
        pause: service.pause_of(route).map(|(_, pause)| pause.clone()),
        preview_host: tables.application(service.owner).and_then(|owner| Some(owner.preview()?.host.clone())),
        ..with_secrets(tables, route)
    };
    let routes = service.served_routes().map(served).collect();
    Some(ServiceRoutes { id: service.id, name: service.spec.name.clone(), routes })
}

fn dashboard(tables: &Tables) -> Option<ServedDashboard> {
    let route = with_secrets(tables, routes::dashboard(tables)?);
    let mut managers: Vec<_> = tables.nodes.find(Key::Manager).filter(|node| node.raft.is_some()).collect();
    managers.sort_by_key(|node| (node.status.state == NodeState::Down, node.id));
    let managers = managers.into_iter().filter_map(|node| {
        let addr = SocketAddr::new(node.status.addr.parse().ok()?, node.bulk_port);
        Some(Peer { node: node.id, name: node.display_name(), addr })
    });
    Some(ServedDashboard { route, managers: managers.collect() })
}

fn with_secrets(tables: &Tables, route: &Route) -> ServedRoute {
    let content = |secret: &Option<RouteSecret>| {
        let stored = secret.as_ref().and_then(|secret| tables.secrets.get(secret.id?));
        stored.map(|stored| stored.spec.data.clone()).unwrap_or_default()
    };
    ServedRoute {
        route: route.clone(),
        users: content(&route.basic_auth),
        certificate_pem: content(&route.certificate),
        pause: None,
        preview_host: None,
    }
}

fn served(certificate: &Certificate) -> ServedCertificate {
    let issued = certificate.issued.as_ref();
    let pem = issued.map(|issued| [issued.chain_pem.as_bytes(), b"\n", issued.key_pem.expose()].concat());
    ServedCertificate {
        id: certificate.id,
        host: certificate.host.clone(),
        pem: SecretBytes::new(pem.unwrap_or_default()),
        challenge: certificate.challenge.clone(),
    }
}
