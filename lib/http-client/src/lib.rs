//! The settings that all HTTP clients of the daemon share.
//!
//! As in dockerd, the configured proxies become environment variables. That way, they also reach the helper processes and `git`.

use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Proxy, Url};

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The hosts that never use a proxy, which would connect to its own host instead of this one.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

/// Returns the builder for a client that uses the proxies of the environment and trusts the host's root certificates.
///
/// The client follows no redirect, because that could send credentials to another server. Building it reads hundreds of files.
pub fn builder() -> ClientBuilder {
    // This only fails if a provider is installed already.
    #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
    drop(rustls::crypto::ring::default_provider().install_default());
    reqwest::Client::builder()
        .user_agent(concat!("skep/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .redirect(Policy::none())
}

/// Returns the hosts of the proxies that a client from [`builder`] may connect to.
#[must_use]
pub fn proxy_hosts() -> Vec<String> {
    let names = ["http_proxy", "https_proxy", "all_proxy"].into_iter();
    let urls =
        names.flat_map(|name| [name.to_owned(), name.to_uppercase()]).filter_map(|name| std::env::var(name).ok());
    let host = |url: String| {
        let url = if url.contains("://") { url } else { format!("http://{url}") };
        Some(Url::parse(&url).ok()?.host_str()?.to_lowercase())
    };
    urls.filter_map(host).collect()
}

/// The HTTP proxies between this host and other servers, as URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxies {
    pub http: Option<String>,
    pub https: Option<String>,
    /// Hosts to connect to without a proxy, in the format of `NO_PROXY`.
    pub no_proxy: Option<String>,
}

impl Proxies {
    /// Returns an error if a URL is invalid. The error does not repeat the URL, which may have a password.
    pub fn validate(&self) -> Result<(), String> {
        for (name, url) in [("http-proxy", &self.http), ("https-proxy", &self.https)] {
            if url.as_ref().is_some_and(|url| !url.is_empty() && Proxy::all(url).is_err()) {
                return Err(format!("invalid {name}: expected a URL such as http://HOST:PORT"));
            }
        }
        Ok(())
    }

    /// Returns the environment variables for these proxies. `lookup` returns the present variables, which are the defaults.
    pub fn variables(&self, lookup: impl Fn(&str) -> Option<String>) -> Vec<(String, String)> {
        let value = |name: &str, configured: &Option<String>| {
            let found = configured.clone().or_else(|| lookup(&name.to_uppercase())).or_else(|| lookup(name));
            found.filter(|text| !text.is_empty())
        };
        let mut settings = Vec::new();
        for (name, configured) in [("http_proxy", &self.http), ("https_proxy", &self.https)] {
            settings.extend(value(name, configured).map(|url| (name, url)));
        }
        if !settings.is_empty() {
            let direct = match value("no_proxy", &self.no_proxy) {
                // Programs only accept `*` as the whole value, not as part of a list.
                Some(hosts) if hosts == "*" => hosts,
                Some(hosts) => format!("{LOOPBACK},{}", Vec::from_iter(hosts.split(',').map(portable_host)).join(",")),
                None => LOOPBACK.to_owned(),
            };
            settings.push(("no_proxy", direct));
        }

        // Programs disagree about the case.
        let both = |(name, value): (&str, String)| [(name.to_uppercase(), value.clone()), (name.to_owned(), value)];
        settings.into_iter().flat_map(both).collect()
    }
}

/// Converts the entries of `NO_PROXY` that only Go's programs understand: `*.DOMAIN`, and `HOST:PORT`, which loses its port.
fn portable_host(entry: &str) -> &str {
    let entry = entry.trim();
    let entry = entry.strip_prefix('*').filter(|domain| domain.starts_with('.')).unwrap_or(entry);
    match entry.rsplit_once(':') {
        Some((host, _port)) if !host.contains(':') || host.ends_with(']') => host.trim_matches(['[', ']']),
        Some(_) | None => entry,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn settings_replace_the_environment_and_spare_loopback_addresses() {
        assert_eq!(Proxies::default().variables(|_| None), []);
        let proxies = Proxies { https: Some("http://new:1".into()), ..Proxies::default() };
        let present = BTreeMap::from([
            ("https_proxy", "http://old:1"),
            ("NO_PROXY", "*.a.test, b.test:5000,fd00::1,[fd00::2]:80"),
        ]);
        let found = BTreeMap::from_iter(proxies.variables(|name| present.get(name).map(|&value| value.to_owned())));
        assert_eq!([&found["HTTPS_PROXY"], &found["https_proxy"]], ["http://new:1"; 2]);
        assert_eq!(found["no_proxy"], "localhost,127.0.0.0/8,::1,.a.test,b.test,fd00::1,fd00::2");
    }
}
