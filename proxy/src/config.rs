//! The configuration that the daemon gives to the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_model::Extensible;
use skep_model::proxy::{ProxySettings, ServedCertificate, ServiceRoutes};
use skep_model::target::Targets;

/// The routes and certificates of a proxy.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ProxyConfig {
    pub settings: ProxySettings,
    pub services: Vec<ServiceRoutes>,
    pub certificates: Vec<ServedCertificate>,
    /// The targets in which tasks of an earlier version differ from their routes, by the tasks' addresses.
    pub own_targets: BTreeMap<Ipv4Addr, Targets>,
    /// The tasks that are not ready. They finish their requests, but lose their WebSockets and event streams.
    pub cut_off: BTreeSet<Ipv4Addr>,
    /// The withdrawn tasks whose nodes do not answer. No request waits for their response.
    pub lost: BTreeSet<Ipv4Addr>,
    /// Whether load balancers should send visitors to other nodes. The proxy still serves those that come.
    pub is_withdrawn: bool,
}

/// The addresses of the tasks that get new requests, by the name of their service. A service whose
/// tasks are all starting or stopping has an empty set, and one without tasks is missing.
pub type Backends = BTreeMap<String, BTreeSet<Ipv4Addr>>;
