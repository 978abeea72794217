//! Encodes rules and elements of sets as netlink attributes. Constants have the names and values of
//! `linux/netfilter/nf_tables.h`.

use std::net::IpAddr;

use super::rule::{DnatTarget, Expression, Field, ICMPV6, TCP, UDP, Value};
use super::{Family, Set};
use crate::nfnetlink::{Batch, attribute, nested, number, text};

pub(super) const NFT_MSG_NEWSET: u16 = 9;
pub(super) const NFT_MSG_NEWSETELEM: u16 = 12;
pub(super) const NLM_F_CREATE: u16 = 0x400;
/// Attribute type of the items of all lists.
pub(super) const NFTA_LIST_ELEM: u16 = 1;
/// Flag of a set that has no name of its own and belongs to a single rule.
const NFT_SET_ANONYMOUS: u32 = 0x1;
const NFT_SET_CONSTANT: u32 = 0x2;
pub(super) const NFT_SET_INTERVAL: u32 = 0x4;
pub(super) const NFT_SET_MAP: u32 = 0x8;
pub(super) const NFT_SET_CONCAT: u32 = 0x80;
/// The netfilter verdict that drops a packet.
const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;
const NFT_JUMP: u32 = 3u32.wrapping_neg();
const NFT_GOTO: u32 = 4u32.wrapping_neg();
const NFT_RETURN: u32 = 5u32.wrapping_neg();
const NFT_REG_VERDICT: u32 = 0;
/// The first 16-byte nftables register. It overlaps the first four 4-byte registers.
const NFT_REG_1: u32 = 1;
const NFT_REG32_00: u32 = 8;
/// The equality operator of the nftables `cmp` expression.
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const LESS_OR_EQUAL: u32 = 3;
const GREATER_OR_EQUAL: u32 = 5;
/// The conntrack state bits `established` (2) and `related` (4).
const STATE_KNOWN: u32 = 2 | 4;
const STATE_NEW: u32 = 8;
const STATUS_DNAT: u32 = 1 << 5;
/// Maximum number of elements in one message.
const ELEMENTS_MAX: usize = 200;

/// The numbers that `nft` uses for data types. The number for a key with several fields is combined
/// from the types of these fields.
const TYPE_INTEGER: u32 = 4;
const TYPE_DEVICE: u32 = 41;
const TYPE_BITS: u32 = 6;
pub(super) const TYPE_MARK: u32 = 19;

/// Length of the name of an interface, in bytes.
const DEVICE_LEN: usize = 16;

impl Family {
    pub(super) const fn address_type(self) -> u32 {
        match self {
            Self::V4 => 7,
            Self::V6 => 8,
        }
    }

    pub(super) const fn address_len(self) -> u32 {
        match self {
            Self::V4 => 4,
            Self::V6 => 16,
        }
    }
}

impl Field {
    /// Returns the field's nftables data type and its length in bytes.
    const fn layout(self, family: Family) -> (u32, u32) {
        match self {
            Self::InputDevice | Self::OutputDevice => (TYPE_DEVICE, 16),
            Self::Source | Self::Destination => (family.address_type(), family.address_len()),
            Self::SourceMac => (9, 6),
            Self::Protocol => (12, 1),
            Self::SourcePort | Self::DestinationPort => (13, 2),
        }
    }

    /// Returns the expressions that load the field into a register.
    fn load(self, family: Family, register: u32) -> Vec<Vec<u8>> {
        const LINK: u32 = 0;
        const NETWORK: u32 = 1;
        const TRANSPORT: u32 = 2;
        let meta = |key| vec![expression("meta", &[number(2, key), number(1, register)])];
        let payload = |base, offset| {
            let (_, len) = self.layout(family);
            vec![expression("payload", &[number(1, register), number(2, base), number(3, offset), number(4, len)])]
        };
        match (self, family) {
            (Self::InputDevice, _) => meta(6),
            (Self::OutputDevice, _) => meta(7),
            (Self::Protocol, _) => meta(16),
            (Self::Source, Family::V4) => payload(NETWORK, 12),
            (Self::Destination, Family::V4) => payload(NETWORK, 16),
            (Self::Source, Family::V6) => payload(NETWORK, 8),
            (Self::Destination, Family::V6) => payload(NETWORK, 24),
            (Self::SourceMac, _) => {
                // Only Ethernet interfaces have MAC addresses.
                let kind = expression("meta", &[number(2, 8), number(1, register)]);
                [vec![kind, compare(register, EQUAL, &1u16.to_ne_bytes())], payload(LINK, 6)].concat()
            }
            (Self::SourcePort, _) => payload(TRANSPORT, 0),
            (Self::DestinationPort, _) => payload(TRANSPORT, 2),
        }
    }
}

/// Returns the type and the length in bytes of a key with several fields.
pub(super) fn key_layout(fields: &[Field], family: Family) -> (u32, u32) {
    match fields {
        [only] => only.layout(family),
        many => many
            .iter()
            .map(|field| field.layout(family))
            .fold((0, 0), |(types, total), (kind, len)| (types << TYPE_BITS | kind, total + len.next_multiple_of(4))),
    }
}

/// Returns the length of each field of a key.
pub(super) fn field_lens(fields: &[Field], family: Family) -> impl Iterator<Item = u32> {
    fields.iter().map(move |field| field.layout(family).1)
}

fn address_bytes(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Returns the netmask for `prefix_len`, with the same length as `address`.
fn mask(address: IpAddr, prefix_len: u8) -> Vec<u8> {
    let bits = |at: usize| usize::from(prefix_len).saturating_sub(at * 8).min(8);
    (0..address_bytes(address).len()).map(|at| !(0xff_u32 >> bits(at)).to_le_bytes()[0]).collect()
}

impl Value {
    /// Returns the value in the layout of nftables registers; for subnets, the first address.
    fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Device(name) => {
                let mut bytes = name.as_bytes().to_vec();
                bytes.resize(DEVICE_LEN, 0);
                bytes
            }
            Self::Mac(mac) => mac.to_vec(),
            Self::Address(address) | Self::Subnet(address, _) => address_bytes(*address),
            Self::Protocol(protocol) => vec![*protocol],
            Self::Port(port) => port.to_be_bytes().to_vec(),
            Self::Mark(mark) => mark.to_ne_bytes().to_vec(),
            Self::Goto(_) => Vec::new(),
        }
    }

    /// Encodes the last address of a subnet. Other values are encoded as by [`bytes`](Self::bytes).
    fn last_bytes(&self) -> Vec<u8> {
        match self {
            Self::Subnet(address, prefix_len) => {
                let host_bits = mask(*address, *prefix_len).into_iter().map(|bits| !bits);
                address_bytes(*address).into_iter().zip(host_bits).map(|(byte, host)| byte | host).collect()
            }
            other => other.bytes(),
        }
    }
}

/// An element of a set or map, in the layout of nftables registers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Element {
    pub(super) key: Vec<u8>,
    /// The last key of the element's range, in sets of subnets.
    pub(super) last: Option<Vec<u8>>,
    pub(super) value: Option<ElementValue>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ElementValue {
    Bytes(Vec<u8>),
    Goto(String),
}

impl Element {
    pub(super) fn new(set: &Set, key: &[Value], value: Option<&Value>) -> Self {
        let joined = |bytes: fn(&Value) -> Vec<u8>| match key {
            [only] => bytes(only),
            // In keys with several fields, each is padded to a multiple of 4 bytes.
            many => many.iter().flat_map(|part| padded(bytes(part))).collect(),
        };
        let value = value.map(|value| match value {
            Value::Goto(chain) => ElementValue::Goto(chain.clone()),
            other => ElementValue::Bytes(other.bytes()),
        });
        Self { key: joined(Value::bytes), last: set.has_subnets.then(|| joined(Value::last_bytes)), value }
    }

    /// Encodes the element as netlink attributes. In a set with a single key field, a subnet
    /// becomes two elements: its first address, and the first address after the subnet.
    fn encode(&self, has_many_fields: bool) -> Vec<Vec<u8>> {
        let key = |kind: u16, bytes: &[u8]| nested(kind, &[attribute(1, bytes)]);
        let mut parts = vec![key(1, &self.key)];
        parts.extend(self.value.as_ref().map(|value| match value {
            ElementValue::Bytes(bytes) => nested(2, &[attribute(1, bytes)]),
            ElementValue::Goto(chain) => nested(2, &[verdict(NFT_GOTO, Some(chain))]),
        }));
        let Some(last) = &self.last else { return vec![nested(NFTA_LIST_ELEM, &parts)] };
        if has_many_fields {
            parts.push(key(10, last));
            return vec![nested(NFTA_LIST_ELEM, &parts)];
        }
        let end = successor(last).map(|end| nested(NFTA_LIST_ELEM, &[key(1, &end), number(3, 1)]));
        std::iter::once(nested(NFTA_LIST_ELEM, &parts)).chain(end).collect()
    }
}

/// Adds 1 to a big-endian number. Returns `None` on overflow.
pub(super) fn successor(bytes: &[u8]) -> Option<Vec<u8>> {
    let at = bytes.iter().rposition(|&byte| byte != u8::MAX)?;
    let mut next = bytes.to_vec();
    next[at] += 1;
    next[at + 1..].fill(0);
    Some(next)
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Appends a change of a set to `batch`. The message type `message` determines whether `elements`
/// are added or removed.
pub(super) fn push_elements(
    batch: &mut Batch,
    message: u16,
    (family, table, set): (Family, &str, &str),
    has_many_fields: bool,
    elements: &[Element],
) {
    let flags = if message == NFT_MSG_NEWSETELEM { NLM_F_CREATE } else { 0 };
    for elements in elements.chunks(ELEMENTS_MAX) {
        let list: Vec<Vec<u8>> = elements.iter().flat_map(|element| element.encode(has_many_fields)).collect();
        batch.push(message, flags, family.number(), &[text(1, table), text(2, set), nested(3, &list)]);
    }
}

/// Returns the attribute with the byte orders of keys and values, which `nft list` needs: 1 for the
/// host's byte order, 2 for network byte order, and 0 for keys with several fields.
pub(super) fn byte_orders(key: u32, value: u32) -> Vec<u8> {
    attribute(13, &[&[0, 4][..], &key.to_ne_bytes(), &[1, 4], &value.to_ne_bytes(), &[6, 4], &[0; 4]].concat())
}

/// Creates a set that belongs to a single rule, and returns the attributes that refer to it.
fn push_anonymous_set(
    batch: &mut Batch,
    (family, table): (Family, &str),
    map: Option<(u32, u32)>,
    key: (u32, u32),
    elements: &[(Vec<u8>, Option<Vec<u8>>)],
) -> Vec<Vec<u8>> {
    let id = batch.next_id();
    // The kernel replaces `%d` with a number.
    let name = if map.is_some() { "__map%d" } else { "__set%d" };
    let flags = NFT_SET_ANONYMOUS | NFT_SET_CONSTANT | if map.is_some() { NFT_SET_MAP } else { 0 };
    let count = u32::try_from(elements.len()).unwrap_or(u32::MAX);
    let mut set = vec![text(1, table), text(2, name), number(3, flags), number(4, key.0), number(5, key.1)];
    set.extend(map.into_iter().flat_map(|(kind, len)| [number(6, kind), number(7, len)]));
    set.extend([number(10, id), nested(9, &[number(1, count)])]);
    let key_order = if matches!(key.0, TYPE_INTEGER | TYPE_DEVICE) { 1 } else { 2 };
    set.push(byte_orders(key_order, if map.is_some_and(|(kind, _)| kind >> TYPE_BITS == 0) { 2 } else { 0 }));
    batch.push(NFT_MSG_NEWSET, NLM_F_CREATE, family.number(), &set);
    for elements in elements.chunks(ELEMENTS_MAX) {
        let element = |(key, value): &(Vec<u8>, Option<Vec<u8>>)| {
            let value = value.as_ref().map(|value| nested(2, &[attribute(1, value)]));
            let parts: Vec<_> = std::iter::once(nested(1, &[attribute(1, key)])).chain(value).collect();
            nested(NFTA_LIST_ELEM, &parts)
        };
        let list: Vec<Vec<u8>> = elements.iter().map(element).collect();
        let list = [text(1, table), text(2, name), number(4, id), nested(3, &list)];
        batch.push(NFT_MSG_NEWSETELEM, NLM_F_CREATE, family.number(), &list);
    }
    vec![text(1, name), number(4, id)]
}

fn expression(name: &str, data: &[Vec<u8>]) -> Vec<u8> {
    nested(NFTA_LIST_ELEM, &[text(1, name), nested(2, data)])
}

fn compare(register: u32, operator: u32, value: &[u8]) -> Vec<u8> {
    expression("cmp", &[number(1, register), number(2, operator), nested(3, &[attribute(1, value)])])
}

/// Returns an expression that ANDs the first register with `mask`.
fn keep_bits(mask: &[u8]) -> Vec<u8> {
    let len = u32::try_from(mask.len()).unwrap_or(0);
    let value = |kind: u16, bytes: &[u8]| nested(kind, &[attribute(1, bytes)]);
    let registers = [number(1, NFT_REG_1), number(2, NFT_REG_1), number(3, len)];
    expression("bitwise", &[&registers[..], &[value(4, mask), value(5, &vec![0; mask.len()])]].concat())
}

fn load_immediate(register: u32, value: &[u8]) -> Vec<u8> {
    expression("immediate", &[number(1, register), nested(2, &[attribute(1, value)])])
}

fn verdict(code: u32, chain: Option<&str>) -> Vec<u8> {
    let parts: Vec<_> = std::iter::once(number(1, code)).chain(chain.map(|chain| text(2, chain))).collect();
    nested(2, &parts)
}

fn verdict_expression(code: u32, chain: Option<&str>) -> Vec<Vec<u8>> {
    vec![expression("immediate", &[number(1, NFT_REG_VERDICT), nested(2, &[verdict(code, chain)])])]
}

/// Loads fields into adjacent registers.
fn load_all(fields: &[Field], family: Family) -> Vec<Vec<u8>> {
    let mut register = NFT_REG32_00;
    let mut loads = Vec::new();
    for field in fields {
        loads.extend(field.load(family, register));
        register += field.layout(family).1.div_ceil(4);
    }
    loads
}

fn look_up(fields: &[Field], family: Family, set: &str, more: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let lookup = expression("lookup", &[&[text(1, set), number(2, NFT_REG32_00)], more].concat());
    [load_all(fields, family), vec![lookup]].concat()
}

/// Returns an expression that loads the conntrack property `key` (an `NFT_CT_*` value).
fn load_conntrack(key: u32) -> Vec<u8> {
    expression("ct", &[number(2, key), number(1, NFT_REG_1)])
}

/// Returns expressions that test the conntrack property `key` for any bit of `mask`, and match if
/// the result is `expected`.
fn connection_has(key: u32, mask: u32, expected: bool) -> Vec<Vec<u8>> {
    let operator = if expected { NOT_EQUAL } else { EQUAL };
    vec![load_conntrack(key), keep_bits(&mask.to_ne_bytes()), compare(NFT_REG_1, operator, &[0; 4])]
}

/// Compares a field with a single value.
fn check(field: Field, family: Family, operator: u32, value: &Value) -> Vec<Vec<u8>> {
    let mut expressions = field.load(family, NFT_REG_1);
    let bytes = match value {
        Value::Device(name) if name.ends_with('*') => name.trim_end_matches('*').as_bytes().to_vec(),
        Value::Subnet(address, prefix_len) => {
            expressions.push(keep_bits(&mask(*address, *prefix_len)));
            value.bytes()
        }
        _ => value.bytes(),
    };
    expressions.push(compare(NFT_REG_1, operator, &bytes));
    expressions
}

/// The results and the flags of a route lookup: `NFT_FIB_RESULT_*` and `NFTA_FIB_F_*`.
const FIB_OUTPUT_DEVICE: u32 = 1;
const FIB_ADDRESS_TYPE: u32 = 3;
const FIB_BY_SOURCE: u32 = 1;
const FIB_BY_DESTINATION: u32 = 2;
const FIB_BY_INPUT_DEVICE: u32 = 8;
/// The address type `RTN_LOCAL`.
const LOCAL_ADDRESS: u32 = 2;

/// Returns the expressions that look up a packet's route and compare the result with `expected`.
fn route_is(result: u32, flags: u32, expected: u32) -> Vec<Vec<u8>> {
    let load = [number(1, NFT_REG_1), number(2, result), number(3, flags)];
    vec![expression("fib", &load), compare(NFT_REG_1, EQUAL, &expected.to_ne_bytes())]
}

impl Expression {
    /// Returns the encoded expressions. Adds the sets that they need to the batch.
    pub(super) fn encode(&self, (family, table): (Family, &str), batch: &mut Batch) -> Vec<Vec<u8>> {
        const STATE: u32 = 0;
        const DIRECTION: u32 = 1;
        const STATUS: u32 = 2;
        const MARK: u32 = 3;
        let inverted = number(5, 1);
        let into_register = |register| number(3, register);
        match self {
            Self::Is(field, value) => check(*field, family, EQUAL, value),
            Self::IsNot(field, value) => check(*field, family, NOT_EQUAL, value),
            Self::IsOneOf(field, values) => {
                let elements: Vec<_> = values.iter().map(|value| (value.bytes(), None)).collect();
                let set = push_anonymous_set(batch, (family, table), None, field.layout(family), &elements);
                let lookup = expression("lookup", &[set, vec![number(2, NFT_REG_1)]].concat());
                [field.load(family, NFT_REG_1), vec![lookup]].concat()
            }
            Self::In(fields, set) => look_up(fields, family, set, &[]),
            Self::NotIn(fields, set) => look_up(fields, family, set, &[inverted]),
            Self::IsToThisHost => route_is(FIB_ADDRESS_TYPE, FIB_BY_DESTINATION, LOCAL_ADDRESS),
            Self::IsFromWrongDevice => route_is(FIB_OUTPUT_DEVICE, FIB_BY_SOURCE | FIB_BY_INPUT_DEVICE, 0),
            Self::IsNeighborDiscovery => {
                let solicitation = 135;
                let advertisement = 136;
                let kind = [number(1, NFT_REG_1), number(2, 2), number(3, 0), number(4, 1)];
                let range = [
                    expression("payload", &kind),
                    compare(NFT_REG_1, GREATER_OR_EQUAL, &[solicitation]),
                    compare(NFT_REG_1, LESS_OR_EQUAL, &[advertisement]),
                ];
                [check(Field::Protocol, family, EQUAL, &Value::Protocol(ICMPV6)), range.to_vec()].concat()
            }
            Self::IsNewConnection => connection_has(STATE, STATE_NEW, true),
            Self::IsKnownConnection => connection_has(STATE, STATE_KNOWN, true),
            Self::IsUnknownConnection => connection_has(STATE, STATE_KNOWN, false),
            Self::IsReply => vec![load_conntrack(DIRECTION), compare(NFT_REG_1, EQUAL, &[1])],
            Self::IsTranslated => connection_has(STATUS, STATUS_DNAT, true),
            Self::IsNotTranslated => connection_has(STATUS, STATUS_DNAT, false),
            Self::HasFamily(wanted) => {
                const NFT_META_NFPROTO: u32 = 15;
                let load = expression("meta", &[number(2, NFT_META_NFPROTO), number(1, NFT_REG_1)]);
                vec![load, compare(NFT_REG_1, EQUAL, &[wanted.number()])]
            }
            Self::HasConnectionMark => vec![load_conntrack(MARK), compare(NFT_REG_1, NOT_EQUAL, &[0; 4])],
            Self::ClampSegmentSize => clamp_segment_size(family),
            Self::SetConnectionMark(map) => {
                let set = expression("ct", &[number(2, MARK), number(4, NFT_REG32_00)]);
                let mark = look_up(&[Field::SourceMac], family, map, &[into_register(NFT_REG32_00)]);
                [mark, vec![set]].concat()
            }
            Self::SetZoneBySourceMac => set_zone_by_source_mac(),
            Self::RestoreMark => vec![load_conntrack(MARK), expression("meta", &[number(2, 3), number(3, NFT_REG_1)])],
            Self::SetPort(protocol, field, port) => set_port(*protocol, *field, *port),
            Self::Accept => verdict_expression(NF_ACCEPT, None),
            Self::Drop => verdict_expression(NF_DROP, None),
            Self::Return => verdict_expression(NFT_RETURN, None),
            Self::Jump(chain) => verdict_expression(NFT_JUMP, Some(chain)),
            Self::GotoByMap(fields, map) => look_up(fields, family, map, &[into_register(NFT_REG_VERDICT)]),
            Self::Reject => {
                let port_unreachable = if family == Family::V4 { 3 } else { 4 };
                vec![expression("reject", &[number(1, 0), attribute(2, &[port_unreachable])])]
            }
            Self::ResetTcpConnection => {
                let reset = expression("reject", &[number(1, 1), attribute(2, &[0])]);
                [check(Field::Protocol, family, EQUAL, &Value::Protocol(TCP)), vec![reset]].concat()
            }
            Self::Masquerade => vec![expression("masq", &[])],
            Self::SourceNat(to) => {
                vec![load_immediate(NFT_REG_1, &address_bytes(*to)), translate(family, 0, NFT_REG_1, &[])]
            }
            Self::SourceNatByMap(map) => {
                let address = look_up(&[Field::Source], family, map, &[into_register(NFT_REG32_00)]);
                [address, vec![translate(family, 0, NFT_REG32_00, &[])]].concat()
            }
            Self::DestinationNat(targets) => translate_destination((family, table), targets, batch),
        }
    }
}

/// Returns the expression for NAT. `kind` is 0 for the source, and 1 for the destination.
fn translate(family: Family, kind: u32, address_register: u32, more: &[Vec<u8>]) -> Vec<u8> {
    let family = u32::from(family.number());
    expression("nat", &[&[number(1, kind), number(2, family), number(3, address_register)], more].concat())
}

fn translate_destination((family, table): (Family, &str), targets: &[DnatTarget], batch: &mut Batch) -> Vec<Vec<u8>> {
    const HAS_PORT: u32 = 0x2;
    const DESTINATION: u32 = 1;
    let port_register = NFT_REG32_00 + family.address_len() / 4;
    let port = number(5, port_register);
    if let [DnatTarget { address, port: target_port }] = targets {
        let mut expressions = vec![load_immediate(NFT_REG_1, &address_bytes(*address))];
        let mut more = Vec::new();
        if let Some(number_of_port) = target_port {
            expressions.push(load_immediate(port_register, &number_of_port.to_be_bytes()));
            more = vec![port, number(7, HAS_PORT)];
        }
        expressions.push(translate(family, DESTINATION, NFT_REG_1, &more));
        return expressions;
    }
    let has_ports = targets.iter().any(|target| target.port.is_some());
    let address_type = family.address_type();
    let address_len = family.address_len();
    let value = match has_ports {
        true => key_layout(&[Field::Destination, Field::DestinationPort], family),
        false => (address_type, address_len),
    };
    let element = |(at, target): (u32, &DnatTarget)| {
        let port = target.port.map(|port| padded(port.to_be_bytes().to_vec()));
        (at.to_ne_bytes().to_vec(), Some([address_bytes(target.address), port.unwrap_or_default()].concat()))
    };
    let elements: Vec<_> = (0..).zip(targets).map(element).collect();
    let set = push_anonymous_set(batch, (family, table), Some(value), (TYPE_INTEGER, 4), &elements);
    let count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
    let counter = [number(1, NFT_REG_1), number(2, count), number(3, 0), number(4, 0)];
    let lookup = [set, vec![number(2, NFT_REG_1), number(3, NFT_REG_1)]].concat();
    let more = if has_ports { vec![port] } else { Vec::new() };
    vec![
        expression("numgen", &counter),
        expression("lookup", &lookup),
        translate(family, DESTINATION, NFT_REG_1, &more),
    ]
}

fn set_zone_by_source_mac() -> Vec<Vec<u8>> {
    const LINK_HEADER: u32 = 0;
    const NFT_CT_ZONE: u32 = 17;
    const ORIGINAL_DIRECTION: u8 = 0;
    let (offset, len) = (10, 2);
    vec![
        expression("payload", &[number(1, NFT_REG_1), number(2, LINK_HEADER), number(3, offset), number(4, len)]),
        expression("ct", &[number(2, NFT_CT_ZONE), attribute(3, &[ORIGINAL_DIRECTION]), number(4, NFT_REG_1)]),
    ]
}

fn clamp_segment_size(family: Family) -> Vec<Vec<u8>> {
    const SYN: u8 = 0x02;
    let flags = [number(1, NFT_REG_1), number(2, 2), number(3, 13), number(4, 1)];
    let segment_size = 3;
    let option_kind = 2;
    let tcp_option = 1;
    let to_network_order = 1;
    let order = [number(1, NFT_REG_1), number(2, NFT_REG_1), number(3, to_network_order), number(4, 2), number(5, 2)];
    let option =
        [number(7, NFT_REG_1), attribute(2, &[option_kind]), number(3, 2), number(4, 2), number(6, tcp_option)];
    let mut expressions = check(Field::Protocol, family, EQUAL, &Value::Protocol(TCP));
    expressions.extend([
        expression("payload", &flags),
        keep_bits(&[SYN]),
        compare(NFT_REG_1, NOT_EQUAL, &[0]),
        expression("rt", &[number(1, NFT_REG_1), number(2, segment_size)]),
        expression("byteorder", &order),
        expression("exthdr", &option),
    ]);
    expressions
}

fn set_port(protocol: u8, field: Field, port: u16) -> Vec<Vec<u8>> {
    const INTERNET_CHECKSUM: u32 = 1;
    let offset = if field == Field::SourcePort { 0 } else { 2 };
    let checksum_offset = if protocol == UDP { 6 } else { 16 };
    let write = [
        number(5, NFT_REG_1),
        number(2, 2),
        number(3, offset),
        number(4, 2),
        number(6, INTERNET_CHECKSUM),
        number(7, checksum_offset),
        number(8, 0),
    ];
    vec![load_immediate(NFT_REG_1, &port.to_be_bytes()), expression("payload", &write)]
}
