//! Reads and changes the records of DNS zones. It never decides which records should exist.
//!
//! Names are in lower case and fully qualified, without a dot at the end: `example.com`, `*.example.com`.
//!
//! - `record` has zones, types and values.
//! - `rfc2136`, `cloudflare`, `hetzner` and `script` are the providers.
//! - `propagation` waits until name servers have a record.
//! - `tcp` and `rest` send DNS messages and HTTP requests, and `request_budget` limits their rate.

mod cloudflare;
mod error;
mod hetzner;
mod propagation;
mod record;
mod request_budget;
mod rest;
mod rfc2136;
mod script;
mod tcp;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_secret_bytes::SecretBytes;

use crate::cloudflare::Cloudflare;
pub use crate::error::Error;
use crate::hetzner::Hetzner;
pub use crate::record::{RecordType, Zone};
use crate::rfc2136::Rfc2136;
use crate::script::Script;

/// The time limit for one call of a [`Provider`], with all of its requests.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for a change at Hetzner, which includes waiting for a job in its queue.
const HETZNER_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the zone list is cached. Losing a node updates all names at once, and each needs its zone.
const ZONES_LIFETIME: Duration = Duration::from_secs(60);

/// A provider and its credentials. An `endpoint` replaces the URL of the provider's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Config {
    /// A name server that accepts dynamic updates with a TSIG key.
    Rfc2136 {
        /// The primary server, as `HOST[:PORT]`.
        server: String,
        key_name: String,
        /// One of `hmac-sha256`, `hmac-sha384` and `hmac-sha512`.
        algorithm: String,
        /// The key, as Base64 text.
        secret: SecretBytes,
    },
    Cloudflare {
        token: SecretBytes,
        endpoint: Option<String>,
    },
    Hetzner {
        token: SecretBytes,
        endpoint: Option<String>,
    },
    /// A script with the commands that `docs/reference/dns-providers.md` describes.
    Script {
        script: SecretBytes,
    },
}

/// A client for one DNS provider. Each call has a time limit, and none is retried.
#[derive(Debug)]
pub struct Provider {
    client: Client,
    /// The last list of zones, and its time.
    zones: Mutex<Option<(Vec<Zone>, Instant)>>,
}

#[derive(Debug)]
enum Client {
    Rfc2136(Rfc2136),
    Cloudflare(Cloudflare),
    Hetzner(Hetzner),
    Script(Script),
}

impl Provider {
    /// Validates the configuration, without any I/O.
    pub fn new(config: Config) -> Result<Self, Error> {
        let client = match config {
            Config::Rfc2136 { server, key_name, algorithm, secret } => {
                Client::Rfc2136(Rfc2136::new(&server, &key_name, &algorithm, &secret)?)
            }
            Config::Cloudflare { token, endpoint } => Client::Cloudflare(Cloudflare::new(&token, endpoint.as_deref())?),
            Config::Hetzner { token, endpoint } => Client::Hetzner(Hetzner::new(&token, endpoint.as_deref())?),
            Config::Script { script } => Client::Script(Script::new(script)?),
        };
        Ok(Self { client, zones: Mutex::default() })
    }

    /// Checks the credentials without changing anything, and returns the zones that they can see.
    ///
    /// RFC 2136 cannot list zones. Knot also only checks a key in requests for one of its zones, so a wrong key may
    /// pass this check and fail in [`Self::zone_of`].
    pub async fn check(&self) -> Result<Vec<String>, Error> {
        let names: BTreeSet<_> = self.zones().await?.into_iter().map(|zone| zone.name).collect();
        Ok(names.into_iter().collect())
    }

    /// Returns the most specific zone of this provider that contains `name`.
    pub async fn zone_of(&self, name: &str) -> Result<Option<Zone>, Error> {
        record::parse_name(name)?;
        if let Client::Rfc2136(client) = &self.client {
            return within(TIMEOUT, client.zone_of(name)).await;
        }
        let find = |zones: &[Zone]| {
            zones.iter().filter(|zone| zone.contains(name)).max_by_key(|zone| zone.name.len()).cloned()
        };
        let cached = || self.zones.lock();
        if let Some(zone) =
            cached().as_ref().filter(|(_, at)| at.elapsed() < ZONES_LIFETIME).and_then(|(zones, _)| find(zones))
        {
            return Ok(Some(zone));
        }
        let zones = self.zones().await?;
        Ok(find(&cached().insert((zones, Instant::now())).0))
    }

    /// Checks that the credentials may change a zone: creates a TXT record, and deletes it again.
    pub async fn check_write(&self, zone: &Zone) -> Result<(), Error> {
        let name = format!("_skep-check.{}", zone.name);
        self.set(zone, &name, RecordType::Txt, &["test".to_owned()].into(), 60).await?;
        self.set(zone, &name, RecordType::Txt, &BTreeSet::new(), 60).await
    }

    /// Returns the values at exactly this name: never those of a wildcard that matches it, or of a CNAME's target.
    /// Addresses are in their canonical form, and texts have no quotes.
    pub async fn get(&self, zone: &Zone, name: &str, kind: RecordType) -> Result<BTreeSet<String>, Error> {
        zone.validate_member(name)?;
        match &self.client {
            Client::Rfc2136(client) => within(TIMEOUT, client.get(zone, name, kind)).await,
            Client::Cloudflare(client) => within(TIMEOUT, client.get(zone, name, kind)).await,
            Client::Hetzner(client) => within(TIMEOUT, client.get(zone, name, kind)).await,
            Client::Script(client) => client.get(zone, name, kind).await,
        }
    }

    /// Makes `values` the only values of this name and type. No values delete the records. The name is never without
    /// a value in between. Cloudflare and Hetzner get a TTL of at least 60 s.
    ///
    /// After an error, a part of the change may have been made. It is safe to repeat the call.
    pub async fn set(
        &self,
        zone: &Zone,
        name: &str,
        kind: RecordType,
        values: &BTreeSet<String>,
        ttl_seconds: u32,
    ) -> Result<(), Error> {
        zone.validate_member(name)?;
        let values = &kind.validate(values)?;
        match &self.client {
            Client::Rfc2136(client) => within(TIMEOUT, client.set(zone, name, kind, values, ttl_seconds)).await,
            Client::Cloudflare(client) => within(TIMEOUT, client.set(zone, name, kind, values, ttl_seconds)).await,
            Client::Hetzner(client) => {
                within(HETZNER_CHANGE_TIMEOUT, client.set(zone, name, kind, values, ttl_seconds)).await
            }
            Client::Script(client) => client.set(zone, name, kind, values, ttl_seconds).await,
        }
    }

    /// Waits until the zone's name servers answer with this TXT value, and returns whether they did within `timeout`.
    /// For servers on the internet, it then waits another 30 s.
    ///
    /// Servers that cannot be found or reached are left out. If that leaves none, this waits for the whole `timeout`
    /// and returns false: the record has then had its time to spread.
    pub async fn wait_until_served(&self, zone: &Zone, name: &str, value: &str, timeout: Duration) -> bool {
        let Ok(rest) = tokio::time::timeout(timeout, propagation::wait(self.primary(), zone, name, value)).await else {
            return false;
        };
        tokio::time::sleep(rest).await;
        true
    }

    /// Returns whether the zone's name servers have an address or an alias for a name, also through a wildcard.
    /// Returns `None` if none of them answers.
    pub async fn resolves(&self, zone: &Zone, name: &str) -> Option<bool> {
        propagation::resolves(self.primary(), zone, name).await
    }

    const fn primary(&self) -> Option<&Rfc2136> {
        match &self.client {
            Client::Rfc2136(client) => Some(client),
            Client::Cloudflare(_) | Client::Hetzner(_) | Client::Script(_) => None,
        }
    }

    async fn zones(&self) -> Result<Vec<Zone>, Error> {
        match &self.client {
            Client::Rfc2136(client) => within(TIMEOUT, client.check()).await.map(|()| Vec::new()),
            Client::Cloudflare(client) => within(TIMEOUT, client.zones()).await,
            Client::Hetzner(client) => within(TIMEOUT, client.zones()).await,
            Client::Script(client) => client.zones().await,
        }
    }
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let result = tokio::time::timeout(limit, call).await;
    result.map_err(|_| Error::Failed(format!("the DNS provider did not answer within {limit:?}")))?
}
