//! `macvlan` networks: containers are connected directly to the network behind a host interface,
//! and have their own IP and MAC addresses there.

use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};
use std::{fmt, io};

use rtnetlink::packet_route::link::{LinkMessage, MacVlanMode};
use rtnetlink::{Handle, LinkBridge, LinkMacVlan, LinkUnspec};
use serde::{Deserialize, Serialize};
use skep_host_net::{Netlink, Netns, link_index};

use super::MacAddress;
use super::endpoint::interface_name;

/// The maximum time to wait for the kernel to remove the interfaces of a previous container.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The host interface that the containers of a `macvlan` network share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    pub link: String,
    pub mode: Mode,
    /// Whether the interface was created for this network and is not connected to anything else.
    pub own: bool,
}

/// The `macvlan` mode: how containers on the same interface reach each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Containers can reach each other directly.
    #[default]
    Bridge,
    /// Containers cannot reach each other.
    Private,
    /// Traffic between containers goes through the external switch.
    Vepa,
    /// A single container uses the interface exclusively.
    Passthru,
}

/// An error for an unknown mode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("macvlan_mode {0:?} is unknown: use bridge, private, vepa or passthru")]
pub struct ModeError(String);

impl std::str::FromStr for Mode {
    type Err = ModeError;

    fn from_str(text: &str) -> Result<Self, ModeError> {
        let all = [Self::Bridge, Self::Private, Self::Vepa, Self::Passthru];
        all.into_iter().find(|mode| mode.to_string() == text).ok_or_else(|| ModeError(text.to_owned()))
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Bridge => "bridge",
            Self::Private => "private",
            Self::Vepa => "vepa",
            Self::Passthru => "passthru",
        })
    }
}

impl Parent {
    /// Returns the index of the interface. Creates it if it belongs to the network and does not
    /// exist.
    pub(super) async fn ensure(&self, handle: &Handle) -> io::Result<u32> {
        if self.own && link_index(handle, &self.link).await.is_none() {
            handle.link().add(LinkBridge::new(&self.link).up().build()).execute().await.map_err(io::Error::other)?;
        }
        let index = link_index(handle, &self.link).await;
        index.ok_or_else(|| io::Error::other(format!("parent interface {} does not exist: create it again", self.link)))
    }

    /// Creates a container's interface in its network namespace.
    pub(super) async fn create_link(
        &self,
        index: u32,
        namespace: &Netns,
        link: u32,
        mac: MacAddress,
    ) -> io::Result<()> {
        let netlink = Netlink::open()?;
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        // Use a temporary unique name: older kernels, such as 6.1, reject names that exist on the
        // host, even if the interface is created in another namespace.
        let name: String = mac.bytes().iter().fold("mv".to_owned(), |name, byte| format!("{name}{byte:02x}"));
        loop {
            match netlink.handle().link().add(self.link_in(index, namespace, &name, mac)).execute().await {
                // A previous container still has the address, because the kernel removes network
                // namespaces asynchronously.
                Err(rtnetlink::Error::NetlinkError(error))
                    if error.code == -libc::EADDRINUSE && Instant::now() < deadline =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                other => break other.map_err(io::Error::other)?,
            }
        }
        let within = Netlink::open_in(namespace).await?;
        let link_id = link_index(within.handle(), &name)
            .await
            .ok_or_else(|| io::Error::other("the container's network interface has disappeared"))?;
        let named = LinkUnspec::new_with_ifindex(link_id).name(interface_name(link)).build();
        within.handle().link().set(named).execute().await.map_err(io::Error::other)
    }

    fn link_in(&self, index: u32, namespace: &Netns, name: &str, mac: MacAddress) -> LinkMessage {
        let mode = match self.mode {
            Mode::Bridge => MacVlanMode::Bridge,
            Mode::Private => MacVlanMode::Private,
            Mode::Vepa => MacVlanMode::Vepa,
            Mode::Passthru => MacVlanMode::Passthrough,
        };
        let builder = LinkMacVlan::new(name, index, mode).setns_by_fd(namespace.as_raw_fd());
        // In `passthru` mode, the container uses the MAC address of the parent interface.
        if self.mode == Mode::Passthru { builder.build() } else { builder.address(mac.bytes().to_vec()).build() }
    }
}

/// Returns whether the host has a network interface of this name. `/sys` is not used because it may
/// belong to another namespace.
pub fn is_interface(name: &str) -> bool {
    nix::net::if_::if_nametoindex(name).is_ok()
}
