//! Finds the nodes that do not answer pings through their tunnels, because they are down or a
//! firewall drops the packets.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::NodeId;
use skep_model::overlay::{NetworkObject, NetworkObjectKey};

use crate::path::TunnelStatus;
use crate::path::peers::SILENCE_SECS_MAX;

/// Seconds without an answer to pings after which a node is reported to the managers as
/// unreachable. Managers usually detect a node that is down sooner.
const REPORT_SECS: u64 = 15;

/// The nodes that do not answer this node's pings through their tunnels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnresponsiveNodes {
    /// Nodes whose tasks the load balancer skips, unless a service has no tasks on other nodes.
    pub(crate) avoided: BTreeSet<NodeId>,
    /// Unresponsive nodes to report to the managers, which still list tasks on these nodes as load
    /// balancer backends.
    pub(crate) reported: BTreeSet<NodeId>,
    /// All peers, if none of them answers. Otherwise empty.
    pub(crate) isolated_from: BTreeSet<NodeId>,
    /// The nodes that answer, although the leader has marked them as down.
    pub(crate) only_down_for_leader: BTreeSet<NodeId>,
}

impl UnresponsiveNodes {
    /// Determines the unresponsive nodes from the tunnel reports. Ignores nodes without tasks in
    /// this node's networks, since no packets are sent to them.
    pub(crate) fn new(objects: &BTreeMap<NetworkObjectKey, NetworkObject>, reports: &[TunnelStatus]) -> Self {
        let tasks = objects.values().filter_map(|object| match object {
            NetworkObject::Task(task) if !task.addresses.is_empty() => Some(task),
            _ => None,
        });
        // Maps each node to whether at least one of its tasks receives load-balanced connections.
        let mut serving: BTreeMap<NodeId, bool> = BTreeMap::new();
        for task in tasks {
            *serving.entry(task.node).or_default() |= task.serving;
        }
        let silent_for = |secs: u64| {
            let silent = reports.iter().filter(move |report| report.silence_secs >= secs);
            silent.filter_map(|report| Some((report.node, *serving.get(&report.node)?)))
        };
        let is_isolated = reports.iter().all(|report| report.silence_secs >= REPORT_SECS);
        let answering =
            reports.iter().filter(|report| report.silence_secs < SILENCE_SECS_MAX).map(|report| report.node);
        let is_down = |&node: &NodeId| matches!(objects.get(&NetworkObjectKey::Peer(node)), Some(NetworkObject::Peer(peer)) if peer.is_down);
        Self {
            only_down_for_leader: answering.filter(is_down).collect(),
            isolated_from: reports.iter().filter(|_| is_isolated).map(|report| report.node).collect(),
            avoided: silent_for(SILENCE_SECS_MAX).map(|(node, _)| node).collect(),
            reported: silent_for(REPORT_SECS).filter(|(_, serving)| *serving).map(|(node, _)| node).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_model::overlay::OverlayTask;
    use skep_model::{NetworkId, ServiceId, TaskId};

    use super::*;

    #[test]
    fn nodes_without_tasks_need_not_answer() {
        let task = |node: u128, serving| {
            let address = (NetworkId::from_u128(1), Ipv4Addr::new(10, 0, 1, 2));
            let (id, service, node) = (TaskId::from_u128(node), ServiceId::from_u128(1), NodeId::from_u128(node));
            NetworkObject::Task(OverlayTask {
                id,
                service,
                name: "web.1".into(),
                node,
                addresses: vec![address],
                serving,
                other_names: Vec::new(),
                private_hostname: None,
                owner: skep_model::Owner::Cluster,
                own_targets: skep_model::target::Targets::new(),
                readiness: None,
                is_replaced: false,
                last_resort: None,
            })
        };
        let objects = [task(1, true), task(2, false), task(3, true)].map(|object| (object.key(), object)).into();
        let report = |node: u128, silence_secs| TunnelStatus {
            node: NodeId::from_u128(node),
            public_key: [0; 32],
            endpoint: "10.0.0.2:4789".parse().unwrap(),
            handshake_secs: None,
            silence_secs,
            path_mtu_bytes: None,
            sent_bytes: 0,
            received_bytes: 0,
        };
        let silence =
            |secs| UnresponsiveNodes::new(&objects, &[report(1, secs), report(2, secs), report(3, 0), report(4, secs)]);
        let nodes = |ids: &[u128]| ids.iter().map(|&id| NodeId::from_u128(id)).collect::<BTreeSet<_>>();
        assert_eq!(silence(2), UnresponsiveNodes::default());
        assert_eq!(silence(7), UnresponsiveNodes { avoided: nodes(&[1, 2]), ..Default::default() });
        assert_eq!(
            silence(20),
            UnresponsiveNodes { avoided: nodes(&[1, 2]), reported: nodes(&[1]), ..Default::default() }
        );
    }
}
