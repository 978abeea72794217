//! Reads tables from the kernel: our own after a restart of the daemon, and the forward chains of
//! other programs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::encode::{Element, ElementValue, NFT_SET_INTERVAL, NLM_F_CREATE};
use super::{
    ChainKind, Expression, Family, Hook, HookPoint, NFT_MSG_DELRULE, NFT_MSG_NEWRULE, NLM_F_APPEND, SetLayout, Table,
};
use crate::nfnetlink::{Batch, PacketFilter, attribute, attributes, nested, text};

const NFT_MSG_GETTABLE: u16 = 1;
const NFT_MSG_GETCHAIN: u16 = 4;
const NFT_MSG_GETRULE: u16 = 7;
const NFT_MSG_GETSET: u16 = 10;
const NFT_MSG_GETSETELEM: u16 = 13;
/// Mask of the set flags that affect a set's content: map (0x8) and interval. Newer kernels may
/// report additional flags, which are ignored.
const SET_FLAGS: u32 = 0x8 | NFT_SET_INTERVAL;

/// Attributes of an object, by type.
type Attributes<'a> = BTreeMap<u16, &'a [u8]>;

fn parse(bytes: &[u8]) -> Attributes<'_> {
    attributes(bytes).into_iter().map(|(kind, _, value)| (kind, value)).collect()
}

fn number_in(attributes: &Attributes<'_>, kind: u16) -> Option<u32> {
    Some(u32::from_be_bytes(*attributes.get(&kind)?.first_chunk()?))
}

fn text_in(attributes: &Attributes<'_>, kind: u16) -> Option<String> {
    let bytes = attributes.get(&kind)?;
    Some(String::from_utf8_lossy(bytes.trim_suffix(&[0])).into_owned())
}

/// The structure of a table in the kernel.
pub(super) struct ExistingTable {
    /// The hook of each chain, by chain name. `None` for a regular chain.
    pub(super) chains: BTreeMap<String, Option<Hook>>,
    sets: BTreeMap<String, SetLayout>,
}

impl ExistingTable {
    /// Reads the chains and sets of a table. Returns `None` if the table does not exist.
    pub(super) fn read(filter: &PacketFilter, family: Family, table: &str) -> io::Result<Option<Self>> {
        if !table_exists(filter, family, table)? {
            return Ok(None);
        }
        let mut existing = Self { chains: BTreeMap::new(), sets: BTreeMap::new() };
        for body in filter.list(NFT_MSG_GETCHAIN, family.number(), &[])? {
            let chain = parse(&body);
            if text_in(&chain, 1).as_deref() == Some(table)
                && let Some(name) = text_in(&chain, 3)
            {
                existing.chains.insert(name, hook_of(&chain));
            }
        }
        for body in filter.list(NFT_MSG_GETSET, family.number(), &[text(1, table)])? {
            let set = parse(&body);
            // Skip anonymous sets (flag 1), which the kernel deletes together with their rule.
            let is_named = number_in(&set, 3).is_none_or(|flags| flags & 1 == 0);
            if let (true, Some(name)) = (is_named, text_in(&set, 2)) {
                let number = |kind| number_in(&set, kind).unwrap_or_default();
                let value = set.contains_key(&6).then(|| (number(6), number(7)));
                let layout = SetLayout { flags: number(3) & SET_FLAGS, key_type: number(4), key_len: number(5), value };
                existing.sets.insert(name, layout);
            }
        }
        Ok(Some(existing))
    }

    /// Returns whether the table has the same sets and hooks as `wanted`.
    pub(super) fn has_structure_of(&self, wanted: &Table) -> bool {
        let layouts = wanted.sets.iter().map(|(name, set)| {
            let layout = SetLayout::new(set, wanted.family);
            ((*name).to_owned(), SetLayout { flags: layout.flags & SET_FLAGS, ..layout })
        });
        let hooks = |chains: &BTreeMap<String, Option<Hook>>| {
            let hooks = chains.iter().filter_map(|(name, hook)| Some((name.clone(), (*hook)?)));
            hooks.collect::<Vec<_>>()
        };
        let wanted_chains = wanted.chains.iter().map(|(name, chain)| (name.clone(), chain.hook)).collect();
        layouts.collect::<BTreeMap<_, _>>() == self.sets && hooks(&self.chains) == hooks(&wanted_chains)
    }

    /// Reads the elements of a set of `table`.
    pub(super) fn elements(&self, filter: &PacketFilter, table: &Table, set: &str) -> io::Result<BTreeSet<Element>> {
        let location = [text(1, table.name), text(2, set)];
        let mut elements = Vec::new();
        for body in filter.list(NFT_MSG_GETSETELEM, table.family.number(), &location)? {
            let list = parse(&body);
            for (_, _, element) in attributes(list.get(&3).copied().unwrap_or_default()) {
                elements.extend(parse_element(&parse(element)));
            }
        }
        let set = table.sets.get(set);
        let has_ends = set.is_some_and(|set| set.has_subnets && set.key.len() == 1);
        Ok(if has_ends { join_ends(elements) } else { elements.into_iter().map(|(element, _)| element).collect() })
    }
}

fn hook_of(chain: &Attributes<'_>) -> Option<Hook> {
    let hook = parse(chain.get(&4)?);
    let point = match number_in(&hook, 1)? {
        0 => HookPoint::Prerouting,
        1 => HookPoint::Input,
        2 => HookPoint::Forward,
        3 => HookPoint::Output,
        _ => HookPoint::Postrouting,
    };
    let kind = if text_in(chain, 7)? == ChainKind::Nat.name() { ChainKind::Nat } else { ChainKind::Filter };
    Some(Hook { kind, point, priority: number_in(&hook, 2)?.cast_signed(), drops: number_in(chain, 5) == Some(0) })
}

/// Parses an element. Also returns whether it is the end of a subnet.
fn parse_element(element: &Attributes<'_>) -> Option<(Element, bool)> {
    let data = |kind: u16| Some(parse(element.get(&kind)?));
    let bytes = |kind: u16| Some(data(kind)?.get(&1)?.to_vec());
    let value = data(2).and_then(|data| match data.get(&2) {
        Some(verdict) => text_in(&parse(verdict), 2).map(ElementValue::Goto),
        None => Some(ElementValue::Bytes(data.get(&1)?.to_vec())),
    });
    let is_end = number_in(element, 3).is_some_and(|flags| flags & 1 != 0);
    Some((Element { key: bytes(1)?, last: bytes(10), value }, is_end))
}

/// Combines the kernel's two elements for each subnet, its start and its end, into one element.
fn join_ends(mut elements: Vec<(Element, bool)>) -> BTreeSet<Element> {
    // Adjacent subnets share a key: sort the end of the first subnet before the start of the
    // second.
    elements.sort_by(|(a, a_is_end), (b, b_is_end)| (&a.key, !a_is_end).cmp(&(&b.key, !b_is_end)));
    let mut joined = BTreeSet::new();
    let mut elements = elements.into_iter().peekable();
    while let Some((element, is_end)) = elements.next() {
        if is_end {
            continue;
        }
        let last = match elements.peek() {
            Some((end, true)) => predecessor(&end.key),
            _ => vec![u8::MAX; element.key.len()],
        };
        joined.insert(Element { last: Some(last), ..element });
    }
    joined
}

/// Subtracts 1 from a big-endian number.
fn predecessor(bytes: &[u8]) -> Vec<u8> {
    let mut previous = bytes.to_vec();
    for byte in previous.iter_mut().rev() {
        let (value, has_borrowed) = byte.overflowing_sub(1);
        *byte = value;
        if !has_borrowed {
            break;
        }
    }
    previous
}

/// Returns whether a table exists.
pub fn table_exists(filter: &PacketFilter, family: Family, table: &str) -> io::Result<bool> {
    let tables = filter.list(NFT_MSG_GETTABLE, family.number(), &[])?;
    Ok(tables.iter().any(|body| text_in(&parse(body), 1).as_deref() == Some(table)))
}

/// Returns the interface names that the rules of a table match on.
pub fn device_names(filter: &PacketFilter, family: Family, table: &str) -> io::Result<BTreeSet<String>> {
    let rules = filter.list(NFT_MSG_GETRULE, family.number(), &[text(1, table)])?;
    Ok(rules.iter().flat_map(|body| devices_in(&parse(body)).collect::<Vec<_>>()).collect())
}

/// Returns the interface names that a rule matches on.
fn devices_in(rule: &Attributes<'_>) -> impl Iterator<Item = String> {
    const DEVICE_LEN: usize = 16;
    let compared = expressions(rule).into_iter().filter(|(name, _)| name == "cmp");
    let values = compared.filter_map(|(_, data)| Some(parse(parse(data).get(&3)?).get(&1)?.to_vec()));
    let names = values.filter(|value| value.len() == DEVICE_LEN && value[0] != 0);
    names.filter_map(|name| Some(String::from_utf8(name).ok()?.trim_end_matches('\0').to_owned()))
}

/// Returns the names and attributes of a rule's expressions.
fn expressions<'a>(rule: &Attributes<'a>) -> Vec<(String, &'a [u8])> {
    let list = attributes(rule.get(&4).copied().unwrap_or_default());
    let expression = |(_, _, value): (u16, &[u8], &'a [u8])| {
        let expression = parse(value);
        Some((text_in(&expression, 1)?, expression.get(&2).copied().unwrap_or_default()))
    };
    list.into_iter().filter_map(expression).collect()
}

/// A chain that is attached to a netfilter hook, so packets enter it directly. Any program may have
/// created it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseChain {
    /// The netfilter address family (`NFPROTO_*`) of the chain's table, such as `ip`, `ip6` or
    /// `inet`.
    pub family: u8,
    pub table: String,
    pub name: String,
    pub hook: Hook,
}

/// Returns all chains with a hook, including the chains of other programs.
pub fn base_chains(filter: &PacketFilter) -> io::Result<Vec<BaseChain>> {
    const ALL_FAMILIES: u8 = 0;
    let chains = filter.list_with_family(NFT_MSG_GETCHAIN, ALL_FAMILIES, &[])?;
    let chain = |(family, body): &(u8, Vec<u8>)| {
        let chain = parse(body);
        Some(BaseChain {
            family: *family,
            table: text_in(&chain, 1)?,
            name: text_in(&chain, 3)?,
            hook: hook_of(&chain)?,
        })
    };
    Ok(chains.iter().filter_map(chain).collect())
}

impl BaseChain {
    /// Adds a rule at the top of the chain.
    pub fn insert_rule(&self, rule: &[Expression], comment: &str, batch: &mut Batch) {
        self.add_rule(rule, comment, NLM_F_CREATE, batch);
    }

    /// Adds a rule at the end of the chain.
    pub fn append_rule(&self, rule: &[Expression], comment: &str, batch: &mut Batch) {
        self.add_rule(rule, comment, NLM_F_CREATE | NLM_F_APPEND, batch);
    }

    fn add_rule(&self, rule: &[Expression], comment: &str, flags: u16, batch: &mut Batch) {
        let encode = |expression: &Expression| expression.encode((Family::V4, &self.table), batch);
        let expressions: Vec<Vec<u8>> = rule.iter().flat_map(encode).collect();
        let location = [text(1, &self.table), text(2, &self.name)];
        let content = [nested(4, &expressions), encode_comment(comment)];
        batch.push(NFT_MSG_NEWRULE, flags, self.family, &[location, content].concat());
    }

    pub fn delete_rule(&self, handle: u64, batch: &mut Batch) {
        let rule = [text(1, &self.table), text(2, &self.name), attribute(3, &handle.to_be_bytes())];
        batch.push(NFT_MSG_DELRULE, 0, self.family, &rule);
    }
}

/// A rule that was read from the kernel. Another program may have created it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignRule {
    /// Identifies the rule in its chain.
    pub handle: u64,
    /// The comment, as given with `comment` in `nft`.
    pub comment: String,
    /// The first interface name that the rule matches on.
    pub device: Option<String>,
    /// Whether the rule may drop packets, or refers to other rules that may.
    pub restricts: bool,
    /// Whether the rule may accept packets, or refers to other rules that may.
    pub accepts: bool,
}

/// Returns the rules of a chain.
pub fn foreign_rules(filter: &PacketFilter, chain: &BaseChain) -> io::Result<Vec<ForeignRule>> {
    let location = [text(1, &chain.table), text(2, &chain.name)];
    let rules = filter.list(NFT_MSG_GETRULE, chain.family, &location)?;
    let rule = |body: &Vec<u8>| {
        let rule = parse(body);
        let verdicts = Vec::from_iter(expressions(&rule).iter().filter_map(|(name, data)| verdict(name, data)));
        Some(ForeignRule {
            handle: u64::from_be_bytes(*rule.get(&3)?.first_chunk()?),
            comment: rule.get(&7).map(|data| comment_in(data)).unwrap_or_default(),
            device: devices_in(&rule).next(),
            restricts: verdicts.iter().any(|&verdict| verdict != Verdict::Accept),
            accepts: verdicts.iter().any(|&verdict| verdict != Verdict::Drop),
        })
    };
    Ok(rules.iter().filter_map(rule).collect())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Accept,
    Drop,
    /// Another chain, a map or a program decides.
    Elsewhere,
}

/// Returns what an expression decides about a packet, if anything.
fn verdict(name: &str, data: &[u8]) -> Option<Verdict> {
    match name {
        "reject" => Some(Verdict::Drop),
        "queue" => Some(Verdict::Elsewhere),
        "immediate" => {
            let verdict = parse(parse(parse(data).get(&2)?).get(&2)?);
            match number_in(&verdict, 1) {
                Some(0) => Some(Verdict::Drop),
                Some(1) => Some(Verdict::Accept),
                _ => Some(Verdict::Elsewhere),
            }
        }
        // A lookup into register 0 is a verdict map.
        "lookup" => (number_in(&parse(data), 3) == Some(0)).then_some(Verdict::Elsewhere),
        _ => None,
    }
}

/// Encodes the comment of a rule.
fn encode_comment(comment: &str) -> Vec<u8> {
    let bytes = [comment.as_bytes(), &[0]].concat();
    let len = u8::try_from(bytes.len()).unwrap_or(u8::MAX);
    attribute(7, &[&[COMMENT, len][..], &bytes].concat())
}

/// The type code that marks an entry in a rule's user data as a comment.
const COMMENT: u8 = 0;

fn comment_in(mut user_data: &[u8]) -> String {
    while let [kind, len, rest @ ..] = user_data {
        let (value, next) = rest.split_at_checked(usize::from(*len)).unwrap_or((rest, &[]));
        if *kind == COMMENT {
            return String::from_utf8_lossy(value).trim_end_matches('\0').to_owned();
        }
        user_data = next;
    }
    String::new()
}
