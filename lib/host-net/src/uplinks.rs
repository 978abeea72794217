//! Finds the interfaces that connect a host to other hosts, and keeps the host from routing between them.
//!
//! A packet must pass every chain of a hook, and one chain cannot see why another has let it pass. To spare what the
//! user's rules accept, the rules that drop must therefore follow them in the same chain.
//!
//! | forward chains of other programs | place of the rules |
//! | --- | --- |
//! | one of them drops by default, as that of `ufw` | none are needed |
//! | none has a rule that may accept | a table of our own |
//! | one has such a rule | the end of that chain |
//! | several have one | none: each chain would drop what another accepts |

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use crate::firewall::{self, FIREWALLD, INET, run};
use crate::host_link::MESH_DEVICE;
use crate::nfnetlink::{Batch, PacketFilter, attributes, dump};
use crate::nftables::{self, BaseChain, Expression, Family, Field, Hook, HookPoint, Table};

const TABLE: &str = "skep_uplinks";
const IPTABLES_CHAIN: &str = "SKEP-UPLINKS";
/// Length of `struct ifinfomsg`, in bytes.
const LINK_HEADER_LEN: usize = 16;
/// The kinds of interfaces that lead to a wire. A network card has no kind.
const WIRED_KINDS: [&str; 5] = ["", "vlan", "bond", "team", "ipoib"];
/// The kinds through which a host that is itself a container is connected.
const GUEST_KINDS: [&str; 3] = ["veth", "macvlan", "ipvlan"];

/// A way through the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passage {
    pub input: String,
    pub output: String,
}

#[derive(Debug)]
struct Link {
    index: u32,
    name: String,
    kind: String,
    /// The index of the bridge or bond that has this interface as a port.
    controller: Option<u32>,
}

/// Returns the ways from each uplink to each uplink. VPNs and the bridges of containers or virtual machines are no uplinks.
pub fn passages() -> io::Result<Vec<Passage>> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    let messages = dump(&socket, libc::RTM_GETLINK, [0; 4], &[0; LINK_HEADER_LEN - 4])?;
    let links = Vec::from_iter(messages.iter().filter_map(|message| decode(message)));

    let mut with_address = BTreeSet::new();
    for entry in nix::ifaddrs::getifaddrs()? {
        let Some(address) = entry.address else { continue };
        let v4 = address.as_sockaddr_in().is_some_and(|v4| !v4.ip().is_link_local());
        let v6 = address.as_sockaddr_in6().is_some_and(|v6| !v6.ip().is_unicast_link_local());
        if v4 || v6 {
            // An IPv4 address may have a label, such as `eth0:1`.
            with_address.extend(entry.interface_name.split(':').next().map(str::to_owned));
        }
    }
    Ok(passages_between(&links, &with_address))
}

fn decode(message: &[u8]) -> Option<Link> {
    let (header, rest) = message.split_first_chunk::<LINK_HEADER_LEN>()?;
    fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
        attributes(bytes).into_iter().find(|(kind, ..)| *kind == wanted).map(|(.., value)| value)
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned();
    let kind = find(rest, libc::IFLA_LINKINFO).and_then(|info| find(info, libc::IFLA_INFO_KIND));
    Some(Link {
        index: u32::from_ne_bytes(*header[4..].first_chunk()?),
        name: text(find(rest, libc::IFLA_IFNAME)?),
        kind: kind.map(text).unwrap_or_default(),
        controller: find(rest, libc::IFLA_MASTER).and_then(<[u8]>::first_chunk).map(|index| u32::from_ne_bytes(*index)),
    })
}

fn passages_between(links: &[Link], with_address: &BTreeSet<String>) -> Vec<Passage> {
    let is_wired = |link: &Link| WIRED_KINDS.contains(&link.kind.as_str());
    let is_bridge = |link: &Link| link.kind == "bridge";
    let wired_controllers =
        BTreeSet::from_iter(links.iter().filter(|link| is_wired(link)).filter_map(|link| link.controller));
    let is_uplink = |link: &&Link| {
        let leads_out = is_wired(link)
            || GUEST_KINDS.contains(&link.kind.as_str())
            || is_bridge(link) && wired_controllers.contains(&link.index);
        leads_out && with_address.contains(&link.name) && !["lo", MESH_DEVICE].contains(&link.name.as_str())
    };
    let uplinks = Vec::from_iter(links.iter().filter(is_uplink));

    let mut passages = Vec::new();
    for input in &uplinks {
        // With `br_netfilter`, a frame that is only switched seems to come from the bridge, and to go to it.
        for output in uplinks.iter().filter(|output| output.index != input.index || !is_bridge(input)) {
            passages.push(Passage { input: input.name.clone(), output: output.name.clone() });
        }
    }
    passages
}

/// Returns whether the host has rules of `iptables-legacy`. Unlike nftables, it does not announce their changes.
#[must_use]
pub fn has_legacy_rules() -> bool {
    !firewall::iptables_programs(&[]).is_empty()
}

/// A chain that filters forwarded packets.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ForwardChain {
    /// The chain `FORWARD` of this program.
    Iptables(&'static str),
    Nftables(BaseChain),
}

/// The treatment of forwarded packets of one address family by other programs.
#[derive(Debug)]
pub struct Firewalls {
    family: Family,
    filter: PacketFilter,
    drops_by_default: bool,
    is_closed_by_docker: bool,
    /// The chains with a rule that may accept a packet.
    accepting: Vec<ForwardChain>,
    others: Vec<ForwardChain>,
}

impl Firewalls {
    /// Reads the firewalls of the calling thread's namespace.
    pub fn read(family: Family) -> io::Result<Self> {
        let filter = PacketFilter::open()?;
        let mut chains = firewall::foreign_chains(&filter)?;
        chains.retain(|chain| [INET, family.number()].contains(&chain.family));
        let mut firewalls = Self {
            family,
            filter,
            drops_by_default: false,
            is_closed_by_docker: false,
            accepting: Vec::new(),
            others: Vec::new(),
        };

        let has_family = |program: &&str| program.starts_with("ip6") == (family == Family::V6);
        for program in firewall::iptables_programs(&chains).into_iter().filter(has_family) {
            let rules = run(program, &["-w", "5", "-S"])?;
            let drops = rules.lines().any(|line| line == "-P FORWARD DROP");
            firewalls.drops_by_default |= drops;
            firewalls.is_closed_by_docker |= drops && rules.lines().any(is_rule_of_docker);
            firewalls.add(ForwardChain::Iptables(program), may_accept(&rules));
        }

        for chain in chains.into_iter().filter(|chain| !is_chain_of_iptables(chain)) {
            if chain.table == FIREWALLD {
                // Its chain ends with a rule that rejects everything.
                firewalls.drops_by_default = true;
                continue;
            }
            firewalls.drops_by_default |= chain.hook.drops;
            let rules = nftables::foreign_rules(&firewalls.filter, &chain)?;
            let accepts = rules.iter().any(|rule| rule.accepts && rule.comment != firewall::COMMENT);
            firewalls.add(ForwardChain::Nftables(chain), accepts);
        }
        Ok(firewalls)
    }

    fn add(&mut self, chain: ForwardChain, accepts: bool) {
        if accepts { self.accepting.push(chain) } else { self.others.push(chain) }
    }

    /// Returns whether a firewall drops all packets that none of its rules accepts.
    #[must_use]
    pub fn drops_by_default(&self) -> bool {
        self.drops_by_default
    }

    /// Returns whether Docker or Skep has closed the host since it booted.
    pub fn is_closed_by_an_engine(&self) -> io::Result<bool> {
        Ok(self.is_closed_by_docker || nftables::table_exists(&self.filter, self.family, TABLE)?)
    }

    /// Returns whether another program has a rule that may accept a forwarded packet.
    #[must_use]
    pub fn has_accepting_rules(&self) -> bool {
        !self.accepting.is_empty()
    }

    /// Drops the new connections on `passages` that no rule of another program accepts or translates.
    ///
    /// # Errors
    ///
    /// Fails if several firewalls may accept such connections, or if one cannot be changed.
    pub fn close(&self, passages: &[Passage]) -> io::Result<()> {
        let hook = Hook::filter(HookPoint::Forward, 0);
        if !nftables::table_exists(&self.filter, self.family, TABLE)? {
            let mut table = Table::new(self.family, TABLE);
            table.hook("forward", hook, Vec::new());
            let mut batch = Batch::default();
            table.replace(&mut batch);
            self.filter.commit(batch)?;
        }
        let own = BaseChain { family: self.family.number(), table: TABLE.into(), name: "forward".into(), hook };
        let own = ForwardChain::Nftables(own);

        let place = match &self.accepting[..] {
            _ if self.drops_by_default => None,
            [] => Some(&own),
            [only] => Some(only),
            _ => None,
        };
        // The new rules come first, so that the host is never open in between.
        place.map(|chain| self.set_rules(chain, passages)).transpose()?;
        for chain in self.accepting.iter().chain(&self.others).chain([&own]).filter(|&chain| Some(chain) != place) {
            self.set_rules(chain, &[])?;
        }

        if place.is_none() && !self.drops_by_default {
            let names = Vec::from_iter(self.accepting.iter().map(|chain| match chain {
                ForwardChain::Iptables(program) => (*program).to_owned(),
                ForwardChain::Nftables(chain) => format!("nftables table {}", chain.table),
            }));
            let names = names.join(", ");
            return Err(io::Error::other(format!(
                "several firewalls accept forwarded packets, and none drops the rest: {names}"
            )));
        }
        Ok(())
    }

    /// Removes everything that [`close`](Self::close) has added.
    pub fn open(&self) -> io::Result<()> {
        self.accepting.iter().chain(&self.others).try_for_each(|chain| self.set_rules(chain, &[]))?;
        let mut batch = Batch::default();
        if nftables::table_exists(&self.filter, self.family, TABLE)? {
            nftables::delete_table(self.family, TABLE, &mut batch);
        }
        self.filter.commit(batch)
    }

    /// Lets `chain` end with the rules for `passages`. Changes nothing if it already does.
    fn set_rules(&self, chain: &ForwardChain, passages: &[Passage]) -> io::Result<()> {
        match chain {
            ForwardChain::Iptables(program) => {
                let forward = run(program, &["-w", "5", "-S", "FORWARD"])?;
                let own = run(program, &["-w", "5", "-S", IPTABLES_CHAIN]).ok();
                let script = iptables_script(&forward, own.as_deref(), passages);
                script.map_or(Ok(()), |script| firewall::restore(program, &script))
            }
            ForwardChain::Nftables(chain) => self.set_nftables_rules(chain, passages),
        }
    }

    fn set_nftables_rules(&self, chain: &BaseChain, passages: &[Passage]) -> io::Result<()> {
        // A chain of the family `inet` has the rules of both families, in any order.
        const PREFIX: &str = "skep uplinks";
        let prefix = format!("{PREFIX} ({}):", self.family.name());
        let comment = |passage: &Passage| format!("{prefix} {} to {}", passage.input, passage.output);

        let rules = nftables::foreign_rules(&self.filter, chain)?;
        let own = Vec::from_iter(rules.iter().filter(|rule| rule.comment.starts_with(&prefix)));
        let mut from_first = rules.iter().skip_while(|rule| !rule.comment.starts_with(&prefix));
        let is_last = from_first.all(|rule| rule.comment.starts_with(PREFIX));
        if is_last && own.iter().map(|rule| rule.comment.clone()).eq(passages.iter().map(comment)) {
            return Ok(());
        }

        let mut batch = Batch::default();
        own.iter().for_each(|rule| chain.delete_rule(rule.handle, &mut batch));
        for passage in passages {
            let conditions = [
                Expression::Is(Field::InputDevice, passage.input.as_str().into()),
                Expression::Is(Field::OutputDevice, passage.output.as_str().into()),
                Expression::IsUnknownConnection,
                Expression::IsNotTranslated,
                Expression::Drop,
            ];
            // `nft` refuses to load a saved rule set with this condition in a table of one family.
            let family = (chain.family == INET).then_some(Expression::HasFamily(self.family));
            let rule = Vec::from_iter(family.into_iter().chain(conditions));
            chain.append_rule(&rule, &comment(passage), &mut batch);
        }
        self.filter.commit(batch)
    }
}

fn is_chain_of_iptables(chain: &BaseChain) -> bool {
    chain.family != INET && chain.name == "FORWARD" && ["filter", "mangle", "security"].contains(&chain.table.as_str())
}

/// Returns whether `FORWARD` leads to a rule of another program that may accept. `rules` is the output of `iptables -S`.
fn may_accept(rules: &str) -> bool {
    let mut targets: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in rules.lines() {
        let words = Vec::from_iter(line.split(' '));
        if let ["-A", chain, ..] = words[..] {
            let jumps = words.windows(2).filter(|pair| ["-j", "-g"].contains(&pair[0]));
            targets.entry(chain).or_default().extend(jumps.map(|pair| pair[1]));
        }
    }
    let mut reached = vec!["FORWARD"];
    while let Some(name) = reached.pop() {
        if ["ACCEPT", "NFQUEUE"].contains(&name) {
            return true;
        }
        reached.extend(targets.remove(name).into_iter().flatten().filter(|target| !target.starts_with("SKEP-")));
    }
    false
}

/// Returns whether a line of `iptables -S` calls a chain that only Docker creates.
fn is_rule_of_docker(line: &str) -> bool {
    ["-j DOCKER-FORWARD", "-j DOCKER-ISOLATION-STAGE-1"].iter().any(|call| line.ends_with(call))
}

/// Returns the necessary changes of the table `filter`, if there are any. `forward` and `own` are the output of `iptables -S` for
/// `FORWARD` and for our chain, if that exists.
fn iptables_script(forward: &str, own: Option<&str>, passages: &[Passage]) -> Option<String> {
    let call = format!("FORWARD -j {IPTABLES_CHAIN}");
    let is_call = |line: &str| line.strip_prefix("-A ") == Some(&call);
    let calls = forward.lines().filter(|line| is_call(line)).count();
    let deleted_calls = format!("-D {call}\n").repeat(calls);
    if passages.is_empty() {
        return own.map(|_| format!("*filter\n{deleted_calls}-F {IPTABLES_CHAIN}\n-X {IPTABLES_CHAIN}\nCOMMIT\n"));
    }

    let mut rules = vec![format!("-A {IPTABLES_CHAIN} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j RETURN")];
    rules.extend(
        passages
            .iter()
            .map(|passage| format!("-A {IPTABLES_CHAIN} -i {} -o {} -j DROP", passage.input, passage.output)),
    );
    let has_rules = own.is_some_and(|own| own.lines().skip(1).eq(rules.iter().map(String::as_str)));
    if has_rules && calls == 1 && forward.lines().next_back().is_some_and(is_call) {
        return None;
    }
    let rules = rules.join("\n");
    Some(format!("*filter\n:{IPTABLES_CHAIN} - [0:0]\n{rules}\n{deleted_calls}-A {call}\nCOMMIT\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_only_accepts_if_a_called_chain_does() {
        let own = "-A FORWARD -j DOCKER-USER\n-A FORWARD -j SKEP-FORWARD\n-A SKEP-FORWARD -i skep0 -j ACCEPT\n";
        assert!(!may_accept(&format!("{own}-A INPUT -j ACCEPT\n-A FORWARD -s 10.9.9.9/32 -j DROP\n")));
        assert!(may_accept(&format!("{own}-A DOCKER-USER -g vpn\n-A vpn -i eth1 -j ACCEPT\n")));
    }

    #[test]
    fn only_interfaces_that_lead_to_other_hosts_are_uplinks() {
        let links = [
            ("lo", "", None),
            ("eth0", "", Some(3)),
            ("br0", "bridge", None),
            ("eth1.4000", "vlan", None),
            ("unplugged", "", None),
            ("wg0", "wireguard", None),
            ("tailscale0", "tun", None),
            ("virbr0", "bridge", None),
            ("vnet0", "tun", Some(8)),
            (MESH_DEVICE, "veth", None),
        ];
        let link = |(index, (name, kind, controller)): (u32, (&str, &str, _))| Link {
            index,
            name: name.into(),
            kind: kind.into(),
            controller,
        };
        let with_address = ["lo", "br0", "eth1.4000", "wg0", "tailscale0", "virbr0", MESH_DEVICE].map(str::to_owned);
        let passages = passages_between(&Vec::from_iter((1..).zip(links).map(link)), &with_address.into());
        let names = Vec::from_iter(passages.iter().map(|passage| format!("{} {}", passage.input, passage.output)));
        assert_eq!(names, ["br0 eth1.4000", "eth1.4000 br0", "eth1.4000 eth1.4000"]);
    }
}
