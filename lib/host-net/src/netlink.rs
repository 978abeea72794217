//! Netlink connections for interfaces, addresses and routes.

use std::io;

use futures::TryStreamExt as _;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::{Handle, new_connection};
use tokio::task::JoinHandle;

use crate::Netns;

/// Index of the loopback interface, the first interface of every namespace.
pub const LOOPBACK_INDEX: u32 = 1;

/// A netlink connection. It stays in the namespace where it was opened, even if other threads use
/// it.
#[derive(Debug)]
pub struct Netlink {
    handle: Handle,
    driver: JoinHandle<()>,
}

impl Netlink {
    /// Opens a connection in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        let (connection, handle, _) = new_connection()?;
        Ok(Self { handle, driver: tokio::spawn(connection) })
    }

    /// Opens a connection in `netns`.
    pub async fn open_in(netns: &Netns) -> io::Result<Self> {
        let runtime = tokio::runtime::Handle::current();
        netns
            .run(move || {
                let _guard = runtime.enter();
                Self::open()
            })
            .await
    }

    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Netlink {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Returns the index of an interface, or `None` if it does not exist.
pub async fn link_index(handle: &Handle, name: &str) -> Option<u32> {
    Some(link(handle, name).await?.header.index)
}

/// Returns the hardware address of an interface, or `None` if it does not exist or has no address.
pub async fn link_address(handle: &Handle, name: &str) -> Option<Vec<u8>> {
    let address = |attribute| match attribute {
        LinkAttribute::Address(address) => Some(address),
        _ => None,
    };
    link(handle, name).await?.attributes.into_iter().find_map(address)
}

pub(crate) async fn link(handle: &Handle, name: &str) -> Option<LinkMessage> {
    handle.link().get().match_name(name.to_owned()).execute().try_next().await.ok()?
}

/// Treats the error "already exists" as success.
pub fn ignore_already_exists(added: Result<(), rtnetlink::Error>) -> Result<(), rtnetlink::Error> {
    match added {
        Err(rtnetlink::Error::NetlinkError(message)) if message.raw_code() == -nix::libc::EEXIST => Ok(()),
        other => other,
    }
}
