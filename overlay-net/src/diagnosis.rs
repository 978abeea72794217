//! Turns the status of the tunnels to other nodes into the user-facing results of
//! [`Overlay::diagnose`](crate::Overlay::diagnose).

use std::collections::BTreeMap;

use skep_api::NodeId;
use skep_api::overlay::{NetworkObject, NetworkObjectKey, Peer};

use crate::path::TunnelStatus;
use crate::silent_nodes::SILENCE_SECS_MAX;

/// Maximum age of a handshake, in seconds. Handshakes are repeated every two minutes while packets
/// are sent, including keepalives.
const HANDSHAKE_SECS_MAX: u64 = 240;

/// The result of one diagnostic check of the overlay networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiagnosticResult {
    /// The object that was checked.
    pub subject: String,
    /// The problem and how to solve it; `None` if everything is fine.
    pub problem: Option<String>,
}

impl DiagnosticResult {
    pub(crate) fn new(subject: impl Into<String>, problem: Option<String>) -> Self {
        Self { subject: subject.into(), problem }
    }
}

/// Checks that this node has a working tunnel to each peer node listed in `objects`.
pub(crate) fn check_tunnels(
    own: NodeId,
    objects: &BTreeMap<NetworkObjectKey, NetworkObject>,
    reports: &[TunnelStatus],
) -> Vec<DiagnosticResult> {
    let peers = objects.values().filter_map(|object| match object {
        NetworkObject::Peer(peer) if peer.node != own => Some(peer),
        _ => None,
    });
    let finding = |peer: &Peer| {
        let endpoint = &peer.endpoint;
        let problem = match reports.iter().find(|report| report.node == peer.node) {
            None => {
                Some("the tunnel is missing: the node's address is invalid, or there are too many nodes".to_owned())
            }
            // During a key rotation, the tunnel may still use the peer's second key.
            Some(report) if !peer.keys.contains(&report.public_key) => Some(
                "the tunnel's public key differs from the keys announced by the managers: restart the daemon on this node"
                    .to_owned(),
            ),
            Some(report) if report.silence_secs > SILENCE_SECS_MAX && report.handshake_secs.is_some() => Some(format!(
                "no answer from {endpoint} for {} s: check that the node is up and its UDP port open",
                report.silence_secs
            )),
            Some(report) => match report.handshake_secs {
                None => Some(format!(
                    "no handshake with {endpoint}: check that firewalls allow UDP packets between the two hosts"
                )),
                Some(secs) if secs > HANDSHAKE_SECS_MAX => Some(format!(
                    "the last handshake with {endpoint} was {secs} s ago: check that the node is up and its UDP port open"
                )),
                Some(_) => None,
            },
        };
        DiagnosticResult::new(format!("tunnel to {} ({endpoint})", peer.hostname), problem)
    };
    peers.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(key: u8, handshake_secs: Option<u64>, want: &str) {
        let node = NodeId::from_u128(2);
        let (keys, endpoint) = (vec![[1; 32], [3; 32]], "10.0.0.2:4789".into());
        let peer = Peer { node, hostname: "n2".into(), keys, endpoint, kernel_port: None };
        let objects = [(NetworkObjectKey::Peer(node), NetworkObject::Peer(peer))].into();
        let report = TunnelStatus {
            node,
            public_key: [key; 32],
            endpoint: "10.0.0.2:4789".parse().unwrap(),
            handshake_secs,
            silence_secs: 0,
            sent_bytes: 0,
            received_bytes: 0,
        };
        let found = check_tunnels(NodeId::from_u128(1), &objects, &[report]);
        let problem = found[0].problem.clone().unwrap_or_else(|| "none".into());
        assert!(problem.contains(want), "{problem:?} should contain {want:?}");
    }

    #[test]
    fn tunnel_problems_are_described() {
        check(1, Some(5), "none");
        check(1, None, "no handshake");
        check(1, Some(500), "500 s ago");
        check(2, Some(5), "public key differs");
    }

    #[test]
    fn second_key_of_a_rotation_is_no_problem() {
        check(3, Some(5), "none");
    }
}
