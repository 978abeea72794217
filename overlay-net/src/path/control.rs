//! The pings with which two nodes check their tunnel and measure its path MTU.

/// A message that two nodes send through their WireGuard tunnel.
///
/// WireGuard only carries IP packets, so the message is encoded as an IPv4 packet from and to
/// 0.0.0.0 with an experimental protocol number (RFC 3692). Such packets are dropped if a container
/// sends them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ControlMessage {
    /// Checks whether the peer answers. A probe for the path MTU is padded, so that the datagram
    /// becomes an IP packet of `probe_bytes`. Other pings have the value 0.
    Ping { probe_bytes: u16 },
    /// Answers a ping, and repeats its value.
    Pong { probe_bytes: u16 },
}

const CONTROL_HEADER: [u8; 20] = [0x45, 0, 0, CONTROL_LEN as u8, 0, 0, 0, 0, 1, 253, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// Length of a control message in bytes: IPv4 header, type, a zero, the value, and more zeros.
/// Nodes of all versions expect exactly this length.
const CONTROL_LEN: usize = 58;
const PING: u8 = 3;
const PONG: u8 = 4;

impl ControlMessage {
    /// Returns whether `packet` is a control message, even if its type is unknown.
    pub(crate) fn matches(packet: &[u8]) -> bool {
        packet.len() == CONTROL_LEN && packet.starts_with(&CONTROL_HEADER)
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let (kind, probe_bytes) = match self {
            Self::Ping { probe_bytes } => (PING, probe_bytes),
            Self::Pong { probe_bytes } => (PONG, probe_bytes),
        };
        let mut packet = CONTROL_HEADER.to_vec();
        packet.extend_from_slice(&[kind, 0]);
        packet.extend_from_slice(&probe_bytes.to_le_bytes());
        packet.resize(CONTROL_LEN, 0);
        packet
    }

    pub(crate) fn decode(packet: &[u8]) -> Option<Self> {
        if !Self::matches(packet) {
            return None;
        }
        let &[kind, _, low, high] = packet[CONTROL_HEADER.len()..].first_chunk::<4>()?;
        let probe_bytes = u16::from_le_bytes([low, high]);
        match kind {
            PING => Some(Self::Ping { probe_bytes }),
            PONG => Some(Self::Pong { probe_bytes }),
            _ => None,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a message with the value 1500.
    pub(crate) fn message_of_kind(kind: u8) -> Vec<u8> {
        let mut packet = vec![0; 58];
        packet[..10].copy_from_slice(&[0x45, 0, 0, 58, 0, 0, 0, 0, 1, 253]);
        packet[20] = kind;
        packet[22..26].copy_from_slice(&1500u32.to_le_bytes());
        packet
    }

    #[test]
    fn pings_and_pongs_have_a_fixed_format() {
        let probe_bytes = 1500;
        for (kind, message) in [(3, ControlMessage::Ping { probe_bytes }), (4, ControlMessage::Pong { probe_bytes })] {
            let packet = message_of_kind(kind);
            assert_eq!(message.encode(), packet);
            assert_eq!(ControlMessage::decode(&packet), Some(message));
            assert!(!ControlMessage::matches(&packet[1..]));
        }
        for unknown in [1, 2, 9] {
            assert_eq!(ControlMessage::decode(&message_of_kind(unknown)), None);
        }
    }
}
