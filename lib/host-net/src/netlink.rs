//! Netlink connections for interfaces, addresses and routes.

use std::io;
use std::time::Duration;

use futures::{Stream, TryStreamExt as _};
use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::{Handle, LinkUnspec, new_connection};
use tokio::task::AbortHandle;

use crate::Netns;

/// Index of the loopback interface, the first interface of every namespace.
pub const LOOPBACK_INDEX: u32 = 1;

const DUMP_ATTEMPTS: u32 = 20;
const DUMP_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A netlink connection. It stays in the namespace where it was opened, even if other threads use
/// it.
#[derive(Debug)]
pub struct Netlink {
    handle: Handle,
    driver: AbortHandle,
}

impl Netlink {
    /// Opens a connection in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        let (connection, handle, _) = new_connection()?;
        Ok(Self { handle, driver: tokio::spawn(connection).abort_handle() })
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

/// Returns the interface that has `name` as its name, or as an alternative name.
pub(crate) async fn link(handle: &Handle, name: &str) -> Option<LinkMessage> {
    // rtnetlink's `match_name` would discard the kernel's answer for an alternative name.
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetLink(LinkUnspec::new_with_name(name).build()));
    request.header.flags = NLM_F_REQUEST;
    match handle.request(request).ok()?.try_next().await.ok()??.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)) => Some(link),
        _ => None,
    }
}

/// Returns all messages of the dump that `start` requests, such as the addresses of an interface.
///
/// # Errors
///
/// Fails if the kernel refuses the request, or if the list does not stop changing.
pub async fn dump<T, S>(start: impl Fn() -> S) -> io::Result<Vec<T>>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    for _ in 1..DUMP_ATTEMPTS {
        match start().try_collect().await {
            // The kernel interrupts a dump if any entry of the namespace changes, for example when a container starts.
            Err(rtnetlink::Error::IncompleteDump) => tokio::time::sleep(DUMP_RETRY_DELAY).await,
            result => return result.map_err(io::Error::other),
        }
    }
    start().try_collect().await.map_err(io::Error::other)
}

/// Treats the error "already exists" as success.
pub fn ignore_already_exists(added: Result<(), rtnetlink::Error>) -> Result<(), rtnetlink::Error> {
    match added {
        Err(rtnetlink::Error::NetlinkError(message)) if message.code == -nix::libc::EEXIST => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use nix::sched::{CloneFlags, unshare};
    use skep_test_support::is_root;

    use super::*;

    #[tokio::test]
    async fn interface_is_found_by_its_alternative_name() {
        if !is_root() {
            return;
        }
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let netlink = Netlink::open().unwrap();
        netlink.handle().link().property_add_altname(LOOPBACK_INDEX, ["other"]).execute().await.unwrap();

        assert_eq!(link_index(netlink.handle(), "lo").await, Some(LOOPBACK_INDEX));
        assert_eq!(link_index(netlink.handle(), "other").await, Some(LOOPBACK_INDEX));
        assert_eq!(link_index(netlink.handle(), "missing").await, None);
    }

    #[tokio::test]
    async fn interrupted_dump_is_repeated_from_its_start() {
        let is_first = Cell::new(true);
        let start = || {
            let last = if is_first.replace(false) { Err(rtnetlink::Error::IncompleteDump) } else { Ok(2) };
            futures::stream::iter([Ok(1), last])
        };
        assert_eq!(dump(start).await.unwrap(), [1, 2]);
    }
}
