//! Configures WireGuard devices of the kernel, and reads their status.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use genetlink::{GenetlinkHandle, new_connection};
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_generic::GenlMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use tokio::task::JoinHandle;

use crate::Netns;

/// A public or private X25519 key.
pub type Key = [u8; 32];

/// Maximum number of allowed IPs in one netlink message. An address takes about 30 bytes, and an
/// attribute is limited to 64 KiB.
const ADDRESSES_MAX: usize = 1000;

/// The status of a device.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct DeviceStatus {
    pub private_key: Option<Key>,
    pub peers: Vec<PeerStatus>,
}

/// Omits the private key, which must not be logged.
impl fmt::Debug for DeviceStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeviceStatus").field("peers", &self.peers).finish_non_exhaustive()
    }
}

/// The status of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub public_key: Key,
    /// Source address of the last valid packet.
    pub endpoint: Option<SocketAddr>,
    /// Time of the last handshake; `None` if there was none.
    pub last_handshake: Option<SystemTime>,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The peer's allowed IPs: packets to them are sent to the peer, and the peer may send from
    /// them.
    pub addresses: Vec<IpAddr>,
}

/// A netlink connection to the kernel's WireGuard. It stays in the namespace where it was opened.
#[derive(Debug)]
pub struct WireGuard {
    handle: GenetlinkHandle,
    driver: JoinHandle<()>,
}

impl WireGuard {
    /// Opens a connection in the calling thread's namespace. Returns `None` if the kernel does not
    /// support WireGuard. The kernel loads its module automatically.
    pub async fn open() -> io::Result<Option<Self>> {
        let (connection, handle, _) = new_connection()?;
        let opened = Self { handle, driver: tokio::spawn(connection) };
        let family = opened.handle.resolve_family::<WireguardMessage>().await;
        Ok(family.is_ok().then_some(opened))
    }

    /// Opens a connection in `netns`.
    pub async fn open_in(netns: &Netns) -> io::Result<Option<Self>> {
        let runtime = tokio::runtime::Handle::current();
        netns.run(move || runtime.block_on(Self::open())).await
    }

    /// Sets the private key and the UDP port of a device.
    pub async fn set_up(&mut self, device: &str, private_key: Key, port: u16) -> io::Result<()> {
        self.set(device, vec![WireguardAttribute::PrivateKey(private_key), WireguardAttribute::ListenPort(port)]).await
    }

    /// Adds a peer, or changes its endpoint. Assigns `addresses` to the peer, taking them away from
    /// any other peer.
    pub async fn add_peer(
        &mut self,
        device: &str,
        (public_key, endpoint): (Key, Option<SocketAddr>),
        keepalive: Duration,
        addresses: &[IpAddr],
    ) -> io::Result<()> {
        let keepalive_secs = u16::try_from(keepalive.as_secs()).unwrap_or(u16::MAX);
        let settings = endpoint.map(WireguardPeerAttribute::Endpoint).into_iter();
        let settings: Vec<_> = settings.chain([WireguardPeerAttribute::PersistentKeepalive(keepalive_secs)]).collect();
        let first = addresses.chunks(ADDRESSES_MAX).next().unwrap_or_default();
        self.set_peer(device, public_key, [settings, vec![allowed_ips(first)]].concat()).await?;
        for more in addresses.chunks(ADDRESSES_MAX).skip(1) {
            self.set_peer(device, public_key, vec![allowed_ips(more)]).await?;
        }
        Ok(())
    }

    /// Removes a peer with its sessions and addresses. Does nothing if the device does not have it.
    pub async fn remove_peer(&mut self, device: &str, public_key: Key) -> io::Result<()> {
        self.set_peer(device, public_key, vec![WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe)]).await
    }

    async fn set_peer(&mut self, device: &str, peer: Key, attributes: Vec<WireguardPeerAttribute>) -> io::Result<()> {
        let peer = WireguardPeer([vec![WireguardPeerAttribute::PublicKey(peer)], attributes].concat());
        self.set(device, vec![WireguardAttribute::Peers(vec![peer])]).await
    }

    async fn set(&mut self, device: &str, changes: Vec<WireguardAttribute>) -> io::Result<()> {
        let attributes = [vec![WireguardAttribute::IfName(device.to_owned())], changes].concat();
        self.request(WireguardCmd::SetDevice, attributes, NLM_F_ACK, |_| ()).await
    }

    /// Returns the current status of a device.
    pub async fn status(&mut self, device: &str) -> io::Result<DeviceStatus> {
        let mut status = DeviceStatus::default();
        let name = vec![WireguardAttribute::IfName(device.to_owned())];
        self.request(WireguardCmd::GetDevice, name, NLM_F_DUMP, |part| add_part(&mut status, part)).await?;
        Ok(status)
    }

    async fn request(
        &mut self,
        cmd: WireguardCmd,
        attributes: Vec<WireguardAttribute>,
        flags: u16,
        mut take: impl FnMut(WireguardMessage),
    ) -> io::Result<()> {
        let mut message = NetlinkMessage::from(GenlMessage::from_payload(WireguardMessage { cmd, attributes }));
        message.header.flags = NLM_F_REQUEST | flags;
        let mut answers = self.handle.request(message).await.map_err(io::Error::other)?;
        while let Some(answer) = answers.next().await {
            match answer.map_err(io::Error::other)?.payload {
                NetlinkPayload::InnerMessage(part) => take(part.payload),
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Drop for WireGuard {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Encodes single addresses as the allowed addresses of a peer.
fn allowed_ips(addresses: &[IpAddr]) -> WireguardPeerAttribute {
    let one = |address: &IpAddr| {
        let (family, bits) = match address {
            IpAddr::V4(_) => (WireguardAddressFamily::Ipv4, 32),
            IpAddr::V6(_) => (WireguardAddressFamily::Ipv6, 128),
        };
        WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(family),
            WireguardAllowedIpAttr::IpAddr(*address),
            WireguardAllowedIpAttr::Cidr(bits),
        ])
    };
    WireguardPeerAttribute::AllowedIps(addresses.iter().map(one).collect())
}

/// Adds a part of the kernel's answer to the status. A peer with many addresses occurs in several
/// parts.
fn add_part(status: &mut DeviceStatus, part: WireguardMessage) {
    for attribute in part.attributes {
        match attribute {
            WireguardAttribute::PrivateKey(key) => status.private_key = Some(key),
            WireguardAttribute::Peers(peers) => {
                for peer in peers.iter().filter_map(peer_status) {
                    match status.peers.last_mut().filter(|last| last.public_key == peer.public_key) {
                        Some(last) => last.addresses.extend(peer.addresses),
                        None => status.peers.push(peer),
                    }
                }
            }
            _ => {}
        }
    }
}

fn peer_status(encoded: &WireguardPeer) -> Option<PeerStatus> {
    let mut peer = PeerStatus {
        public_key: [0; 32],
        endpoint: None,
        last_handshake: None,
        received_bytes: 0,
        sent_bytes: 0,
        addresses: Vec::new(),
    };
    let mut has_key = false;
    for attribute in &encoded.0 {
        match attribute {
            WireguardPeerAttribute::PublicKey(key) => (peer.public_key, has_key) = (*key, true),
            WireguardPeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            WireguardPeerAttribute::LastHandshake(at) => {
                let (seconds, nanos) = (u64::try_from(at.seconds), u32::try_from(at.nano_seconds));
                let since = seconds.ok().filter(|seconds| *seconds > 0).zip(nanos.ok());
                peer.last_handshake = since.map(|(secs, nanos)| SystemTime::UNIX_EPOCH + Duration::new(secs, nanos));
            }
            WireguardPeerAttribute::RxBytes(bytes) => peer.received_bytes = *bytes,
            WireguardPeerAttribute::TxBytes(bytes) => peer.sent_bytes = *bytes,
            WireguardPeerAttribute::AllowedIps(allowed_ips) => {
                peer.addresses.extend(allowed_ips.iter().flat_map(|one| &one.0).filter_map(
                    |attribute| match attribute {
                        WireguardAllowedIpAttr::IpAddr(address) => Some(*address),
                        _ => None,
                    },
                ));
            }
            _ => {}
        }
    }
    has_key.then_some(peer)
}
