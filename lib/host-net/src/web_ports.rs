//! Finds out whether `firewalld` or `ufw` keeps all visitors away from the ports 80 and 443 of this host.
//!
//! Published ports pass these firewalls, because their packets are forwarded. The proxy for routes is a program of the host,
//! so its ports need a rule. Skep adds none: the admin may want to allow only a load balancer.

use std::io;

use crate::firewall::{FIREWALLD, foreign_chains, iptables_programs, run};
use crate::nfnetlink::PacketFilter;

const PORTS: [u16; 2] = [80, 443];
const OPEN_IN_FIREWALLD: &str =
    "firewall-cmd --permanent --add-service=http --add-service=https && firewall-cmd --reload";
const OPEN_IN_UFW: &str = "ufw allow 80,443/tcp";

/// Returns the command that opens the ports, if a firewall allows neither of them for any client.
///
/// # Errors
///
/// Fails if the rules cannot be read.
pub fn command_to_open() -> io::Result<Option<&'static str>> {
    let chains = foreign_chains(&PacketFilter::open()?)?;
    if chains.iter().any(|chain| chain.table == FIREWALLD) {
        let zones = run("firewall-cmd", &["--list-all-zones"])?;
        let default_zone = run("firewall-cmd", &["--get-default-zone"])?;
        return Ok(is_closed_in_firewalld(&zones, default_zone.trim()).then_some(OPEN_IN_FIREWALLD));
    }
    for program in iptables_programs(&chains).into_iter().filter(|program| program.starts_with("iptables")) {
        if is_closed_in_ufw(&run(program, &["-w", "5", "-S"])?) {
            return Ok(Some(OPEN_IN_UFW));
        }
    }
    Ok(None)
}

/// Reads the output of `firewall-cmd --list-all-zones`, which has one paragraph for each zone. The default zone gets the packets
/// of all interfaces without a zone, also if it is not listed as active.
fn is_closed_in_firewalld(zones: &str, default_zone: &str) -> bool {
    let is_open = |zone: &str| {
        let title = zone.trim_start().lines().next().unwrap_or_default();
        let is_default = words(title).next() == Some(default_zone);
        let mut interfaces = zone.lines().filter_map(|line| line.trim().strip_prefix("interfaces:")).flat_map(words);
        // The bridges of containers are in the zone `trusted`, which says nothing about visitors.
        let faces_visitors =
            is_default || interfaces.any(|name| !["skep", "br-", "docker"].iter().any(|own| name.starts_with(own)));
        let names_port = words(zone).any(|word| matches!(word, "http" | "https") || includes_port(word));
        (faces_visitors && zone.contains("target: ACCEPT")) || ((is_default || title.contains("active")) && names_port)
    };
    !zones.split("\n\n").any(is_open)
}

/// Reads the output of `iptables -S`.
fn is_closed_in_ufw(rules: &str) -> bool {
    let allows = |rule: &str| {
        let ports = rule.split_once("--dport").and_then(|(_, rest)| rest.split(' ').nth(1));
        // A rule for all ports of some clients is usually for the other nodes.
        ports.map_or_else(|| !rule.contains(" -s "), |ports| ports.split(',').any(includes_port))
    };
    let mut own = rules.lines().filter(|rule| {
        let is_accepted = rule.contains("-j ACCEPT") || rule.contains("-j ufw-user-limit-accept");
        rule.starts_with("-A ufw-user-input ") && is_accepted && !rule.contains("-p udp")
    });
    rules.contains("-P INPUT DROP") && rules.contains("-N ufw-user-input") && !own.any(allows)
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', '\n', '\t', '"', '=']).filter(|word| !word.is_empty())
}

/// Returns whether a port or a range, such as `443/tcp`, `1-1024/tcp` or `1:1024`, includes one of [`PORTS`].
fn includes_port(text: &str) -> bool {
    let text = text.trim_end_matches("/tcp");
    let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
    let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>()) else { return false };
    PORTS.iter().any(|port| (first..=last).contains(port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_rule_of_an_active_zone_opens_the_ports() {
        let others = "external\n  target: default\n  services: https\n\n\
            trusted (active)\n  target: ACCEPT\n  interfaces: skep0 skep-mesh\n  sources: 10.0.0.0/24\n\n";
        for (public, is_closed) in [
            ("target: default\n  services: ssh\n  ports: 8080/tcp 443/udp", true),
            ("target: default\n  services: http ssh", false),
            ("target: default\n  ports: 1-1024/tcp", false),
            ("rich rules:\n\trule source address=\"192.0.2.0/24\" port port=\"443\" protocol=\"tcp\" accept", false),
            ("target: ACCEPT", false),
        ] {
            let zones = format!("{others}public\n  {public}\n");
            assert_eq!(is_closed_in_firewalld(&zones, "public"), is_closed, "{public}");
            let with_interface = format!("{others}public (active)\n  interfaces: eth0\n  {public}\n");
            assert_eq!(is_closed_in_firewalld(&with_interface, "drop"), is_closed, "{public}");
        }
    }

    #[test]
    fn any_rule_of_ufw_for_the_ports_opens_them() {
        for (rule, is_closed) in [
            ("-p tcp -m tcp --dport 22", true),
            ("-s 10.0.0.0/24", true),
            ("-p udp -m udp --dport 443", true),
            ("-p tcp -m tcp --dport 80 -j DROP\n-A ufw-user-input -p tcp -m tcp --dport 22", true),
            ("-p tcp -m multiport --dports 80,443", false),
            ("-s 192.0.2.0/24 -p tcp -m tcp --dport 443", false),
            ("-i tailscale0", false),
        ] {
            let rules = format!("-P INPUT DROP\n-N ufw-user-input\n-A ufw-user-input {rule} -j ACCEPT\n");
            assert_eq!(is_closed_in_ufw(&rules), is_closed, "{rule}");
        }
        assert!(!is_closed_in_ufw("-P INPUT DROP\n"), "other rule sets are not understood");
    }
}
