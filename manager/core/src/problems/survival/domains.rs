//! The consequences for the visitors of routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use skep_model::Node;
use skep_model::certificate::HookState;
use skep_model::dns::DnsControl;
use skep_model::list::shortened;
use skep_model::remedy::Remedy;
use skep_model::survival::{Consequence, Effect, Topic};

use super::{Loss, consequence};
use crate::routes::{self, dns, floating_ip, public_addresses};

/// What happens to a domain: the effect, the end of the sentence, and the remedy.
type Outcome = (Effect, String, Remedy);

/// Returns one consequence for all domains with the same outcome.
pub(super) fn consequences(loss: &Loss<'_>) -> Vec<Consequence> {
    let mut by_outcome: BTreeMap<Outcome, Vec<String>> = BTreeMap::new();
    for host in dns::used_hosts(loss.before) {
        by_outcome.entry(outcome(loss, host)).or_default().push(host.to_owned());
    }
    let describe = |((effect, text, remedy), hosts): (Outcome, Vec<String>)| {
        let hosts = shortened(hosts.into_iter()).join(", ");
        consequence(Topic::Domain, &hosts, effect, format!("{hosts} {text}"), remedy)
    };
    by_outcome.into_iter().map(describe).collect()
}

fn outcome(loss: &Loss<'_>, host: &str) -> Outcome {
    let tables = loss.before;
    let outcome = |effect, text: &str, remedy: Remedy| (effect, text.to_owned(), remedy);
    let unaffected = || outcome(Effect::Survives, "would not be affected", Remedy::default());
    let proxies = routes::proxies(tables).filter_map(|proxy| tables.nodes.get(proxy.node));
    let (own, others): (Vec<_>, Vec<_>) = proxies.partition(|node| node.id == loss.node.id);
    let addresses = public_addresses::of_proxies(tables);
    let can_take_over = |node: &&Arc<Node>| {
        public_addresses::can_serve(node) && addresses.get(&node.id).is_some_and(|addresses| !addresses.is_empty())
    };
    if own.is_empty() {
        return unaffected();
    }
    if !others.iter().any(can_take_over) {
        let remedy = Remedy::say("Add a node with a public address")
            .or(Remedy::run("Select more nodes", "skep settings --route-constraint CONSTRAINT"));
        return outcome(Effect::Fails, "would be away, because no other node serves routes", remedy);
    }
    let Some(name) = dns::effective(tables, host).filter(|name| !name.addresses.is_empty()) else {
        return outcome(
            Effect::Unknown,
            "cannot be resolved by the leader, so Skep cannot tell",
            Remedy::say("Check the DNS records"),
        );
    };
    let no_quorum = || {
        outcome(
            Effect::Fails,
            "would keep leading to this node, because nothing changes without a quorum",
            Remedy::say("Keep the quorum"),
        )
    };

    if let Some(holder) =
        floating_ip::holder(tables).filter(|holder| name.addresses == BTreeSet::from([holder.address.into()]))
    {
        return match floating_ip::candidates(tables, loss.now).iter().any(|node| node.id != loss.node.id) {
            _ if matches!(holder.hook, HookState::Failed(_)) => outcome(
                Effect::Fails,
                "would not follow the floating address, whose hook fails",
                Remedy::run("See the hook's error", "skep why"),
            ),
            _ if holder.node != loss.node.id => unaffected(),
            true if loss.keeps_quorum => outcome(
                Effect::Pauses,
                "would be away for up to 5 s, until another node has the floating address",
                Remedy::default(),
            ),
            true => no_quorum(),
            false => outcome(
                Effect::Fails,
                "would be away, because no other node can hold the floating address",
                Remedy::say("Add a node in its LAN"),
            ),
        };
    }
    if name.addresses.is_disjoint(&public_addresses::all_of(loss.node)) {
        let known: BTreeSet<IpAddr> = others.iter().flat_map(|node| public_addresses::all_of(node)).collect();
        return match name.addresses.difference(&known).next() {
            None => unaffected(),
            Some(address) => (
                Effect::Unknown,
                format!("would depend on {address}, which is no node's address"),
                Remedy::run(
                    "If it is that of a node behind NAT, say so",
                    "skep node update --public-address ADDRESS NODE",
                ),
            ),
        };
    }
    match name.control {
        DnsControl::Managed if !loss.keeps_quorum => no_quorum(),
        DnsControl::Managed if name.error.is_none() => {
            let text = format!(
                "would send some visitors to this node for {} s after it is found to be down",
                name.ttl_seconds
            );
            (Effect::Pauses, text, Remedy::default())
        }
        _ => outcome(Effect::Fails, "would keep sending visitors to this node", dns::remedy(tables, name)),
    }
}
