//! Translates Traefik's labels into routes, and reads its certificates.
//!
//! Invariant: a site is never easier to reach through its route than through Traefik. Whatever is not understood blocks
//! the adoption.

mod certificates;
mod middlewares;
mod rule;
mod settings;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
pub use certificates::certificates;
use skep_model::SecretBytes;
use skep_model::route::Route;

use self::middlewares::Middlewares;
use self::settings::Settings;
use crate::containers::requested_ports;
use crate::fleet::{Member, Workload};
use crate::plan::Plan;

/// The places in which Traefik looks for its static configuration.
const CONFIG_FILES: [&str; 6] = [
    "/etc/traefik/traefik.toml",
    "/etc/traefik/traefik.yaml",
    "/etc/traefik/traefik.yml",
    "/traefik.toml",
    "/traefik.yaml",
    "/traefik.yml",
];

/// A Traefik in Docker.
#[derive(Debug)]
pub struct Traefik<'a> {
    pub member: &'a Member<'a>,
    /// The static configuration.
    settings: Settings,
    /// The configuration in the files of the provider `file`.
    dynamic: Settings,
    /// The labels of each container and service that Traefik reads.
    providers: Vec<(&'a Member<'a>, Settings)>,
}

/// The translation of a router for one host, path and entry point.
#[derive(PartialEq)]
struct Translated {
    address: String,
    is_secure: bool,
    /// `None` if it only redirects to HTTPS.
    route: Option<Route>,
}

/// Returns whether a service asks Traefik for a route.
#[must_use]
pub fn has_labels(member: &Member<'_>) -> bool {
    let labels = member.labels();
    labels.keys().any(|key| key.starts_with("traefik."))
        && labels.get("traefik.enable").is_none_or(|value| value != "false")
}

fn is_traefik(member: &Member<'_>) -> bool {
    let of_service = member.service.map(|(service, _)| &service.spec.task_template.container.image);
    let image = of_service.or_else(|| member.first().map(|replica| &replica.container.config.image));
    let name = image.and_then(|image| image.split('@').next()?.rsplit('/').next()?.split(':').next());
    name == Some("traefik")
}

impl<'a> Traefik<'a> {
    /// Returns the one Traefik that runs, or else the one that is stopped.
    pub fn find(workloads: &'a [Workload<'a>]) -> anyhow::Result<Self> {
        let members = || workloads.iter().flat_map(|workload| &workload.members);
        let mut found: Vec<&Member<'_>> = members().filter(|member| is_traefik(member)).collect();
        if found.iter().any(|member| member.is_running()) {
            found.retain(|member| member.is_running());
        }
        let member = match found[..] {
            [only] => only,
            [] => bail!("--routes needs Traefik's settings, but no container or service has the image traefik"),
            _ => bail!(
                "Docker has several Traefiks, so Skep cannot know which one serves a site: write x-routes yourself"
            ),
        };

        let (args, env) = match (member.service, member.first()) {
            (Some((service, _)), _) => {
                (&service.spec.task_template.container.args, &service.spec.task_template.container.env)
            }
            (None, Some(replica)) => (&replica.container.args, &replica.container.config.env),
            (None, None) => bail!("Traefik has no container"),
        };
        let settings = Settings::of_command(args, env);
        let is_enabled = |labels: &Settings| {
            let is_opt_in = ["docker", "swarm"]
                .iter()
                .any(|it| settings.get(&format!("providers.{it}.exposedbydefault")) == Some("false"));
            labels.get("enable").map_or(!is_opt_in, |value| value.eq_ignore_ascii_case("true"))
        };
        let providers = members().map(|member| (member, Settings::of_labels(&member.labels())));
        Ok(Self {
            member,
            providers: providers.filter(|(_, labels)| is_enabled(labels)).collect(),
            settings,
            dynamic: Settings::default(),
        })
    }

    /// Returns the paths in Traefik's container that may have its static configuration. The first one that exists counts.
    #[must_use]
    pub fn config_files(&self) -> Vec<String> {
        self.settings.get("configfile").into_iter().chain(CONFIG_FILES).map(str::to_owned).collect()
    }

    /// Uses the file at `path`. As in Traefik, it replaces the arguments and the variables.
    pub fn set_config(&mut self, path: &str, content: &[u8]) -> anyhow::Result<()> {
        self.settings = Settings::of_file(path, content).with_context(|| format!("cannot read Traefik's {path}"))?;
        if ["docker", "swarm"]
            .iter()
            .any(|it| self.settings.get(&format!("providers.{it}.exposedbydefault")) == Some("false"))
        {
            self.providers.retain(|(_, labels)| labels.get("enable").is_some());
        }
        Ok(())
    }

    /// Returns the file or directory with further routers and middlewares, in Traefik's container.
    #[must_use]
    pub fn dynamic_path(&self) -> Option<String> {
        let path =
            self.settings.get("providers.file.directory").or_else(|| self.settings.get("providers.file.filename"))?;
        Some(std::path::Path::new("/").join(path).display().to_string())
    }

    /// Adds one of the files at [`dynamic_path`](Self::dynamic_path).
    pub fn add_dynamic(&mut self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        if [".toml", ".yaml", ".yml"].iter().any(|extension| name.ends_with(extension)) {
            self.dynamic
                .extend(Settings::of_file(name, content).with_context(|| format!("cannot read Traefik's {name}"))?);
        }
        Ok(())
    }

    /// Returns the paths of `acme.json` in Traefik's container.
    #[must_use]
    pub fn certificate_files(&self) -> BTreeSet<String> {
        let resolvers = self.settings.groups("certificatesresolvers").into_values();
        let paths = resolvers.map(|resolver| resolver.get("acme.storage").unwrap_or("acme.json").to_owned());
        paths.map(|path| std::path::Path::new("/").join(path).display().to_string()).collect()
    }

    /// Gives the services of a plan their routes. Returns the secrets that these need, by name.
    pub fn translate(&self, plan: &mut Plan<'_>) -> BTreeMap<String, SecretBytes> {
        let mut middlewares =
            Middlewares::new(&plan.application, self.providers.iter().map(|(_, labels)| labels), &self.dynamic);
        let mut elsewhere = BTreeSet::new();
        for (member, labels) in self.providers.iter().filter(|(member, _)| member.ids() != self.member.ids()) {
            let Some(service) = plan.services.iter_mut().find(|service| service.member.ids() == member.ids()) else {
                let rules = labels.groups("http.routers").into_values().filter(|_| member.is_running());
                let rules = rules.filter_map(|router| rule::parse(router.get("rule")?).ok());
                elsewhere.extend(rules.flatten().map(|(host, _)| host));
                continue;
            };
            match self.routes(member, labels, &mut middlewares) {
                Ok(routes) => service.spec.routes = routes,
                Err(error) => {
                    plan.remarks.block(format!("cannot translate Traefik's labels of {}: {error:#}", member.key))
                }
            }
        }

        let routes: Vec<&Route> = plan.services.iter().flat_map(|service| &service.spec.routes).collect();
        if routes.is_empty() && plan.remarks.blockers.is_empty() {
            plan.remarks.block("none of its services has a router of Traefik: leave out --routes".to_owned());
        }
        // A router of something else may be what protects a part of these sites.
        let hosts: BTreeSet<&String> = routes.iter().map(|route| &route.host).collect();
        let is_ours = |member: &Member<'_>| plan.services.iter().any(|service| service.member.ids() == member.ids());
        let of_others = self.providers.iter().filter(|(member, _)| !is_ours(member) && member.is_running());
        let of_others = of_others
            .flat_map(|(_, labels)| labels.groups("http.routers"))
            .filter(|(_, it)| it.get("service").is_some());
        for (name, router) in of_others.chain(self.dynamic.groups("http.routers")) {
            let text = router.get("rule").unwrap_or_default();
            let matched: Option<Vec<String>> =
                rule::parse(text).ok().map(|all| all.into_iter().map(|(host, _)| host).collect());
            let is_for_other_hosts = match &matched {
                Some(matched) => matched.iter().all(|host| !hosts.contains(host)),
                None => {
                    text.contains("Host(")
                        && !text.contains("||")
                        && hosts.iter().all(|host| !text.to_lowercase().contains(*host))
                }
            };
            let is_internal = router.get("service").is_some_and(|service| service.ends_with("@internal"));
            if !is_for_other_hosts && !is_internal {
                plan.remarks
                    .block(format!("Traefik's router {name} may apply to the same sites, and cannot be translated"));
            }
            elsewhere.extend(matched.into_iter().flatten());
        }
        let is_known = |name: &str| ["docker", "swarm", "file", "providersthrottleduration"].contains(&name);
        for name in self.settings.keys().filter_map(|key| key.strip_prefix("providers.")?.split('.').next()) {
            if !is_known(name) {
                plan.remarks.block(format!("Traefik also has the provider {name}, whose routers Skep cannot read"));
            }
        }
        if self.dynamic.keys().any(|key| key.starts_with("tls.options.default.clientauth")) {
            plan.remarks.block("Traefik asks for client certificates, which routes cannot do".to_owned());
        }
        if self.member.is_running() && !elsewhere.is_empty() {
            let sites = Vec::from_iter(elsewhere).join(", ");
            plan.remarks.warn(format!("stopping Traefik takes these sites offline until they have routes: {sites}"));
        }
        middlewares.secrets
    }

    fn routes(
        &self,
        member: &Member<'_>,
        labels: &Settings,
        middlewares: &mut Middlewares,
    ) -> anyhow::Result<Vec<Route>> {
        let is_known = |key: &str| {
            ["enable", "docker.", "swarm.", "constraint-label", "http."].iter().any(|it| key.starts_with(it))
        };
        if let Some(key) = labels.keys().find(|key| !is_known(key)) {
            bail!("traefik.{key} has no equivalent");
        }
        let mut found: BTreeMap<String, Vec<Translated>> = BTreeMap::new();
        let routers = labels.groups("http.routers");
        for (name, router) in &routers {
            let translated =
                self.router(member, labels, router, middlewares).with_context(|| format!("router {name}"))?;
            for one in translated {
                found.entry(one.address.clone()).or_default().push(one);
            }
        }
        let has_priority = routers.values().any(|router| router.get("priority").is_some());
        let mut routes = Vec::new();
        for (address, mut candidates) in found {
            if candidates.iter().any(|it| it.is_secure) {
                candidates.retain(|it| it.is_secure);
            }
            candidates.dedup();
            match &candidates[..] {
                [only] => routes.extend(only.route.clone()),
                _ => bail!("several routers match {address}"),
            }
        }
        let may_hide = |route: &Route| {
            route.is_restricted() && routes.iter().any(|it| it.host == route.host && !it.is_restricted())
        };
        ensure!(!has_priority || !routes.iter().any(may_hide), "a priority decides which requests are protected");
        Ok(routes)
    }

    fn router(
        &self,
        member: &Member<'_>,
        labels: &Settings,
        router: &Settings,
        middlewares: &mut Middlewares,
    ) -> anyhow::Result<Vec<Translated>> {
        let is_known = |key: &str| {
            ["rule", "entrypoints", "middlewares", "service", "priority", "tls", "tls.certresolver"].contains(&key)
                || key.starts_with("tls.domains")
                || key.starts_with("observability.")
        };
        if let Some(key) = router.keys().find(|key| !is_known(key)) {
            bail!("{key} has no equivalent");
        }
        let addresses = rule::parse(router.get("rule").context("it has no rule")?)?;
        let own_tls = router
            .get("tls")
            .map(|value| value != "false")
            .or_else(|| router.keys().any(|it| it.starts_with("tls.")).then_some(true));

        let mut translated = Vec::new();
        for entry_point in self.entry_points(router)? {
            if entry_point.keys().any(|key| key.starts_with("http.redirections.")) {
                continue;
            }
            ensure!(entry_point.get("http.tls.options").is_none(), "its entry point has TLS options");
            let is_secure = own_tls.unwrap_or_else(|| {
                entry_point.keys().any(|it| it.starts_with("http.tls")) && entry_point.get("http.tls") != Some("false")
            });
            let names = [entry_point.list("http.middlewares"), router.list("middlewares")].concat();
            for (host, path) in &addresses {
                let route = Route { http_only: !is_secure, ..Route::at(&format!("{host}{path}")) };
                let mut route = middlewares.apply(route, &names, &addresses)?;
                if let Some(route) = route.as_mut() {
                    // Without it, /admin.php would get the route for /.
                    route.plain_prefix = route.is_restricted() && !path.is_empty() && !path.ends_with('/');
                    if route.redirect.is_empty() {
                        set_backend(route, member, labels, router)?;
                    }
                    route.validate().map_err(anyhow::Error::msg)?;
                }
                translated.push(Translated {
                    address: format!("{host}{}", path.trim_end_matches('/')),
                    is_secure,
                    route,
                });
            }
        }
        Ok(translated)
    }

    /// Returns the entry points of a router. Fails if one of them is not public on port 80 or 443.
    fn entry_points(&self, router: &Settings) -> anyhow::Result<Vec<Settings>> {
        let mut all = self.settings.groups("entrypoints");
        let named = router.list("entrypoints");
        if named.is_empty() {
            ensure!(!all.is_empty(), "cannot find Traefik's entry points");
            let has_default = all.values().any(|it| it.get("asdefault") == Some("true"));
            all.retain(|_, it| !has_default || it.get("asdefault") == Some("true"));
            let public: Vec<Settings> = all.into_values().filter(|entry_point| self.is_public(entry_point)).collect();
            ensure!(!public.is_empty(), "Traefik has no public entry point on port 80 or 443");
            return Ok(public);
        }
        let find = |name: &String| {
            let entry_point =
                all.get(&name.to_lowercase()).with_context(|| format!("cannot find the entry point {name}"))?;
            ensure!(
                self.is_public(entry_point),
                "the entry point {name} is not public on port 80 or 443, but a route would be"
            );
            Ok(entry_point.clone())
        };
        named.iter().map(find).collect()
    }

    fn is_public(&self, entry_point: &Settings) -> bool {
        let address = entry_point.get("address").unwrap_or_default().trim_end_matches("/tcp");
        let Some(("" | "0.0.0.0" | "[::]", port)) = address.rsplit_once(':') else { return false };
        let ports = match self.member.service {
            Some((service, _)) => service.ports.clone(),
            None => self.member.first().map(requested_ports).unwrap_or_default(),
        };
        // A Traefik in the host's network, or a service that an adoption has stopped, publishes no ports.
        let has_own_ports = self.member.service.is_some() && !self.member.is_running()
            || self.member.first().is_some_and(|replica| replica.container.host_config.network_mode == "host");
        let mut published = ports.iter().filter(|it| it.target_port.to_string() == port && it.host_ip.is_none());
        published.any(|it| [80, 443].contains(&it.published_port)) || has_own_ports && ["80", "443"].contains(&port)
    }
}

/// Sets the port of a route, and the way in which the proxy talks to it.
fn set_backend(route: &mut Route, member: &Member<'_>, labels: &Settings, router: &Settings) -> anyhow::Result<()> {
    let mut services = labels.groups("http.services");
    let service = match router.get("service").map(|name| name.trim_end_matches("@docker").trim_end_matches("@swarm")) {
        Some(name) => services
            .remove(&name.to_lowercase())
            .with_context(|| format!("service {name} is not one of this container"))?,
        None if services.len() > 1 => bail!("it names none of several services"),
        None => services.into_values().next().unwrap_or_default(),
    };
    for (key, value) in service.entries() {
        match (key.trim_prefix("loadbalancer."), value) {
            ("server.port", port) => route.port = port.trim().parse().context("invalid port")?,
            ("server.scheme", "http" | "https") => route.container_https = value == "https",
            ("passhostheader", "true") | ("sticky.cookie" | "sticky", "false") => {}
            ("sticky.cookie.name", name) => name.clone_into(&mut route.sticky_cookie),
            (key, _) if key.starts_with("sticky") && route.sticky_cookie.is_empty() => {
                skep_compose::routes::DEFAULT_STICKY_COOKIE.clone_into(&mut route.sticky_cookie);
            }
            (key, _) if key.starts_with("sticky") || key.starts_with("healthcheck.") => {}
            _ => bail!("{key} has no equivalent"),
        }
    }
    if route.port == 0 {
        // Traefik takes the lowest exposed port.
        let exposed = member.first().into_iter().flat_map(|replica| replica.container.config.exposed_ports.keys());
        let lowest = exposed.filter_map(|key| key.strip_suffix("/tcp")?.parse().ok()).min();
        route.port = lowest.context("it has no loadbalancer.server.port, and its image exposes no port")?;
    }
    Ok(())
}
