//! The reverse proxy that serves routes over HTTP and HTTPS.
#![allow(clippy::todo, clippy::unused_async, unused_variables, reason = "only the interface so far")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use skep_model::proxy::{ProxySettings, ServedCertificate, ServiceRoutes};
use skep_model::{Extensible, Timestamp};

/// The routes and certificates of a proxy.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ProxyConfig {
    pub settings: ProxySettings,
    pub services: Vec<ServiceRoutes>,
    pub certificates: Vec<ServedCertificate>,
}

/// The addresses of the tasks that get new requests, by the name of their service.
pub type Backends = BTreeMap<String, BTreeSet<Ipv4Addr>>;

/// The daemon's connection to the proxy process.
#[derive(Debug)]
pub struct ProxyClient;

impl ProxyClient {
    /// Connects to the proxy whose socket is in `dir`. Starts one with `program proxy DIR NETNS` if
    /// none runs, or if the running one has another binary. It connects to tasks from `netns`.
    pub async fn open(program: &Path, dir: &Path, netns: &Path) -> io::Result<Self> {
        todo!()
    }

    /// Sends what has changed. Returns once the proxy uses it, and has no more requests open to the
    /// tasks that were removed, or after 1.5 s.
    pub async fn apply(&mut self, config: &ProxyConfig, backends: &Backends) -> io::Result<()> {
        todo!()
    }

    /// Waits until the proxy has exited. This method is cancel safe.
    pub async fn exited(&mut self) {
        todo!()
    }
}

/// Returns whether a proxy answers in `dir`.
pub async fn is_running(dir: &Path) -> bool {
    todo!()
}

/// Stops the proxy in `dir`, if any. Afterwards, its ports are free.
pub async fn terminate(dir: &Path) {
    todo!()
}

/// Runs `skep proxy DIR NETNS`, and returns the exit code.
#[must_use]
pub fn proxy_main(dir: &Path, netns: &Path) -> i32 {
    todo!()
}

/// The upper bounds of the buckets of [`RouteMetrics::latency_buckets`], in milliseconds.
pub const LATENCY_BOUNDS_MILLIS: [u64; 12] = [1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];

/// The counters of one route since the proxy started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct RouteMetrics {
    /// `HOST[/PATH]`.
    pub route: String,
    pub service: String,
    /// Number of responses with status 1xx to 5xx.
    pub status_classes: [u64; 5],
    /// Number of responses by the time until their headers. Not cumulative. The last has no bound.
    pub latency_buckets: [u64; 13],
    pub latency_sum: Duration,
}

/// Returns the counters of all routes. The list is empty if no proxy runs.
pub async fn metrics(dir: &Path) -> io::Result<Vec<RouteMetrics>> {
    todo!()
}

/// A request that the proxy has answered.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct RequestRecord {
    pub time: Timestamp,
    pub client: IpAddr,
    pub method: String,
    pub host: String,
    /// The path without the query, which may contain credentials.
    pub path: String,
    pub status: u16,
    /// The time until the headers of the response.
    pub latency: Duration,
    /// Empty if no route matched.
    pub service: String,
}

/// The requests that a proxy answers from now on.
#[derive(Debug)]
pub struct RequestLog;

impl RequestLog {
    /// Fails with `NotFound` if no proxy runs. An empty `host` selects all hosts.
    pub async fn follow(dir: &Path, host: &str) -> io::Result<Self> {
        todo!()
    }

    /// Returns the next request, or `None` once the proxy has exited. A slow reader misses requests.
    pub async fn next(&mut self) -> io::Result<Option<RequestRecord>> {
        todo!()
    }
}
