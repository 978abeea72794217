//! Decides which host may act as a node, and when the node's key changes.
//!
//! A renewal has two steps. The CA signs a key of the next generation, which is valid next to the current key. The node
//! saves the new key and reports it, and only that report replaces the current key.

use std::net::IpAddr;
use std::time::Duration;

use skep_model::node_key::{NodeHost, NodeKey, NodeTrust, REFUSAL_LIFETIME, RefusedHost};
use skep_model::reboot::BootId;
use skep_model::{Node, NodeId, NodeState};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, Outcome};

/// Maximum number of refused hosts that are stored for a node. Further hosts are refused without a record.
const REFUSED_MAX: usize = 8;
/// Minimum time between two writes about one address, so that a refused host cannot fill the log.
const RECORD_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// Returns whether `host` may have the node's session with `key`, provided that no other host has it.
#[must_use]
pub fn admits(trust: &NodeTrust, host: NodeHost, key: NodeKey) -> bool {
    if trust.is_current(key) { !trust.excludes(host) } else { !trust.has_replaced(key) }
}

/// Records the start of a session that [`admits`] allows.
pub fn record_session(trust: &mut NodeTrust, host: NodeHost, key: NodeKey) {
    trust.refused.retain(|refused| refused.host.addr != host.addr);
    if !trust.is_current(key) {
        replace_key(trust, key);
    }
}

/// Completes a renewal if `reported`, the key in a description from `host`, has the next generation.
pub fn record_report(trust: &mut NodeTrust, host: NodeHost, reported: Option<NodeKey>) {
    if let Some((current, reported)) = trust.key.zip(reported)
        && reported.generation == current.next_generation()
        && !trust.excludes(host)
    {
        replace_key(trust, reported);
    }
}

const fn replace_key(trust: &mut NodeTrust, key: NodeKey) {
    trust.key = Some(key);
    trust.chosen = None;
}

/// Records a refused attempt to connect. Most repetitions change nothing.
pub fn record_refusal(trust: &mut NodeTrust, attempt: RefusedHost) {
    let now = attempt.seen_at;
    trust.refused = trust.refused_at(now).copied().collect();
    let has_room = trust.refused.len() < REFUSED_MAX;
    match trust.refused.iter_mut().find(|known| known.host.addr == attempt.host.addr) {
        Some(known) => {
            let is_same = known.host == attempt.host && known.key == attempt.key;
            let interval = if is_same { REFUSAL_LIFETIME / 3 } else { RECORD_INTERVAL_MIN };
            let reason = if known.key == attempt.key { known.reason } else { attempt.reason };
            if now.since(known.seen_at) >= interval {
                *known = RefusedHost { reason, ..attempt };
            }
        }
        None if has_room => trust.refused.push(attempt),
        None => {}
    }
}

/// Returns the generation for a renewal of `key`. Returns `None` unless the key is current, and `boot` belongs to the host
/// of the node's latest session. No copy of the disk has that ID.
#[must_use]
pub fn renewal_generation(node: &Node, key: NodeKey, boot: Option<BootId>) -> Option<u32> {
    let expected = node.trust.chosen.map_or(node.description.boot, |chosen| chosen.boot);
    let current = node.trust.key?;
    (current.id == key.id && boot == expected).then(|| current.next_generation())
}

/// Makes the host at `addr` the node (`skep node trust`). All other hosts are refused from then on.
pub(crate) fn choose(tables: &Tables, tx: &mut Transaction, id: NodeId, addr: IpAddr) -> Result<Outcome, ControlError> {
    let mut node = Node::clone(tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?);
    let name = node.display_name();
    let is_connected = node.status.state == NodeState::Ready;
    let is_connected_there = is_connected && node.status.addr.parse() == Ok(addr);
    let refused = node.trust.refused_at(tx.at).find(|refused| refused.host.addr == addr).copied();
    match refused {
        None if is_connected_there && node.trust.chosen.is_none() => node.trust.refused.clear(),
        None => {
            return Err(ControlError::invalid(format!(
                "no host at {addr} is waiting to connect as node {name}: start its daemon, and take its address from \
                 'skep why'"
            )));
        }
        Some(_) if is_connected_there => {
            return Err(ControlError::invalid(format!(
                "both hosts of node {name} connect from {addr}: stop the daemon on the host that you do not want"
            )));
        }
        // Two running managers with one Raft ID could vote twice.
        Some(_) if is_connected && node.raft.is_some() => {
            return Err(ControlError::invalid(format!(
                "node {name} is a manager, and still runs at {}: stop the daemon there first",
                node.status.addr
            )));
        }
        Some(RefusedHost { host, key, .. }) => {
            // Skip a generation: the other host may already have a certificate for it.
            let generation = node.trust.key.map_or(0, NodeKey::next_generation).max(key.generation);
            node.trust.key = Some(NodeKey { id: key.id, generation });
            node.trust.chosen = Some(host);
        }
    }
    tx.update(node);
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use skep_model::Timestamp;
    use skep_model::node::{RaftMember, testing};
    use skep_model::node_key::{KeyId, RefusalReason};

    use super::*;

    const NOW: Timestamp = Timestamp::from_nanos(1);

    fn key(id: u128, generation: u32) -> NodeKey {
        NodeKey { id: KeyId::from_u128(id), generation }
    }

    fn host(number: u8) -> NodeHost {
        NodeHost { addr: [10, 0, 0, number].into(), boot: Some(BootId::from_u128(number.into())) }
    }

    /// Returns a node that host 1 has connected with key 50 of generation 5.
    fn connected() -> Node {
        let mut node = testing::node(1);
        node.status.addr = host(1).addr.to_string();
        node.description.boot = host(1).boot;
        record_session(&mut node.trust, host(1), key(50, 5));
        node
    }

    fn refuse(node: &mut Node, host: NodeHost, key: NodeKey, reason: RefusalReason) {
        record_refusal(&mut node.trust, RefusedHost { host, key, reason, seen_at: NOW });
    }

    fn after_choice(node: Node, host: NodeHost) -> Result<Node, String> {
        let id = node.id;
        let mut tables = Tables::default();
        let mut creation = Transaction::new(NOW);
        creation.create(node);
        tables.apply_for_test(1, creation).unwrap();
        let mut choice = Transaction::new(NOW);
        choose(&tables, &mut choice, id, host.addr).map_err(|error| error.message)?;
        tables.apply_for_test(2, choice).unwrap();
        Ok(Node::clone(tables.nodes.get(id).unwrap()))
    }

    #[test]
    fn crash_during_a_renewal_leaves_both_keys_valid_until_one_is_reported() {
        let mut node = connected();
        assert_eq!(renewal_generation(&node, key(50, 5), host(1).boot), Some(6));
        let rebooted = NodeHost { boot: Some(BootId::from_u128(9)), ..host(1) };
        // The reply with key 60 was lost, and the node asked again with key 61.
        let keys = [key(40, 4), key(50, 5), key(60, 6), key(61, 6)];
        assert_eq!(keys.map(|key| admits(&node.trust, rebooted, key)), [false, true, true, true]);

        record_report(&mut node.trust, host(1), Some(key(61, 6)));
        assert_eq!(keys.map(|key| admits(&node.trust, rebooted, key)), [false, false, false, true]);
    }

    #[test]
    fn store_from_an_older_backup_adopts_a_later_key_only_from_a_certificate() {
        let mut trust = connected().trust;
        record_report(&mut trust, host(1), Some(key(90, 9)));
        assert_eq!(trust.key, Some(key(50, 5)));

        assert!(admits(&trust, host(1), key(90, 9)));
        record_session(&mut trust, host(1), key(90, 9));
        assert!(trust.has_replaced(key(80, 8)));
    }

    #[test]
    fn only_the_connected_host_renews_a_key_that_two_hosts_have() {
        let mut node = connected();
        refuse(&mut node, host(2), key(50, 5), RefusalReason::Duplicate);
        assert_eq!(node.trust.key_to_renew(), Some(key(50, 5)));
        assert_eq!(renewal_generation(&node, key(50, 5), host(2).boot), None);
        assert_eq!(renewal_generation(&node, key(50, 5), None), None);

        record_report(&mut node.trust, host(1), Some(key(60, 6)));
        assert_eq!(node.trust.key_to_renew(), None);
        assert!(!admits(&node.trust, host(2), key(50, 5)));
    }

    #[test]
    fn duplicate_is_remembered_while_it_tries_to_connect() {
        let mut node = connected();
        refuse(&mut node, host(2), key(50, 5), RefusalReason::Duplicate);
        let mut now = NOW;
        let mut writes = 0;
        for _ in 0..300 {
            now = now.plus(Duration::from_secs(1));
            let before = node.trust.clone();
            let attempt = RefusedHost { host: host(2), key: key(50, 5), reason: RefusalReason::Replaced, seen_at: now };
            record_refusal(&mut node.trust, attempt);
            writes += usize::from(node.trust != before);
            assert!(node.trust.duplicate(now).is_some());
        }
        assert_eq!(writes, 10);
        assert_eq!(node.trust.duplicate(now.plus(REFUSAL_LIFETIME)), None);
    }

    #[test]
    fn choice_admits_one_host_and_no_other_copy_of_its_key() {
        let mut node = connected();
        refuse(&mut node, host(2), key(30, 3), RefusalReason::Replaced);
        let mut node = after_choice(node, host(2)).unwrap();
        assert!(admits(&node.trust, host(2), key(30, 3)));
        for key in [key(30, 3), key(50, 5), key(60, 6)] {
            assert!(!admits(&node.trust, host(1), key), "{key:?}");
            assert_eq!(renewal_generation(&node, key, host(1).boot), None);
        }
        record_report(&mut node.trust, host(1), Some(key(71, 7)));
        assert_eq!(renewal_generation(&node, key(30, 3), host(2).boot), Some(7));
    }

    #[test]
    fn choice_is_refused_if_it_is_unclear_or_unsafe() {
        assert!(after_choice(connected(), host(2)).unwrap_err().contains("no host at 10.0.0.2"));

        let mut behind_nat = connected();
        refuse(&mut behind_nat, NodeHost { addr: host(1).addr, ..host(2) }, key(50, 5), RefusalReason::Duplicate);
        assert!(after_choice(behind_nat, host(1)).unwrap_err().contains("both hosts"));

        let mut manager = Node { raft: Some(RaftMember { raft_id: 1, addr: String::new() }), ..connected() };
        refuse(&mut manager, host(2), key(50, 5), RefusalReason::Duplicate);
        assert!(after_choice(manager, host(2)).unwrap_err().contains("still runs at 10.0.0.1"));
    }
}
