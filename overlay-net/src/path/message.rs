//! The length-prefixed messages that the daemon and the data path process (the data path)
//! exchange over a Unix socket.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use skep_model::encoding::{Decode, Encode};
use skep_model::{IpSubnet, NetworkId, NodeId, SecretBytes, encoding};
use skep_name_server::{Addresses, Group, NameServerConfig, Zone};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::map_changes::{Changes, changes, merge};

/// The index of a peer. Each node assigns its own indexes, starting from 1.
pub(crate) type PeerIndex = u16;

/// Maximum length of a message, in bytes.
const MESSAGE_LEN_MAX: u32 = 64 << 20;

/// The keys and the address of another node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PeerConfig {
    pub(crate) node: NodeId,
    /// Public keys of the node. The first is used for sending, and all are accepted.
    pub(crate) keys: Vec<[u8; 32]>,
    pub(crate) endpoint: SocketAddr,
    /// The size of the largest probe. No packet of a container needs a larger path MTU.
    pub(crate) path_mtu_bytes_max: u16,
}

/// The key of a DNS zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum DnsZoneKey {
    Network(NetworkId),
    /// Names that only this container can resolve.
    Container(String),
}

/// The DNS settings of a container whose queries the data path process answers.
pub(crate) type ContainerDns = NameServerConfig<DnsZoneKey>;

/// The complete configuration of the data path process: keys, peers, addresses and DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DataPathState {
    /// Private keys of this node. The first is the one in use.
    pub(crate) keys: Vec<SecretBytes>,
    pub(crate) peers: BTreeMap<PeerIndex, PeerConfig>,
    /// The peer to which each address on another node belongs.
    pub(crate) addresses: BTreeMap<IpAddr, PeerIndex>,
    pub(crate) subnets: BTreeSet<IpSubnet>,
    pub(crate) gateways: BTreeSet<IpAddr>,
    /// Subnets of ingress networks, which accept connections from outside the cluster.
    pub(crate) ingress: BTreeSet<IpSubnet>,
    pub(crate) zones: BTreeMap<DnsZoneKey, Zone>,
    pub(crate) dns_servers: BTreeMap<String, ContainerDns>,
}

/// A message from the daemon.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) enum DataPathRequest {
    /// Replaces the complete configuration.
    Replace(Box<DataPathState>),
    Change(Box<DataPathChange>),
    /// Requests [`DataPathResponse::Synced`] after all earlier messages are applied.
    Sync(u64),
    Report,
}

/// A change of the configuration. Fields that are `None` or empty stay the same.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DataPathChange {
    pub(crate) keys: Option<Vec<SecretBytes>>,
    pub(crate) peers: Option<BTreeMap<PeerIndex, PeerConfig>>,
    pub(crate) addresses: Changes<IpAddr, PeerIndex>,
    pub(crate) networks: Option<(BTreeSet<IpSubnet>, BTreeSet<IpAddr>, BTreeSet<IpSubnet>)>,
    /// Zones that were added, renamed or removed.
    pub(crate) zones: Changes<DnsZoneKey, Zone>,
    /// Changed names in existing zones.
    pub(crate) names: BTreeMap<DnsZoneKey, DnsNameUpdates>,
    pub(crate) dns_servers: Changes<String, ContainerDns>,
}

/// The changed records of a [`Zone`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DnsNameUpdates {
    names: Changes<String, Vec<Ipv4Addr>>,
    reverse: Changes<Ipv4Addr, String>,
    names_v6: Changes<String, Vec<Ipv6Addr>>,
    reverse_v6: Changes<Ipv6Addr, String>,
    private_names: Changes<(Group, String), Addresses>,
    groups: Changes<Ipv4Addr, Group>,
}

impl DnsNameUpdates {
    fn new(before: &Zone, after: &Zone) -> Self {
        Self {
            names: changes(&before.names, &after.names),
            reverse: changes(&before.reverse, &after.reverse),
            names_v6: changes(&before.names_v6, &after.names_v6),
            reverse_v6: changes(&before.reverse_v6, &after.reverse_v6),
            private_names: changes(&before.private_names, &after.private_names),
            groups: changes(&before.groups, &after.groups),
        }
    }

    pub(crate) fn apply_to(&self, zone: &mut Zone) {
        merge(&mut zone.names, self.names.clone());
        merge(&mut zone.reverse, self.reverse.clone());
        merge(&mut zone.names_v6, self.names_v6.clone());
        merge(&mut zone.reverse_v6, self.reverse_v6.clone());
        merge(&mut zone.private_names, self.private_names.clone());
        merge(&mut zone.groups, self.groups.clone());
    }
}

impl DataPathChange {
    /// Returns the DNS name updates if this change contains nothing else, and `None` otherwise.
    pub(crate) fn only_names(&self) -> Option<&BTreeMap<DnsZoneKey, DnsNameUpdates>> {
        let Self { keys: None, peers: None, addresses, networks: None, zones, names, dns_servers } = self else {
            return None;
        };
        (addresses.is_empty() && zones.is_empty() && dns_servers.is_empty()).then_some(names)
    }
}

/// A message from the data path process to the daemon.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) enum DataPathResponse {
    /// The process is ready: its tunnel device exists.
    Ready,
    Synced(u64),
    Report(Vec<TunnelStatus>),
}

/// The state of the tunnel to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct TunnelStatus {
    pub(crate) node: NodeId,
    /// The peer's WireGuard public key that this node currently uses for outgoing packets.
    pub(crate) public_key: [u8; 32],
    pub(crate) endpoint: SocketAddr,
    /// Time since the last handshake; `None` if there was none.
    pub(crate) handshake_secs: Option<u64>,
    /// Seconds for which the peer has not answered pings.
    pub(crate) silence_secs: u64,
    /// The size of the largest IP packet that reaches the peer; `None` until it is measured.
    pub(crate) path_mtu_bytes: Option<u16>,
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
}

impl DataPathState {
    /// Returns the changes from this state to `next`, or `None` if they are equal.
    pub(crate) fn change_to(&self, next: &Self) -> Option<DataPathChange> {
        let networks = |state: &Self| (state.subnets.clone(), state.gateways.clone(), state.ingress.clone());
        let mut zones = changes(&self.zones, &next.zones);
        let mut names = BTreeMap::new();
        zones.retain(|key, zone| match (self.zones.get(key), zone) {
            (Some(before), Some(after)) if before.network == after.network => {
                names.insert(key.clone(), DnsNameUpdates::new(before, after));
                false
            }
            _ => true,
        });
        let change = DataPathChange {
            keys: (self.keys != next.keys).then(|| next.keys.clone()),
            peers: (self.peers != next.peers).then(|| next.peers.clone()),
            addresses: changes(&self.addresses, &next.addresses),
            networks: (networks(self) != networks(next)).then(|| networks(next)),
            zones,
            names,
            dns_servers: changes(&self.dns_servers, &next.dns_servers),
        };
        (change != DataPathChange::default()).then_some(change)
    }

    pub(crate) fn apply(&mut self, change: DataPathChange) {
        if let Some(keys) = change.keys {
            self.keys = keys;
        }
        if let Some(peers) = change.peers {
            self.peers = peers;
        }
        if let Some((subnets, gateways, ingress)) = change.networks {
            self.subnets = subnets;
            self.gateways = gateways;
            self.ingress = ingress;
        }
        merge(&mut self.addresses, change.addresses);
        merge(&mut self.zones, change.zones);
        for (key, names) in &change.names {
            if let Some(zone) = self.zones.get_mut(key) {
                names.apply_to(zone);
            }
        }
        merge(&mut self.dns_servers, change.dns_servers);
    }
}

/// Writes one message.
pub(crate) async fn send<T: Encode>(stream: &mut (impl AsyncWrite + Unpin), message: &T) -> io::Result<()> {
    let bytes = encoding::encode(message);
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_u32(len).await?;
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Reads one message. Returns `None` if the other side has closed the connection.
pub(crate) async fn receive<T: Decode<()>>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<T>> {
    let len = match stream.read_u32().await {
        Ok(len) if len <= MESSAGE_LEN_MAX => len,
        Ok(len) => {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("control socket message of {len} bytes exceeds the limit of {MESSAGE_LEN_MAX} bytes"),
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    stream.read_exact(&mut bytes).await?;
    encoding::decode(&bytes).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_turn_one_state_into_the_next() {
        let peer = |port: u16| PeerConfig {
            node: NodeId::from_u128(1),
            keys: vec![[1; 32]],
            endpoint: SocketAddr::new([127, 0, 0, 1].into(), port),
            path_mtu_bytes_max: 1500,
        };
        let before = DataPathState {
            peers: [(1, peer(1))].into(),
            addresses: [(IpAddr::from([10, 0, 1, 2]), 1), (IpAddr::from([10, 0, 1, 3]), 1)].into(),
            zones: [(DnsZoneKey::Network(NetworkId::from_u128(1)), Zone::default())].into(),
            ..DataPathState::default()
        };
        let mut after = before.clone();
        after.peers.insert(2, peer(2));
        after.addresses.remove(&IpAddr::from([10, 0, 1, 2]));
        after.addresses.insert(IpAddr::from([10, 0, 1, 4]), 2);
        after.zones.clear();
        after.subnets.insert(IpSubnet::V4("10.0.1.0/24".parse().unwrap()));
        assert_eq!(before.change_to(&before), None);
        let mut state = before.clone();
        state.apply(before.change_to(&after).unwrap());
        assert_eq!(state, after);
    }
}
