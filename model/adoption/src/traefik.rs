//! Translates Traefik's labels into routes, and reads its certificates.
//!
//! Invariant: a site is never easier to reach through its route than through Traefik. Whatever is not understood blocks
//! the adoption.

mod certificates;
mod middlewares;
mod rule;
mod settings;
mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
pub use certificates::certificates;
use skep_model::SecretBytes;
use skep_model::route::Route;
pub use support::ClusterSettings;

use self::middlewares::Middlewares;
use self::settings::Settings;
use crate::containers::requested_ports;
use crate::fleet::{Member, Replica, Workload, image_name};
use crate::plan::{Plan, PlannedService};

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
    /// Everything that Docker has.
    members: Vec<&'a Member<'a>>,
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

fn image_of<'a>(member: &Member<'a>) -> &'a str {
    let of_service = member.service.map(|(service, _)| &service.spec.task_template.container.image);
    of_service.or_else(|| member.first().map(|replica| &replica.container.config.image)).map_or("", String::as_str)
}

/// Returns an error that names all settings for which `is_known` is false.
fn require_known<'a>(keys: impl Iterator<Item = &'a str>, is_known: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    match Vec::from_iter(keys.filter(|key| !is_known(key)))[..] {
        [] => Ok(()),
        [only] => bail!("{only} has no equivalent"),
        ref several => bail!("{} have no equivalent", several.join(", ")),
    }
}

/// Returns one error with the texts of all `errors`, if there are any.
fn join_errors(errors: impl IntoIterator<Item = anyhow::Error>) -> anyhow::Result<()> {
    let mut texts = Vec::from_iter(errors.into_iter().map(|error| format!("{error:#}")));
    texts.dedup();
    ensure!(texts.is_empty(), "{}", texts.join("; "));
    Ok(())
}

impl<'a> Traefik<'a> {
    /// Returns the one Traefik that runs.
    pub fn find(workloads: &'a [Workload<'a>]) -> anyhow::Result<Self> {
        let members = Vec::from_iter(workloads.iter().flat_map(|workload| &workload.members));
        let found = members.iter().filter(|member| image_name(image_of(member)) == "traefik" && member.is_running());
        let member = match Vec::from_iter(found.copied())[..] {
            [only] => only,
            [] => bail!("--routes needs Traefik's settings, but Docker runs no container with the image traefik"),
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
        Ok(Self { member, settings: Settings::of_command(args, env), dynamic: Settings::default(), members })
    }

    /// Returns the labels of each container and service that Traefik reads.
    fn providers(&self) -> Vec<(&'a Member<'a>, Settings)> {
        let setting =
            |key: &str| ["docker", "swarm"].map(|provider| self.settings.get(&format!("providers.{provider}.{key}")));
        let is_opt_in = setting("exposedbydefault").contains(&Some("false"));
        let required = Vec::from_iter(setting("constraints").into_iter().flatten().filter_map(support::required_label));

        let mut providers = Vec::new();
        for &member in &self.members {
            let all = member.labels();
            let labels = Settings::of_labels(&all);
            let is_enabled = labels.get("enable").map_or(!is_opt_in, |value| value.eq_ignore_ascii_case("true"));
            if is_enabled && required.iter().all(|&(key, value)| all.get(key).is_some_and(|found| found == value)) {
                providers.push((member, labels));
            }
        }
        providers
    }

    /// Returns the paths in Traefik's container that may have its static configuration. The first one that exists counts.
    #[must_use]
    pub fn config_files(&self) -> Vec<String> {
        self.settings.get("configfile").into_iter().chain(CONFIG_FILES).map(str::to_owned).collect()
    }

    /// Returns the configs of a swarm that Traefik has at `path` or below it, by their paths. A copy from its container only has
    /// their empty mount points.
    pub fn mounted_configs(&self, path: &str) -> anyhow::Result<BTreeMap<String, SecretBytes>> {
        let Some(((service, _), swarm)) = self.member.service.zip(self.member.swarm()) else {
            return Ok(BTreeMap::new());
        };
        let container = &service.spec.task_template.container;
        if let Some(secret) =
            container.secrets.iter().find(|it| Path::new("/run/secrets").join(&it.file.name).starts_with(path))
        {
            bail!("cannot read Traefik's {path}, because it is the secret {}: leave out --routes", secret.secret_name);
        }
        let mut files = BTreeMap::new();
        for used in &container.configs {
            let target = Path::new("/").join(&used.file.name);
            if target.starts_with(path) {
                let config =
                    swarm.configs.iter().find(|config| config.name == used.config_name && config.templating.is_none());
                let config = config.with_context(|| format!("cannot read Traefik's config {}", used.config_name))?;
                files.insert(target.display().to_string(), config.data.clone());
            }
        }
        Ok(files)
    }

    /// Uses the file at `path`. As in Traefik, it replaces the arguments and the variables.
    pub fn set_config(&mut self, path: &str, content: &[u8]) -> anyhow::Result<()> {
        self.settings = Settings::of_file(path, content).with_context(|| format!("cannot read Traefik's {path}"))?;
        Ok(())
    }

    /// Returns the file or directory with further routers and middlewares, in Traefik's container.
    #[must_use]
    pub fn dynamic_path(&self) -> Option<String> {
        let path =
            self.settings.get("providers.file.directory").or_else(|| self.settings.get("providers.file.filename"))?;
        Some(Path::new("/").join(path).display().to_string())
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
        paths.map(|path| Path::new("/").join(path).display().to_string()).collect()
    }

    /// Gives the services of all plans their routes. Returns the secrets that the routes of each plan need, by name. Reasons
    /// against the whole switch go to the first plan.
    pub fn translate(&self, plans: &mut [Plan<'_>], cluster: &ClusterSettings) -> Vec<BTreeMap<String, SecretBytes>> {
        let providers = self.providers();
        let service_names = service_names(plans);
        let mut secrets = Vec::new();
        for plan in plans.iter_mut() {
            let labels = providers.iter().map(|(_, labels)| labels);
            let mut middlewares = Middlewares::new(&plan.application, labels, &self.dynamic, &service_names);
            for service in &mut plan.services {
                let member = service.member;
                let Some((_, labels)) = providers.iter().find(|(other, _)| other.ids() == member.ids()) else {
                    continue;
                };
                match self.routes(member, labels, &mut middlewares) {
                    Ok(routes) => service.spec.routes = routes,
                    Err(error) => {
                        plan.remarks.block(format!("cannot translate Traefik's labels of {}: {error:#}", member.key))
                    }
                }
            }
            secrets.push(middlewares.secrets);
        }

        let mut blockers = support::blockers(image_of(self.member), &self.settings, &self.dynamic, cluster);
        let services = || plans.iter().flat_map(|plan| &plan.services);
        if services().all(|service| service.spec.routes.is_empty())
            && plans.iter().all(|plan| plan.remarks.blockers.is_empty())
        {
            blockers.push("none of its services has a router of Traefik: leave out --routes".to_owned());
        }

        // Traefik stops, so each router that does not move takes a site offline, or the protection from a part of one.
        for (member, labels) in providers.iter().filter(|(member, _)| member.is_running()) {
            if services().any(|service| service.member.ids() == member.ids()) {
                continue;
            }
            let name = member.first().map_or("", |replica| replica.workload());
            if member.ids() == self.member.ids() {
                let routers = site_routers(labels).filter(|(_, router)| router.get("service").is_some());
                blockers
                    .extend(routers.map(|(router, _)| format!("Traefik's own router {router} cannot be translated")));
            } else if site_routers(labels).next().is_some()
                || ["tcp", "udp"].iter().any(|it| !labels.groups(it).is_empty())
            {
                blockers
                    .push(format!("Traefik also serves {name}, which would be offline: adopt it too, or use --all"));
            }
        }
        blockers.extend(
            site_routers(&self.dynamic)
                .map(|(name, _)| format!("router {name} in Traefik's files cannot be translated")),
        );
        if let Some(first) = plans.first_mut() {
            blockers.into_iter().for_each(|text| first.remarks.block(text));
        }
        secrets
    }

    fn routes(
        &self,
        member: &Member<'_>,
        labels: &Settings,
        middlewares: &mut Middlewares<'_>,
    ) -> anyhow::Result<Vec<Route>> {
        // Traefik ignores labels outside of its sections, such as `traefik.port` of version 1.
        let is_known = |key: &str| ["tcp.", "udp.", "tls."].iter().all(|section| !key.starts_with(section));
        let mut errors = Vec::from_iter(require_known(labels.keys(), is_known).err());
        let mut found: BTreeMap<String, Vec<Translated>> = BTreeMap::new();
        let routers = labels.groups("http.routers");
        for (name, router) in &routers {
            match self.router(member, labels, router, middlewares) {
                Ok(translated) => {
                    translated.into_iter().for_each(|one| found.entry(one.address.clone()).or_default().push(one))
                }
                Err(error) => errors.push(error.context(format!("router {name}"))),
            }
        }
        join_errors(errors)?;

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
        middlewares: &mut Middlewares<'_>,
    ) -> anyhow::Result<Vec<Translated>> {
        let is_known = |key: &str| {
            ["rule", "entrypoints", "middlewares", "service", "priority", "tls", "tls.certresolver"].contains(&key)
                || key.starts_with("tls.domains")
                || key.starts_with("observability.")
        };
        require_known(router.keys(), is_known)?;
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
                    // In Traefik, /admin also matches /admin.php.
                    route.plain_prefix = !path.is_empty() && !path.ends_with('/');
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
        // A Traefik in the host's network publishes no ports.
        let has_own_ports =
            self.member.first().is_some_and(|replica| replica.container.host_config.network_mode == "host");
        let mut published = ports.iter().filter(|it| it.target_port.to_string() == port && it.host_ip.is_none());
        published.any(|it| [80, 443].contains(&it.published_port)) || has_own_ports && ["80", "443"].contains(&port)
    }
}

/// Returns the HTTP routers by name, apart from those for Traefik's own dashboard and redirections.
fn site_routers(settings: &Settings) -> impl Iterator<Item = (String, Settings)> + use<> {
    let is_internal = |router: &Settings| router.get("service").is_some_and(|service| service.ends_with("@internal"));
    settings.groups("http.routers").into_iter().filter(move |(_, router)| !is_internal(router))
}

/// Returns the services that each host name stands for in Docker.
fn service_names(plans: &[Plan<'_>]) -> BTreeMap<String, BTreeSet<String>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for PlannedService { member, spec } in plans.iter().flat_map(|plan| &plan.services) {
        let mut names = vec![member.key.as_str()];
        names.extend(member.service.map(|(service, _)| service.spec.name.as_str()));
        names.extend(member.replicas.iter().map(Replica::name));
        names.extend(spec.task_template.networks.iter().flat_map(|network| &network.aliases).map(String::as_str));
        for name in names {
            all.entry(name.to_lowercase()).or_default().insert(spec.name.clone());
        }
    }
    all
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
    let mut unknown = Vec::new();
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
            _ => unknown.push(key),
        }
    }
    require_known(unknown.into_iter(), |_| false)?;
    if route.port == 0 {
        // Traefik takes the lowest exposed port.
        let exposed = member.first().into_iter().flat_map(|replica| replica.container.config.exposed_ports.keys());
        let lowest = exposed.filter_map(|key| key.strip_suffix("/tcp")?.parse().ok()).min();
        route.port = lowest.context("it has no loadbalancer.server.port, and its image exposes no port")?;
    }
    Ok(())
}
