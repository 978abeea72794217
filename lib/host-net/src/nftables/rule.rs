//! The parts of rules: fields of packets, values, and expressions.

use std::net::IpAddr;

use super::Family;

/// The IP protocol number of TCP.
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
pub const ICMP: u8 = 1;
pub const ICMPV6: u8 = 58;
pub const SCTP: u8 = 132;

/// A field of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    InputDevice,
    OutputDevice,
    Source,
    Destination,
    SourceMac,
    /// The transport protocol.
    Protocol,
    SourcePort,
    DestinationPort,
}

/// The value of a field, or of a map element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// The name of an interface. In rules, `*` at the end matches any characters.
    Device(String),
    Mac([u8; 6]),
    Address(IpAddr),
    /// The first address and the prefix length of a subnet.
    Subnet(IpAddr, u8),
    Protocol(u8),
    Port(u16),
    Mark(u32),
    /// In verdict maps: a `goto` to this chain.
    Goto(String),
}

impl From<&str> for Value {
    fn from(device: &str) -> Self {
        Self::Device(device.to_owned())
    }
}

impl From<IpAddr> for Value {
    fn from(address: IpAddr) -> Self {
        Self::Address(address)
    }
}

/// The new destination of a connection. Without a port, the original port is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnatTarget {
    pub address: IpAddr,
    pub port: Option<u16>,
}

/// A condition or an action of a rule. A rule ends at the first condition that is false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expression {
    Is(Field, Value),
    IsNot(Field, Value),
    IsOneOf(Field, Vec<Value>),
    /// Matches if the named set contains the concatenated fields.
    In(Vec<Field>, &'static str),
    NotIn(Vec<Field>, &'static str),
    /// The destination is an address of this host.
    IsToThisHost,
    /// A reply to the packet would leave through another device than the one it has arrived on.
    IsFromWrongDevice,
    /// An ICMPv6 message that finds the MAC address of a neighbor.
    IsNeighborDiscovery,
    /// The first packet of a connection.
    IsNewConnection,
    /// Matches packets whose conntrack state is `established` or `related`.
    IsKnownConnection,
    IsUnknownConnection,
    /// A packet from the receiver of a connection to its initiator.
    IsReply,
    /// The destination of the connection has been translated.
    IsTranslated,
    IsNotTranslated,
    /// Matches the packets of one family, in a table for both.
    HasFamily(Family),
    HasConnectionMark,

    /// Limits the segment size of new TCP connections to the MTU of the route.
    ClampSegmentSize,
    /// Looks up the source MAC address in the named map, and uses the result as the connection's
    /// mark.
    SetConnectionMark(&'static str),
    /// Uses the last two bytes of the source MAC address as the conntrack zone of the connection's original direction.
    /// Only works before conntrack sees the packet, at a priority below -200.
    SetZoneBySourceMac,
    /// Sets the packet's mark to the connection's mark.
    RestoreMark,
    /// Changes a port (`SourcePort` or `DestinationPort`) in packets of a protocol.
    SetPort(u8, Field, u16),

    Accept,
    Drop,
    Return,
    Jump(&'static str),
    /// Looks up the fields in the named verdict map, and continues in the resulting chain, if any.
    GotoByMap(Vec<Field>, &'static str),
    /// Answers with an ICMP error.
    Reject,
    ResetTcpConnection,
    Masquerade,
    SourceNat(IpAddr),
    /// Looks up the source address in the named map, and translates it to the result.
    SourceNatByMap(&'static str),
    /// Distributes connections to the targets, in round-robin order. If the targets can change, use
    /// [`Chain::round_robin`](super::Chain::round_robin).
    DestinationNat(Vec<DnatTarget>),
}

/// The expressions of a rule, in order.
pub type Rule = Vec<Expression>;

impl Field {
    fn text(self, family: Family) -> String {
        let family = family.name();
        match self {
            Self::InputDevice => "iifname".into(),
            Self::OutputDevice => "oifname".into(),
            Self::Source => format!("{family} saddr"),
            Self::Destination => format!("{family} daddr"),
            Self::SourceMac => "ether saddr".into(),
            Self::Protocol => "meta l4proto".into(),
            Self::SourcePort => "th sport".into(),
            Self::DestinationPort => "th dport".into(),
        }
    }
}

fn join(fields: &[Field], family: Family) -> String {
    fields.iter().map(|field| field.text(family)).collect::<Vec<_>>().join(" . ")
}

impl std::fmt::Display for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Device(name) => write!(f, "\"{name}\""),
            Self::Mac([a, b, c, d, e, last]) => write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{last:02x}"),
            Self::Address(address) => address.fmt(f),
            Self::Subnet(address, prefix_len) => write!(f, "{address}/{prefix_len}"),
            Self::Protocol(TCP) => f.write_str("tcp"),
            Self::Protocol(UDP) => f.write_str("udp"),
            Self::Protocol(number) => number.fmt(f),
            Self::Port(port) => port.fmt(f),
            Self::Mark(mark) => mark.fmt(f),
            Self::Goto(chain) => write!(f, "goto {chain}"),
        }
    }
}

impl std::fmt::Display for DnatTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.port {
            Some(port) => write!(f, "{} . {port}", self.address),
            None => self.address.fmt(f),
        }
    }
}

impl Expression {
    /// Returns the expression in the syntax of `nft`.
    pub(super) fn text(&self, family: Family) -> String {
        let address = |field: Field| field.text(family);
        match self {
            Self::Is(field, value) => format!("{} {value}", field.text(family)),
            Self::IsNot(field, value) => format!("{} != {value}", field.text(family)),
            Self::IsOneOf(field, values) => format!("{} {{ {} }}", field.text(family), list(values)),
            Self::In(fields, set) => format!("{} @{set}", join(fields, family)),
            Self::NotIn(fields, set) => format!("{} != @{set}", join(fields, family)),
            Self::IsToThisHost => "fib daddr type local".into(),
            Self::IsFromWrongDevice => "fib saddr . iif oif 0".into(),
            Self::IsNeighborDiscovery => "icmpv6 type 135-136".into(),
            Self::IsNewConnection => "ct state new".into(),
            Self::IsKnownConnection => "ct state established,related".into(),
            Self::IsUnknownConnection => "ct state & (established | related) == 0".into(),
            Self::IsReply => "ct direction reply".into(),
            Self::IsTranslated => "ct status dnat".into(),
            Self::IsNotTranslated => "ct status ! dnat".into(),
            Self::HasFamily(Family::V4) => "meta nfproto ipv4".into(),
            Self::HasFamily(Family::V6) => "meta nfproto ipv6".into(),
            Self::HasConnectionMark => "ct mark != 0".into(),
            Self::ClampSegmentSize => "tcp flags syn tcp option maxseg size set rt mtu".into(),
            Self::SetConnectionMark(map) => format!("ct mark set ether saddr map @{map}"),
            Self::SetZoneBySourceMac => "ct original zone set @ll,80,16".into(),
            Self::RestoreMark => "meta mark set ct mark".into(),
            Self::SetPort(protocol, field, port) => {
                let side = if *field == Field::SourcePort { "sport" } else { "dport" };
                format!("{} {side} set {port}", Value::Protocol(*protocol))
            }
            Self::Accept => "accept".into(),
            Self::Drop => "drop".into(),
            Self::Return => "return".into(),
            Self::Jump(chain) => format!("jump {chain}"),
            Self::GotoByMap(fields, map) => format!("{} vmap @{map}", join(fields, family)),
            Self::Reject => "reject".into(),
            Self::ResetTcpConnection => "meta l4proto tcp reject with tcp reset".into(),
            Self::Masquerade => "masquerade".into(),
            Self::SourceNat(to) => format!("snat to {to}"),
            Self::SourceNatByMap(map) => format!("snat to {} map @{map}", address(Field::Source)),
            Self::DestinationNat(targets) => dnat_text(targets, family),
        }
    }
}

fn list(values: &[impl ToString]) -> String {
    values.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn dnat_text(targets: &[DnatTarget], family: Family) -> String {
    let has_ports = targets.iter().any(|target| target.port.is_some());
    let to = if has_ports { format!("dnat {} to", family.name()) } else { "dnat to".into() };
    match targets {
        [DnatTarget { address, port: Some(port) }] => format!("{to} {}", std::net::SocketAddr::new(*address, *port)),
        [only] => format!("{to} {only}"),
        many => {
            let elements: Vec<_> = many.iter().enumerate().map(|(at, target)| format!("{at} : {target}")).collect();
            format!("{to} numgen inc mod {} map {{ {} }}", many.len(), elements.join(", "))
        }
    }
}
