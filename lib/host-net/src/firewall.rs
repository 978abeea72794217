//! Allows the traffic of containers in firewalls that other programs have set up on this host.
//!
//! A packet must be accepted by every chain of a hook. So an accepting rule in a table of our own
//! does not help if another chain drops forwarded packets, as that of `ufw` does. The rule has to
//! be in that chain.
//!
//! | firewall | change |
//! | --- | --- |
//! | iptables, `ufw` | a chain `SKEP-FORWARD`, called first in `FORWARD`, but after `DOCKER-USER` |
//! | `firewalld` | the bridges are in its zone `trusted` |
//! | nftables rulesets | a rule at the top of each chain that filters forwarded packets |
//!
//! Users can restrict access in `DOCKER-USER`, or in a chain of their own that drops packets.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use crate::nfnetlink::{Batch, PacketFilter};
use crate::nftables::{self, BaseChain, ChainKind, Expression, Field, ForeignRule, Hook, HookPoint, Value};

/// The address to which a host forwards the published ports of services. It belongs to the overlay's network namespace.
pub const MESH_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 2);

const CHAIN: &str = "SKEP-FORWARD";
/// The iptables chain that Docker reserves for user-defined rules. Other programs add rules to the
/// chain, too.
const USER_CHAIN: &str = "DOCKER-USER";
/// The comment that marks our rules in tables of other programs.
pub(crate) const COMMENT: &str = "skep";
/// The netfilter address family `inet`, which covers both IPv4 and IPv6.
pub(crate) const INET: u8 = 1;
const IPV4: u8 = 2;
const IPV6: u8 = 10;
pub(crate) const FIREWALLD: &str = "firewalld";
const TRUSTED_ZONE: &str = "trusted";

/// Allows forwarded traffic of `devices` in all firewalls of the calling thread's namespace.
/// Returns an error message for each firewall where this is not possible. Changes nothing if the
/// traffic is already allowed.
pub fn allow_forwarding(devices: &BTreeSet<String>) -> io::Result<Vec<String>> {
    let exists = |device: &&String| nix::net::if_::if_nametoindex(device.as_str()).is_ok();
    let devices: &BTreeSet<String> = &devices.iter().filter(exists).cloned().collect();
    if devices.is_empty() {
        return Ok(Vec::new());
    }
    let filter = PacketFilter::open()?;
    let chains = foreign_chains(&filter)?;
    let mut problems = Vec::new();
    let mut record_error = |firewall: &str, done: io::Result<()>| {
        if let Err(error) = done {
            problems.push(format!("{firewall}: {error}"));
        }
    };
    for program in iptables_programs(&chains) {
        record_error(program, allow_in_iptables(program, devices));
    }
    if chains.iter().any(|chain| chain.table == FIREWALLD) {
        record_error(FIREWALLD, allow_in_firewalld(devices));
    }
    for chain in chains.iter().filter(|chain| !belongs_to_iptables(chain) && chain.table != FIREWALLD) {
        record_error(&format!("nftables table {}", chain.table), allow_in_chain(&filter, chain, devices));
    }
    Ok(problems)
}

/// Removes everything that [`allow_forwarding`] has added. `firewalld` forgets deleted interfaces on its own.
pub fn remove_rules() -> io::Result<()> {
    let filter = PacketFilter::open()?;
    let chains = foreign_chains(&filter)?;
    for program in iptables_programs(&chains) {
        if run(program, &["-w", "5", "-S", CHAIN]).is_ok() {
            let script = format!("*filter\n-D FORWARD -j {CHAIN}\n-F {CHAIN}\n-X {CHAIN}\nCOMMIT\n");
            restore(program, &script)?;
        }
        if run(program, &["-w", "5", "-S", "OUTPUT"]).is_ok_and(|rules| rules.contains(&mesh_rule())) {
            restore(program, &format!("*filter\n-D {}\nCOMMIT\n", mesh_rule()))?;
        }
    }
    for chain in chains.iter().filter(|chain| !belongs_to_iptables(chain) && chain.table != FIREWALLD) {
        allow_in_chain(&filter, chain, &BTreeSet::new())?;
    }
    Ok(())
}

/// Returns the chains of other programs that filter forwarded packets.
pub(crate) fn foreign_chains(filter: &PacketFilter) -> io::Result<Vec<BaseChain>> {
    let mut chains = nftables::base_chains(filter)?;
    chains.retain(|chain| {
        let Hook { kind, point, .. } = chain.hook;
        let is_forward_filter = (kind, point) == (ChainKind::Filter, HookPoint::Forward);
        is_forward_filter && [INET, IPV4, IPV6].contains(&chain.family) && !chain.table.starts_with("skep")
    });
    Ok(chains)
}

/// Returns the programs that manage the host's iptables rules, if it has any.
pub(crate) fn iptables_programs(chains: &[BaseChain]) -> BTreeSet<&'static str> {
    let by_nftables = chains.iter().filter(|chain| belongs_to_iptables(chain));
    let mut programs: BTreeSet<_> =
        by_nftables.map(|chain| if chain.family == IPV4 { "iptables-nft" } else { "ip6tables-nft" }).collect();
    for (file, program) in
        [("/proc/net/ip_tables_names", "iptables-legacy"), ("/proc/net/ip6_tables_names", "ip6tables-legacy")]
    {
        let tables = std::fs::read_to_string(file).unwrap_or_default();
        if tables.lines().any(|table| table == "filter") {
            programs.insert(program);
        }
    }
    programs
}

fn allow_in_iptables(program: &str, devices: &BTreeSet<String>) -> io::Result<()> {
    let rules = run(program, &["-w", "5", "-S"])?;
    let Some(script) = iptables_script(&rules, devices) else { return Ok(()) };
    if !rules.lines().any(|line| line == format!("-N {USER_CHAIN}")) {
        run(program, &["-w", "5", "-N", USER_CHAIN])?;
    }
    restore(program, &script)
}

/// Returns the necessary changes of the table `filter`, or `None` if there are none. `rules` is the
/// output of `iptables -S`.
fn iptables_script(rules: &str, devices: &BTreeSet<String>) -> Option<String> {
    let lines_starting_with =
        |start: &str| rules.lines().filter(|line| line.starts_with(start)).map(str::to_owned).collect::<Vec<_>>();
    let is_open =
        rules.lines().any(|line| line == "-P FORWARD ACCEPT") && lines_starting_with("-A FORWARD ").is_empty();
    let wanted: Vec<String> = devices
        .iter()
        .flat_map(|device| ["-i", "-o"].map(|side| format!("-A {CHAIN} {side} {device} -j ACCEPT")))
        .collect();
    let jump_to = |chain: &str| rules.lines().position(|line| line == format!("-A FORWARD -j {chain}"));
    let (own, user) = (jump_to(CHAIN), jump_to(USER_CHAIN));
    // Each rule is inserted at the top, so the last one ends up first.
    let mut inserts = Vec::new();
    if own.is_none() {
        inserts.push(format!("-I FORWARD -j {CHAIN}"));
    }
    if user.zip(own).is_none_or(|(user, own)| user > own) {
        inserts.extend(user.map(|_| format!("-D FORWARD -j {USER_CHAIN}")));
        inserts.push(format!("-I FORWARD -j {USER_CHAIN}"));
    }
    // Oracle's images reject link-local addresses, so a host could not reach its own published ports.
    if rules.contains("-A OUTPUT -d 169.254.0.0/16 ") && !rules.contains(&mesh_rule()) {
        inserts.push(format!("-I {}", mesh_rule()));
    }
    if is_open || (inserts.is_empty() && lines_starting_with(&format!("-A {CHAIN} ")) == wanted) {
        return None;
    }
    let lines = wanted.into_iter().chain(inserts).collect::<Vec<_>>().join("\n");
    Some(format!("*filter\n:{CHAIN} - [0:0]\n{lines}\nCOMMIT\n"))
}

fn mesh_rule() -> String {
    format!("OUTPUT -d {MESH_ADDRESS}/32 -j ACCEPT")
}

fn allow_in_firewalld(devices: &BTreeSet<String>) -> io::Result<()> {
    let zone = format!("--zone={TRUSTED_ZONE}");
    let interfaces = run("firewall-cmd", &[&zone, "--list-interfaces"])?;
    for device in devices.iter().filter(|device| !interfaces.split_whitespace().any(|name| name == *device)) {
        run("firewall-cmd", &[&zone, &format!("--change-interface={device}")])?;
    }
    Ok(())
}

fn belongs_to_iptables(chain: &BaseChain) -> bool {
    chain.table == "filter" && chain.name == "FORWARD" && chain.family != INET
}

fn allow_in_chain(filter: &PacketFilter, chain: &BaseChain, devices: &BTreeSet<String>) -> io::Result<()> {
    let rules = nftables::foreign_rules(filter, chain)?;
    let Some((outdated, wanted)) = changes(chain.hook.drops, &rules, devices) else { return Ok(()) };
    let mut batch = Batch::default();
    outdated.iter().for_each(|&handle| chain.delete_rule(handle, &mut batch));
    for device in wanted {
        for side in [Field::OutputDevice, Field::InputDevice] {
            let rule = [Expression::Is(side, Value::Device(device.clone())), Expression::Accept];
            chain.insert_rule(&rule, COMMENT, &mut batch);
        }
    }
    filter.commit(batch)
}

/// Returns the handles of rules to delete, and the devices to accept. Returns `None` if nothing has
/// to be changed. `drops` is whether the chain drops packets that no rule accepts.
fn changes<'a>(
    drops: bool,
    rules: &[ForeignRule],
    devices: &'a BTreeSet<String>,
) -> Option<(Vec<u64>, Vec<&'a String>)> {
    let (own, others): (Vec<&ForeignRule>, Vec<&ForeignRule>) = rules.iter().partition(|rule| rule.comment == COMMENT);
    let is_needed = drops || others.iter().any(|rule| rule.restricts);
    let wanted: Vec<&String> = devices.iter().filter(|_| is_needed).collect();
    let accepted: BTreeSet<&String> = own.iter().filter_map(|rule| rule.device.as_ref()).collect();
    let is_current = accepted == wanted.iter().copied().collect() && own.len() == 2 * wanted.len();
    (!is_current).then(|| (own.iter().map(|rule| rule.handle).collect(), wanted))
}

pub(crate) fn run(program: &str, args: &[&str]) -> io::Result<String> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program} {} failed: {}", args.join(" "), stderr.trim())))
}

/// Applies changes of iptables rules in one transaction.
pub(crate) fn restore(program: &str, script: &str) -> io::Result<()> {
    let mut child = Command::new(format!("{program}-restore"))
        .args(["--noflush", "--wait", "5"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(script.as_bytes())?;
    }
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn devices() -> BTreeSet<String> {
        ["br-1", "skep0"].map(str::to_owned).into()
    }

    #[test]
    fn rules_are_added_once_where_something_is_dropped() {
        let foreign =
            |restricts| ForeignRule { handle: 3, comment: String::new(), device: None, restricts, accepts: !restricts };
        assert_eq!(changes(false, &[foreign(false)], &devices()), None);
        let all = devices();
        let wanted: Vec<&String> = all.iter().collect();
        assert_eq!(changes(true, &[], &all), Some((Vec::new(), wanted.clone())));
        assert_eq!(changes(false, &[foreign(true)], &all), Some((Vec::new(), wanted)));
        let own = |(handle, device): (u64, &str)| ForeignRule {
            handle,
            comment: COMMENT.into(),
            device: Some(device.into()),
            restricts: false,
            accepts: true,
        };
        let rules: Vec<_> = [(4, "br-1"), (5, "br-1"), (6, "skep0"), (7, "skep0")].map(own).into();
        assert_eq!(changes(true, &rules, &all), None);
        let one = BTreeSet::from(["skep0".to_owned()]);
        assert_eq!(changes(true, &rules, &one), Some((vec![4, 5, 6, 7], one.iter().collect())));
        assert_eq!(changes(true, &rules, &BTreeSet::new()), Some((vec![4, 5, 6, 7], Vec::new())));
    }

    #[test]
    fn iptables_rules_are_added_once_before_those_that_drop() {
        assert_eq!(iptables_script("-P FORWARD ACCEPT\n", &devices()), None);
        let script = iptables_script("-P FORWARD DROP\n-A FORWARD -j ufw-forward\n", &devices()).unwrap();
        let own = "-A SKEP-FORWARD -i br-1 -j ACCEPT\n-A SKEP-FORWARD -o br-1 -j ACCEPT\n\
                   -A SKEP-FORWARD -i skep0 -j ACCEPT\n-A SKEP-FORWARD -o skep0 -j ACCEPT\n";
        assert!(script.contains(&format!("{own}-I FORWARD -j SKEP-FORWARD\n-I FORWARD -j DOCKER-USER\n")), "{script}");
        let after = format!("-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n-A FORWARD -j SKEP-FORWARD\n{own}");
        assert_eq!(iptables_script(&after, &devices()), None);
    }

    /// Docker or a firewall script may have added the jump to `DOCKER-USER` before Skep starts.
    #[test]
    fn existing_user_chain_stays_in_front() {
        let script = iptables_script("-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n", &devices()).unwrap();
        let end = "-I FORWARD -j SKEP-FORWARD\n-D FORWARD -j DOCKER-USER\n-I FORWARD -j DOCKER-USER\nCOMMIT\n";
        assert!(script.ends_with(end), "{script}");
        let behind = "-P FORWARD DROP\n-A FORWARD -j SKEP-FORWARD\n-A FORWARD -j DOCKER-USER\n";
        let script = iptables_script(behind, &devices()).unwrap();
        assert!(script.ends_with("ACCEPT\n-D FORWARD -j DOCKER-USER\n-I FORWARD -j DOCKER-USER\nCOMMIT\n"), "{script}");
    }
}
