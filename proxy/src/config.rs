//! The configuration that the daemon gives to the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_model::Extensible;
use skep_model::proxy::{ProxySettings, ServedCertificate, ServiceRoutes};

/// The routes and certificates of a proxy.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ProxyConfig {
    pub settings: ProxySettings,
    pub services: Vec<ServiceRoutes>,
    pub certificates: Vec<ServedCertificate>,
}

/// The addresses of the tasks that get new requests, by the name of their service.
pub type Backends = BTreeMap<String, BTreeSet<Ipv4Addr>>;
