//! Removes stale connections from the conntrack table: those of deleted containers and lost tasks, those that a service
//! has passed to a task that is no longer ready, and UDP flows to a task that no longer receives connections. Otherwise,
//! the kernel would still send packets of these connections to the old addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_host_net::Netns;
use skep_host_net::conntrack::{Connection, UdpForwards, delete_connections};
use skep_model::with_causes;
use tokio::sync::Notify;

use crate::kernel::uplink::{OVERLAY_ADDRESS, OVERLAY_ADDRESS_V6};
use crate::path::tickle;
use crate::plan::DataPlaneConfig;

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
    /// The current backends of VIPs and published UDP ports.
    forwards: Arc<UdpForwards>,
    /// See [`DataPlaneConfig::cut_off`].
    cut_off: BTreeSet<IpAddr>,
    /// See [`DataPlaneConfig::lost`].
    lost: BTreeSet<IpAddr>,
    /// Whether the [`ConntrackCleaner`] was dropped.
    closed: bool,
}

impl ConntrackRemovalQueue {
    fn addresses(&self) -> MutexGuard<'_, RemovalQueueState> {
        self.addresses.lock()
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
                let forwards = own.addresses().forwards.clone();
                let cut_off = own.addresses().cut_off.clone();
                let lost = own.addresses().lost.clone();
                let delete = move || end_connections(&in_progress, &cut_off, &lost, &forwards);
                if let Err(error) = netns.run(delete).await {
                    tracing::warn!(
                        error = with_causes(&error),
                        "cannot remove stale conntrack entries: they remain until they time out"
                    );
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

    /// Schedules the removal of all conntrack entries of the `removed` addresses, of the connections that `config` ends,
    /// and of the UDP flows that do not follow `forwards`, which is `None` if they have not changed. The removal starts
    /// within a second.
    pub(crate) fn schedule(&self, removed: BTreeSet<IpAddr>, config: &DataPlaneConfig, forwards: Option<UdpForwards>) {
        let mut queue = self.0.addresses();
        queue.cut_off.clone_from(&config.cut_off);
        queue.lost.clone_from(&config.lost);
        queue.pending.extend(removed.into_iter().chain(UNASSIGNED));
        if let Some(forwards) = forwards {
            queue.forwards = Arc::new(forwards);
        }
        drop(queue);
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

/// Deletes the stale entries in the calling thread's namespace. Resets the TCP connections among them that were
/// forwarded, or have a lost task at one end.
fn end_connections(
    removed: &BTreeSet<IpAddr>,
    cut_off: &BTreeSet<IpAddr>,
    lost: &BTreeSet<IpAddr>,
    forwards: &UdpForwards,
) -> io::Result<()> {
    let is_cut_off = |connection: &Connection| {
        let task = connection.translated_destination.ip();
        // While a service has no backends, its tasks reach themselves through its VIP.
        is_forwarded(connection) && cut_off.contains(&task) && connection.source.ip() != task
    };
    let has_lost_client = |connection: &Connection| lost.contains(&connection.source.ip());
    let has_lost_server = |connection: &Connection| lost.contains(&connection.translated_destination.ip());
    let ended = delete_connections(|connection| {
        is_stale(connection, removed, forwards)
            || is_cut_off(connection)
            || has_lost_client(connection)
            || has_lost_server(connection)
    })?;

    let is_gone = |address: IpAddr| removed.contains(&address) && !UNASSIGNED.contains(&address);
    for connection in &ended {
        let (from, to) = if has_lost_client(connection) {
            // A database holds the locks of a session until it learns that the client is gone.
            (connection.translated_source, connection.translated_destination)
        } else if (is_forwarded(connection) || has_lost_server(connection)) && !is_gone(connection.source.ip()) {
            (connection.destination, connection.source)
        } else {
            continue;
        };
        if let Err(error) = tickle::send(from, to) {
            tracing::debug!(peer = %to, %error, "cannot reset a connection");
        }
    }
    Ok(())
}

/// Returns whether a connection came through a VIP or a published port.
fn is_forwarded(connection: &Connection) -> bool {
    connection.destination.ip() != connection.translated_destination.ip()
}

/// Returns whether a connection uses one of the `removed` addresses, or is a UDP flow that does not
/// lead to a current backend.
fn is_stale(connection: &Connection, removed: &BTreeSet<IpAddr>, forwards: &UdpForwards) -> bool {
    // All connections to published ports pass through the `UNASSIGNED` addresses, so those
    // addresses only match connections that were not forwarded to a task.
    let others = [connection.source, connection.destination, connection.translated_source];
    removed.contains(&connection.translated_destination.ip())
        || others.iter().any(|end| removed.contains(&end.ip()) && !UNASSIGNED.contains(&end.ip()))
        || forwards.is_followed_by(connection, &BTreeSet::new()) == Some(false)
}
