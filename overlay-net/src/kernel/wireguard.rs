//! Encrypts traffic between containers with kernel WireGuard if both hosts support it.
//!
//! The daemon routes packets through the kernel device only for peers that it has found reachable
//! that way. Userspace WireGuard is the fallback for other peers, and for all peers while the
//! daemon is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant, SystemTime};

use futures::TryStreamExt as _;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope};
use rtnetlink::{Handle, LinkUnspec, LinkWireguard, RouteMessageBuilder};
use skep_api::SecretBytes;
use skep_host_net::wireguard::{DeviceStatus, Key, PeerStatus, WireGuard};
use skep_host_net::{Netlink, Netns, allow_ipv6_in, has_ipv6, link_index};

use crate::path::message::PeerIndex;

pub(crate) const DEVICE: &str = "wireguard0";
/// Interval of keepalive packets.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// How long a peer may leave data unanswered before it is considered unreachable. WireGuard answers
/// within ten seconds, with an empty packet if there is no data to send.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
/// Lifetime of a WireGuard session.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);
/// Length of an encrypted empty packet.
const KEEPALIVE_LEN: u64 = 32;
/// Public key of a temporary WireGuard peer. Older kernels cannot remove single allowed IPs from a
/// peer, so the daemon moves them to the temporary peer and then deletes that peer.
const DISCARDED_PEER: Key = [0x5b; 32];

/// Returns whether the kernel supports WireGuard. This loads its module if necessary.
pub async fn has_kernel_wireguard() -> bool {
    WireGuard::open().await.is_ok_and(|opened| opened.is_some())
}

/// The configuration of the WireGuard device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WireguardState {
    /// This node's private key. `None` if the device is not needed or not supported.
    pub(crate) key: Option<SecretBytes>,
    pub(crate) port: u16,
    pub(crate) peers: BTreeMap<PeerIndex, WireguardPeer>,
    /// The peer to which each address on another node belongs.
    pub(crate) addresses: BTreeMap<IpAddr, PeerIndex>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WireguardPeer {
    pub(crate) key: Key,
    pub(crate) endpoint: SocketAddr,
}

impl WireguardState {
    fn addresses_of(&self, index: PeerIndex) -> BTreeSet<IpAddr> {
        self.addresses.iter().filter(|(_, owner)| **owner == index).map(|(address, _)| *address).collect()
    }
}

/// The WireGuard device, its applied configuration, and the routes through it.
#[derive(Default)]
pub(crate) struct KernelWireguard {
    device: Option<WireguardDevice>,
    applied: WireguardState,
    /// Addresses that are routed through the device.
    routed: BTreeSet<IpAddr>,
}

struct WireguardDevice {
    index: u32,
    wireguard: WireGuard,
    /// The time at which the device's private key was set. Handshakes before this time are invalid.
    key_set_at: SystemTime,
    activity: BTreeMap<PeerIndex, PeerActivity>,
}

/// The traffic of a peer, and whether it is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PeerActivity {
    received_bytes: u64,
    sent_bytes: u64,
    /// The time since which this node has sent data to the peer without receiving a reply.
    unanswered: Option<Instant>,
    reachable: bool,
}

impl PeerActivity {
    /// Derives a peer's reachability from its current WireGuard counters. `before` is the result of
    /// the previous check, if any.
    fn updated(
        before: Option<&Self>,
        status: &PeerStatus,
        key_set_at: SystemTime,
        (now, wall_clock): (Instant, SystemTime),
    ) -> Self {
        let unanswered = before.and_then(|before| {
            let answered = status.received_bytes != before.received_bytes;
            let sent = status.sent_bytes.saturating_sub(before.sent_bytes);
            // Do not count a keepalive as sent data: WireGuard never answers keepalives, so an idle
            // peer would appear unreachable.
            let sent_data_at = (sent != 0 && sent != KEEPALIVE_LEN).then_some(now);
            before.unanswered.or(sent_data_at).filter(|_| !answered)
        });
        let in_session = status.last_handshake.is_some_and(|at| {
            at >= key_set_at && wall_clock.duration_since(at).is_ok_and(|age| age < SESSION_LIFETIME)
        });
        let silent = unanswered.is_some_and(|since| now.duration_since(since) >= RESPONSE_TIMEOUT);
        let (received_bytes, sent_bytes) = (status.received_bytes, status.sent_bytes);
        Self { received_bytes, sent_bytes, unanswered, reachable: in_session && !silent }
    }
}

impl KernelWireguard {
    /// Applies the desired configuration to the WireGuard device, creating or deleting the device
    /// as needed.
    pub(crate) async fn set(
        &mut self,
        netlink: &Netlink,
        netns: &Netns,
        mtu_bytes: u32,
        desired: WireguardState,
    ) -> io::Result<()> {
        let Some(key) = &desired.key else {
            if let Some(index) = link_index(netlink.handle(), DEVICE).await {
                netlink.handle().link().del(index).execute().await.map_err(io::Error::other)?;
            }
            *self = Self::default();
            return Ok(());
        };
        if self.applied == desired {
            return Ok(());
        }
        let key =
            Key::try_from(key.expose()).map_err(|_| io::Error::other("the node's key is not a valid WireGuard key"))?;
        if self.device.is_none() {
            self.open_device(netlink, netns, mtu_bytes, &desired).await?;
        }
        // Remove the routes of changed addresses first, so that their packets use userspace
        // WireGuard while the kernel device is reconfigured.
        let (before, device) = (&self.applied, self.device.as_mut().ok_or_else(device_is_gone)?);
        let same_key = before.key == desired.key;
        device.activity.retain(|index, _| same_key && before.peers.get(index) == desired.peers.get(index));
        let unchanged =
            before.addresses.iter().filter(|(address, index)| desired.addresses.get(address) == Some(index));
        let unchanged: BTreeMap<IpAddr, PeerIndex> = unchanged.map(|(address, index)| (*address, *index)).collect();
        update_routes(netlink.handle(), device, &mut self.routed, &unchanged).await?;
        if !same_key || before.port != desired.port {
            device.wireguard.set_up(DEVICE, key, desired.port).await?;
            device.key_set_at = SystemTime::now();
        }
        let up = LinkUnspec::new_with_index(device.index).mtu(mtu_bytes).up().build();
        netlink.handle().link().set(up).execute().await.map_err(|error| {
            io::Error::other(format!("cannot use UDP port {} for the kernel's WireGuard: {error}", desired.port))
        })?;
        device.configure_peers(before, &desired).await?;
        update_routes(netlink.handle(), device, &mut self.routed, &desired.addresses).await?;
        self.applied = desired;
        Ok(())
    }

    /// Checks which peers are reachable through the device, and updates the routes.
    pub(crate) async fn check_peers(&mut self, netlink: &Netlink) -> io::Result<()> {
        let Some(device) = &mut self.device else { return Ok(()) };
        let current = link_index(netlink.handle(), DEVICE).await;
        if current != Some(device.index) {
            return Err(device_is_gone());
        }
        let status = device.wireguard.status(DEVICE).await?;
        let at = (Instant::now(), SystemTime::now());
        for (&index, peer) in &self.applied.peers {
            let Some(status) = status.peers.iter().find(|status| status.public_key == peer.key) else {
                return Err(io::Error::other("a peer is missing in the WireGuard device"));
            };
            let activity = PeerActivity::updated(device.activity.get(&index), status, device.key_set_at, at);
            device.activity.insert(index, activity);
        }
        update_routes(netlink.handle(), device, &mut self.routed, &self.applied.addresses).await
    }

    /// Returns the peers of the device, and whether each is reachable.
    pub(crate) fn reachable_peers(&self) -> BTreeMap<PeerIndex, bool> {
        let activity = self.device.as_ref().map(|device| &device.activity);
        let reachable =
            |index| activity.and_then(|activity| activity.get(index)).is_some_and(|activity| activity.reachable);
        self.applied.peers.keys().map(|index| (*index, reachable(index))).collect()
    }

    /// Creates the WireGuard device, or reads the configuration of the device that an earlier
    /// daemon left behind.
    async fn open_device(
        &mut self,
        netlink: &Netlink,
        netns: &Netns,
        mtu_bytes: u32,
        desired: &WireguardState,
    ) -> io::Result<()> {
        let wireguard = WireGuard::open_in(netns).await?;
        let mut wireguard =
            wireguard.ok_or_else(|| io::Error::other("the kernel does not support WireGuard any more"))?;
        if link_index(netlink.handle(), DEVICE).await.is_none() {
            // Create the device from the host's namespace, so that its UDP packets use the host's
            // network.
            let device = LinkWireguard::new(DEVICE).mtu(mtu_bytes).setns_by_fd(netns.as_raw_fd()).build();
            Netlink::open()?.handle().link().add(device).execute().await.map_err(io::Error::other)?;
        }
        let index = link_index(netlink.handle(), DEVICE).await.ok_or_else(device_is_gone)?;
        if has_ipv6() {
            allow_ipv6_in(netns, DEVICE.to_owned()).await?;
        }
        let status = wireguard.status(DEVICE).await?;
        for left in status.peers.iter().filter(|left| !desired.peers.values().any(|peer| peer.key == left.public_key)) {
            wireguard.remove_peer(DEVICE, left.public_key).await?;
        }
        self.routed = status.peers.iter().flat_map(|peer| peer.addresses.iter().copied()).collect();
        self.applied = read_configuration(&status, desired);
        self.device =
            Some(WireguardDevice { index, wireguard, key_set_at: SystemTime::UNIX_EPOCH, activity: BTreeMap::new() });
        Ok(())
    }
}

impl WireguardDevice {
    async fn configure_peers(&mut self, before: &WireguardState, desired: &WireguardState) -> io::Result<()> {
        let removed = before.addresses.keys().filter(|address| !desired.addresses.contains_key(address));
        let removed: Vec<IpAddr> = removed.copied().collect();
        if !removed.is_empty() {
            self.wireguard.add_peer(DEVICE, (DISCARDED_PEER, None), Duration::ZERO, &removed).await?;
            self.wireguard.remove_peer(DEVICE, DISCARDED_PEER).await?;
        }
        for peer in before.peers.values().filter(|peer| !desired.peers.values().any(|next| next.key == peer.key)) {
            self.wireguard.remove_peer(DEVICE, peer.key).await?;
        }
        for (&index, peer) in &desired.peers {
            let (old_addresses, new_addresses) = (before.addresses_of(index), desired.addresses_of(index));
            let same = before.peers.get(&index) == Some(peer);
            // An unchanged WireGuard peer only needs the additions to its `AllowedIPs`. A new or
            // changed peer needs the full list.
            let new: Vec<IpAddr> = if same {
                new_addresses.difference(&old_addresses).copied().collect()
            } else {
                new_addresses.into_iter().collect()
            };
            if !same || !new.is_empty() {
                let endpoint = Some(peer.endpoint).filter(|_| !same);
                self.wireguard.add_peer(DEVICE, (peer.key, endpoint), KEEPALIVE, &new).await?;
            }
        }
        Ok(())
    }
}

/// Converts the status of an existing WireGuard device into a [`WireguardState`]. Omits peers that
/// are not in `desired`.
fn read_configuration(status: &DeviceStatus, desired: &WireguardState) -> WireguardState {
    let mut existing =
        WireguardState { key: status.private_key.map(|key| SecretBytes::new(key.to_vec())), ..Default::default() };
    if existing.key == desired.key {
        // Assume that a device with the same key also has the same port.
        existing.port = desired.port;
    }
    for (&index, peer) in &desired.peers {
        let Some(known) = status.peers.iter().find(|known| known.public_key == peer.key) else { continue };
        // Ignore the endpoint that the kernel reports: WireGuard roaming may have changed it, and
        // that change should not be undone.
        existing.peers.insert(index, WireguardPeer { key: peer.key, endpoint: peer.endpoint });
        existing.addresses.extend(known.addresses.iter().map(|address| (*address, index)));
    }
    existing
}

/// Removes all routes through the kernel WireGuard device, so that outgoing packets fall back to
/// userspace WireGuard. The device still accepts incoming packets.
pub(crate) async fn remove_routes(netns: &Netns) -> io::Result<()> {
    let netlink = Netlink::open_in(netns).await?;
    let Some(index) = link_index(netlink.handle(), DEVICE).await else { return Ok(()) };
    for any in [route(index, Ipv4Addr::UNSPECIFIED.into()), route(index, Ipv6Addr::UNSPECIFIED.into())] {
        let mut all = netlink.handle().route().get(any).execute();
        while let Some(route) = all.try_next().await.map_err(io::Error::other)? {
            if route.attributes.contains(&RouteAttribute::Oif(index)) {
                // Ignore errors: the route may already have been deleted.
                drop(netlink.handle().route().del(route).execute().await);
            }
        }
    }
    Ok(())
}

/// Routes the addresses of reachable peers through the WireGuard device, and removes the routes of
/// all other addresses.
async fn update_routes(
    handle: &Handle,
    device: &WireguardDevice,
    routed: &mut BTreeSet<IpAddr>,
    addresses: &BTreeMap<IpAddr, PeerIndex>,
) -> io::Result<()> {
    let reachable = |index| device.activity.get(index).is_some_and(|activity| activity.reachable);
    let desired: BTreeSet<IpAddr> =
        addresses.iter().filter(|(_, index)| reachable(index)).map(|(address, _)| *address).collect();
    for &address in routed.difference(&desired) {
        // Ignore errors: if the device was recreated, the kernel has already deleted the route.
        drop(handle.route().del(route(device.index, address)).execute().await);
    }
    for &address in desired.difference(routed) {
        handle.route().add(route(device.index, address)).replace().execute().await.map_err(io::Error::other)?;
    }
    *routed = desired;
    Ok(())
}

fn route(device: u32, address: IpAddr) -> RouteMessage {
    match address {
        IpAddr::V4(address) => RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(address, 32)
            .output_interface(device)
            .scope(RouteScope::Link)
            .build(),
        IpAddr::V6(address) => {
            RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(address, 128).output_interface(device).build()
        }
    }
}

fn device_is_gone() -> io::Error {
    io::Error::other("the WireGuard device does not exist any more")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Simulates a peer's traffic, and asserts that the peer's final reachability equals `want`.
    /// Each sample is the number of bytes (received, sent) in one second.
    #[track_caller]
    fn check(handshake_age: Duration, samples: &[(u64, u64)], want: bool) {
        let (start, wall_clock) = (Instant::now(), SystemTime::now());
        let key_set_at = wall_clock - 100 * SECOND;
        let mut status = PeerStatus {
            public_key: [1; 32],
            endpoint: None,
            last_handshake: Some(wall_clock - handshake_age),
            received_bytes: 0,
            sent_bytes: 0,
            addresses: Vec::new(),
        };
        let mut activity = PeerActivity::updated(None, &status, key_set_at, (start, wall_clock));
        for (&(received, sent), n) in samples.iter().zip(1..) {
            status.received_bytes += received;
            status.sent_bytes += sent;
            activity = PeerActivity::updated(Some(&activity), &status, key_set_at, (start + n * SECOND, wall_clock));
        }
        assert_eq!(activity.reachable, want, "{activity:?}");
    }

    #[test]
    fn peer_is_reachable_while_it_answers() {
        check(SECOND, &[], true);
        check(101 * SECOND, &[], false);
        check(SECOND, &[(0, 1000); 12], true);
        check(SECOND, &[(0, 1000); 13], false);
        // A peer stays reachable if only keepalives go unanswered.
        check(SECOND, &[(0, KEEPALIVE_LEN); 60], true);
        check(SECOND, &[[(0, 1000); 11], [(KEEPALIVE_LEN, 1000); 11]].concat(), true);
        check(SECOND, &[&[(0, 1000); 20][..], &[(KEEPALIVE_LEN, 148)]].concat(), true);
        // A single unanswered data packet is enough to mark the peer as unreachable.
        check(SECOND, &[&[(0, 1000)][..], &[(0, 0); 12]].concat(), false);
    }

    #[test]
    fn session_of_previous_key_is_invalid() {
        let wall_clock = SystemTime::now();
        let status = PeerStatus {
            public_key: [1; 32],
            endpoint: None,
            last_handshake: Some(wall_clock - 2 * SECOND),
            received_bytes: 1,
            sent_bytes: 1,
            addresses: Vec::new(),
        };
        let at = (Instant::now(), wall_clock);
        assert!(PeerActivity::updated(None, &status, wall_clock - 3 * SECOND, at).reachable);
        assert!(!PeerActivity::updated(None, &status, wall_clock - SECOND, at).reachable);
        assert!(
            !PeerActivity::updated(None, &PeerStatus { last_handshake: None, ..status }, SystemTime::UNIX_EPOCH, at)
                .reachable
        );
    }

    #[test]
    fn configuration_of_existing_device_is_read() {
        let peer = |n: u8| WireguardPeer { key: [n; 32], endpoint: SocketAddr::new([192, 0, 2, n].into(), 4791) };
        let address = |n: u8| IpAddr::from([10, 0, 1, n]);
        let desired = WireguardState {
            key: Some(SecretBytes::new(vec![9; 32])),
            port: 4791,
            peers: [(1, peer(1)), (2, peer(2))].into(),
            addresses: [(address(1), 1), (address(2), 2)].into(),
        };
        let known = |n: u8, addresses: Vec<IpAddr>| PeerStatus {
            public_key: [n; 32],
            endpoint: None,
            last_handshake: None,
            received_bytes: 0,
            sent_bytes: 0,
            addresses,
        };
        let peers = vec![known(1, vec![address(1), address(7)]), known(3, vec![address(3)])];
        let existing = read_configuration(&DeviceStatus { private_key: Some([9; 32]), peers }, &desired);
        let addresses = [(address(1), 1), (address(7), 1)].into();
        assert_eq!(existing, WireguardState { peers: [(1, peer(1))].into(), addresses, ..desired });
    }
}
