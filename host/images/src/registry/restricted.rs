//! An HTTP client that only connects to the addresses that its rules allow.
//!
//! A registry chooses further servers through redirects and through its token server, and the owner of a name can change
//! its addresses at any time. The client therefore checks each single request, and the result of each lookup.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, ClientBuilder, IntoUrl, Method, Request, RequestBuilder, Response, Url};
use skep_ip::AddressRules;
use skep_ip::address_rules::ForbiddenAddress;

use super::error::RegistryError;
use crate::redirects;

pub(super) struct RestrictedClient {
    http: Client,
    guard: Guard,
}

impl RestrictedClient {
    pub(super) fn new(builder: ClientBuilder, rules: AddressRules) -> reqwest::Result<Self> {
        let guard = Guard { rules: Arc::new(rules), proxy_hosts: skep_http_client::proxy_hosts().into() };
        Ok(Self { http: builder.dns_resolver(guard.clone()).build()?, guard })
    }

    /// Starts a request. Send it with [`execute`](Self::execute), because its own `send` does not check the URL.
    pub(super) fn request(&self, method: Method, url: impl IntoUrl) -> RequestBuilder {
        self.http.request(method, url)
    }

    /// Sends a request, and follows its redirects.
    pub(super) async fn execute(&self, request: Request) -> Result<Response, RegistryError> {
        redirects::follow(request, |request| self.execute_once(request)).await
    }

    /// Sends a request, and follows no redirect.
    pub(super) async fn execute_once(&self, request: Request) -> Result<Response, RegistryError> {
        self.guard.check_url(request.url()).await?;
        Ok(self.http.execute(request).await?)
    }
}

/// The checks of a client. As its resolver, it checks the very addresses that the client connects to.
#[derive(Clone)]
struct Guard {
    rules: Arc<AddressRules>,
    /// The hosts of the proxies. An admin has chosen them, so they may have any address.
    proxy_hosts: Arc<[String]>,
}

impl Guard {
    /// Checks the hosts that the client does not pass to its resolver: an IP address, and a name that a proxy looks up.
    async fn check_url(&self, url: &Url) -> Result<(), ForbiddenAddress> {
        let host = url.host_str().unwrap_or_default();
        if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return self.rules.check(address);
        }
        if self.proxy_hosts.is_empty() || *self.rules == AddressRules::Any {
            return Ok(());
        }
        // Behind a proxy, this host may be unable to look up public names. Only the proxy can refuse those.
        self.check_all(&look_up(host).await.unwrap_or_default())
    }

    fn check_all(&self, addresses: &[SocketAddr]) -> Result<(), ForbiddenAddress> {
        addresses.iter().try_for_each(|address| self.rules.check(address.ip()))
    }
}

impl Resolve for Guard {
    fn resolve(&self, name: Name) -> Resolving {
        let guard = self.clone();
        Box::pin(async move {
            let addresses = look_up(name.as_str()).await?;
            if !guard.proxy_hosts.iter().any(|proxy| proxy.eq_ignore_ascii_case(name.as_str())) {
                guard.check_all(&addresses)?;
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

async fn look_up(name: &str) -> std::io::Result<Vec<SocketAddr>> {
    Ok(tokio::net::lookup_host((name, 0)).await?.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn proxy_may_have_a_private_address_but_is_no_way_to_one() {
        let rules = Arc::new(AddressRules::Internet { blocked: [].into(), allowed: Vec::new() });
        let direct = Guard { rules, proxy_hosts: Arc::default() };
        assert!(direct.resolve("localhost".parse().unwrap()).await.is_err());

        let proxied = Guard { proxy_hosts: ["localhost".to_owned()].into(), ..direct };
        assert!(proxied.resolve("localhost".parse().unwrap()).await.is_ok());
        assert!(proxied.check_url(&"http://localhost:5000".parse().unwrap()).await.is_err());
    }
}
