//! Decides the next step for each certificate. Also issues the certificates of private names, and
//! rotates the keys for TLS session tickets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use skep_model::certificate::{AcmeAccount, Attempt, Order, PrivateCa, TicketKey};
use skep_model::dns::{DnsControl, DnsProvider};
use skep_model::route::is_private_name;
use skep_model::{
    Certificate, CertificateId, ClusterId, Meta, Node, NodeId, NodeState, ObjectKey, RouteSettings, SecretBytes,
    Timestamp,
};
use skep_pki::{private_ca, server_certificate};
use skep_tables::{Tables, Transaction};

use super::acme::{AcmeError, Login, Request};
use super::schedule::{self, HOUR};
use crate::plan::wakeup::NextWakeup;
use crate::routes;

/// Maximum number of changes in one plan. The next plan makes the others.
const CHANGES_MAX: usize = 100;
/// Maximum time that the check of a name waits for the proxies to confirm its route.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a proxy that has not confirmed a challenge is reported. The order keeps waiting.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between plans while a confirmation is missing. Confirmations do not change the store.
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a successful check is repeated if no order has followed it.
const CHECK_LIFETIME: Duration = Duration::from_secs(600);
/// Delay before the next request for an order that the CA has not finished.
const ORDER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which an unfinished order is given up.
const ORDER_TIMEOUT: Duration = HOUR;

/// The work that is due, apart from the changes of the store.
#[derive(Debug, Default)]
pub struct Plan {
    /// The requests to send, starting with the name that has waited longest.
    pub requests: Vec<Request>,
    pub wakeup: NextWakeup,
}

/// Returns the changes and requests that are due. `applied` returns the revision that a node has
/// confirmed to this leader.
pub fn plan(tables: &Tables, applied: &dyn Fn(NodeId) -> u64, now: Timestamp) -> (Transaction, Plan) {
    let mut tx = Transaction::new(now);
    let hosts = wanted_hosts(tables);
    let serves_https = routes::served(tables).any(|route| !route.http_only);
    let has_work = serves_https || !tables.certificates.is_empty();
    let Some(cluster) = tables.cluster().filter(|_| has_work) else {
        return (tx, Plan::default());
    };
    let stored = tables.route_settings.iter().next();
    let before = stored.map(|stored| RouteSettings::clone(stored)).unwrap_or_default();
    let mut settings = before.clone();
    if settings.private_ca.is_none() && hosts.keys().any(|host| is_private_name(host)) {
        settings.private_ca = private_ca::generate(cluster.id, system_time(now)).ok();
    }
    let mut plan = Plan::default();
    if serves_https {
        plan.wakeup.request(rotate_ticket_keys(&mut settings.ticket_keys, now));
    }
    if settings != before {
        if stored.is_some() { tx.update(settings.clone()) } else { tx.create(settings.clone()) }
    }
    let slowest = slowest_proxy(tables, applied);
    let mut planner = Planner { tables, cluster: cluster.id, settings, slowest, now, plan };
    for host in hosts.keys().filter(|host| tables.certificates.by_name(host).is_none()).take(CHANGES_MAX) {
        tx.create(planner.new_certificate(host));
    }
    let mut certificates: Vec<_> = tables.certificates.iter().collect();
    certificates.sort_by_key(|certificate| certificate.meta.version);
    for stored in certificates {
        if tx.actions.len() >= CHANGES_MAX {
            break;
        }
        let Some(&routed_at) = hosts.get(stored.host.as_str()) else {
            if !planner.waits_until(Some(kept_until(stored))) {
                tx.delete(ObjectKey::Certificate(stored.id), stored.meta.version);
            }
            continue;
        };
        let mut next = Certificate::clone(stored);
        let request = planner.step(&mut next, routed_at);
        if next == **stored { planner.plan.requests.extend(request) } else { tx.update(next) }
    }
    (tx, planner.plan)
}

/// Replaces the current key if it is due, and returns the time of the next rotation. Older keys are
/// deleted, so that a later theft of the store does not reveal recorded TLS 1.2 sessions.
fn rotate_ticket_keys(keys: &mut Vec<TicketKey>, now: Timestamp) -> Timestamp {
    if let Some(due) = keys.first().and_then(|current| now.end_of_wait(current.created_at, TicketKey::LIFETIME)) {
        return due;
    }
    keys.truncate(1);
    keys.insert(0, TicketKey { secret: SecretBytes::new(rand::random::<[u8; 32]>().to_vec()), created_at: now });
    now.plus(TicketKey::LIFETIME)
}

/// Returns the names for which the cluster obtains certificates, each with the time of the last change
/// of a route on it, or of that route's service.
pub(super) fn wanted_hosts(tables: &Tables) -> BTreeMap<&str, Timestamp> {
    let of_services = routes::all(tables).map(|(service, route)| (route, service.meta.updated_at));
    let of_dashboard = routes::stored_dashboard(tables).map(|stored| (&stored.route, stored.set_at));
    let secure = of_services.chain(of_dashboard).filter(|(route, _)| !route.http_only);
    let mut hosts: BTreeMap<_, _> = secure.map(|(route, changed_at)| (route.host.as_str(), changed_at)).collect();
    for route in routes::served(tables).filter(|route| route.certificate.is_some()) {
        hosts.remove(route.host.as_str());
    }
    hosts
}

/// Returns the time until which the certificate of a name without a route is kept. Its back-off and its
/// order also stay, in case the route returns.
fn kept_until(certificate: &Certificate) -> Timestamp {
    let backoff = certificate.failure.as_ref().map_or(Duration::ZERO, |failure| failure.delay.duration());
    let expiry = certificate.issued.as_ref().map_or(Timestamp::NEVER, |issued| issued.not_after);
    let has_history =
        certificate.failure.is_some() || certificate.attempt.is_some() || !certificate.refusals.is_empty();
    if has_history { expiry.max(certificate.meta.updated_at.plus(backoff.max(HOUR))) } else { expiry }
}

/// Returns the ready node with a proxy that has confirmed the lowest revision, and that revision.
fn slowest_proxy<'a>(tables: &'a Tables, applied: &dyn Fn(NodeId) -> u64) -> Option<(&'a Node, u64)> {
    let proxies = routes::proxies(tables).filter_map(|proxy| {
        let node = tables.nodes.get(proxy.node).filter(|node| node.status.state == NodeState::Ready)?;
        // Revisions from before the node had a proxy contained no routes.
        let revision = applied(node.id);
        Some((&**node, if revision < proxy.meta.version { 0 } else { revision }))
    });
    proxies.min_by_key(|&(_, revision)| revision)
}

fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + time.since(Timestamp::NEVER)
}

struct Planner<'a> {
    tables: &'a Tables,
    cluster: ClusterId,
    settings: RouteSettings,
    slowest: Option<(&'a Node, u64)>,
    now: Timestamp,
    plan: Plan,
}

impl Planner<'_> {
    fn new_certificate(&self, host: &str) -> Certificate {
        let mut certificate = Certificate {
            id: CertificateId::random(),
            meta: Meta::default(),
            host: host.to_owned(),
            issued: None,
            challenge: None,
            directory: self.directory(host).to_owned(),
            attempt: None,
            failure: None,
            refusals: Vec::new(),
        };
        if is_private_name(host) {
            self.issue_privately(&mut certificate);
        }
        certificate
    }

    /// Returns the ACME directory for a name, or an empty string if the name is private.
    fn directory(&self, host: &str) -> &str {
        if is_private_name(host) { "" } else { self.settings.spec.acme.directory_url() }
    }

    fn account(&self) -> Option<&AcmeAccount> {
        let acme = &self.settings.spec.acme;
        let account = self.settings.accounts.iter().find(|account| account.directory == acme.directory_url());
        account.filter(|account| acme.eab_key_id.is_empty() || acme.eab_key_id == account.eab_key_id)
    }

    fn login(&self) -> Option<Login> {
        self.account().map(|account| Login { settings: self.settings.spec.acme.clone(), account: account.clone() })
    }

    /// Returns whether `time` is in the future, and requests a wakeup for it if so.
    fn waits_until(&mut self, time: Option<Timestamp>) -> bool {
        let time = time.filter(|&time| self.now < time);
        time.inspect(|&time| self.plan.wakeup.request(time)).is_some()
    }

    /// Returns whether all ready proxies have the certificate's route and its current challenge.
    fn is_confirmed(&self, certificate: &Certificate) -> bool {
        self.slowest.is_some_and(|(_, revision)| revision >= certificate.meta.spec_version)
    }

    /// Returns whether a missing confirmation is still awaited, and requests a wakeup if so.
    fn waits_for_confirmation(&mut self, since: Timestamp, timeout: Duration) -> bool {
        let end = self.now.end_of_wait(since, timeout);
        self.waits_until(end.map(|_| self.now.plus(CONFIRMATION_POLL_INTERVAL)))
    }

    /// Changes a certificate that a route needs, or returns the request that is due for it.
    fn step(&mut self, certificate: &mut Certificate, routed_at: Timestamp) -> Option<Request> {
        let directory = self.directory(&certificate.host);
        if certificate.directory != directory {
            directory.clone_into(&mut certificate.directory);
            schedule::end_attempt(certificate);
            certificate.failure = None;
            certificate.refusals = Vec::new();
        }
        // A drill must not use up the rate limits of the real cluster's names.
        if self.tables.is_drill() && !is_private_name(&certificate.host) {
            return None;
        }
        let current = certificate.issued.as_ref().filter(|issued| issued.directory == certificate.directory);
        if self.waits_until(current.map(|issued| issued.renew_at)) {
            schedule::end_attempt(certificate);
            certificate.failure = None;
            return self.ask_for_window(certificate);
        }
        // New settings or DNS records may have removed the cause of the failure.
        let name = self.tables.dns_names.by_name(&certificate.host).filter(|_| self.uses_dns(&certificate.host));
        if self.settings.meta.spec_version.max(name.map_or(0, |name| name.meta.version)) > certificate.meta.version {
            schedule::end_backoff(certificate);
        }
        if self.waits_until(schedule::blocked_until(certificate, self.now)) {
            return None;
        }
        match certificate.attempt.clone() {
            _ if is_private_name(&certificate.host) => self.issue_privately(certificate),
            Some(Attempt::Ordered(order)) => return self.complete(certificate, order),
            Some(Attempt::Checked(at)) if self.now.end_of_wait(at, CHECK_LIFETIME).is_some() => {
                return Some(self.order(certificate));
            }
            Some(Attempt::Checked(_)) => certificate.attempt = None,
            None if self.uses_dns(&certificate.host) => certificate.attempt = Some(Attempt::Checked(self.now)),
            None if self.awaits_dns(&certificate.host) && self.waits_for_confirmation(routed_at, ROUTE_TIMEOUT) => {}
            None if certificate.host.starts_with("*.") => {
                let reason =
                    "a wildcard can only be validated through DNS, and no provider has its zone: see 'skep dns ls'";
                schedule::fail(certificate, &AcmeError::Temporary(reason.to_owned()), self.now);
            }
            None if !self.is_confirmed(certificate) && self.waits_for_confirmation(routed_at, ROUTE_TIMEOUT) => {}
            None if self.settings.spec.acme.skip_check => certificate.attempt = Some(Attempt::Checked(self.now)),
            None => {
                let host = certificate.host.clone();
                let nodes = node_addresses(self.tables, |_| true);
                let down = node_addresses(self.tables, |node| node.status.state == NodeState::Down);
                return Some(Request::Check { host, cluster: self.cluster, nodes, down });
            }
        }
        None
    }

    /// Returns whether the CA should validate a name by DNS-01. A name that may work without the provider does not depend
    /// on it.
    fn uses_dns(&self, host: &str) -> bool {
        let Some(name) = self.tables.dns_names.by_name(host).filter(|_| self.settings.dns.is_some()) else {
            return false;
        };
        // Either kind of validation can fail for good: the CA may ask other name servers, or a CDN may block the challenge.
        // So they alternate after failures.
        let failure = self.tables.certificates.by_name(host).and_then(|certificate| certificate.failure.as_ref());
        let is_first_choice = failure.is_none_or(|failure| failure.count % 2 == 0);
        match name.control {
            DnsControl::Unknown | DnsControl::NoZone => false,
            DnsControl::Managed | DnsControl::Foreign | DnsControl::Alias(_) if host.starts_with("*.") => true,
            DnsControl::Managed => name.error.is_none() && is_first_choice,
            // At other providers, the challenge's record would hide a user's wildcard from the name.
            DnsControl::Foreign | DnsControl::Alias(_) => {
                let provider = self.settings.dns.as_ref().map(|dns| &dns.provider);
                matches!(provider, Some(DnsProvider::Cloudflare { .. })) && name.error.is_none() && !is_first_choice
            }
        }
    }

    /// Returns whether the provider has yet to say who controls a name.
    fn awaits_dns(&self, host: &str) -> bool {
        let name = self.tables.dns_names.by_name(host);
        self.settings.dns.is_some()
            && name.is_none_or(|name| name.control == DnsControl::Unknown && name.error.is_none())
    }

    fn ask_for_window(&mut self, certificate: &Certificate) -> Option<Request> {
        let issued = certificate.issued.as_ref()?;
        if self.waits_until(Some(issued.ask_at?)) {
            return None;
        }
        let login = self.login()?;
        let host = certificate.host.clone();
        Some(Request::RenewalWindow { login, host, chain_pem: issued.chain_pem.clone() })
    }

    fn order(&self, certificate: &Certificate) -> Request {
        let Some(login) = self.login().filter(|login| login.account.email == login.settings.email) else {
            return Request::Register { settings: self.settings.spec.acme.clone(), existing: self.account().cloned() };
        };
        let replaced = certificate.issued.as_ref();
        let replaced =
            replaced.filter(|issued| issued.directory == certificate.directory && self.now < issued.not_after);
        let replaces = replaced.map(|old| old.chain_pem.clone());
        Request::Order { login, host: certificate.host.clone(), replaces, uses_dns: self.uses_dns(&certificate.host) }
    }

    fn complete(&mut self, certificate: &mut Certificate, order: Order) -> Option<Request> {
        let dns = self.settings.dns.clone().filter(|_| order.dns_value.is_some()).map(Box::new);
        let can_go_on =
            |login: &Login| login.account.url == order.account && dns.is_some() == order.dns_value.is_some();
        let Some(login) = self.login().filter(can_go_on) else {
            schedule::end_attempt(certificate);
            return None;
        };
        let reason = if self.now.since(order.created_at) > ORDER_TIMEOUT {
            schedule::end_attempt(certificate);
            "the order was not completed within an hour".to_owned()
        } else if dns.is_some() || self.is_confirmed(certificate) {
            let waits = self.waits_until(self.now.end_of_wait(order.polled_at, ORDER_POLL_INTERVAL));
            return (!waits).then(|| Request::Complete { login, host: certificate.host.clone(), order, dns });
        } else if self.waits_for_confirmation(certificate.meta.updated_at, CHALLENGE_TIMEOUT) {
            return None;
        } else {
            match self.slowest {
                Some((node, _)) => format!("node {} has not confirmed the challenge", node.display_name()),
                None => "no node that serves routes is ready".to_owned(),
            }
        };
        schedule::fail(certificate, &AcmeError::Temporary(reason), self.now);
        None
    }

    fn issue_privately(&self, certificate: &mut Certificate) {
        let issue = |ca: &PrivateCa| {
            let issued = private_ca::issue(ca, &certificate.host, system_time(self.now));
            let (chain_pem, key_pem) = issued.map_err(|error| error.to_string())?;
            let validity = server_certificate::validity(chain_pem.as_bytes()).map_err(|error| error.to_string())?;
            Ok(schedule::issued(chain_pem, key_pem, validity, "", self.now))
        };
        match self.settings.private_ca.as_ref().ok_or_else(|| "it has no key".to_owned()).and_then(issue) {
            Ok(issued) => (certificate.issued, certificate.failure) = (Some(issued), None),
            Err(reason) => {
                let error = AcmeError::Temporary(format!("the cluster's CA cannot issue the certificate: {reason}"));
                schedule::fail(certificate, &error, self.now);
            }
        }
    }
}

fn node_addresses(tables: &Tables, is_selected: fn(&Node) -> bool) -> BTreeSet<IpAddr> {
    let nodes = tables.nodes.iter().filter(|node| is_selected(node));
    nodes.flat_map(|node| node.description.addresses.iter().copied().chain(node.status.addr.parse().ok())).collect()
}
