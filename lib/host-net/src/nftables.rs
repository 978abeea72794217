//! A model of nftables tables, and the netlink messages that apply them in the kernel.
//!
//! A [`Table`] has sets, chains and rules. [`Table::replace`] and [`Table::update`] add the
//! messages for a change to a [`Batch`], which the kernel applies in one transaction: packets see
//! the table either before or after the change. [`Table`] implements `Display` in the syntax of
//! `nft`.

mod encode;
mod existing;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use encode::{
    Element, NFT_MSG_NEWSET, NFT_MSG_NEWSETELEM, NFT_SET_CONCAT, NFT_SET_INTERVAL, NFT_SET_MAP, NFTA_LIST_ELEM,
    NLM_F_CREATE, TYPE_MARK, byte_orders, field_lens, key_layout, push_elements,
};
use existing::ExistingTable;
pub use existing::{BaseChain, ForeignRule, base_chains, device_names, foreign_rules, table_exists};
pub use rule::{DnatTarget, Expression, Field, ICMP, ICMPV6, Rule, SCTP, TCP, UDP, Value};

use crate::nfnetlink::{Batch, nested, number, text};

const NFT_MSG_NEWTABLE: u16 = 0;
const NFT_MSG_DELTABLE: u16 = 2;
const NFT_MSG_NEWCHAIN: u16 = 3;
const NFT_MSG_DELCHAIN: u16 = 5;
const NFT_MSG_NEWRULE: u16 = 6;
const NFT_MSG_DELRULE: u16 = 8;
const NFT_MSG_DELSETELEM: u16 = 14;
const NLM_F_APPEND: u16 = 0x800;
/// The data type of verdicts.
const NFT_DATA_VERDICT: u32 = 0xffff_ff00;

/// An address family of tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Family {
    #[default]
    V4,
    V6,
}

impl Family {
    /// Returns the name of the family in the syntax of `nft`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }

    /// Returns `AF_INET` or `AF_INET6`.
    pub(crate) const fn number(self) -> u8 {
        match self {
            Self::V4 => 2,
            Self::V6 => 10,
        }
    }
}

/// The type of the values in a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapKind {
    Address,
    Mark,
    /// A `goto` to a chain.
    Verdict,
}

/// A set or map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    /// The fields that make up the key.
    pub key: Vec<Field>,
    /// The type of the values of a map; `None` for a set.
    pub value: Option<MapKind>,
    /// Whether elements are subnets.
    pub has_subnets: bool,
    pub elements: BTreeMap<Vec<Value>, Option<Value>>,
}

/// The netfilter hook of a base chain, with the chain's type, priority and policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hook {
    pub kind: ChainKind,
    pub point: HookPoint,
    /// The chain's priority on the hook. Chains with lower values run first.
    pub priority: i32,
    /// Whether the chain's policy is `drop` instead of `accept`.
    pub drops: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainKind {
    Filter,
    /// Only the first packet of each connection passes through the chain.
    Nat,
}

impl ChainKind {
    const fn name(self) -> &'static str {
        match self {
            Self::Filter => "filter",
            Self::Nat => "nat",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookPoint {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

impl HookPoint {
    const fn name(self) -> &'static str {
        match self {
            Self::Prerouting => "prerouting",
            Self::Input => "input",
            Self::Forward => "forward",
            Self::Output => "output",
            Self::Postrouting => "postrouting",
        }
    }
}

impl Hook {
    #[must_use]
    pub const fn filter(point: HookPoint, priority: i32) -> Self {
        Self { kind: ChainKind::Filter, point, priority, drops: false }
    }

    #[must_use]
    pub const fn nat(point: HookPoint, priority: i32) -> Self {
        Self { kind: ChainKind::Nat, point, priority, drops: false }
    }
}

/// A list of rules. A chain without a hook is only reached by `jump` or `goto`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    pub hook: Option<Hook>,
    pub rules: Vec<Rule>,
}

impl Chain {
    /// Returns a chain that sends new connections to each of `targets` in turn, which must not be empty. With a
    /// `protocol`, it only matches that one. The kernel needs a protocol if the targets have ports.
    #[must_use]
    pub fn round_robin(protocol: Option<u8>, targets: Vec<DnatTarget>) -> Self {
        let rule = |targets| {
            let matched = protocol.map(|protocol| Expression::Is(Field::Protocol, Value::Protocol(protocol)));
            matched.into_iter().chain([Expression::DestinationNat(targets)]).collect()
        };
        // While the kernel replaces a chain, a packet can still meet the old rule after its map of targets has been
        // emptied. A second rule with one target needs no map, and takes that packet.
        let fallback = (targets.len() > 1).then(|| rule(vec![targets[0]]));
        Self { hook: None, rules: std::iter::once(rule(targets)).chain(fallback).collect() }
    }
}

/// A table with all of its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub family: Family,
    pub name: &'static str,
    pub sets: BTreeMap<&'static str, Set>,
    pub chains: BTreeMap<String, Chain>,
}

impl Table {
    #[must_use]
    pub fn new(family: Family, name: &'static str) -> Self {
        Self { family, name, ..Self::default() }
    }

    /// Declares a set, or a map if `value` is `Some`.
    pub fn declare(&mut self, name: &'static str, key: &[Field], value: Option<MapKind>) {
        self.sets.insert(name, Set { key: key.to_vec(), value, has_subnets: false, elements: BTreeMap::new() });
    }

    /// Declares a set of subnets.
    pub fn declare_subnets(&mut self, name: &'static str, key: &[Field]) {
        self.sets.insert(name, Set { key: key.to_vec(), value: None, has_subnets: true, elements: BTreeMap::new() });
    }

    /// Adds a base chain, which is attached to a netfilter hook.
    pub fn hook(&mut self, name: &str, hook: Hook, rules: Vec<Rule>) {
        self.chains.insert(name.to_owned(), Chain { hook: Some(hook), rules });
    }

    /// Adds a regular chain, which is the target of `jump` or `goto`.
    pub fn chain(&mut self, name: &str, rules: Vec<Rule>) {
        self.chains.insert(name.to_owned(), Chain { hook: None, rules });
    }

    /// Adds an element to a set, which must be declared.
    pub fn insert<const N: usize>(&mut self, set: &'static str, key: [Value; N]) {
        self.add_element(set, key.into(), None);
    }

    /// Adds an element to a map, which must be declared.
    pub fn map<const N: usize>(&mut self, map: &'static str, key: [Value; N], value: Value) {
        self.add_element(map, key.into(), Some(value));
    }

    fn add_element(&mut self, set: &'static str, key: Vec<Value>, value: Option<Value>) {
        self.sets.get_mut(set).expect("the set is declared").elements.insert(key, value);
    }

    /// Adds messages to `batch` that delete the table, if it exists, and create it again.
    pub fn replace(&self, batch: &mut Batch) {
        delete_table(self.family, self.name, batch);
        let empty = Self::new(self.family, self.name);
        self.push(NFT_MSG_NEWTABLE, NLM_F_CREATE, &[], batch);
        self.sets.iter().for_each(|(name, set)| self.push_set(name, set, batch));
        self.update_content(&empty, batch);
    }

    /// Adds messages to `batch` that turn the table `before` into `self`. Replaces the whole table
    /// if the set declarations or hooks differ.
    pub fn update(&self, before: &Self, batch: &mut Batch) {
        if self.has_same_structure(before) { self.update_content(before, batch) } else { self.replace(batch) }
    }

    fn has_same_structure(&self, other: &Self) -> bool {
        let sets = |table: &Self| {
            let set = |(name, set): (&&'static str, &Set)| (*name, set.key.clone(), set.value, set.has_subnets);
            table.sets.iter().map(set).collect::<Vec<_>>()
        };
        let hooks = |table: &Self| {
            let hooks = table.chains.iter().filter_map(|(name, chain)| Some((name.clone(), chain.hook?)));
            hooks.collect::<Vec<_>>()
        };
        sets(self) == sets(other) && hooks(self) == hooks(other)
    }

    fn update_content(&self, before: &Self, batch: &mut Batch) {
        let changed = |(name, chain): &(&String, &Chain)| before.chains.get(*name) != Some(chain);
        let chains: Vec<_> = self.chains.iter().filter(changed).collect();
        for (name, chain) in chains.iter().filter(|(name, _)| !before.chains.contains_key(*name)) {
            self.push_chain(name, chain, batch);
        }
        for (name, chain) in chains {
            self.replace_rules(name, chain, batch);
        }
        for (name, set) in self.sets.iter().filter(|(name, set)| before.sets.get(*name) != Some(set)) {
            let existing = before.sets.get(name).map(elements).unwrap_or_default();
            self.update_elements(name, set, &existing, batch);
        }
        // Obsolete chains can be deleted now, because no map element refers to them any more.
        let removed = before.chains.keys().filter(|name| !self.chains.contains_key(*name));
        removed.for_each(|name| self.remove_chain(name, batch));
    }

    /// Adds messages to `batch` that make the kernel's table match `self`, rewriting all rules
    /// without packet loss. Recreates the table only if its sets or hooks differ, because a new
    /// subnet set starts matching slightly later than the rules that use it.
    pub fn restore(&self, filter: &crate::nfnetlink::PacketFilter, batch: &mut Batch) -> std::io::Result<()> {
        let existing = ExistingTable::read(filter, self.family, self.name)?;
        let Some(existing) = existing.filter(|existing| existing.has_structure_of(self)) else {
            self.replace(batch);
            return Ok(());
        };
        for (name, chain) in self.chains.iter().filter(|(name, _)| !existing.chains.contains_key(*name)) {
            self.push_chain(name, chain, batch);
        }
        for (name, chain) in &self.chains {
            self.replace_rules(name, chain, batch);
        }
        for (name, set) in &self.sets {
            self.update_elements(name, set, &existing.elements(filter, self, name)?, batch);
        }
        let removed = existing.chains.keys().filter(|name| !self.chains.contains_key(*name));
        removed.for_each(|name| self.remove_chain(name, batch));
        Ok(())
    }

    /// Replaces the rules of an existing chain.
    fn replace_rules(&self, name: &str, chain: &Chain, batch: &mut Batch) {
        self.push(NFT_MSG_DELRULE, 0, &[text(2, name)], batch);
        for rule in &chain.rules {
            let encode = |expression: &Expression| expression.encode((self.family, self.name), batch);
            let expressions: Vec<Vec<u8>> = rule.iter().flat_map(encode).collect();
            self.push(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &[text(2, name), nested(4, &expressions)], batch);
        }
    }

    fn remove_chain(&self, name: &str, batch: &mut Batch) {
        self.push(NFT_MSG_DELRULE, 0, &[text(2, name)], batch);
        self.push(NFT_MSG_DELCHAIN, 0, &[text(3, name)], batch);
    }

    fn push_chain(&self, name: &str, chain: &Chain, batch: &mut Batch) {
        let mut attributes = vec![text(3, name)];
        if let Some(hook) = chain.hook {
            attributes.push(nested(4, &[number(1, hook.point as u32), number(2, hook.priority.cast_unsigned())]));
            attributes.push(number(5, u32::from(!hook.drops)));
            attributes.push(text(7, hook.kind.name()));
        }
        self.push(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &attributes, batch);
    }

    fn push_set(&self, name: &str, set: &Set, batch: &mut Batch) {
        let layout = SetLayout::new(set, self.family);
        let mut attributes = vec![
            text(2, name),
            number(3, layout.flags),
            number(4, layout.key_type),
            number(5, layout.key_len),
            number(10, batch.next_id()),
        ];
        if let Some((kind, len)) = layout.value {
            attributes.extend([number(6, kind), number(7, len)]);
            attributes.push(byte_orders(2, if kind == TYPE_MARK { 1 } else { 2 }));
        }
        if layout.flags & NFT_SET_CONCAT != 0 {
            let fields: Vec<_> =
                field_lens(&set.key, self.family).map(|len| nested(NFTA_LIST_ELEM, &[number(1, len)])).collect();
            attributes.push(nested(9, &[nested(2, &fields)]));
        }
        self.push(NFT_MSG_NEWSET, NLM_F_CREATE, &attributes, batch);
    }

    fn update_elements(&self, name: &str, set: &Set, existing: &BTreeSet<Element>, batch: &mut Batch) {
        let wanted = elements(set);
        let location = (self.family, self.name, name);
        let has_many_fields = set.key.len() > 1;
        for (message, changed) in
            [(NFT_MSG_DELSETELEM, existing.difference(&wanted)), (NFT_MSG_NEWSETELEM, wanted.difference(existing))]
        {
            push_elements(batch, message, location, has_many_fields, &changed.cloned().collect::<Vec<_>>());
        }
    }

    fn push(&self, message: u16, flags: u16, attributes: &[Vec<u8>], batch: &mut Batch) {
        batch.push(message, flags, self.family.number(), &[&[text(1, self.name)], attributes].concat());
    }
}

fn elements(set: &Set) -> BTreeSet<Element> {
    set.elements.iter().map(|(key, value)| Element::new(set, key, value.as_ref())).collect()
}

/// Deletes a table, if it exists.
pub fn delete_table(family: Family, name: &str, batch: &mut Batch) {
    // Create the table first, because deleting a missing table would fail the whole batch.
    batch.push(NFT_MSG_NEWTABLE, NLM_F_CREATE, family.number(), &[text(1, name)]);
    batch.push(NFT_MSG_DELTABLE, 0, family.number(), &[text(1, name)]);
}

/// The properties that the kernel stores for a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SetLayout {
    flags: u32,
    key_type: u32,
    key_len: u32,
    /// Type and length of the values of a map.
    value: Option<(u32, u32)>,
}

impl SetLayout {
    fn new(set: &Set, family: Family) -> Self {
        let (key_type, key_len) = key_layout(&set.key, family);
        let is_concatenated = set.has_subnets && set.key.len() > 1;
        let flags = [
            (set.value.is_some(), NFT_SET_MAP),
            (set.has_subnets, NFT_SET_INTERVAL),
            (is_concatenated, NFT_SET_CONCAT),
        ];
        let value = set.value.map(|value| match value {
            MapKind::Address => (family.address_type(), family.address_len()),
            MapKind::Mark => (TYPE_MARK, 4),
            MapKind::Verdict => (NFT_DATA_VERDICT, 16),
        });
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum();
        Self { flags, key_type, key_len, value }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "table {} {} {{", self.family.name(), self.name)?;
        for (name, set) in &self.sets {
            set.write(f, name, self.family)?;
        }
        for (name, chain) in &self.chains {
            writeln!(f, "  chain {name} {{")?;
            if let Some(Hook { kind, point, priority, drops }) = &chain.hook {
                let policy = if *drops { "drop" } else { "accept" };
                let kind = kind.name();
                let point = point.name();
                writeln!(f, "    type {kind} hook {point} priority {priority}; policy {policy};")?;
            }
            for rule in &chain.rules {
                let parts: Vec<String> = rule.iter().map(|expression| expression.text(self.family)).collect();
                writeln!(f, "    {}", parts.join(" "))?;
            }
            writeln!(f, "  }}")?;
        }
        writeln!(f, "}}")
    }
}

impl Set {
    fn write(&self, f: &mut fmt::Formatter<'_>, name: &str, family: Family) -> fmt::Result {
        let address = if family == Family::V4 { "ipv4_addr" } else { "ipv6_addr" };
        let kind = |field: &Field| match field {
            Field::InputDevice | Field::OutputDevice => "ifname",
            Field::Source | Field::Destination => address,
            Field::SourceMac => "ether_addr",
            Field::Protocol => "inet_proto",
            Field::SourcePort | Field::DestinationPort => "inet_service",
        };
        let key = self.key.iter().map(kind).collect::<Vec<_>>().join(" . ");
        let value = self.value.map_or("", |value| match value {
            MapKind::Address => address,
            MapKind::Mark => "mark",
            MapKind::Verdict => "verdict",
        });
        let (what, colon) = if self.value.is_some() { ("map", " : ") } else { ("set", "") };
        writeln!(f, "  {what} {name} {{\n    type {key}{colon}{value}")?;
        if self.has_subnets {
            writeln!(f, "    flags interval")?;
        }
        if !self.elements.is_empty() {
            let element = |(key, value): (&Vec<Value>, &Option<Value>)| {
                let key = key.iter().map(ToString::to_string).collect::<Vec<_>>().join(" . ");
                value.as_ref().map_or_else(|| key.clone(), |value| format!("{key} : {value}"))
            };
            writeln!(f, "    elements = {{ {} }}", self.elements.iter().map(element).collect::<Vec<_>>().join(", "))?;
        }
        writeln!(f, "  }}")
    }
}
