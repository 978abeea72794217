//! The configuration, prepared for serving requests.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;

use http::{HeaderName, Uri};
use rustls::sign::CertifiedKey;
use skep_model::proxy::{ServedRoute, ServiceRoutes};
use skep_model::route::{AddressRange, CHECK_TOKEN, ForwardAuth, Route, RoutePause, drain_timeout};
use skep_model::target::{Target, Targets};
use skep_model::units::Nanos;
use skep_model::{ServiceId, with_causes};

use crate::basic_auth::Users;
use crate::client_limits::ClientLimits;
use crate::config::{Backends, ProxyConfig};
use crate::error_page::ErrorPages;
use crate::headers::HeaderChanges;
use crate::metrics::Counters;
use crate::route_table::RouteTable;
use crate::targets::RouteTargets;
use crate::tasks::TaskSet;
use crate::tickets::TicketKeys;
use crate::timeout::RouteTimeouts;
use crate::tls::CertificateCache;

/// One version of the configuration. A request uses the same one from start to end.
pub(crate) struct Routing {
    pub(crate) routes: RouteTable<ActiveRoute>,
    pub(crate) trusted_proxies: Vec<AddressRange>,
    /// The answers to HTTP-01 challenges, by token.
    pub(crate) challenges: HashMap<String, String>,
    pub(crate) ticket_keys: TicketKeys,
    pub(crate) error_pages: ErrorPages,
    pub(crate) logs_queries: bool,
    /// See [`ProxyConfig::lost`].
    pub(crate) lost: BTreeSet<Ipv4Addr>,
    /// See [`ProxyConfig::is_withdrawn`].
    pub(crate) is_withdrawn: bool,
    /// The certificates by the host of their routes, which may be a wildcard.
    certificates: HashMap<String, Arc<CertifiedKey>>,
}

impl Routing {
    pub(crate) fn empty() -> Self {
        Self {
            routes: RouteTable::new([]),
            trusted_proxies: Vec::new(),
            challenges: HashMap::new(),
            ticket_keys: TicketKeys::default(),
            error_pages: ErrorPages::new(String::new()),
            logs_queries: false,
            lost: BTreeSet::new(),
            is_withdrawn: false,
            certificates: HashMap::new(),
        }
    }

    /// Returns the certificate for a name in lower case, if the name has a route for HTTPS.
    pub(crate) fn certificate(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        let mut routes = self.routes.of_host(name).map(AsRef::as_ref).filter(|route: &&Route| !route.http_only);
        routes.find_map(|route| self.certificates.get(&route.host))
    }
}

/// A route with everything that its requests need.
pub(crate) struct ActiveRoute {
    served: ServedRoute,
    pub(crate) service: String,
    pub(crate) service_id: ServiceId,
    pub(crate) tasks: Arc<TaskSet>,
    pub(crate) targets: Arc<RouteTargets>,
    pub(crate) timeouts: RouteTimeouts,
    pub(crate) counters: Arc<Counters>,
    /// The error is the reason why the route is disabled. Its requests then get status 503.
    pub(crate) options: Result<Arc<RouteOptions>, String>,
}

impl ActiveRoute {
    pub(crate) fn preview_host(&self) -> Option<&str> {
        self.served.preview_host.as_deref()
    }

    pub(crate) const fn pause(&self) -> Option<&RoutePause> {
        self.served.pause.as_ref()
    }
}

impl AsRef<Route> for ActiveRoute {
    fn as_ref(&self) -> &Route {
        &self.served.route
    }
}

/// The options of a route that have to be parsed.
pub(crate) struct RouteOptions {
    pub(crate) limits: Option<ClientLimits>,
    pub(crate) users: Option<Users>,
    pub(crate) auth_service: Option<AuthService>,
    pub(crate) request_headers: HeaderChanges,
    pub(crate) response_headers: HeaderChanges,
}

/// The parsed form of [`ForwardAuth`].
pub(crate) struct AuthService {
    pub(crate) tasks: Arc<TaskSet>,
    pub(crate) targets: RouteTargets,
    pub(crate) uri: Uri,
    pub(crate) headers: Vec<HeaderName>,
}

/// Turns configurations into [`Routing`]s, and keeps the state that outlasts them.
#[derive(Default)]
pub(crate) struct RoutingBuilder {
    /// The tasks by the name of their service.
    services: BTreeMap<String, Arc<TaskSet>>,
    /// The one address at which the daemon accepts connections for the dashboard.
    dashboard: Arc<TaskSet>,
    certificates: CertificateCache,
}

impl RoutingBuilder {
    /// Returns the routing for `config`, and the reasons why parts of it are unusable. Routes keep
    /// their counters from `previous`, and unchanged ones also their verified passwords and the use
    /// of their limits.
    pub(crate) fn build(&mut self, config: ProxyConfig, previous: &Routing) -> (Routing, Vec<String>) {
        let mut problems = Vec::new();
        let mut challenges = HashMap::from([(CHECK_TOKEN.to_owned(), config.settings.cluster.to_string())]);
        let mut certificates = HashMap::new();
        let mut routes = Vec::new();
        let mut targets: Vec<_> =
            config.services.into_iter().map(|service| (self.tasks_of(&service.name), service)).collect();
        if let Some(dashboard) = config.settings.dashboard {
            self.dashboard.replace(&[Ipv4Addr::LOCALHOST].into());
            // The ID and the name only appear in sticky cookies, logs and metrics.
            let id = ServiceId::from_u128(0);
            let name = "dashboard".to_owned();
            targets.push((Arc::clone(&self.dashboard), ServiceRoutes { id, name, routes: vec![dashboard.route] }));
        }
        for (tasks, mut service) in targets {
            let drain_timeout = drain_timeout(service.routes.iter().map(|served| &served.route)).map(Nanos::duration);
            for served in std::mem::take(&mut service.routes) {
                let mut route = self.activate(&service, &tasks, served, &config.own_targets, previous);
                route.timeouts.drain = drain_timeout.unwrap_or_default();
                if route.served.route.certificate.is_some() {
                    match self.certificates.parse(route.served.certificate_pem.expose()) {
                        Ok(own) => drop(certificates.entry(route.served.route.host.clone()).or_insert(own)),
                        Err(reason) => route.options = Err(format!("its certificate is invalid: {reason}")),
                    }
                }
                if let Err(reason) = &route.options {
                    problems.push(format!("route {} is disabled: {reason}", route.served.route.address()));
                }
                routes.push(route);
            }
        }
        for certificate in config.certificates {
            challenges.extend(certificate.challenge.map(|challenge| (challenge.token, challenge.key_authorization)));
            match (!certificate.pem.is_empty()).then(|| self.certificates.parse(certificate.pem.expose())) {
                Some(Ok(issued)) => drop(certificates.entry(certificate.host).or_insert(issued)),
                Some(Err(reason)) => {
                    problems.push(format!("the certificate of {} is invalid: {reason}", certificate.host))
                }
                None => {}
            }
        }
        self.certificates.forget_unused();
        self.services.values().for_each(|tasks| tasks.end_streams(&config.cut_off));
        let routing = Routing {
            routes: RouteTable::new(routes),
            trusted_proxies: config.settings.trusted_proxies,
            challenges,
            ticket_keys: TicketKeys::new(&config.settings.ticket_keys),
            error_pages: ErrorPages::new(config.settings.error_page),
            logs_queries: config.settings.logs_queries,
            lost: config.lost,
            is_withdrawn: config.is_withdrawn,
            certificates,
        };
        (routing, problems)
    }

    fn activate(
        &mut self,
        service: &ServiceRoutes,
        tasks: &Arc<TaskSet>,
        served: ServedRoute,
        own_targets: &BTreeMap<Ipv4Addr, Targets>,
        previous: &Routing,
    ) -> ActiveRoute {
        let host = &served.route.host;
        let path = &served.route.path;
        let old = previous.routes.of_host(host).find(|old| {
            old.service == service.name && old.served.route.host == *host && old.served.route.path == *path
        });
        let targets = old.map(|old| Arc::clone(&old.targets)).unwrap_or_default();
        targets.update(&served.route, own_targets);
        ActiveRoute {
            targets,
            service: service.name.clone(),
            service_id: service.id,
            tasks: Arc::clone(tasks),
            timeouts: RouteTimeouts::new(&served.route),
            counters: old.map(|old| Arc::clone(&old.counters)).unwrap_or_default(),
            options: match old.filter(|old| old.served == served) {
                Some(old) => old.options.clone(),
                None => self.parse_options(&served).map(Arc::new),
            },
            served,
        }
    }

    fn parse_options(&mut self, served: &ServedRoute) -> Result<RouteOptions, String> {
        let route = &served.route;
        let users = route.basic_auth.as_ref().map(|_| Users::parse(served.users.expose())).transpose();
        let auth_service = route.forward_auth.as_ref().map(|auth| self.auth_service(auth)).transpose();
        let invalid = |error: http::Error| with_causes(&error);
        let has_limits = route.rate_limit.is_some() || route.concurrency_limit.is_some();
        Ok(RouteOptions {
            limits: has_limits.then(|| ClientLimits::new(route.rate_limit, route.concurrency_limit)),
            users: users.map_err(|reason| format!("its list of users is invalid: {reason}"))?,
            auth_service: auth_service.map_err(invalid)?,
            request_headers: HeaderChanges::new(&route.request_headers).map_err(invalid)?,
            response_headers: HeaderChanges::new(&route.response_headers).map_err(invalid)?,
        })
    }

    fn auth_service(&mut self, auth: &ForwardAuth) -> Result<AuthService, http::Error> {
        Ok(AuthService {
            tasks: self.tasks_of(&auth.service),
            targets: RouteTargets::new(Target { port: auth.port, ..Target::default() }),
            uri: if auth.path.is_empty() { Uri::default() } else { auth.path.parse()? },
            headers: auth.headers.iter().map(HeaderName::try_from).collect::<Result<_, _>>()?,
        })
    }

    fn tasks_of(&mut self, service: &str) -> Arc<TaskSet> {
        Arc::clone(self.services.entry(service.to_owned()).or_default())
    }

    /// Replaces the tasks of all services.
    pub(crate) fn set_backends(&mut self, backends: &Backends) {
        for (service, addresses) in backends {
            self.tasks_of(service).replace(addresses);
        }
        self.services.retain(|service, tasks| {
            if !backends.contains_key(service) {
                tasks.clear();
            }
            // Routes and waiting requests must see the tasks that the service gets later.
            backends.contains_key(service) || Arc::strong_count(tasks) > 1
        });
    }

    pub(crate) fn close_idle_connections(&self) {
        self.services.values().chain([&self.dashboard]).for_each(|tasks| tasks.close_idle_connections());
    }
}
