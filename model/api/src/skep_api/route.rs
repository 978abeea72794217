//! Routes and their certificates, below `/skep/v1/routes`. Not part of Docker's API.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use skep_model::units::Nanos;
use skep_model::{SecretBytes, Timestamp};

/// The response to `GET /skep/v1/routes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RouteList {
    /// All routes of the cluster, sorted by host and path.
    pub routes: Vec<RouteStatus>,
    /// One message for each node that should serve routes, but cannot. It contains text from the node.
    pub proxy_problems: Vec<String>,
}

/// A route with the state of its service and its certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RouteStatus {
    pub host: String,
    /// Empty, or a prefix such as `/api`.
    pub path: String,
    /// `None` for the route of the dashboard. Its tasks are the managers.
    pub service: Option<String>,
    /// Number of tasks that run and have passed their health check.
    pub healthy_tasks: u64,
    pub desired_tasks: u64,
    pub certificate: RouteCertificateState,
    /// The end of the certificate's validity.
    pub expires: Option<Timestamp>,
    /// The reason why the certificate is missing or not renewed. It can contain text from the CA.
    pub problem: String,
    /// A hint that the tasks do not seem to listen on the route's port. Usually empty.
    pub port_problem: String,
    /// Whether the route shows its maintenance page.
    pub is_paused: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum RouteCertificateState {
    /// The route is only served over plain HTTP.
    #[default]
    None,
    /// The cluster is obtaining the first certificate.
    Pending,
    Valid,
    /// There is no usable certificate.
    Failed,
}

/// The cluster's settings for routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RouteSettingsBody {
    /// The version of the settings. An update must contain the current one.
    pub version: u64,
    /// Placement constraints for the nodes that serve routes. Empty for all nodes.
    pub constraints: Vec<String>,
    /// The addresses or subnets of load balancers whose `X-Forwarded-*` headers and PROXY protocol
    /// are accepted.
    pub trusted_proxies: Vec<String>,
    /// The URL of the ACME directory. Empty for Let's Encrypt.
    pub acme_directory: String,
    /// Additional root certificates for the connection to the directory, in PEM format.
    pub acme_ca: String,
    /// The contact address of the ACME account.
    pub email: String,
    /// The key identifier for external account binding. Empty to remove the binding.
    pub eab_key_id: String,
    /// The MAC key for external account binding. Responses never contain it. An update without it
    /// keeps the stored key.
    #[serde(skip_serializing_if = "SecretBytes::is_empty")]
    pub eab_key: SecretBytes,
    /// Whether to order certificates without checking that their names lead to this cluster.
    pub skip_dns_check: bool,
    /// An address that one of the nodes holds.
    pub floating_ip: Option<Ipv4Addr>,
    /// The name of that node. An update ignores it.
    pub floating_ip_holder: String,
    /// Whether the leader runs a script when the holder changes. False removes the script.
    pub has_floating_ip_hook: bool,
    /// That script. Responses never contain it. An update without it keeps the stored one.
    #[serde(skip_serializing_if = "SecretBytes::is_empty")]
    pub floating_ip_hook: SecretBytes,
    /// The HTML of the proxy's error pages. Empty for the default.
    pub error_page: String,
    /// Whether the log of requests has their query strings, which may contain credentials.
    pub logs_queries: bool,
}

/// The request to pause or resume routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PauseRequest {
    /// `HOST/PATH`, or `HOST` for all of its routes.
    pub name: String,
    /// The maintenance page in HTML. Empty for the default.
    pub page: String,
    /// The addresses or subnets of the clients that still reach the service.
    pub allow: Vec<String>,
}

/// The root certificate of the CA that the cluster uses for private names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RouteCa {
    /// The certificate in PEM format.
    pub certificate: String,
}

/// A line in the response to `GET /skep/v1/routes/logs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum RouteLogLine {
    Request(LoggedRequest),
    /// A message that requests are missing.
    Warning(String),
}

/// A request that a node has answered. Its texts come from the client, and can contain anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct LoggedRequest {
    pub time: Timestamp,
    /// The host name of the node.
    pub node: String,
    pub client: IpAddr,
    pub method: String,
    pub host: String,
    /// The path, without the query unless the settings for routes ask for it.
    pub path: String,
    pub status: u16,
    /// The time until the headers of the response.
    pub latency: Nanos,
    /// Empty if no route matched.
    pub service: String,
    /// The value of `X-Request-Id` that the service has got.
    #[serde(rename = "ID")]
    pub id: String,
}

/// The route of the dashboard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct DashboardRouteBody {
    /// A route as in the `Routes` of a service, for a whole host. Its port is ignored.
    #[cfg_attr(feature = "schema", schemars(with = "crate::EngineApiObject"))]
    pub route: skep_model::route::Route,
}
