//! An IPv4 address that moves between the hosts of a LAN: adds it for a limited time, and announces it by ARP
//! (RFC 826 and RFC 5227).

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::Duration;

use nix::libc;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike as _, bind, recv, sendto, socket,
};
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::route::RouteAttribute;
use rtnetlink::{AddressMessageBuilder, Handle};
use tokio::io::unix::AsyncFd;

use crate::dump;

/// The label of a floating address. `getifaddrs` returns it in place of the interface's name.
pub const LABEL: &str = "skep-floating";

/// The start of an ARP packet for IPv4 over Ethernet: the types and the lengths of the addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_LEN: usize = 28;
const PROBES: u32 = 3;
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The interface through which a host would reach an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    pub name: String,
    index: u32,
    /// `None` if the interface is not Ethernet.
    mac: Option<[u8; 6]>,
    pub has_carrier: bool,
    /// Whether the address is in the interface's subnet. Otherwise, this is the interface of the default route.
    pub is_on_link: bool,
}

impl Uplink {
    /// Returns the interface whose subnet has `address`, or else that of the default route.
    pub async fn find(handle: &Handle, address: Ipv4Addr) -> io::Result<Self> {
        let interfaces: Vec<_> = nix::ifaddrs::getifaddrs()?.filter(|it| it.interface_name != LABEL).collect();
        let on_link = interfaces.iter().find_map(|interface| {
            let own = interface.address?.as_sockaddr_in()?.ip().to_bits();
            let mask = interface.netmask?.as_sockaddr_in()?.ip().to_bits();
            // A label has the form NAME:SUFFIX.
            let name = interface.interface_name.split(':').next()?;
            (own & mask == address.to_bits() & mask).then(|| if_nametoindex(name).ok())?
        });
        let index = match on_link {
            Some(index) => index,
            None => default_interface(handle).await?,
        };
        let found = interfaces.iter().find_map(|interface| {
            let link = *interface.address?.as_link_addr().filter(|link| link.ifindex() == index as usize)?;
            Some(Self {
                name: interface.interface_name.clone(),
                index,
                mac: link.addr().filter(|_| link.hatype() == libc::ARPHRD_ETHER),
                has_carrier: interface.flags.contains(InterfaceFlags::IFF_RUNNING),
                is_on_link: on_link.is_some(),
            })
        });
        found.ok_or_else(|| io::Error::other("the interface of the default route has no hardware address"))
    }

    /// Adds the address, or renews it. The kernel removes it after `lifetime`, which is rounded down to seconds.
    pub async fn add(&self, handle: &Handle, address: Ipv4Addr, lifetime: Duration) -> io::Result<()> {
        let seconds = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX);
        let message = AddressMessageBuilder::<Ipv4Addr>::new().ifindex(self.index).address(address, 32);
        let message = message.label(LABEL).lifetimes(seconds, seconds).build();
        handle.address().replace(message).execute().await.map_err(io::Error::other)
    }

    /// Removes the address. Does nothing if it has expired.
    pub async fn remove(&self, handle: &Handle, address: Ipv4Addr) -> io::Result<()> {
        let mut message = AddressMessage::default();
        message.header.family = rtnetlink::packet_route::AddressFamily::Inet;
        message.header.index = self.index;
        message.header.prefix_len = 32;
        message.attributes = vec![AddressAttribute::Local(address.into()), AddressAttribute::Label(LABEL.to_owned())];
        match handle.address().del(message).execute().await {
            Err(rtnetlink::Error::NetlinkError(error)) if error.code == -libc::EADDRNOTAVAIL => Ok(()),
            result => result.map_err(io::Error::other),
        }
    }

    /// Returns the hardware address of another host in the LAN that answers for `address`. Takes up to 0.6 s.
    pub async fn find_user(&self, address: Ipv4Addr) -> io::Result<Option<[u8; 6]>> {
        let Some(arp) = ArpSocket::open(self)?.filter(|_| self.is_on_link) else { return Ok(None) };
        for _ in 0..PROBES {
            arp.ask(Ipv4Addr::UNSPECIFIED, address)?;
            if let Ok(user) = tokio::time::timeout(PROBE_TIMEOUT, arp.next_claim(address)).await {
                return user.map(Some);
            }
        }
        Ok(None)
    }
}

async fn default_interface(handle: &Handle) -> io::Result<u32> {
    let routes =
        dump(|| handle.route().dump().match_family(rtnetlink::packet_route::AddressFamily::Inet).execute()).await?;
    let defaults =
        routes.iter().filter(|it| it.header.destination_prefix_length == 0 && it.header.table == libc::RT_TABLE_MAIN);
    let index = defaults.flat_map(|route| &route.attributes).find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    });
    index.ok_or_else(|| io::Error::other("no interface is in its subnet, and the host has no default route"))
}

/// A socket for the ARP packets of one interface.
#[derive(Debug)]
pub struct ArpSocket {
    socket: AsyncFd<OwnedFd>,
    broadcast: LinkAddr,
    mac: [u8; 6],
}

impl ArpSocket {
    /// Returns `None` if the interface does not use ARP.
    #[expect(unsafe_code, reason = "neither nix nor tokio has a safe function for this")]
    pub fn open(uplink: &Uplink) -> io::Result<Option<Self>> {
        let Some(mac) = uplink.mac else { return Ok(None) };
        let raw = libc::sockaddr_ll {
            sll_family: u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?,
            sll_protocol: u16::try_from(libc::ETH_P_ARP).map_err(io::Error::other)?.to_be(),
            sll_ifindex: i32::try_from(uplink.index).map_err(io::Error::other)?,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0],
        };
        // SAFETY: the pointer is to a complete `sockaddr_ll`, which the function copies.
        let broadcast = unsafe { LinkAddr::from_raw((&raw const raw).cast(), None) };
        let broadcast = broadcast.expect("the address has the family AF_PACKET");
        let socket =
            socket(AddressFamily::Packet, SockType::Datagram, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        bind(socket.as_raw_fd(), &broadcast)?;
        // SAFETY: the `AsyncFd` owns the descriptor, so the descriptor stays open while it is registered.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Some(Self { socket, broadcast, mac }))
    }

    /// Tells the other hosts of the LAN that this one has `address`.
    pub fn announce(&self, address: Ipv4Addr) -> io::Result<()> {
        self.ask(address, address)
    }

    fn ask(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let packet = [&ARP_HEADER[..], &ARP_REQUEST, &self.mac, &sender.octets(), &[0; 6], &target.octets()].concat();
        sendto(self.socket.as_raw_fd(), &packet, &self.broadcast, MsgFlags::empty())?;
        Ok(())
    }

    /// Waits until another host says that it has `address`, and returns its hardware address. This method is cancel safe.
    pub async fn next_claim(&self, address: Ipv4Addr) -> io::Result<[u8; 6]> {
        let mut packet = [0; ARP_LEN];
        loop {
            let receive = |socket: &OwnedFd| Ok(recv(socket.as_raw_fd(), &mut packet, MsgFlags::empty())?);
            let len = self.socket.async_io(tokio::io::Interest::READABLE, receive).await?;
            let mac: [u8; 6] = packet[8..14].try_into().expect("the range has six bytes");
            if len == ARP_LEN
                && packet.starts_with(&ARP_HEADER)
                && packet[14..18] == address.octets()
                && mac != self.mac
            {
                return Ok(mac);
            }
        }
    }
}
