//! Delays the stop signal of a task until it has answered its open requests.
//!
//! The task's own sockets show these requests, so no proxy or manager has to report them:
//!
//! - A proxy closes its connection to a withdrawn task as soon as the request on it has ended.
//! - Other clients may keep idle connections. Such a connection only counts while the task owes an answer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use skep_host_net::tcp_sockets::TcpConnection;
use skep_model::overlay::{NetworkObject, NetworkObjectKey};
use skep_model::readiness::TaskReadiness;
use skep_model::{NodeId, Task};
use skep_overlay_net::Overlay;

use crate::listening;

/// How long a task keeps listening after its endpoint was withdrawn. On a busy host, the first packet of
/// a connection can wait in the data path for longer than the withdrawal takes.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(200);
/// How long a task may take to accept its waiting connections before it is stopped anyway.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(10);
const REQUEST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this many retransmissions, which take at least 6 s, a client counts as gone. The kernel would keep its
/// connection for 15 minutes, for example after its node has lost power.
const RETRANSMISSIONS_MAX: u8 = 5;

/// Waits until the withdrawn task with the process `pid` has no open requests, but not longer than `timeout`.
pub(crate) async fn drain(overlay: &Overlay, task: &Task, pid: i32, timeout: Duration) {
    let start = Instant::now();
    if listening::is_server(pid).await {
        tokio::time::sleep(IN_FLIGHT_TIME).await;
    }
    // Most servers close their listening socket when they get the stop signal, and the kernel then resets
    // the connections in its queue.
    while listening::has_backlog(pid).await && start.elapsed() < BACKLOG_TIMEOUT {
        tokio::time::sleep(BACKLOG_POLL_INTERVAL).await;
    }

    let mut requests = OpenRequests::default();
    loop {
        let connections = listening::incoming_connections(pid).await;
        if connections.is_empty() {
            return;
        }
        let peers = overlay.with_objects(|objects, silent| Peers::new(task, objects, silent));
        let open = requests.update(&connections, &peers);
        if open == 0 {
            return;
        }
        if start.elapsed() >= timeout {
            tracing::warn!(task = task.name(), open, ?timeout, "stopping a task that still has open requests");
            return;
        }
        tokio::time::sleep(REQUEST_POLL_INTERVAL).await;
    }
}

/// Returns whether the service of a withdrawn task only gets a ready task again once this one has stopped.
pub(crate) fn blocks_standby(overlay: &Overlay, task: &Task) -> bool {
    let peers = overlay.with_objects(|objects, silent| Peers::new(task, objects, silent));
    peers.has_standby && !peers.has_other_task
}

/// The facts about the rest of the cluster that decide which connections are awaited.
#[derive(Debug, Default)]
struct Peers {
    /// The addresses of the proxies. A node that does not answer cannot close its connections, so its
    /// proxy is left out.
    proxies: BTreeSet<IpAddr>,
    /// Whether another task of the service takes new connections. Otherwise, clients that use no proxy are
    /// refused until this task is replaced, and waiting would prolong that.
    has_other_task: bool,
    /// Whether another task of the service fails its readiness check.
    has_standby: bool,
}

impl Peers {
    fn new(task: &Task, objects: &BTreeMap<NetworkObjectKey, NetworkObject>, silent: &BTreeSet<NodeId>) -> Self {
        let is_ingress = |id| matches!(objects.get(&NetworkObjectKey::Network(id)), Some(NetworkObject::Network(network)) if network.ingress);
        let mut peers = Self::default();
        for object in objects.values() {
            match object {
                // Only proxies are attached to the ingress network.
                NetworkObject::Attachment(proxy) if is_ingress(proxy.network) && !silent.contains(&proxy.node) => {
                    peers.proxies.insert(proxy.address.into());
                }
                NetworkObject::Task(other) if other.service == task.service_id && other.id != task.id => {
                    // A standby only takes over once this task has stopped.
                    let is_standby = other.readiness == Some(TaskReadiness::NotReady);
                    peers.has_standby |= is_standby;
                    peers.has_other_task |= other.serving && !is_standby;
                }
                _ => {}
            }
        }
        peers
    }
}

/// Follows the requests that a task had when it was withdrawn. It performs no I/O.
#[derive(Debug, Default)]
struct OpenRequests {
    /// The last state of each connection without a proxy that still awaits its answer. `None` before
    /// the first update.
    direct: Option<BTreeMap<(u16, SocketAddr), TcpConnection>>,
}

impl OpenRequests {
    /// Takes the task's current connections, and returns the number of open requests.
    fn update(&mut self, connections: &[TcpConnection], peers: &Peers) -> usize {
        let mut proxied = 0;
        let mut direct = BTreeMap::new();
        for connection in connections.iter().filter(|it| it.retransmissions < RETRANSMISSIONS_MAX) {
            let key = (connection.local_port, connection.peer);
            if peers.proxies.contains(&connection.peer.ip()) {
                proxied += 1;
                continue;
            }
            let is_busy = connection.has_peer_sent_last || connection.queued_bytes > 0;
            // A client with a busy connection could send one request after another until the time-out.
            let is_same_request = match &self.direct {
                None => true,
                Some(earlier) => earlier.get(&key).is_some_and(|earlier| !has_next_request(earlier, connection)),
            };
            if peers.has_other_task && is_busy && is_same_request {
                direct.insert(key, *connection);
            }
        }
        proxied + self.direct.insert(direct).len()
    }
}

/// Returns whether data has gone both ways between two states of a connection.
fn has_next_request(earlier: &TcpConnection, later: &TcpConnection) -> bool {
    later.received_bytes > earlier.received_bytes && later.delivered_bytes > earlier.delivered_bytes
}

#[cfg(test)]
mod tests {
    use skep_model::overlay::OverlayTask;
    use skep_model::{Owner, TaskId};

    use super::*;

    const PROXY: [u8; 4] = [10, 0, 0, 2];
    const CLIENT: [u8; 4] = [10, 0, 1, 7];

    #[test]
    fn standby_does_not_count_as_a_task_that_takes_new_connections() {
        let task = skep_model::fixtures::task(1, 1, 1);
        for (readiness, expected) in
            [(None, true), (Some(TaskReadiness::Ready), true), (Some(TaskReadiness::NotReady), false)]
        {
            let other = NetworkObject::Task(OverlayTask {
                id: TaskId::from_u128(2),
                service: task.service_id,
                owner: Owner::Cluster,
                name: "db.2".into(),
                node: NodeId::from_u128(2),
                addresses: Vec::new(),
                serving: true,
                other_names: Vec::new(),
                private_hostname: None,
                own_targets: BTreeMap::new(),
                readiness,
                is_replaced: false,
                last_resort: None,
            });
            let objects = [(other.key(), other)].into();
            assert_eq!(Peers::new(&task, &objects, &BTreeSet::new()).has_other_task, expected);
        }
    }

    /// Returns the numbers of open requests for a series of states of one connection. Each has the received,
    /// the delivered and the queued bytes, and whether the peer has sent last.
    fn open(peer: [u8; 4], has_other_task: bool, states: &[(u64, u64, u32, bool)]) -> Vec<usize> {
        let peers = Peers { proxies: [PROXY.into()].into(), has_other_task, has_standby: false };
        let (mut requests, peer) = (OpenRequests::default(), SocketAddr::from((peer, 40000)));
        let update = |&(received_bytes, delivered_bytes, queued_bytes, has_peer_sent_last)| {
            let connection = TcpConnection {
                local_port: 80,
                peer,
                received_bytes,
                delivered_bytes,
                queued_bytes,
                has_peer_sent_last,
                retransmissions: 0,
            };
            requests.update(&[connection], &peers)
        };
        states.iter().map(update).collect()
    }

    #[test]
    fn connection_of_a_proxy_is_a_request_until_it_is_closed() {
        assert_eq!(open(PROXY, false, &[(9, 0, 0, true), (9, 5, 0, false)]), [1, 1]);
    }

    #[test]
    fn response_to_a_client_that_is_gone_is_not_awaited() {
        let peers = Peers { proxies: [PROXY.into()].into(), has_other_task: true, has_standby: false };
        for peer in [PROXY, CLIENT] {
            let mut requests = OpenRequests::default();
            let open = [0, RETRANSMISSIONS_MAX - 1, RETRANSMISSIONS_MAX].map(|retransmissions| {
                let connection = TcpConnection {
                    local_port: 80,
                    peer: (peer, 40000).into(),
                    received_bytes: 9,
                    delivered_bytes: 5,
                    queued_bytes: 70,
                    has_peer_sent_last: false,
                    retransmissions,
                };
                requests.update(&[connection], &peers)
            });
            assert_eq!(open, [1, 1, 0]);
        }
    }

    #[test]
    fn other_connections_only_count_until_their_current_request_is_answered() {
        let upload_and_download = [(9, 0, 0, true), (99, 0, 0, true), (99, 5, 70, false), (99, 75, 0, false)];
        assert_eq!(open(CLIENT, true, &upload_and_download), [1, 1, 1, 0]);
        assert_eq!(open(CLIENT, true, &[(9, 5, 0, false), (18, 5, 0, true)]), [0, 0], "it was idle");
        assert_eq!(open(CLIENT, true, &[(9, 0, 0, true), (18, 5, 0, true), (18, 5, 0, true)]), [1, 0, 0]);
        assert_eq!(open(CLIENT, false, &[(9, 0, 0, true)]), [0], "waiting would prolong the outage");
    }
}
