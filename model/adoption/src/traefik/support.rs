//! Checks that routes can do everything that Traefik's own settings ask for.

use skep_model::route::AddressRange;

use super::require_known;
use super::settings::Settings;

/// The sections of the static configuration that do not change how a site is served.
const OBSERVING: [&str; 8] = ["accesslog", "api", "configfile", "global", "log", "metrics", "ping", "tracing"];

/// The settings of the cluster that take the place of Traefik's.
#[derive(Clone, Debug, Default)]
pub struct ClusterSettings {
    pub trusted_proxies: Vec<AddressRange>,
    pub has_dns_provider: bool,
}

/// Returns the reasons why routes cannot replace a Traefik with this image and configuration.
pub(super) fn blockers(image: &str, settings: &Settings, dynamic: &Settings, cluster: &ClusterSettings) -> Vec<String> {
    let tag = image.split('@').next().unwrap_or_default().rsplit_once(':').map_or("", |(_, tag)| tag);
    if tag.trim_prefix("v").starts_with("1.") {
        return vec![
            "the labels of Traefik 1 cannot be translated: leave out --routes, and adopt Traefik too".to_owned(),
        ];
    }
    let mut blockers = Vec::new();
    if let Err(error) = require_known(settings.keys(), |key| is_understood(key, settings)) {
        blockers.push(format!("Traefik's settings: {error}"));
    }
    if let Err(error) = require_known(dynamic.keys(), is_understood_in_files) {
        blockers.push(format!("Traefik's files: {error}"));
    }

    let mut untrusted = Vec::new();
    for entry_point in settings.groups("entrypoints").values() {
        let ranges = ["forwardedheaders.trustedips", "proxyprotocol.trustedips"].map(|key| entry_point.list(key));
        untrusted.extend(ranges.into_iter().flatten().filter(|range| !is_trusted(range, cluster)));
    }
    if !untrusted.is_empty() {
        // The option replaces the list.
        untrusted.extend(cluster.trusted_proxies.iter().map(ToString::to_string));
        untrusted.sort();
        untrusted.dedup();
        let options = untrusted.join(" --trusted-proxy ");
        blockers.push(format!(
            "Traefik trusts other proxies, and Skep does not: run 'skep settings --trusted-proxy {options}'"
        ));
    }
    if !cluster.has_dns_provider && settings.keys().any(|key| key.contains(".acme.dnschallenge")) {
        blockers.push("Traefik renews certificates with a DNS challenge: first run 'skep dns connect'".to_owned());
    }
    blockers
}

fn is_trusted(range: &str, cluster: &ClusterSettings) -> bool {
    let Ok((address, prefix_len)) = range.parse::<AddressRange>().map(|range| range.subnet()) else { return false };
    cluster.trusted_proxies.iter().any(|trusted| trusted.contains(address) && trusted.subnet().1 <= prefix_len)
}

fn is_understood(key: &str, settings: &Settings) -> bool {
    let value = settings.get(key).unwrap_or_default();
    match Vec::from_iter(key.split('.').map(|part| part.split('[').next().unwrap_or_default()))[..] {
        // An empty file.
        [""] => true,
        [section, ..] if OBSERVING.contains(&section) => true,
        ["entrypoints", _, "address" | "asdefault" | "http3" | "observability" | "transport", ..]
        | ["entrypoints", _, "http", "middlewares" | "redirections" | "tls", ..]
        | ["entrypoints", _, "forwardedheaders" | "proxyprotocol", "trustedips"]
        | ["providers", "docker" | "swarm" | "providersthrottleduration"]
        | ["providers", "docker" | "swarm", "allowemptyservices" | "endpoint" | "exposedbydefault" | "httpclienttimeout"]
        | ["providers", "docker" | "swarm", "network" | "refreshseconds" | "swarmmode" | "swarmmoderefreshseconds" | "watch"]
        | ["providers", "file", "directory" | "filename" | "watch"]
        | ["certificatesresolvers", _, "acme", "email" | "keytype" | "storage"]
        | ["certificatesresolvers", _, "acme", "dnschallenge" | "httpchallenge" | "tlschallenge", ..]
        // Routes accept any certificate of a task.
        | ["serverstransport", "insecureskipverify"] => true,
        ["providers", "docker" | "swarm", "constraints"] => required_label(value).is_some(),
        ["certificatesresolvers", _, "acme", "caserver"] => value.starts_with("https://acme-v02.api.letsencrypt.org/"),
        _ => false,
    }
}

fn is_understood_in_files(key: &str) -> bool {
    matches!(
        Vec::from_iter(key.split('.'))[..],
        [""] | ["http"]
            | ["http", "middlewares" | "routers" | "services", ..]
            | ["tls", "options", _, "ciphersuites" | "curvepreferences" | "minversion" | "snistrict"]
    )
}

/// Returns the key and the value in a constraint such as ``Label(`a`, `b`)``. Returns `None` for any other constraint.
pub(super) fn required_label(constraint: &str) -> Option<(&str, &str)> {
    match Vec::from_iter(constraint.trim().split('`'))[..] {
        ["Label(", key, comma, value, ")"] if comma.trim() == "," => Some((key, value)),
        _ => None,
    }
}
