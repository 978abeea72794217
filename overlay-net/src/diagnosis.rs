//! Turns the status of the tunnels to other nodes into the user-facing results of
//! [`Overlay::diagnose`](crate::Overlay::diagnose).

use std::collections::BTreeMap;

use skep_model::NodeId;
use skep_model::overlay::{NetworkObject, NetworkObjectKey, Peer};

use crate::kernel::vxlan::packet_bytes_max;
use crate::path::TunnelStatus;
use crate::path::mtu::udp_headers_len;
use crate::path::peers::SILENCE_SECS_MAX;

/// Maximum age of a handshake, in seconds. Handshakes are repeated every two minutes while packets
/// are sent, including keepalives.
const HANDSHAKE_SECS_MAX: u64 = 240;
/// The datagram size that QUIC needs (RFC 9000 §14).
const QUIC_DATAGRAM_LEN: u16 = 1200;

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
/// `mtu_bytes` is the MTU of the overlay networks on this node.
pub(crate) fn check_tunnels(
    own: NodeId,
    objects: &BTreeMap<NetworkObjectKey, NetworkObject>,
    reports: &[TunnelStatus],
    mtu_bytes: u32,
) -> Vec<DiagnosticResult> {
    let peers = objects.values().filter_map(|object| match object {
        NetworkObject::Peer(peer) if peer.node != own => Some(peer),
        _ => None,
    });
    let unencrypted = objects.values().filter_map(|object| match object {
        NetworkObject::Network(network) if !network.encrypted => {
            Some(network.mtu_bytes.unwrap_or(mtu_bytes).min(mtu_bytes))
        }
        _ => None,
    });
    let unencrypted_bytes = unencrypted.max();
    let finding = |peer: &Peer| {
        let endpoint = &peer.endpoint;
        let report = reports.iter().find(|report| report.node == peer.node);
        let problem = match report {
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
                Some(_) => check_path_mtu(report),
            },
        };
        let path = report.filter(|_| problem.is_none()).map(|report| describe_path(report, unencrypted_bytes));
        DiagnosticResult::new(format!("tunnel to {} ({endpoint}){}", peer.hostname, path.unwrap_or_default()), problem)
    };
    peers.map(finding).collect()
}

fn check_path_mtu(report: &TunnelStatus) -> Option<String> {
    let bytes = report.path_mtu_bytes?;
    let needed = QUIC_DATAGRAM_LEN + udp_headers_len(report.endpoint.ip());
    (bytes < needed).then(|| format!("path MTU {bytes} is too small: traffic between nodes needs at least {needed}"))
}

/// Describes the path of a tunnel. `unencrypted_bytes` is the largest MTU of an unencrypted network.
fn describe_path(report: &TunnelStatus, unencrypted_bytes: Option<u32>) -> String {
    let Some(bytes) = report.path_mtu_bytes else { return ", path MTU not measured yet".to_owned() };
    let vxlan_bytes = packet_bytes_max(report.endpoint.ip(), bytes);
    if unencrypted_bytes > Some(vxlan_bytes) {
        format!(", path MTU {bytes}: also carries unencrypted networks with an MTU above {vxlan_bytes}")
    } else {
        format!(", path MTU {bytes}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(key: u8, handshake_secs: Option<u64>, want: &str) {
        let problem = diagnose(key, handshake_secs, None).problem.unwrap_or_else(|| "none".into());
        assert!(problem.contains(want), "{problem:?} should contain {want:?}");
    }

    fn diagnose(key: u8, handshake_secs: Option<u64>, path_mtu_bytes: Option<u16>) -> DiagnosticResult {
        let node = NodeId::from_u128(2);
        let (keys, endpoint) = (vec![[1; 32], [3; 32]], "10.0.0.2:4789".into());
        let peer = Peer {
            node,
            hostname: "n2".into(),
            keys,
            endpoint,
            addresses: Vec::new(),
            control_port: None,
            node_key: None,
            is_down: false,
        };
        let objects = [(NetworkObjectKey::Peer(node), NetworkObject::Peer(peer))].into();
        let report = TunnelStatus {
            node,
            public_key: [key; 32],
            endpoint: "10.0.0.2:4789".parse().unwrap(),
            handshake_secs,
            silence_secs: 0,
            path_mtu_bytes,
            sent_bytes: 0,
            received_bytes: 0,
        };
        check_tunnels(NodeId::from_u128(1), &objects, &[report], 1420).remove(0)
    }

    #[test]
    fn path_mtu_is_reported_and_must_carry_quic() {
        let small = DiagnosticResult::new("tunnel to n2 (10.0.0.2:4789), path MTU 1228", None);
        assert_eq!(diagnose(1, Some(5), Some(1228)), small);
        assert!(diagnose(1, Some(5), Some(1227)).problem.unwrap().contains("path MTU 1227 is too small"));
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
