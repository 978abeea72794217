//! Decides which node may make which call, for all protocols between nodes.
//!
//! The decision depends on the peer's certificate and on the list of nodes in the cluster state, as
//! a node may have been demoted or removed after its certificate was issued, or may have replaced its key.

use std::collections::BTreeSet;
use std::time::SystemTime;

use skep_model::node_key::NodeKey;
use skep_model::{NodeId, NodeRole, Timestamp};
use skep_pki::PeerIdentity;
use skep_raft_store::Tables;
use tonic::Status;

/// The permission that a call requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    AnyNode,
    /// The caller needs a manager certificate, but may have been demoted since it was issued. The
    /// Raft service accepts such callers, so that it can tell a former manager that the swarm was
    /// recovered without it (`--force-new-cluster`).
    ManagerCertificate,
    Manager,
}

/// The source of information that a node uses to check whether a peer is a manager.
#[derive(Clone, Copy, Debug)]
pub enum ManagerList<'a> {
    /// The replicated cluster state, which may be out of date. Managers check their peers against
    /// it.
    Tables(&'a Tables),
    /// The ids of the managers as sent by the leader. A worker uses this list.
    Managers(&'a BTreeSet<NodeId>),
}

impl ManagerList<'_> {
    /// Returns whether a peer with a manager's certificate is still a manager.
    fn has_manager(self, peer: &PeerIdentity) -> bool {
        match self {
            Self::Managers(managers) => managers.contains(&peer.node()),
            // This manager's cluster state is older than the peer's certificate, so the state may
            // not show yet that the peer was promoted. Trust the certificate.
            Self::Tables(tables) if tables.index < peer.log_index || tables.cluster().is_none() => true,
            Self::Tables(tables) => tables.nodes.get(peer.node()).is_some_and(|node| node.role() == NodeRole::Manager),
        }
    }
}

/// Checks the role and the key of a manager's caller, and returns its identity.
pub(crate) fn check(
    peer: Option<&PeerIdentity>,
    required: Permission,
    tables: &Tables,
    now: SystemTime,
) -> Result<PeerIdentity, Status> {
    let peer = check_role(peer, required, ManagerList::Tables(tables), now)?;
    check_key(&peer, current_key(tables, peer.node()))?;
    Ok(peer)
}

/// Returns the key of a node, or `None` if the node is unknown or has never connected.
#[must_use]
pub fn current_key(tables: &Tables, node: NodeId) -> Option<NodeKey> {
    tables.nodes.get(node)?.trust.key
}

/// Checks that a peer does not use an old key. `current` is the last known key of the peer's node.
///
/// # Errors
///
/// `PermissionDenied` if `current` has replaced the peer's key.
pub fn check_key(peer: &PeerIdentity, current: Option<NodeKey>) -> Result<(), Status> {
    match current {
        Some(current) if current.replaces(peer.key) => Err(Status::permission_denied(format!(
            "the host has a key that node {} has replaced: see 'skep why' on a working manager",
            peer.node()
        ))),
        _ => Ok(()),
    }
}

/// Checks whether the node of `peer` may make a call, and returns its identity. Does not [check its key](check_key).
///
/// # Errors
///
/// `NotFound` if the node was removed from the cluster, `Unauthenticated` if the peer has no valid
/// certificate, and `PermissionDenied` if it may not make the call.
pub fn check_role(
    peer: Option<&PeerIdentity>,
    required: Permission,
    manager_list: ManagerList<'_>,
    now: SystemTime,
) -> Result<PeerIdentity, Status> {
    let peer = peer.ok_or_else(|| Status::unauthenticated("a node certificate is needed: join the cluster first"))?;
    let node = peer.node();
    if !peer.is_valid_at(now) {
        return Err(Status::unauthenticated(format!(
            "the certificate of node {node} is valid from {} to {}, but the current time on this node is {}: check the clocks of both nodes",
            peer.not_before,
            peer.not_after,
            Timestamp::from_system(now)
        )));
    }
    if let ManagerList::Tables(tables) = manager_list
        && let Some(cluster) = tables.cluster()
    {
        if cluster.id != peer.subject.cluster {
            return Err(Status::permission_denied(format!("node {node} belongs to another cluster")));
        }
        if cluster.removed_nodes.contains(&node) {
            return Err(Status::not_found(format!("node {node} was removed from the cluster")));
        }
    }
    let is_allowed = match required {
        Permission::AnyNode => true,
        Permission::ManagerCertificate => peer.role() == NodeRole::Manager,
        Permission::Manager => peer.role() == NodeRole::Manager && manager_list.has_manager(peer),
    };
    if !is_allowed {
        return Err(Status::permission_denied(format!("node {node} is a worker: only managers may make this call")));
    }
    Ok(*peer)
}

#[cfg(test)]
mod tests {
    use skep_model::node::{RaftMember, testing};
    use skep_model::node_key::KeyId;
    use skep_model::{ClusterId, Node, NodeSpec, fixtures};
    use skep_pki::Subject;
    use skep_raft_store::Transaction;

    use super::*;

    const ID: NodeId = NodeId::from_u128(7);
    const KEY: NodeKey = NodeKey { id: KeyId::from_u128(1), generation: 5 };

    fn node(role: NodeRole, in_raft: bool) -> Node {
        let raft = in_raft.then(|| RaftMember { raft_id: 1, addr: String::new() });
        Node { raft, spec: NodeSpec { role, ..NodeSpec::default() }, ..testing::node(7) }
    }

    /// Asserts that a manager-only call is allowed if and only if `is_allowed` is true. The
    /// caller's certificate was issued at `log_index`. The cluster state is at log index 10.
    #[track_caller]
    fn check_call(certificate: NodeRole, log_index: u64, listed: Node, is_allowed: bool) {
        let mut tables = Tables::default();
        let mut transaction = Transaction::new(Timestamp::from_nanos(1));
        transaction.create(fixtures::cluster());
        transaction.create(listed);
        tables.apply_for_test(10, transaction).unwrap();
        let peer = PeerIdentity {
            subject: Subject { node: ID, role: certificate, cluster: ClusterId::from_u128(1) },
            key: KEY,
            log_index,
            not_before: Timestamp::from_nanos(0),
            not_after: Timestamp::from_nanos(i64::MAX),
        };
        let checked = check(Some(&peer), Permission::Manager, &tables, SystemTime::now());
        assert_eq!(checked.is_ok(), is_allowed, "{checked:?}");
    }

    #[test]
    fn demoted_manager_is_refused_despite_its_certificate() {
        let (manager, worker) = (NodeRole::Manager, NodeRole::Worker);
        check_call(manager, 5, node(manager, true), true);
        check_call(manager, 5, node(worker, false), false);
        check_call(manager, 0, node(worker, false), false);
        // The demoted node has not left the Raft group yet.
        check_call(manager, 5, node(worker, true), true);
        // The certificate (log index 11) is newer than the cluster state (index 10). The node may
        // have been promoted since, so the call is allowed.
        check_call(manager, 11, node(worker, false), true);
        check_call(worker, 11, node(manager, false), false);
    }

    #[test]
    fn replaced_key_is_refused_and_a_key_newer_than_the_state_passes() {
        for (generation, is_allowed) in [(3, true), (4, true), (5, false), (6, false)] {
            let mut listed = node(NodeRole::Manager, true);
            listed.trust.key = Some(NodeKey { id: KeyId::from_u128(2), generation });
            check_call(NodeRole::Manager, 5, listed, is_allowed);
        }
    }

    #[test]
    fn worker_accepts_only_managers_listed_by_the_leader() {
        let peer = PeerIdentity {
            subject: Subject { node: ID, role: NodeRole::Manager, cluster: ClusterId::from_u128(1) },
            key: KEY,
            log_index: 5,
            not_before: Timestamp::from_nanos(0),
            not_after: Timestamp::from_nanos(i64::MAX),
        };
        let call = |managers: &BTreeSet<NodeId>| {
            check_role(Some(&peer), Permission::Manager, ManagerList::Managers(managers), SystemTime::now()).is_ok()
        };
        assert!(call(&BTreeSet::from([ID])));
        assert!(!call(&BTreeSet::new()));
    }
}
