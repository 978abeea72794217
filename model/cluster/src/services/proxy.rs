//! The objects that managers send to the nodes that serve routes. They are part of the stream of
//! [network objects](crate::overlay), so a node confirms them with the same revision.

use std::net::Ipv4Addr;

use skep_encoding::Extensible;

use crate::SecretBytes;
use crate::certificate::{CertificateId, Challenge};
use crate::id::{ClusterId, NodeId, ServiceId};
use crate::route::{AddressRange, Route, RoutePause};
use crate::work::Peer;

/// The name of the proxy in the attachment that gives it an address in the ingress network. No
/// container has this ID.
pub const ATTACHMENT_NAME: &str = "proxy";

/// The settings of a proxy. A node runs its proxy as long as it has this object.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ProxySettings {
    /// The answer to [`CHECK_TOKEN`](crate::route::CHECK_TOKEN).
    pub cluster: ClusterId,
    pub trusted_proxies: Vec<AddressRange>,
    /// The secrets of the cluster's [`TicketKey`](crate::certificate::TicketKey)s, the newest first.
    pub ticket_keys: Vec<SecretBytes>,
    pub dashboard: Option<Box<ServedDashboard>>,
    /// See [`RouteSettingsSpec::error_page`](crate::certificate::RouteSettingsSpec::error_page).
    pub error_page: String,
    /// The floating address, and the node that should hold it.
    pub floating_ip: Option<(Ipv4Addr, NodeId)>,
    /// Whether the log of requests has their query strings.
    pub logs_queries: bool,
    /// The nodes whose proxies tell load balancers to send visitors elsewhere.
    pub withdrawn_nodes: Vec<NodeId>,
}

/// The dashboard's route, and the managers that can answer its requests.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ServedDashboard {
    pub route: ServedRoute,
    /// All nodes try them in this order, so that the requests of one command reach the same manager.
    pub managers: Vec<Peer>,
}

/// The routes of one service.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ServiceRoutes {
    pub id: ServiceId,
    pub name: String,
    pub routes: Vec<ServedRoute>,
}

/// A route with the content of its secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct ServedRoute {
    pub route: Route,
    /// The content of [`Route::basic_auth`]. If that is set and this is empty, nobody has access.
    pub users: SecretBytes,
    /// The content of [`Route::certificate`].
    pub certificate_pem: SecretBytes,
    pub pause: Option<RoutePause>,
    /// The main host of the preview that the route belongs to, if any.
    pub preview_host: Option<String>,
}

/// The part of a [`Certificate`](crate::certificate::Certificate) that proxies need.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ServedCertificate {
    pub id: CertificateId,
    /// A DNS name, or a wildcard such as `*.shop.test`.
    pub host: String,
    /// The chain and the private key. Empty until the first certificate is issued.
    pub pem: SecretBytes,
    pub challenge: Option<Challenge>,
}
