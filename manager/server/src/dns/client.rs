//! Reads and changes records at a real provider, and asks the host's resolver.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skep_dns_provider::{Config, Error, Provider, RecordType, Zone};
use skep_manager_core::routes::dns::{DnsAction, DnsReply, DnsRequest};
use skep_model::dns::{DnsConnection, DnsControl, DnsProvider};
use skep_model::route::CHECK_TOKEN;
use skep_model::with_causes;

use super::Dns;

const CHECKED_HOSTS_MAX: usize = 5;
/// The first label of the CNAME target in `keep_parents`. The target has no records, so the wildcard matches it.
const WILDCARD_PROBE: &str = "skep-wildcard";
const WRITE_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a challenge to reach the zone's servers. The order then gets another turn.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that the credential for a DNS provider may change the zones of `hosts`, or without any, one of its zones. Returns
/// the zones that the provider lists, and those of `hosts`.
///
/// # Errors
///
/// Returns a message if the settings are invalid, or if the provider cannot be reached or refuses the credential.
pub async fn check(provider: &DnsProvider, hosts: &[&str]) -> Result<BTreeSet<String>, String> {
    let checked = async {
        let provider = Provider::new(config(provider))?;
        let mut names = BTreeSet::from_iter(provider.check().await?);

        // Some servers only verify a key for the names of their own zones.
        let mut used = BTreeSet::new();
        for host in hosts.iter().take(CHECKED_HOSTS_MAX) {
            if let Some(zone) = provider.zone_of(host).await?.filter(|zone| !used.contains(&zone.name)) {
                provider.check_write(&zone).await?;
                used.insert(zone.name);
            }
        }

        // A token can see more zones than it may change.
        let mut result = Ok(());
        for name in names.iter().take(CHECKED_HOSTS_MAX).filter(|_| used.is_empty()) {
            let Some(zone) = provider.zone_of(name).await? else { continue };
            result = provider.check_write(&zone).await;
            if result.is_ok() {
                break;
            }
        }
        names.append(&mut used);
        result.map(|()| names)
    };
    checked.await.map_err(|error| with_causes(&error))
}

fn config(provider: &DnsProvider) -> Config {
    match provider.clone() {
        DnsProvider::Rfc2136 { server, key_name, algorithm, secret } => {
            Config::Rfc2136 { server, key_name, algorithm, secret }
        }
        DnsProvider::Cloudflare { token } => Config::Cloudflare { token, endpoint: None },
        DnsProvider::Hetzner { token } => Config::Hetzner { token, endpoint: None },
        DnsProvider::Command { script } => Config::Script { script },
    }
}

/// The client of real providers.
#[derive(Default)]
pub(crate) struct DnsClient {
    /// The last provider that was used, with its open connections.
    open: Mutex<Option<(DnsProvider, Arc<Provider>)>>,
    /// Held while a challenge is added or removed. `example.com` and `*.example.com` have theirs under the same name.
    challenges: tokio::sync::Mutex<()>,
    /// The time at which a provider has last accepted a change, by the name of the zone.
    written_at: tokio::sync::Mutex<BTreeMap<String, Instant>>,
}

impl Dns for DnsClient {
    fn send<'a>(&'a self, DnsRequest { host, action }: &'a DnsRequest) -> BoxFuture<'a, Result<DnsReply, String>> {
        Box::pin(async move {
            let reply = match action {
                DnsAction::Resolve => {
                    return Ok(DnsReply { control: DnsControl::Unknown, addresses: resolve(host).await? });
                }
                DnsAction::Publish { connection, addresses, may_adopt, has_new_ttl } => {
                    self.publish(connection, host, addresses, *may_adopt, *has_new_ttl).await
                }
                DnsAction::Delete { connection, addresses } => {
                    self.delete(connection, host, addresses).await.map(|()| DnsReply::default())
                }
            };
            let mut reply = reply.map_err(|error| with_causes(&error))?;
            if reply.control != DnsControl::Managed
                && reply.addresses.is_empty()
                && !matches!(action, DnsAction::Delete { .. })
            {
                reply.addresses = resolve(host).await.unwrap_or_default();
            }
            Ok(reply)
        })
    }
}

impl DnsClient {
    /// Returns the zone of a host, or `None` if the provider has none.
    async fn open<'a>(&self, connection: &'a DnsConnection, host: &str) -> Result<Option<OpenZone<'a>>, Error> {
        let provider = {
            let mut open = self.open.lock();
            match open.as_ref().filter(|(settings, _)| *settings == connection.provider) {
                Some((_, provider)) => provider.clone(),
                None => {
                    let provider = Arc::new(Provider::new(config(&connection.provider))?);
                    open.insert((connection.provider.clone(), provider)).1.clone()
                }
            }
        };
        let zone = provider.zone_of(host).await?;
        Ok(zone.map(|zone| OpenZone { connection, provider, zone }))
    }

    async fn publish(
        &self,
        connection: &DnsConnection,
        host: &str,
        wanted: &BTreeSet<IpAddr>,
        may_adopt: bool,
        has_new_ttl: bool,
    ) -> Result<DnsReply, Error> {
        let unmanaged = |control| Ok(DnsReply { control, addresses: BTreeSet::new() });
        let Some(zone) = self.open(connection, host).await? else { return unmanaged(DnsControl::NoZone) };
        let found = zone.addresses(host).await?;
        let alias = if found.is_empty() { zone.get(host, RecordType::Cname).await?.pop_first() } else { None };
        let alias = alias.map(|target| target.trim_end_matches('.').to_lowercase());
        // Ignore a CNAME that `keep_parents` has created: the new records replace it.
        if let Some(target) = alias.clone().filter(|target| target.split('.').next() != Some(WILDCARD_PROBE)) {
            return unmanaged(DnsControl::Alias(target));
        }
        let markers = zone.get(&marker_name(host), RecordType::Txt).await?;
        let is_new = !markers.contains(&connection.marker());
        if is_new && !may_adopt && !(found.is_empty() && markers.is_empty()) {
            return Ok(DnsReply { control: DnsControl::Foreign, addresses: found });
        }
        if is_new
            && !may_adopt
            && let Some(addresses) = zone.foreign_wildcard_above(host).await?
        {
            return Ok(DnsReply { control: DnsControl::Foreign, addresses });
        }
        // The marker comes first, so that a leader that fails in between leaves no records that seem foreign.
        if is_new {
            zone.keep_parents(host).await?;
            zone.set(&marker_name(host), RecordType::Txt, [connection.marker()].into()).await?;
        }
        if wanted.is_empty() {
            return Ok(DnsReply { control: DnsControl::Managed, addresses: found });
        }
        if alias.is_some() {
            zone.set(host, RecordType::Cname, BTreeSet::new()).await?;
        }
        let mut sets = [RecordType::A, RecordType::Aaaa].map(|kind| (kind, texts(&found, kind), texts(wanted, kind)));
        // The set that is to be deleted comes last, so that the name always has an address.
        sets.sort_by_key(|(_, _, wanted)| wanted.is_empty());
        for (kind, found, wanted) in sets {
            if found != wanted || (is_new || has_new_ttl) && !wanted.is_empty() {
                zone.set(host, kind, wanted).await?;
                self.written_at.lock().await.insert(zone.zone.name.clone(), Instant::now());
            }
        }
        self.check_write(&zone).await?;
        Ok(DnsReply { control: DnsControl::Managed, addresses: wanted.clone() })
    }

    /// Tests a credential that has changed nothing for a day. Its next change may be the one after the loss of a node.
    async fn check_write(&self, zone: &OpenZone<'_>) -> Result<(), Error> {
        let is_due = |time: &Instant| time.elapsed() >= WRITE_CHECK_INTERVAL;
        if self.written_at.lock().await.get(&zone.zone.name).is_some_and(|time| !is_due(time)) {
            return Ok(());
        }
        // All names of the zone use the same record for this.
        let _only_writer = self.challenges.lock().await;
        if self.written_at.lock().await.get(&zone.zone.name).is_none_or(is_due) {
            zone.provider.check_write(&zone.zone).await?;
            self.written_at.lock().await.insert(zone.zone.name.clone(), Instant::now());
        }
        Ok(())
    }

    async fn delete(&self, connection: &DnsConnection, host: &str, own: &BTreeSet<IpAddr>) -> Result<(), Error> {
        let Some(zone) = self.open(connection, host).await? else { return Ok(()) };
        if zone.get(&marker_name(host), RecordType::Txt).await?.contains(&connection.marker()) {
            if zone.addresses(host).await?.is_subset(own) {
                zone.set(host, RecordType::A, BTreeSet::new()).await?;
                zone.set(host, RecordType::Aaaa, BTreeSet::new()).await?;
            }
            zone.set(&marker_name(host), RecordType::Txt, BTreeSet::new()).await?;
        }
        Ok(())
    }

    /// Adds the TXT record of a DNS-01 challenge. Returns whether the zone's servers have it.
    pub(crate) async fn add_challenge(
        &self,
        connection: &DnsConnection,
        host: &str,
        value: &str,
    ) -> Result<bool, String> {
        let added = self.edit_challenges(connection, host, |values| values.insert(value.to_owned())).await;
        let zone = added.map_err(|error| format!("cannot publish the challenge in DNS: {}", with_causes(&error)))?;
        let zone = zone.ok_or_else(|| format!("the DNS provider has no zone for {host}"))?;
        Ok(zone.provider.wait_until_served(&zone.zone, &challenge_name(host), value, PROPAGATION_TIMEOUT).await)
    }

    /// Removes the TXT record of a challenge. Logs errors: a record that stays does no harm.
    pub(crate) async fn remove_challenge(&self, connection: &DnsConnection, host: &str, value: &str) {
        if let Err(error) = self.edit_challenges(connection, host, |values| values.remove(value)).await {
            tracing::warn!(host, error = with_causes(&error), "cannot remove a challenge from DNS");
        }
    }

    /// Writes the challenges of a host if `edit` returns true. Those of other programs stay.
    async fn edit_challenges<'a>(
        &self,
        connection: &'a DnsConnection,
        host: &str,
        edit: impl FnOnce(&mut BTreeSet<String>) -> bool,
    ) -> Result<Option<OpenZone<'a>>, Error> {
        let Some(zone) = self.open(connection, host).await? else { return Ok(None) };
        let _only_writer = self.challenges.lock().await;
        let mut values = zone.get(&challenge_name(host), RecordType::Txt).await?;
        if edit(&mut values) {
            if !values.is_empty() {
                zone.keep_parents(&challenge_name(host)).await?;
            }
            zone.set(&challenge_name(host), RecordType::Txt, values).await?;
        }
        Ok(Some(zone))
    }
}

struct OpenZone<'a> {
    connection: &'a DnsConnection,
    provider: Arc<Provider>,
    zone: Zone,
}

impl OpenZone<'_> {
    async fn get(&self, name: &str, kind: RecordType) -> Result<BTreeSet<String>, Error> {
        self.provider.get(&self.zone, name, kind).await
    }

    async fn set(&self, name: &str, kind: RecordType, values: BTreeSet<String>) -> Result<(), Error> {
        self.provider.set(&self.zone, name, kind, &values, self.connection.ttl_seconds).await
    }

    /// Returns the addresses of somebody else's wildcard that answers for a host without records. They are empty for a CNAME.
    async fn foreign_wildcard_above(&self, host: &str) -> Result<Option<BTreeSet<IpAddr>>, Error> {
        let parents = host.match_indices('.').map(|(dot, _)| &host[dot + 1..]);
        for parent in parents.take_while(|parent| parent.len() >= self.zone.name.len()) {
            let wildcard = format!("*.{parent}");
            let addresses = self.addresses(&wildcard).await?;
            let alias = self.get(&wildcard, RecordType::Cname).await?;
            if !addresses.is_empty() || alias.iter().any(|target| target.split('.').next() != Some(WILDCARD_PROBE)) {
                let is_own =
                    self.get(&marker_name(&wildcard), RecordType::Txt).await?.contains(&self.connection.marker());
                return Ok((!is_own).then_some(addresses));
            }
        }
        Ok(None)
    }

    /// Keeps a wildcard answering for the parents of a name that is about to get records.
    ///
    /// With a record at `a.b.example.com`, the name `b.example.com` exists, so `*.example.com` matches neither it nor the names
    /// below it (RFC 4592, section 2.2.1). They get aliases for a name that the wildcard still matches.
    async fn keep_parents(&self, name: &str) -> Result<(), Error> {
        // Cloudflare's wildcards also match such names.
        if matches!(self.connection.provider, DnsProvider::Cloudflare { .. }) {
            return Ok(());
        }
        let mut hidden = Vec::new();
        let parents = name.match_indices('.').map(|(dot, _)| &name[dot + 1..]);
        for parent in parents.take_while(|parent| parent.len() >= self.zone.name.len()) {
            if self.has_target(&format!("*.{parent}")).await? {
                return self.add_aliases(&hidden, name, &format!("{WILDCARD_PROBE}.{parent}")).await;
            } else if self.has_target(parent).await? {
                break;
            }
            hidden.push(parent);
        }
        Ok(())
    }

    /// Points the `parents` of `name` and the names below them at `target`. They are ordered from the longest to the shortest.
    async fn add_aliases(&self, parents: &[&str], name: &str, target: &str) -> Result<(), Error> {
        // A parent that does not resolve exists already, with records of other types, or is hidden by other names.
        for parent in parents {
            if self.provider.resolves(&self.zone, parent).await == Some(false) {
                return Ok(());
            }
        }
        for alias in parents.iter().rev().flat_map(|parent| [(*parent).to_owned(), format!("*.{parent}")]) {
            if alias != name {
                self.set(&alias, RecordType::Cname, [target.to_owned()].into()).await?;
            }
        }
        Ok(())
    }

    async fn has_target(&self, name: &str) -> Result<bool, Error> {
        Ok(!self.addresses(name).await?.is_empty() || !self.get(name, RecordType::Cname).await?.is_empty())
    }

    async fn addresses(&self, name: &str) -> Result<BTreeSet<IpAddr>, Error> {
        let (v4, v6) = tokio::try_join!(self.get(name, RecordType::A), self.get(name, RecordType::Aaaa))?;
        Ok(v4.iter().chain(&v6).filter_map(|text| text.parse().ok()).collect())
    }
}

/// Returns the addresses that belong into the records of one type.
fn texts(addresses: &BTreeSet<IpAddr>, kind: RecordType) -> BTreeSet<String> {
    addresses.iter().filter(|address| address.is_ipv4() == (kind == RecordType::A)).map(ToString::to_string).collect()
}

/// Returns the name of the TXT record that says which cluster owns the addresses of a host.
fn marker_name(host: &str) -> String {
    host.strip_prefix("*.").map_or_else(|| format!("_skep.{host}"), |domain| format!("_skep-wildcard.{domain}"))
}

/// Returns the name at which a CA looks for the challenge of a host (RFC 8555, section 8.4).
fn challenge_name(host: &str) -> String {
    format!("_acme-challenge.{}", host.trim_prefix("*."))
}

/// Returns the addresses of a name. They are empty if it does not resolve.
async fn resolve(host: &str) -> Result<BTreeSet<IpAddr>, String> {
    let name = host.replacen('*', CHECK_TOKEN, 1);
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((name, 0))).await;
    let found = found.map_err(|_| "the resolver does not answer".to_owned())?;
    Ok(found.into_iter().flatten().map(|address| address.ip()).filter(|address| !address.is_loopback()).collect())
}
