//! DNS for containers: resolves the names of services, containers and aliases in their networks.
//!
//! [`answer`] is a pure function: given a query and the zones of the container's networks, it
//! returns the reply, or that the query has to be forwarded. [`NameServers`] does the I/O for all
//! containers.
//!
//! This crate knows nothing about the cluster or the engine. Its callers provide the names of each
//! network.

#[cfg(test)]
mod fuzz;
mod server;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
pub use server::{ADDRESS, NameServerConfig, NameServers, upstream_answers};
use skep_encoding::{Decode, Encode};

/// Time to live of replies. It is short, because tasks are often replaced.
const TTL_SECS: u32 = 5;
/// Maximum length of a reply over UDP if the client does not accept more (RFC 1035 §4.2.1).
const UDP_LEN: u16 = 512;
const REVERSE_SUFFIX: &str = ".in-addr.arpa.";
const REVERSE_SUFFIX_V6: &str = ".ip6.arpa.";

/// The DNS names of one network, in lower case and without a trailing dot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Zone {
    /// Name of the network, or an empty string. Queries may use it as a suffix: `web.front` is
    /// `web` in the network `front`.
    pub network: String,
    pub names: BTreeMap<String, Vec<Ipv4Addr>>,
    pub reverse: BTreeMap<Ipv4Addr, String>,
    pub names_v6: BTreeMap<String, Vec<Ipv6Addr>>,
    pub reverse_v6: BTreeMap<Ipv6Addr, String>,
    /// The names that only the containers of one group resolve. For them, these hide the others.
    /// Reverse lookups never return them.
    pub private_names: BTreeMap<(Group, String), Addresses>,
    /// The group of each container that has one, by the container's address.
    pub groups: BTreeMap<Ipv4Addr, Group>,
}

/// The ID of a set of containers that share private names, such as the tasks of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Group(pub [u8; 16]);

/// The addresses of one name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Addresses {
    pub v4: Vec<Ipv4Addr>,
    pub v6: Vec<Ipv6Addr>,
}

impl Zone {
    /// Returns the addresses of a name, as the container with the addresses `client` sees them.
    #[must_use]
    pub fn find(&self, name: &str, client: &[Ipv4Addr]) -> Option<Addresses> {
        let group = client.iter().find_map(|address| self.groups.get(address));
        if let Some(private) = group.and_then(|&group| self.private_names.get(&(group, name.to_owned()))) {
            return Some(private.clone());
        }
        match (self.names.get(name), self.names_v6.get(name)) {
            (None, None) => None,
            (v4, v6) => Some(Addresses { v4: v4.cloned().unwrap_or_default(), v6: v6.cloned().unwrap_or_default() }),
        }
    }
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Reply(Vec<u8>),
    /// The name is in none of the container's zones, so the query must be forwarded upstream.
    Forward,
    /// The message is invalid, or not a query.
    Ignore,
}

/// The transport protocol of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Answers a query from the container that has the addresses `client` in the networks of `zones`. The
/// addresses in the reply are rotated by `rotation` positions (round-robin DNS).
#[must_use]
pub fn answer(request: &[u8], zones: &[&Zone], client: &[Ipv4Addr], transport: Transport, rotation: usize) -> Answer {
    let Some(message) = parse_query(request) else { return Answer::Ignore };
    let [query] = message.queries.as_slice() else { return Answer::Ignore };
    if message.metadata.op_code != OpCode::Query {
        // Never forward an update: the upstream server would see the host as its sender.
        return reply(&message, query, ResponseCode::NotImp, Vec::new(), transport);
    }
    if query.query_class() != DNSClass::IN {
        return Answer::Forward;
    }
    let name = query.name().to_ascii().to_lowercase();
    match look_up(&name, query, zones, client, rotation) {
        LookupResult::Records(records) => reply(&message, query, ResponseCode::NoError, records, transport),
        LookupResult::NoSuchName => reply(&message, query, ResponseCode::NXDomain, Vec::new(), transport),
        LookupResult::External => Answer::Forward,
    }
}

/// Returns a reply without records, for queries that cannot be forwarded or that no upstream server
/// has answered.
pub(crate) fn error_reply(request: &[u8], code: ResponseCode, transport: Transport) -> Answer {
    let Some(message) = parse_query(request) else { return Answer::Ignore };
    let Some(query) = message.queries.first() else { return Answer::Ignore };
    reply(&message, query, code, Vec::new(), transport)
}

/// Parses a query. Returns `None` for a reply, because two servers that answer each other's replies
/// would never stop.
fn parse_query(bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().filter(|message| message.metadata.message_type == MessageType::Query)
}

enum LookupResult {
    /// The name exists, but there may be no records of the requested type.
    Records(Vec<RData>),
    NoSuchName,
    External,
}

fn look_up(name: &str, query: &Query, zones: &[&Zone], client: &[Ipv4Addr], rotation: usize) -> LookupResult {
    let reversed = name.strip_suffix(REVERSE_SUFFIX).map(|reversed| {
        let address = reversed_address(reversed);
        address.and_then(|address| zones.iter().find_map(|zone| zone.reverse.get(&address)))
    });
    let reversed = reversed.or_else(|| {
        let address = reversed_address_v6(name.strip_suffix(REVERSE_SUFFIX_V6)?);
        Some(address.and_then(|address| zones.iter().find_map(|zone| zone.reverse_v6.get(&address))))
    });
    if let Some(found) = reversed {
        return match found.and_then(|name| Name::from_ascii(format!("{name}.")).ok()) {
            Some(name) if query.query_type() == RecordType::PTR => LookupResult::Records(vec![RData::PTR(PTR(name))]),
            Some(_) => LookupResult::Records(Vec::new()),
            None => LookupResult::External,
        };
    }
    let name_without_dot = name.trim_end_matches('.');
    let exact = zones.iter().find_map(|zone| zone.find(name_without_dot, client));
    let found = exact.or_else(|| {
        let within = |zone: &Zone| name_without_dot.strip_suffix(zone.network.as_str())?.strip_suffix('.');
        let mut named = zones.iter().filter(|zone| !zone.network.is_empty());
        named.find_map(|zone| zone.find(within(zone)?, client))
    });
    if let Some(Addresses { v4, v6 }) = found {
        let is_requested = |kind| [kind, RecordType::ANY].contains(&query.query_type());
        let v4 = if is_requested(RecordType::A) { rotated(v4, rotation) } else { Vec::new() };
        let v6 = if is_requested(RecordType::AAAA) { rotated(v6, rotation) } else { Vec::new() };
        let v6 = v6.into_iter().map(|address| RData::AAAA(AAAA(address)));
        return LookupResult::Records(v4.into_iter().map(|address| RData::A(A(address))).chain(v6).collect());
    }
    // Answer unknown single-label names with NXDOMAIN, since they do not exist in the public DNS.
    // Forward all other unknown names, even `tasks.NAME`, which may be a public domain.
    let is_single_label = !name_without_dot.contains('.');
    if is_single_label && !name_without_dot.is_empty() { LookupResult::NoSuchName } else { LookupResult::External }
}

fn rotated<A>(mut addresses: Vec<A>, rotation: usize) -> Vec<A> {
    if !addresses.is_empty() {
        let first = rotation % addresses.len();
        addresses.rotate_left(first);
    }
    addresses
}

/// Parses an IPv6 address whose digits are separated by dots, in reverse order.
fn reversed_address_v6(text: &str) -> Option<Ipv6Addr> {
    let digits: Vec<u32> = text.split('.').map(|digit| u32::from_str_radix(digit, 16).ok()).collect::<Option<_>>()?;
    let fits = digits.len() == 32 && digits.iter().all(|&digit| digit < 16);
    fits.then(|| Ipv6Addr::from(digits.iter().rev().fold(0, |address: u128, &digit| address << 4 | u128::from(digit))))
}

/// Parses a reversed IPv4 address: `4.3.2.1` is 1.2.3.4.
fn reversed_address(text: &str) -> Option<Ipv4Addr> {
    let [a, b, c, d] = text.parse::<Ipv4Addr>().ok()?.octets();
    Some(Ipv4Addr::new(d, c, b, a))
}

fn reply(request: &Message, query: &Query, code: ResponseCode, data: Vec<RData>, transport: Transport) -> Answer {
    let mut message = Message::response(request.metadata.id, OpCode::Query);
    message.metadata.recursion_desired = request.metadata.recursion_desired;
    message.metadata.recursion_available = true;
    message.metadata.response_code = code;
    message.add_query(query.clone());
    message.add_answers(data.into_iter().map(|data| Record::from_rdata(query.name().clone(), TTL_SECS, data)));
    let Ok(mut bytes) = message.to_vec() else { return Answer::Ignore };
    let limit = usize::from(request.max_payload().max(UDP_LEN));
    while transport == Transport::Udp && bytes.len() > limit && !message.answers.is_empty() {
        // Mark the reply as truncated, so that clients retry over TCP. Keep the answers that fit
        // for clients that do not retry, such as Alpine Linux before 3.18.
        message.metadata.truncation = true;
        let fitting = message.answers.len() * limit / bytes.len();
        message.answers.truncate(fitting.min(message.answers.len() - 1));
        match message.to_vec() {
            Ok(short) => bytes = short,
            Err(_) => return Answer::Ignore,
        }
    }
    Answer::Reply(bytes)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    pub(super) fn zone() -> Zone {
        let address = |last: u8| Ipv4Addr::new(10, 0, 1, last);
        Zone {
            network: "front.net".into(),
            names: [
                ("web".to_owned(), vec![address(2)]),
                ("tasks.web".to_owned(), vec![address(3), address(4)]),
                ("tasks.idle".to_owned(), Vec::new()),
                ("many".to_owned(), (1..200).map(address).collect()),
            ]
            .into(),
            reverse: [(address(3), "web.1.abc".to_owned())].into(),
            names_v6: [("web".to_owned(), vec!["fd00::2".parse().unwrap()])].into(),
            reverse_v6: [("fd00::2".parse().unwrap(), "web.1.abc".to_owned())].into(),
            ..Zone::default()
        }
    }

    fn resolve(name: &str, kind: RecordType, transport: Transport) -> Answer {
        let mut message = Message::query();
        message.metadata.id = 7;
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        answer(&message.to_vec().unwrap(), &[&Zone::default(), &zone()], &[], transport, 1)
    }

    #[track_caller]
    fn check(name: &str, kind: RecordType, want: &str) {
        let got = match resolve(name, kind, Transport::Udp) {
            Answer::Reply(bytes) => {
                let message = Message::from_vec(&bytes).unwrap();
                assert_eq!(message.metadata.id, 7);
                let data: Vec<_> = message.answers.iter().map(|record| record.data.to_string()).collect();
                format!("{:?} {}", message.metadata.response_code, data.join(" "))
            }
            Answer::Forward => "forward".to_owned(),
            Answer::Ignore => "ignore".to_owned(),
        };
        assert_eq!(got.trim(), want, "{name} {kind}");
    }

    #[test]
    fn updates_are_not_forwarded() {
        let mut message = Message::query();
        message.metadata.op_code = OpCode::Update;
        message.add_query(Query::query(Name::from_ascii("corp.example.").unwrap(), RecordType::SOA));
        assert_matches!(answer(&message.to_vec().unwrap(), &[], &[], Transport::Udp, 0), Answer::Reply(_));
    }

    #[test]
    fn own_names_are_answered_and_others_forwarded() {
        check("web.", RecordType::A, "NoError 10.0.1.2");
        check("WEB.", RecordType::A, "NoError 10.0.1.2");
        check("web.", RecordType::AAAA, "NoError fd00::2");
        check("tasks.web.", RecordType::AAAA, "NoError");
        let zeros = "0.".repeat(26);
        check(&format!("2.0.{zeros}0.0.d.f.ip6.arpa."), RecordType::PTR, "NoError web.1.abc.");
        check(&format!("3.0.{zeros}0.0.d.f.ip6.arpa."), RecordType::PTR, "forward");
        check("tasks.web.", RecordType::A, "NoError 10.0.1.4 10.0.1.3");
        check("nope.", RecordType::A, "NXDomain");
        check("example.com.", RecordType::A, "forward");
        check("3.1.0.10.in-addr.arpa.", RecordType::PTR, "NoError web.1.abc.");
        check("9.9.9.9.in-addr.arpa.", RecordType::PTR, "forward");
    }

    #[test]
    fn private_name_does_not_hide_other_networks_or_the_outside_from_strangers() {
        let address = |last| Ipv4Addr::new(10, 0, 1, last);
        let private =
            |name: &str| ((Group([1; 16]), name.to_owned()), Addresses { v4: vec![address(9)], v6: Vec::new() });
        let shared = Zone {
            private_names: [private("web"), private("example.com")].into(),
            groups: [(address(5), Group([1; 16])), (address(6), Group([2; 16]))].into(),
            ..Zone::default()
        };
        let resolve = |name: &str, client| {
            let query = Query::query(Name::from_ascii(name).unwrap(), RecordType::A);
            match look_up(name, &query, &[&shared, &zone()], &[address(client)], 0) {
                LookupResult::Records(records) => records[0].to_string(),
                LookupResult::NoSuchName => "unknown".to_owned(),
                LookupResult::External => "forward".to_owned(),
            }
        };
        assert_eq!([resolve("web.", 5), resolve("example.com.", 5)], ["10.0.1.9", "10.0.1.9"]);
        for stranger in [6, 7] {
            assert_eq!([resolve("web.", stranger), resolve("example.com.", stranger)], ["10.0.1.2", "forward"]);
        }
    }

    #[test]
    fn tasks_query_is_forwarded_unless_the_service_is_known() {
        check("tasks.org.", RecordType::A, "forward");
        check("tasks.idle.", RecordType::A, "NoError");
        check("tasks.idle.front.net.", RecordType::AAAA, "NoError");
    }

    #[test]
    fn long_replies_are_only_truncated_over_udp() {
        let message = |transport| match resolve("many.", RecordType::A, transport) {
            Answer::Reply(bytes) => Message::from_vec(&bytes).unwrap(),
            other => panic!("{other:?}"),
        };
        let udp = message(Transport::Udp);
        assert!(udp.metadata.truncation && udp.to_vec().unwrap().len() <= usize::from(UDP_LEN));
        assert!((25..35).contains(&udp.answers.len()), "{} answers", udp.answers.len());
        assert_eq!(message(Transport::Tcp).answers.len(), 199);
    }

    proptest! {
        #[test]
        fn invalid_messages_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            drop(answer(&bytes, &[&zone()], &[], Transport::Udp, 0));
        }
    }
}
