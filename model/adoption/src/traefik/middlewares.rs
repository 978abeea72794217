//! Turns Traefik's middlewares into the settings of a route.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use regex::Regex;
use skep_model::SecretBytes;
use skep_model::route::{ForwardAuth, Route, RouteSecret, parse_users};
use skep_model::units::ByteSize;

use super::join_errors;
use super::settings::Settings;

/// The limit for chains in chains.
const DEPTH_MAX: usize = 8;
/// Two requests that show what a redirect does with a path.
const PROBES: [&str; 2] = ["/", "/some/path?key=value"];

/// The middlewares that labels and files define.
pub(super) struct Middlewares<'s> {
    application: String,
    /// The services that each host name stands for in Docker.
    services: &'s BTreeMap<String, BTreeSet<String>>,
    defined: BTreeMap<String, Settings>,
    /// The users of the routes with basic authentication, by the name of their secret.
    pub(super) secrets: BTreeMap<String, SecretBytes>,
}

impl<'s> Middlewares<'s> {
    pub(super) fn new<'a>(
        application: &str,
        labels: impl Iterator<Item = &'a Settings>,
        files: &Settings,
        services: &'s BTreeMap<String, BTreeSet<String>>,
    ) -> Self {
        let in_files = files.groups("http.middlewares").into_iter().map(|(name, settings)| (name + "@file", settings));
        let defined = labels.flat_map(|labels| labels.groups("http.middlewares")).chain(in_files).collect();
        Self { application: application.to_owned(), services, defined, secrets: BTreeMap::new() }
    }

    /// Returns the middlewares with these names, and those in their chains.
    fn resolve(&self, names: &[String], depth: usize) -> anyhow::Result<Vec<(String, Settings)>> {
        ensure!(depth <= DEPTH_MAX, "its chains are nested too deeply");
        let mut all = Vec::new();
        for full in names {
            let name = full.trim_end_matches("@docker").trim_end_matches("@swarm").to_lowercase();
            let settings = self.defined.get(&name).with_context(|| format!("cannot find the middleware {full}"))?;
            if settings.keys().all(|key| key.starts_with("chain.middlewares")) {
                // A name without a provider has that of its chain.
                let provider = if name.ends_with("@file") { "@file" } else { "" };
                let qualify = |inner: String| if inner.contains('@') { inner } else { inner + provider };
                let inner: Vec<String> = settings.list("chain.middlewares").into_iter().map(qualify).collect();
                all.extend(self.resolve(&inner, depth + 1)?);
            } else {
                all.push((name.replace('@', "-"), settings.clone()));
            }
        }
        Ok(all)
    }

    /// Applies middlewares to a route. `addresses` are all that its router matches. Returns `None` if the route only
    /// redirects to HTTPS, which the proxy does by itself.
    pub(super) fn apply(
        &mut self,
        mut route: Route,
        names: &[String],
        addresses: &[(String, String)],
    ) -> anyhow::Result<Option<Route>> {
        let mut errors = Vec::new();
        for (name, settings) in self.resolve(names, 0)? {
            let context = || format!("middleware {name}");
            if settings.get("redirectscheme.scheme") == Some("https") {
                if route.http_only {
                    return Ok(None);
                }
            } else if let Some(pattern) = settings.get("redirectregex.regex") {
                let replacement = settings.get("redirectregex.replacement").unwrap_or_default();
                if let Some(target) = redirect(pattern, replacement, &route, addresses).with_context(context)? {
                    let redirect =
                        Route { redirect: target, http_only: route.http_only, ..Route::at(&route.address()) };
                    join_errors(errors)?;
                    return Ok(Some(redirect).filter(|redirect| redirect.redirect != redirect.host));
                }
            } else {
                for (key, value) in settings.entries() {
                    errors.extend(self.set(&mut route, &name, &settings, key, value).with_context(context).err());
                }
            }
        }
        join_errors(errors)?;
        Ok(Some(route))
    }

    /// Returns the check for the URL of a service that moves, too.
    fn forward_auth(&self, url: &str, headers: Vec<String>) -> anyhow::Result<ForwardAuth> {
        let rest = url.strip_prefix("http://").context("its address must begin with http://")?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = authority.split_once(':').unwrap_or((authority, "80"));
        let service = match Vec::from_iter(self.services.get(&host.to_lowercase()).into_iter().flatten())[..] {
            [only] => only.clone(),
            [] => bail!("its address is not that of an adopted service"),
            _ => bail!("several services have the name {host}"),
        };
        let path = if path.starts_with('?') { format!("/{path}") } else { path.to_owned() };
        Ok(ForwardAuth { service, port: port.parse().context("invalid port")?, path, headers })
    }

    fn set(&mut self, route: &mut Route, name: &str, all: &Settings, key: &str, value: &str) -> anyhow::Result<()> {
        let mut respond =
            |header: &str, text: &str| drop(route.response_headers.insert(header.to_owned(), text.to_owned()));
        let is_on = value.eq_ignore_ascii_case("true");
        match key {
            "basicauth.users" => {
                let users = all.list(key).join("\n") + "\n";
                parse_users(users.as_bytes()).map_err(anyhow::Error::msg)?;
                let secret = format!("{}_{name}-users", self.application);
                ensure!(route.basic_auth.is_none(), "a route can only ask for one password");
                self.secrets.insert(secret.clone(), SecretBytes::new(users.into_bytes()));
                route.basic_auth = Some(RouteSecret { name: secret, id: None });
            }
            "forwardauth.address" => {
                ensure!(route.forward_auth.is_none(), "a route can only ask one service");
                route.forward_auth = Some(self.forward_auth(value, all.list("forwardauth.authresponseheaders"))?);
            }
            // The route passes a client's own `X-Forwarded-…` headers on only from a trusted proxy.
            "forwardauth.trustforwardheader" | "forwardauth.maxresponsebodysize" => {}
            _ if key.split('[').next() == Some("forwardauth.authresponseheaders") => {}
            "ipallowlist.sourcerange" | "ipwhitelist.sourcerange" => {
                ensure!(route.allow.is_empty() && !all.list(key).is_empty(), "a route can only have one allowlist");
                route.allow = all
                    .list(key)
                    .iter()
                    .map(|range| range.parse())
                    .collect::<Result<_, String>>()
                    .map_err(anyhow::Error::msg)?;
            }
            "stripprefix.prefixes" => {
                let is_own = |prefix: &String| prefix.trim_end_matches('/') == route.path;
                ensure!(all.list(key).iter().any(is_own), "a route can only remove its own path");
                route.strip_prefix = !route.path.is_empty();
            }
            "compress" => route.compress = is_on,
            "buffering.maxrequestbodybytes" => {
                route.max_body = Some(ByteSize(value.parse()?)).filter(|size| !size.is_zero())
            }
            "headers.stsseconds" => {
                let flag = |key, text| if all.get(key) == Some("true") { text } else { "" };
                let rest = [
                    flag("headers.stsincludesubdomains", "; includeSubDomains"),
                    flag("headers.stspreload", "; preload"),
                ];
                respond("strict-transport-security", &format!("max-age={value}{}", rest.concat()));
            }
            "headers.framedeny" if is_on => respond("x-frame-options", "DENY"),
            "headers.customframeoptionsvalue" => respond("x-frame-options", value),
            "headers.contenttypenosniff" if is_on => respond("x-content-type-options", "nosniff"),
            "headers.browserxssfilter" if is_on => respond("x-xss-protection", "1; mode=block"),
            "headers.referrerpolicy" => respond("referrer-policy", value),
            "headers.contentsecuritypolicy" => respond("content-security-policy", value),
            "basicauth.realm"
            | "basicauth.removeheader"
            | "stripprefix.forceslash"
            | "buffering.memrequestbodybytes"
            | "buffering.memresponsebodybytes"
            | "headers.stsincludesubdomains"
            | "headers.stspreload"
            | "headers.forcestsheader" => {}
            _ => match (
                key.strip_prefix("headers.customresponseheaders."),
                key.strip_prefix("headers.customrequestheaders."),
            ) {
                (Some(header), _) => respond(header, value),
                (_, Some(header)) => drop(route.request_headers.insert(header.to_owned(), value.to_owned())),
                (None, None) => bail!("{key} has no equivalent"),
            },
        }
        Ok(())
    }
}

/// Returns the value of [`Route::redirect`] that does what a regular expression does, or `None` if that is for another
/// of the router's hosts.
fn redirect(
    pattern: &str,
    replacement: &str,
    route: &Route,
    addresses: &[(String, String)],
) -> anyhow::Result<Option<String>> {
    let regex = Regex::new(pattern).context("invalid regular expression")?;
    let scheme = if route.http_only { "http" } else { "https" };
    let urls = PROBES.map(|probe| format!("{scheme}://{}{probe}", route.address()));
    if urls.iter().all(|url| !regex.is_match(url)) {
        let matches = |(host, path): &(String, String)| {
            ["http", "https"]
                .iter()
                .any(|it| regex.is_match(&format!("{it}://{host}{}{}", path.trim_end_matches('/'), PROBES[1])))
        };
        ensure!(addresses.iter().any(matches), "only a redirect of all paths can be translated");
        return Ok(None);
    }

    ensure!(urls.iter().all(|url| regex.is_match(url)), "only a redirect of all paths can be translated");
    let [first, second] = urls.map(|url| regex.replace_all(&url, replacement).into_owned());
    if first == second {
        return Ok(Some(first));
    }
    let rest = format!("{}{}", route.path, PROBES[1]);
    let host =
        second.split_once("://").and_then(|(_, url)| url.strip_suffix(&rest)).filter(|host| !host.contains(['/', ':']));
    Ok(Some(
        host.context("only a redirect that keeps the path, or that has a fixed target, can be translated")?.to_owned(),
    ))
}
