//! Keeps the DNS records of routes pointing at the nodes whose proxy works.
//!
//! Without a provider, the leader only resolves the names, so that it can tell which nodes they depend on.
//!
//! Invariants: the cluster only changes records that have its marker, and never leaves a route without an address.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use skep_model::certificate::HookState;
use skep_model::dns::{DnsConnection, DnsControl, DnsProvider};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::route::Route;
use skep_model::{DnsName, Extensible, Node, NodeState, ObjectKey, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::wakeup::NextWakeup;
use crate::routes::{self, public_addresses};

/// Interval at which the leader looks whether somebody else has changed a name.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// With many names the interval grows, so that the checks stay well within the rate limits of providers.
const CHECK_TIME_PER_NAME: Duration = Duration::from_secs(20);
/// The interval for a name that a user is probably about to change: it has no address, or that of a node that is down.
const SHORT_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a failed request is repeated. It doubles with each failure, up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Maximum number of changes in one plan. The next plan makes the others.
const CHANGES_MAX: usize = 100;
/// Maximum number of characters that are stored of a provider's error.
const ERROR_LEN_MAX: usize = 500;
/// Maximum size of a script or a token, in bytes.
const CREDENTIAL_LEN_MAX: usize = 64 << 10;

/// A command about DNS.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum DnsCommand {
    /// Replaces the provider. Without a TTL, the default applies.
    Connect { provider: DnsProvider, ttl_seconds: Option<u32> },
    /// Forgets the provider. The records stay as they are.
    Disconnect,
    /// Lets the cluster replace the address records of a host, although it has not created them.
    Adopt { host: String },
}

/// The I/O that one name needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsRequest {
    pub host: String,
    pub action: DnsAction,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsAction {
    /// Asks the leader's resolver for the addresses.
    Resolve,
    /// Gives the name these addresses, unless its records belong to somebody else.
    Publish {
        connection: DnsConnection,
        /// If this is empty, the records stay as they are.
        addresses: BTreeSet<IpAddr>,
        may_adopt: bool,
        /// Whether to write the records even if they have the right addresses.
        has_new_ttl: bool,
    },
    /// Deletes the cluster's marker, and with it the records, unless somebody has given them other addresses than these.
    Delete { connection: DnsConnection, addresses: BTreeSet<IpAddr> },
}

/// The state of a name after a [`DnsRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsReply {
    pub control: DnsControl,
    pub addresses: BTreeSet<IpAddr>,
}

/// The requests that this leader has sent. A new leader repeats all of them, because its predecessor may have changed
/// records without storing that.
#[derive(Debug, Default)]
pub struct DnsPlanner {
    attempts: BTreeMap<String, Attempt>,
}

#[derive(Debug)]
struct Attempt {
    action: DnsAction,
    ended_at: Timestamp,
    /// The number of consecutive failures.
    failures: u32,
}

/// The work that is due, apart from the changes of the store.
#[derive(Debug, Default)]
pub struct DnsPlan {
    /// The requests that change addresses come first.
    pub requests: Vec<DnsRequest>,
    pub wakeup: NextWakeup,
}

impl DnsPlanner {
    pub fn plan(&mut self, tables: &Tables, now: Timestamp) -> (Transaction, DnsPlan) {
        let mut tx = Transaction::new(now);
        let mut plan = DnsPlan::default();
        let used = used_hosts(tables);
        // A drill must not take the visitors of the real cluster.
        let connection = routes::dns_connection(tables).filter(|_| !tables.is_drill());
        let wanted = connection.map(|_| wanted_addresses(tables, now, &mut plan.wakeup)).unwrap_or_default();

        let mut hosts = used.clone();
        for name in tables.dns_names.iter() {
            let unused_since = (!used.contains(name.host.as_str())).then(|| name.unused_since.unwrap_or(now));
            let is_kept = unused_since.is_none() || connection.is_some() && name.control == DnsControl::Managed;
            if !is_kept {
                tx.delete(ObjectKey::DnsName(name.id), name.meta.version);
            } else if unused_since != name.unused_since {
                tx.update(DnsName { unused_since, ..DnsName::clone(name) });
            } else {
                hosts.insert(&name.host);
            }
        }
        tx.actions.truncate(CHANGES_MAX);
        self.attempts.retain(|host, _| hosts.contains(host.as_str()));

        let down = addresses_of_down_nodes(tables);
        let mut due = Vec::new();
        for host in hosts {
            let name = tables.dns_names.by_name(host).map(AsRef::as_ref);
            let unused_since = name.and_then(|name| name.unused_since).filter(|_| !used.contains(host));
            let action = match connection.cloned() {
                None => DnsAction::Resolve,
                // The site may have moved elsewhere, so a name without a route no longer follows the nodes.
                Some(connection) if let Some(since) = unused_since => {
                    if !plan.wakeup.has_passed(since, DnsName::KEEP_PERIOD, now) {
                        continue;
                    }
                    DnsAction::Delete {
                        connection,
                        addresses: name.map(|name| name.addresses.clone()).unwrap_or_default(),
                    }
                }
                Some(connection) => DnsAction::Publish {
                    addresses: wanted.clone(),
                    may_adopt: name.is_some_and(|name| name.may_adopt),
                    has_new_ttl: name.is_some_and(|name| ![0, connection.ttl_seconds].contains(&name.ttl_seconds)),
                    connection,
                },
            };
            let may_change = name.is_none_or(|name| name.addresses.is_empty() || !name.addresses.is_disjoint(&down));
            if self.is_due(host, &action, may_change, now, &mut plan.wakeup) {
                let is_urgent =
                    name.is_some_and(|name| name.control == DnsControl::Managed && name.addresses != wanted);
                due.push((!is_urgent, DnsRequest { host: host.to_owned(), action }));
            }
        }
        due.sort_by_key(|(can_wait, _)| *can_wait);
        plan.requests = due.into_iter().map(|(_, request)| request).collect();
        (tx, plan)
    }

    fn is_due(
        &self,
        host: &str,
        action: &DnsAction,
        may_change: bool,
        now: Timestamp,
        wakeup: &mut NextWakeup,
    ) -> bool {
        let Some(last) = self.attempts.get(host).filter(|last| last.action == *action) else { return true };
        let delay = match last.failures {
            0 if may_change => SHORT_CHECK_INTERVAL,
            0 => CHECK_INTERVAL.max(CHECK_TIME_PER_NAME * u32::try_from(self.attempts.len()).unwrap_or(u32::MAX)),
            failures => RETRY_DELAY.saturating_mul(2_u32.saturating_pow(failures - 1)).min(RETRY_DELAY_MAX),
        };
        wakeup.has_passed(last.ended_at, delay, now)
    }

    /// Remembers that a request has ended. It has succeeded if its result was also stored.
    pub fn handle_end(&mut self, request: DnsRequest, has_succeeded: bool, now: Timestamp) {
        let before = self.attempts.get(&request.host).map_or(0, |last| last.failures);
        let failures = if has_succeeded { 0 } else { before.saturating_add(1) };
        self.attempts.insert(request.host, Attempt { action: request.action, ended_at: now, failures });
    }
}

/// Returns the hosts of all routes that are DNS names.
#[must_use]
pub fn used_hosts(tables: &Tables) -> BTreeSet<&str> {
    let is_local = |host: &str| host == "localhost" || host.ends_with(".localhost");
    let hosts = routes::served(tables).map(|route| route.host.as_str());
    hosts.filter(|host| host.parse::<IpAddr>().is_err() && !is_local(host)).collect()
}

/// Returns the addresses that managed names should have. It is empty if no node can serve visitors.
fn wanted_addresses(tables: &Tables, now: Timestamp, wakeup: &mut NextWakeup) -> BTreeSet<IpAddr> {
    // A floating address only replaces those of the nodes once it is known to work.
    let holder = tables.route_settings.iter().find_map(|settings| settings.floating_ip_holder.as_ref());
    let is_held = |address| holder.is_some_and(|holder| holder.address == address && holder.hook == HookState::Done);
    if let Some(floating) =
        routes::settings(tables).floating_ip.filter(|&address| is_held(address) || is_published(tables, address.into()))
    {
        return BTreeSet::from([floating.into()]);
    }
    let mut addresses = public_addresses::of_proxies(tables);
    let serving = public_addresses::serving_nodes(tables, now, wakeup);
    serving.into_iter().filter_map(|node| addresses.remove(&node.id)).flatten().collect()
}

/// Returns whether the cluster has put an address into the records of a route.
pub(crate) fn is_published(tables: &Tables, address: IpAddr) -> bool {
    let mut managed =
        tables.dns_names.iter().filter(|name| name.control == DnsControl::Managed && name.unused_since.is_none());
    managed.any(|name| name.addresses.contains(&address))
}

/// Returns whether resolvers may still answer with addresses that the cluster has replaced.
pub(crate) fn is_settling(tables: &Tables, now: Timestamp) -> bool {
    // The limit keeps a clock that was set back from prolonging this.
    let mut times_left = tables.dns_names.iter().map(|name| name.settled_at.since(now));
    times_left.any(|left| !left.is_zero() && left.as_secs() <= DnsConnection::TTL_MAX_SECONDS.into())
}

fn addresses_of_down_nodes(tables: &Tables) -> BTreeSet<IpAddr> {
    let nodes = routes::proxies(tables).filter_map(|proxy| tables.nodes.get(proxy.node));
    nodes.filter(|node| node.status.state != NodeState::Ready).flat_map(|node| public_addresses::all_of(node)).collect()
}

/// Returns the transaction that stores the result of a request.
#[must_use]
pub fn record(tables: &Tables, request: &DnsRequest, result: &Result<DnsReply, String>, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    let stored = tables.dns_names.by_name(&request.host);
    let before = stored.map_or_else(|| DnsName::new(&request.host), |stored| DnsName::clone(stored));
    let mut name = before.clone();
    match (&request.action, result) {
        (DnsAction::Delete { .. }, Ok(_)) => {
            stored.inspect(|stored| tx.delete(ObjectKey::DnsName(stored.id), stored.meta.version));
            return tx;
        }
        // A resolver that does not answer says nothing about the name.
        (DnsAction::Resolve, Err(_)) => {}
        (_, Err(error)) => name.error = Some(format!("{error:.ERROR_LEN_MAX$}")),
        (action, Ok(DnsReply { control, addresses })) => {
            if *addresses != name.addresses && !name.addresses.is_empty() {
                name.settled_at = name.settled_at.max(now.plus(Duration::from_secs(name.ttl_seconds.into())));
            }
            let is_managed = *control == DnsControl::Managed;
            name.ttl_seconds = match action {
                DnsAction::Publish { connection, .. } if is_managed => connection.ttl_seconds,
                DnsAction::Publish { .. } | DnsAction::Resolve | DnsAction::Delete { .. } => 0,
            };
            name.may_adopt &= !is_managed;
            name.control = control.clone();
            name.addresses.clone_from(addresses);
            name.error = None;
        }
    }
    match stored {
        _ if name == before => {}
        Some(_) => tx.update(name),
        None => tx.create(name),
    }
    tx
}

pub(crate) fn execute(tables: &Tables, tx: &mut Transaction, command: DnsCommand) -> Result<Outcome, ControlError> {
    match command {
        DnsCommand::Connect { provider, ttl_seconds } => connect(tables, tx, provider, ttl_seconds)?,
        DnsCommand::Disconnect => {
            if let Some(route) = routes::served(tables).find(|route| route.needs_dns_challenge()) {
                return Err(ControlError::invalid(format!(
                    "the certificate of {} could not be renewed without DNS: remove that route first, or give it a \
                     certificate of your own",
                    route.host
                )));
            }
            routes::edit_settings(tables, tx, |settings| settings.dns = None);
        }
        DnsCommand::Adopt { host } => adopt(tables, tx, &Route::at(&host).host)?,
    }
    Ok(Outcome::Done)
}

fn connect(tables: &Tables, tx: &mut Transaction, provider: DnsProvider, ttl: Option<u32>) -> Result<(), ControlError> {
    let (DnsProvider::Rfc2136 { secret: credential, .. }
    | DnsProvider::Cloudflare { token: credential }
    | DnsProvider::Hetzner { token: credential }
    | DnsProvider::Command { script: credential }) = &provider;
    if credential.len() > CREDENTIAL_LEN_MAX {
        return Err(ControlError::invalid(format!("the file must have at most {} KiB", CREDENTIAL_LEN_MAX / 1024)));
    }
    let ttl_min = provider.ttl_min_seconds();
    let ttl_max = DnsConnection::TTL_MAX_SECONDS;
    let ttl_seconds = ttl.unwrap_or_else(|| DnsConnection::TTL_DEFAULT_SECONDS.max(ttl_min));
    if !(ttl_min..=ttl_max).contains(&ttl_seconds) {
        return Err(ControlError::invalid(format!(
            "invalid TTL of {ttl_seconds} s: with {}, it must be from {ttl_min} to {ttl_max} s",
            provider.describe()
        )));
    }
    let cluster = tables.cluster().ok_or_else(ControlError::no_leader)?;
    let owner = routes::dns_connection(tables).map_or(cluster.id, |connection| connection.owner);
    routes::edit_settings(tables, tx, |settings| settings.dns = Some(DnsConnection { provider, ttl_seconds, owner }));
    Ok(())
}

fn adopt(tables: &Tables, tx: &mut Transaction, host: &str) -> Result<(), ControlError> {
    if routes::dns_connection(tables).is_none() {
        return Err(ControlError::invalid("no DNS provider is connected: run 'skep dns connect' first"));
    }
    if !used_hosts(tables).contains(host) {
        let message = format!("no route has the host {host}: see 'skep dns ls'");
        return Err(ControlError::new(ControlErrorKind::NotFound, message));
    }
    let refusal = match tables.dns_names.by_name(host).map(|name| (name, &name.control)) {
        Some((_, DnsControl::Managed)) => return Ok(()),
        Some((name, DnsControl::Foreign)) => {
            tx.update(DnsName { may_adopt: true, ..DnsName::clone(name) });
            return Ok(());
        }
        Some((_, DnsControl::Alias(target))) => {
            format!("{host} is a CNAME, and follows {target}: adopt that name, or delete the CNAME at your provider")
        }
        Some((_, DnsControl::NoZone)) => format!("the DNS provider has no zone for {host}"),
        Some((_, DnsControl::Unknown)) | None => {
            format!("the provider has not answered for {host} yet: see 'skep dns ls'")
        }
    };
    Err(ControlError::invalid(refusal))
}

/// Returns the record of a host. For an alias of another route's host, returns the record of that.
pub(crate) fn effective<'a>(tables: &'a Tables, host: &str) -> Option<&'a DnsName> {
    let name = tables.dns_names.by_name(host)?;
    let DnsControl::Alias(target) = &name.control else { return Some(name) };
    Some(tables.dns_names.by_name(target).unwrap_or(name))
}

/// Returns the hosts of routes that lead to a node, each with its record.
pub(crate) fn leading_to<'a>(tables: &'a Tables, node: &Node) -> Vec<(&'a str, &'a DnsName)> {
    let addresses = public_addresses::all_of(node);
    let names = used_hosts(tables).into_iter().filter_map(|host| Some((host, effective(tables, host)?)));
    names.filter(|(_, name)| !name.addresses.is_disjoint(&addresses)).collect()
}

/// Returns what a user can do so that the cluster takes a node's address out of a name's records.
pub(crate) fn remedy(tables: &Tables, name: &DnsName) -> Remedy {
    let host = &name.host;
    match name.control {
        _ if routes::dns_connection(tables).is_none() => {
            Remedy::run("Let Skep change the records", "skep dns connect PROVIDER --token-file FILE")
                .or(Remedy::run("Point them at a floating address", "skep settings --floating-ip ADDRESS"))
        }
        DnsControl::Foreign => Remedy::run("Let Skep change the records", format!("skep dns manage {host}")),
        DnsControl::Alias(_) | DnsControl::NoZone => {
            Remedy::run("Make the name a CNAME for one of the hosts that Skep manages", "skep dns ls")
        }
        DnsControl::Managed | DnsControl::Unknown => Remedy::run("See the state of the records", "skep dns ls"),
    }
}

/// Returns one problem for each error of the provider.
pub(crate) fn problems(tables: &Tables) -> Vec<Problem> {
    let mut by_error: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let used = tables.dns_names.iter().filter(|name| name.unused_since.is_none());
    for name in used.filter(|_| routes::dns_connection(tables).is_some()) {
        name.error.iter().for_each(|error| _ = by_error.entry(error).or_default().insert(&name.host));
    }
    let problem = |(error, hosts): (&str, BTreeSet<&str>)| {
        let subject = ProblemSubject::Host((*hosts.first()?).to_owned());
        let hosts = skep_model::list::shortened(hosts.into_iter().map(str::to_owned)).join(", ");
        let problem = Problem::new(format!("cannot update the DNS records of {hosts}: {error}"));
        Some(problem.about(subject, ProblemKind::Dns, "DNS updates fail").with_remedy(Remedy::run(
            "If the credential is wrong, replace it",
            "skep dns connect PROVIDER --token-file FILE",
        )))
    };
    by_error.into_iter().filter_map(problem).collect()
}
