//! Chooses the node that holds the floating address.

use std::net::Ipv4Addr;
use std::time::Duration;

use skep_model::certificate::{FLOATING_IP_LEASE, FloatingIpHolder, HookState, RouteSettingsSpec};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{Node, NodeId, SecretBytes, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::outcome::ControlError;
use crate::plan::wakeup::NextWakeup;
use crate::routes::{self, dns, public_addresses};

/// Maximum size of the hook, in bytes.
const HOOK_LEN_MAX: usize = 64 << 10;
/// Maximum number of characters that are stored of the hook's error.
const ERROR_LEN_MAX: usize = 500;

/// What the leader knows about the session of a node.
#[derive(Clone, Copy, Debug)]
pub struct Contact {
    /// The time since the node's last message, or else since the election.
    pub silence: Duration,
    /// Whether the node has connected to this leader.
    pub has_session: bool,
    pub is_leader: bool,
}

#[must_use]
pub fn holder(tables: &Tables) -> Option<&FloatingIpHolder> {
    tables.route_settings.iter().next()?.floating_ip_holder.as_ref()
}

/// Returns whether traffic to the address can reach a node: the node is in its LAN, or the hook has it routed there.
fn can_receive(settings: &RouteSettingsSpec, address: Ipv4Addr, node: &Node) -> bool {
    !settings.floating_ip_hook.is_empty()
        || node.description.routed_subnets.iter().any(|subnet| subnet.contains(address))
}

/// Returns the nodes that could hold the floating address now.
pub(crate) fn candidates(tables: &Tables, now: Timestamp) -> Vec<&Node> {
    let settings = routes::settings(tables);
    let Some(address) = settings.floating_ip else { return Vec::new() };
    let mut nodes = public_addresses::serving_nodes(tables, now, &mut NextWakeup::default());
    nodes.retain(|node| can_receive(&settings, address, node));
    nodes
}

/// Checks the floating address in new settings.
pub(crate) fn check_settings(tables: &Tables, settings: &RouteSettingsSpec) -> Result<(), ControlError> {
    if settings.floating_ip_hook.len() > HOOK_LEN_MAX {
        return Err(ControlError::invalid(format!("the hook must have at most {} KiB", HOOK_LEN_MAX / 1024)));
    }
    let Some(address) = settings.floating_ip else { return Ok(()) };
    let is_edge = |node: &Node| {
        let mut subnets = node.description.routed_subnets.iter().filter(|subnet| subnet.prefix_len() < 31);
        subnets.any(|subnet| [subnet.base(), subnet.last()].contains(&address))
    };
    let reason = if address.is_unspecified()
        || address.is_loopback()
        || address.is_multicast()
        || address.is_broadcast()
        || tables.nodes.iter().any(|node| is_edge(node))
    {
        "it is not the address of a host".to_owned()
    } else if let Some(node) = tables.nodes.iter().find(|node| public_addresses::all_of(node).contains(&address.into()))
    {
        format!(
            "node {} has it as its own. Skep adds the address by itself: choose one that no host has",
            node.display_name()
        )
    } else if !tables.nodes.iter().any(|node| can_receive(settings, address, node)) {
        "it is not in the LAN of any node. If a cloud provider routes it, add a script that tells the provider with \
         --floating-ip-hook"
            .to_owned()
    } else {
        return Ok(());
    };
    Err(ControlError::invalid(format!("cannot use {address} as the floating address: {reason}")))
}

/// Returns the transaction that gives the address to another node. It is empty while the holder works, and while no
/// other node could do better.
pub fn plan(tables: &Tables, contact: &dyn Fn(&Node) -> Contact, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    let settings = routes::settings(tables);
    // A drill must not take the visitors of the real cluster.
    let address = settings.floating_ip.filter(|_| !tables.is_drill() && routes::served(tables).next().is_some());
    let current = holder(tables);
    let has_proxy = |node: NodeId| routes::proxies(tables).any(|proxy| proxy.node == node);
    // An address that was given up stays until resolvers no longer send visitors there.
    if let Some(old) = current.filter(|holder| Some(holder.address) != settings.floating_ip && has_proxy(holder.node))
        && (dns::is_published(tables, old.address.into()) || dns::is_settling(tables, now))
    {
        return tx;
    }
    let kept = current.filter(|holder| Some(holder.address) == address && has_proxy(holder.node));

    let answers = |node: &Node| public_addresses::can_serve(node) && contact(node).silence < FLOATING_IP_LEASE;
    let has_failed = |node: &Node| node.description.floating_ip_problem.is_some();
    let answering_holder = kept.and_then(|holder| tables.nodes.get(holder.node)).filter(|node| answers(node));
    if answering_holder.is_some_and(|node| !has_failed(node)) {
        return tx;
    }
    // A node that has recently failed to hold the address is still better than one that is gone.
    let mut others = candidates(tables, now);
    others
        .retain(|node| answers(node) && contact(node).has_session && (answering_holder.is_none() || !has_failed(node)));
    // If the leader held the address, its loss would cost the time of an election, too.
    let best = others.into_iter().min_by_key(|node| (has_failed(node), contact(node).is_leader, contact(node).silence));
    let hook = if settings.floating_ip_hook.is_empty() { HookState::Done } else { HookState::Due };
    let next = address.zip(best).map(|(address, node)| FloatingIpHolder { address, node: node.id, hook });
    let next = next.or_else(|| kept.cloned());
    if next.as_ref() != current {
        routes::edit_settings(tables, &mut tx, |settings| settings.floating_ip_holder = next);
    }
    tx
}

/// One run of the hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookCall {
    pub script: SecretBytes,
    pub node: NodeId,
    /// The environment variables that describe the address and its holder.
    pub env: Vec<(&'static str, String)>,
}

/// Returns the run that has yet to announce the current holder.
#[must_use]
pub fn due_hook(tables: &Tables) -> Option<HookCall> {
    let holder = holder(tables).filter(|holder| holder.hook != HookState::Done && !tables.is_drill())?;
    let node = tables.nodes.get(holder.node)?;
    let env = vec![
        ("SKEP_FLOATING_IP", holder.address.to_string()),
        ("SKEP_NODE_NAME", node.display_name()),
        ("SKEP_NODE_ID", node.id.to_string()),
        ("SKEP_NODE_ADDRESS", node.status.addr.clone()),
    ];
    Some(HookCall { script: routes::settings(tables).floating_ip_hook, node: node.id, env })
}

/// Returns the transaction that stores the result of a run. It is empty if another run is due by now.
#[must_use]
pub fn record_hook(tables: &Tables, call: &HookCall, result: &Result<(), String>, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    let hook = result
        .as_ref()
        .map_or_else(|error| HookState::Failed(format!("{error:.ERROR_LEN_MAX$}")), |()| HookState::Done);
    if let Some(holder) = holder(tables).filter(|holder| holder.hook != hook && due_hook(tables).as_ref() == Some(call))
    {
        let holder = FloatingIpHolder { hook, ..holder.clone() };
        routes::edit_settings(tables, &mut tx, |settings| settings.floating_ip_holder = Some(holder));
    }
    tx
}

/// Returns the problem if the floating address leads to no node that works.
pub(crate) fn problem(tables: &Tables) -> Option<Problem> {
    let address = routes::settings(tables).floating_ip.filter(|_| !tables.is_drill())?;
    routes::proxies(tables).next()?;
    let holder = holder(tables).and_then(|holder| Some((holder, tables.nodes.get(holder.node)?)));
    let failures = tables.nodes.iter().filter_map(|node| {
        Some(format!(
            "node {}: {:.ERROR_LEN_MAX$}",
            node.display_name(),
            node.description.floating_ip_problem.as_ref()?
        ))
    });
    let problem = match holder {
        Some((FloatingIpHolder { hook: HookState::Failed(error), .. }, node)) => Problem::new(format!(
            "the hook cannot move the floating address {address} to {}: {error}",
            node.display_name()
        ))
        .with_remedy(Remedy::run(
            "The leader tries again, but you can replace the script",
            "skep settings --floating-ip-hook FILE",
        )),
        Some((_, node)) if public_addresses::can_serve(node) && node.description.floating_ip_problem.is_none() => {
            return None;
        }
        Some(_) | None => Problem {
            evidence: skep_model::list::shortened(failures),
            ..Problem::new(format!("no working node holds the floating address {address}"))
                .with_remedy(Remedy::say("Add a node that serves routes, and that is in the LAN of the address"))
        },
    };
    Some(problem.about(ProblemSubject::Cluster, ProblemKind::FloatingIp, "the floating address does not work"))
}

#[cfg(test)]
mod tests {
    use skep_model::NodeState;
    use skep_model::condition::{Condition, ConditionKind};

    use super::*;
    use crate::control::Command;
    use crate::services::tests::Site;

    fn configure(site: &mut Site, address: &str, hook: &str) -> Result<(), String> {
        let floating_ip = Some(address.parse().unwrap());
        let spec = RouteSettingsSpec {
            floating_ip,
            floating_ip_hook: SecretBytes::new(hook.into()),
            ..RouteSettingsSpec::default()
        };
        site.execute(Command::UpdateRouteSettings { version: 0, spec: Box::new(spec) })
    }

    /// Lets the leader, which is node 1, choose while the `silent` nodes do not answer. Returns the holder's number.
    fn choose(site: &mut Site, silent: &[u128]) -> u128 {
        let number = |id: NodeId| u128::from_be_bytes(id.to_bytes());
        let contact = |node: &Node| Contact {
            silence: if silent.contains(&number(node.id)) {
                FLOATING_IP_LEASE
            } else {
                Duration::from_millis(number(node.id) as u64)
            },
            has_session: true,
            is_leader: number(node.id) == 1,
        };
        site.write(plan(&site.world.tables, &contact, site.world.now));
        number(holder(&site.world.tables).unwrap().node)
    }

    #[test]
    fn address_only_moves_when_its_holder_fails_and_another_node_works() {
        let mut site = Site::new(3);
        configure(&mut site, "10.9.0.100", "").unwrap();
        assert_eq!(choose(&mut site, &[]), 2, "the leader comes last");
        assert_eq!(choose(&mut site, &[2]), 3);
        assert_eq!(choose(&mut site, &[]), 3, "it does not move back");
        assert_eq!(choose(&mut site, &[1, 2, 3]), 3);
        site.set_state(2, NodeState::Down);
        site.world.node(3, |node| node.description.conditions = [(ConditionKind::Proxy, Condition::default())].into());
        assert_eq!(choose(&mut site, &[]), 1);
        site.world.node(3, |node| node.description.conditions.clear());
        site.world.node(3, |node| node.description.floating_ip_problem = Some("no link".into()));
        assert_eq!(choose(&mut site, &[1]), 3, "an earlier failure does not rule out the last node");
        site.connect_dns();
        assert_eq!(site.in_dns(), [100]);
    }

    #[test]
    fn dns_only_leads_to_the_address_while_a_node_holds_it() {
        let mut site = Site::new(3);
        site.connect_dns();
        configure(&mut site, "10.9.0.100", "#!/bin/sh").unwrap();
        choose(&mut site, &[]);
        site.pass(1);
        assert_eq!(site.in_dns(), [1, 2, 3], "the hook has not succeeded yet");
        let call = due_hook(&site.world.tables).unwrap();
        site.write(record_hook(&site.world.tables, &call, &Ok(()), site.world.now));
        site.pass(30);
        assert_eq!(site.in_dns(), [100]);

        let version = site.world.tables.route_settings.iter().next().unwrap().meta.version;
        site.execute(Command::UpdateRouteSettings { version, spec: Box::default() }).unwrap();
        for _ in 0..2 {
            assert_eq!(choose(&mut site, &[]), 2, "resolvers still have the address");
            site.pass(15);
        }
        site.write(plan(&site.world.tables, &|_| unreachable!("no node is chosen"), site.world.now));
        assert_eq!((holder(&site.world.tables), site.in_dns()), (None, vec![1, 2, 3]));
    }

    #[test]
    fn address_must_be_free_and_able_to_reach_a_node() {
        let refusals = [("10.9.0.2", "node n2 has it"), ("10.9.0.255", "not the address"), ("192.0.2.1", "LAN")];
        for (address, reason) in refusals {
            let error = configure(&mut Site::new(3), address, "").unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn hook_stays_due_until_it_has_announced_the_current_holder() {
        let mut site = Site::new(3);
        configure(&mut site, "192.0.2.1", "#!/bin/sh").unwrap();
        choose(&mut site, &[]);
        let outdated = due_hook(&site.world.tables).unwrap();
        choose(&mut site, &[2]);
        assert!(record_hook(&site.world.tables, &outdated, &Ok(()), site.world.now).is_empty());

        for result in [Err("the token has expired".to_owned()), Ok(())] {
            let call = due_hook(&site.world.tables).unwrap();
            site.write(record_hook(&site.world.tables, &call, &result, site.world.now));
            assert_eq!(problem(&site.world.tables).is_some(), result.is_err());
        }
        assert_eq!(due_hook(&site.world.tables), None);
    }
}
