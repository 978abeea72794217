//! Removes connections of deleted containers from the conntrack table. Otherwise, the kernel would
//! still send packets of these connections to the old addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use skep_host_net::Netns;
use skep_host_net::nfnetlink::{
    ACKNOWLEDGE, ERROR, GENERIC_LEN, attributes, close_in_background, messages, open, request, send,
};
use tokio::sync::Notify;

use crate::kernel::uplink::{OVERLAY_ADDRESS, OVERLAY_ADDRESS_V6};

/// The conntrack subsystem in a netlink message type. This and the following constants are from
/// `linux/netfilter/nfnetlink.h` and `nfnetlink_conntrack.h`.
const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_IP: u16 = 1;
const IP_SOURCE: u16 = 1;
const IP_DESTINATION: u16 = 2;
const IPV6_SOURCE: u16 = 3;
const IPV6_DESTINATION: u16 = 4;
const ANY_FAMILY: u8 = 0;

const DUMP: u16 = 0x300;
const DONE: u16 = 3;
const BUFFER_LEN: usize = 64 << 10;

/// Index of the reply's source address in a conntrack entry, which has a source and a destination
/// address for each direction.
const REPLY_SOURCE: usize = 2;

/// The internal addresses to which the host forwards traffic for published ports.
///
/// If a port has no backend, conntrack records one of these addresses as the connection's final
/// destination. A UDP client that keeps sending can keep that stale entry alive indefinitely.
pub(crate) const UNASSIGNED: [IpAddr; 2] = [IpAddr::V4(OVERLAY_ADDRESS), IpAddr::V6(OVERLAY_ADDRESS_V6)];

/// Minimum time between two scans of the conntrack table. The kernel needs milliseconds for each
/// scan, even if there are few connections.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to the background task that deletes conntrack entries by IP address. The task handles
/// all queued addresses in one scan of the table.
#[derive(Debug)]
pub(crate) struct ConntrackCleaner(Arc<ConntrackRemovalQueue>);

#[derive(Debug, Default)]
struct ConntrackRemovalQueue {
    addresses: Mutex<RemovalQueueState>,
    added: Notify,
    urgent: Notify,
    done: Notify,
}

#[derive(Debug, Default)]
struct RemovalQueueState {
    /// Addresses whose connections have to be removed in the next scan.
    pending: BTreeSet<IpAddr>,
    in_progress: BTreeSet<IpAddr>,
    /// Whether the [`ConntrackCleaner`] was dropped.
    closed: bool,
}

impl ConntrackRemovalQueue {
    fn addresses(&self) -> MutexGuard<'_, RemovalQueueState> {
        self.addresses.lock().expect("no thread panics while holding the lock")
    }

    /// Waits for addresses whose conntrack entries must be removed. Returns `None` once the queue
    /// is closed and empty.
    async fn next(&self) -> Option<BTreeSet<IpAddr>> {
        loop {
            {
                let mut addresses = self.addresses();
                if !addresses.pending.is_empty() {
                    addresses.in_progress = std::mem::take(&mut addresses.pending);
                    return Some(addresses.in_progress.clone());
                }
                if addresses.closed {
                    return None;
                }
            }
            self.added.notified().await;
        }
    }
}

impl ConntrackCleaner {
    /// Starts the background task for a namespace.
    pub(crate) fn start(netns: Netns) -> Self {
        let queue = Arc::new(ConntrackRemovalQueue::default());
        let own = queue.clone();
        tokio::spawn(async move {
            while let Some(in_progress) = own.next().await {
                if let Err(error) = netns.run(move || remove_connections(&in_progress)).await {
                    tracing::warn!(%error, "cannot remove conntrack entries of deleted containers: they remain until they time out");
                }
                own.addresses().in_progress.clear();
                own.done.notify_waiters();
                // Pause between scans of the conntrack table. `wait_until_removed` ends the pause
                // early, because its caller is blocked until the next scan.
                drop(tokio::time::timeout(SCAN_INTERVAL, own.urgent.notified()).await);
            }
        });
        Self(queue)
    }

    /// Schedules the removal of all conntrack entries of `addresses`. The removal starts within a
    /// second.
    pub(crate) fn schedule(&self, addresses: BTreeSet<IpAddr>) {
        self.0.addresses().pending.extend(addresses);
        self.0.added.notify_one();
    }

    /// Waits until all scheduled removals for these addresses are done, so that a new container can
    /// use them.
    pub(crate) async fn wait_until_removed(&self, addresses: &BTreeSet<IpAddr>) {
        loop {
            let done = self.0.done.notified();
            {
                let queue = self.0.addresses();
                if queue.pending.is_disjoint(addresses) && queue.in_progress.is_disjoint(addresses) {
                    return;
                }
            }
            self.0.urgent.notify_one();
            done.await;
        }
    }
}

impl Drop for ConntrackCleaner {
    fn drop(&mut self) {
        self.0.addresses().closed = true;
        self.0.added.notify_one();
        self.0.urgent.notify_one();
    }
}

/// Removes all connections of `addresses` in the calling thread's namespace.
fn remove_connections(addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
    let socket = open()?;
    setsockopt(&socket, sockopt::RcvBuf, &(4 << 20))?;
    let removed = remove_through(&socket, addresses);
    close_in_background(socket);
    removed
}

fn remove_through(socket: &OwnedFd, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
    for entry in list(socket)?.into_iter().filter(|entry| entry.belongs_to(addresses)) {
        delete(socket, &entry)?;
    }
    Ok(())
}

/// A connection in the conntrack table.
struct ConntrackEntry {
    /// The raw netlink attribute with the addresses and ports of the reply direction, used to
    /// delete this entry. Deleting by the original direction could remove a newer connection from
    /// the same client port.
    reply_tuple: Vec<u8>,
    /// The address family: `AF_INET` or `AF_INET6`.
    family: u8,
    addresses: Vec<IpAddr>,
}

impl ConntrackEntry {
    /// Returns whether the connection uses one of `addresses`.
    ///
    /// All connections to published ports pass through the [`UNASSIGNED`] addresses, so those
    /// addresses only match connections that were not forwarded to a task.
    fn belongs_to(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        let ends = self.addresses.iter().enumerate();
        ends.filter(|(_, address)| addresses.contains(address))
            .any(|(position, address)| position == REPLY_SOURCE || !UNASSIGNED.contains(address))
    }
}

fn list(socket: &OwnedFd) -> io::Result<Vec<ConntrackEntry>> {
    send(socket, &request(GET, DUMP, 0, [ANY_FAMILY, 0, 0, 0], &[]))?;
    let mut entries = Vec::new();
    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        let len = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, body) in messages(&buffer[..len]) {
            match kind {
                DONE => return Ok(entries),
                ERROR => return Err(io::Error::other("cannot list the kernel's conntrack entries")),
                _ => entries.extend(entry(body)),
            }
        }
    }
}

fn delete(socket: &OwnedFd, entry: &ConntrackEntry) -> io::Result<()> {
    send(socket, &request(DELETE, ACKNOWLEDGE, 0, [entry.family, 0, 0, 0], &entry.reply_tuple))?;
    let mut buffer = vec![0; BUFFER_LEN];
    // Read the kernel's reply but ignore its error code: the conntrack entry may already have
    // expired.
    recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
    Ok(())
}

fn entry(body: &[u8]) -> Option<ConntrackEntry> {
    let attributes_of_entry = attributes(body.get(GENERIC_LEN..)?);
    let find = |wanted_kind: u16| attributes_of_entry.iter().find(|(kind, ..)| *kind == wanted_kind);
    let (_, reply_tuple, _) = find(TUPLE_REPLY)?;
    let mut addresses = Vec::new();
    for (_, _, value) in [find(TUPLE_ORIGINAL), find(TUPLE_REPLY)].into_iter().flatten() {
        for (_, _, ip) in attributes(value).into_iter().filter(|(kind, ..)| *kind == TUPLE_IP) {
            addresses.extend(attributes(ip).into_iter().filter_map(|(kind, _, octets)| address(kind, octets)));
        }
    }
    Some(ConntrackEntry { reply_tuple: reply_tuple.to_vec(), family: *body.first()?, addresses })
}

fn address(kind: u16, octets: &[u8]) -> Option<IpAddr> {
    match kind {
        IP_SOURCE | IP_DESTINATION => <[u8; 4]>::try_from(octets).ok().map(IpAddr::from),
        IPV6_SOURCE | IPV6_DESTINATION => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use skep_host_net::nfnetlink::{attribute, nested};

    use super::*;

    #[track_caller]
    fn check(family: u8, kinds: [u16; 2], ends: [&[&[u8]; 2]; 2], want: &str) {
        let ip = |[source, destination]: &[&[u8]; 2]| {
            nested(TUPLE_IP, &[attribute(kinds[0], source), attribute(kinds[1], destination)])
        };
        let original = nested(TUPLE_ORIGINAL, &[ip(ends[0])]);
        let reply_tuple = nested(TUPLE_REPLY, &[ip(ends[1])]);
        let body = [vec![family, 0, 0, 0], original, reply_tuple.clone()].concat();
        let entry = entry(&body).unwrap();
        assert_eq!((entry.reply_tuple, entry.family), (reply_tuple, family));
        assert_eq!(entry.addresses.len(), 4);
        assert!(entry.addresses.contains(&want.parse().unwrap()));
        assert!(super::entry(&body[..7]).is_none());
    }

    #[test]
    fn addresses_of_both_ends_are_parsed() {
        let ends: [&[&[u8]; 2]; 2] = [&[&[10, 0, 0, 1], &[10, 0, 0, 2]], &[&[10, 0, 0, 3], &[10, 0, 0, 1]]];
        check(2, [IP_SOURCE, IP_DESTINATION], ends, "10.0.0.3");
        let [one, two, three] = [1, 2, 3].map(|last| [&[0xfd; 15][..], &[last]].concat());
        let ends: [&[&[u8]; 2]; 2] = [&[&one, &two], &[&three, &one]];
        check(10, [IPV6_SOURCE, IPV6_DESTINATION], ends, "fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fd03");
    }
}
