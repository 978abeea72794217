//! The state that all threads of the proxy share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use rustls::server::{ClientHello, ProducesTickets, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use skep_model::certificate::TicketKey;
use tokio_util::sync::CancellationToken;

use crate::admission::Admission;
use crate::config::{Backends, ProxyConfig};
use crate::metrics::RouteMetrics;
use crate::request_feed::RequestFeed;
use crate::routing::{Routing, RoutingBuilder};
use crate::timeout::ServerTimeouts;
use crate::tls::placeholder_certificate;

pub(crate) struct SharedState {
    pub(crate) routing: ArcSwap<Routing>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) feed: RequestFeed,
    pub(crate) timeouts: ServerTimeouts,
    builder: Mutex<RoutingBuilder>,
    /// Cancelled once a successor has taken over.
    drain: CancellationToken,
    /// The state of `drain`, which requests can read without a lock.
    is_draining: AtomicBool,
}

impl SharedState {
    pub(crate) fn new(connections_max: usize, timeouts: ServerTimeouts) -> Arc<Self> {
        Arc::new(Self {
            routing: ArcSwap::from_pointee(Routing::empty()),
            admission: Admission::new(connections_max),
            feed: RequestFeed::default(),
            timeouts,
            builder: Mutex::default(),
            drain: CancellationToken::new(),
            is_draining: AtomicBool::new(false),
        })
    }

    /// Applies the parts that are given. Returns the reasons why parts of `config` are unusable.
    pub(crate) fn apply(&self, config: Option<ProxyConfig>, backends: Option<Backends>) -> Vec<String> {
        let mut builder = self.builder();
        let problems = config.map(|config| {
            let (routing, problems) = builder.build(config, &self.routing.load());
            self.routing.store(Arc::new(routing));
            problems
        });
        if let Some(backends) = backends {
            builder.set_backends(&backends);
        }
        problems.unwrap_or_default()
    }

    pub(crate) fn metrics(&self) -> Vec<RouteMetrics> {
        let routing = self.routing.load();
        let routes = routing.routes.iter();
        let mut metrics: Vec<_> =
            routes.map(|route| route.counters.read(route.as_ref().address(), route.service.clone())).collect();
        metrics.sort_by(|a, b| a.route.cmp(&b.route));
        metrics
    }

    pub(crate) fn close_idle_connections(&self) {
        self.builder().close_idle_connections();
    }

    pub(crate) fn start_draining(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
        self.drain.cancel();
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Waits until a successor has taken over.
    pub(crate) async fn draining(&self) {
        // Each poll locks the token. With a child of their own, connections share no lock.
        self.drain.child_token().cancelled().await;
    }

    fn builder(&self) -> MutexGuard<'_, RoutingBuilder> {
        self.builder.lock()
    }
}

impl ResolvesServerCert for SharedState {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // Load balancers send no name, and check nothing. A real certificate would tell scanners which domain is served here.
        let Some(name) = hello.server_name() else { return placeholder_certificate() };
        let name = name.trim_end_matches('.');
        let routing = self.routing.load();
        match routing.certificate(name) {
            Some(certificate) => Some(certificate.clone()),
            // A CDN may redirect the challenge for the first certificate to HTTPS.
            None if routing.routes.of_host(name).any(|active| !active.as_ref().http_only) => placeholder_certificate(),
            None => None,
        }
    }
}

impl ProducesTickets for SharedState {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(TicketKey::LIFETIME.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.routing.load().ticket_keys.encrypt(session)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.routing.load().ticket_keys.decrypt(ticket)
    }
}

impl fmt::Debug for SharedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedState").finish_non_exhaustive()
    }
}
