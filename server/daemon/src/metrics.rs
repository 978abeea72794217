//! Metrics for Prometheus. Where dockerd has the same metric, the name is the same.
//!
//! Values are computed from the current state for each request, so there are no counters to
//! maintain.

mod health;
mod routes;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::header::{CONNECTION, CONTENT_TYPE};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use skep_engine::ContainerState;
use skep_http::DaemonState;
use skep_manager::Manager;
use skep_manager::transport::{AnonymousPeers, AnonymousStream};
use tokio::net::{TcpListener, TcpStream};

const OPENMETRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// A manager counts as unreachable if it has not responded to the leader for this long.
const REACHABLE_WITHIN: Duration = Duration::from_secs(3);

type ByState = Family<Vec<(&'static str, String)>, Gauge>;

/// The listener of the metrics port. Clients are not authenticated, so they have the same limits as
/// peers without a certificate on the control port.
struct MetricsListener {
    listener: TcpListener,
    peers: AnonymousPeers,
}

impl MetricsListener {
    fn new(listener: TcpListener) -> Self {
        Self { listener, peers: AnonymousPeers::default() }
    }

    async fn accept(&mut self) -> AnonymousStream<TcpStream> {
        // Waits and retries if the process has no free file descriptor.
        let (stream, addr) = Listener::accept(&mut self.listener).await;
        AnonymousStream::new(stream, self.peers.admit(addr.ip()))
    }
}

/// Serves `/metrics` until the daemon stops. Does not offer HTTP/2, with which a client could open
/// hundreds of requests on each connection.
pub(crate) async fn serve(listener: TcpListener, daemon: Arc<DaemonState>) {
    let mut listener = MetricsListener::new(listener);
    let stop = daemon.stop.clone();
    let service = TowerToHyperService::new(Router::new().route("/metrics", get(render_metrics)).with_state(daemon));
    while let Some(stream) = stop.run_until_cancelled(listener.accept()).await {
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
    }
}

async fn render_metrics(State(daemon): State<Arc<DaemonState>>) -> impl IntoResponse {
    let mut registry = Registry::default();
    engine(&daemon, &mut registry);
    usage(&daemon, &mut registry);
    let node = daemon.swarm.active().await;
    let manager = node.as_ref().and_then(|node| node.manager());
    gauge(&mut registry, "swarm_node_manager", "Whether this node is a manager", u64::from(manager.is_some()));
    if let Some(node) = &node {
        let unreachable = node.overlay().unreachable().borrow().len() as u64;
        gauge(&mut registry, "swarm_node_unreachable_peers", "Nodes that do not answer on the data path", unreachable);
    }
    if let Some(manager) = manager {
        swarm(&manager, &mut registry);
        health::register(&manager, &mut registry).await;
        routes::register_certificates(&manager, &mut registry);
    }
    routes::register_requests(&daemon.swarm.proxy_dir(), &mut registry).await;
    let mut text = String::new();
    encode(&mut text, &registry).expect("writing to a string does not fail");
    // Connections have a limited lifetime. On a reused one, it could end during a later response.
    ([(CONTENT_TYPE, OPENMETRICS_TYPE), (CONNECTION, "close")], text)
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge: Gauge = Gauge::default();
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
    registry.register(name, help, gauge);
}

fn counter(registry: &mut Registry, name: &str, help: &str, value: u64) {
    let counter: Counter = Counter::default();
    counter.inc_by(value);
    registry.register(name, help, counter);
}

/// Registers a gauge with the number of objects in each state. Omits states without objects.
fn by_state(registry: &mut Registry, name: &str, help: &str, states: impl Iterator<Item = &'static str>) {
    let family = ByState::default();
    for state in states {
        family.get_or_create(&vec![("state", state.to_owned())]).inc();
    }
    registry.register(name, help, family);
}

fn engine(daemon: &DaemonState, registry: &mut Registry) {
    let containers = daemon.engine.containers().list();
    let states = containers.iter().map(|container| match &container.state {
        ContainerState::Running(running) if running.paused => "paused",
        ContainerState::Running(_) => "running",
        ContainerState::Restarting(_) | ContainerState::Created | ContainerState::Exited(_) => "stopped",
    });
    by_state(registry, "engine_daemon_container_states_containers", "Containers of this host", states);
    gauge(registry, "engine_images", "Images of this host", daemon.engine.images().list().len() as u64);
}

/// Registers the latest sample of the node, and the totals of its services.
fn usage(daemon: &DaemonState, registry: &mut Registry) {
    type Labels = [(&'static str, String); 1];
    let Some([cpus, memory, disk, received, sent, _]) = daemon.metrics.node() else { return };
    for (name, help, value) in [
        ("skep_node_busy_cpus", "Number of busy CPUs", cpus),
        ("skep_node_memory_used_bytes", "Memory that is not available", memory),
        ("skep_node_disk_used_bytes", "Used space on the disk of the data root", disk),
        ("skep_node_received_bytes_per_second", "Incoming traffic", received),
        ("skep_node_sent_bytes_per_second", "Outgoing traffic", sent),
    ] {
        let gauge = Gauge::<f64, AtomicU64>::default();
        gauge.set(value.into());
        registry.register(name, help, gauge);
    }
    let memory = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    let counters = [
        ("skep_service_cpu_seconds", "CPU time of a service's tasks"),
        ("skep_service_disk_bytes", "Bytes that a service's tasks have read and written"),
        ("skep_service_received_bytes", "Bytes that a service's tasks have received"),
        ("skep_service_sent_bytes", "Bytes that a service's tasks have sent"),
        ("skep_service_restarts", "Tasks of a service that have failed or ended by themselves"),
    ]
    .map(|(name, help)| (name, help, Family::<Labels, Counter<f64, AtomicU64>>::default()));
    for (service, it) in daemon.metrics.services() {
        let labels = [("service", service)];
        memory.get_or_create(&labels).set(it.memory_bytes);
        let values = [it.cpu_seconds, it.disk_bytes, it.received_bytes, it.sent_bytes, it.restarts];
        for ((.., family), value) in counters.iter().zip(values) {
            family.get_or_create(&labels).inc_by(value);
        }
    }
    registry.register("skep_service_memory_bytes", "Memory that a service's tasks use", memory);
    counters.into_iter().for_each(|(name, help, family)| registry.register(name, help, family));
}

fn swarm(manager: &Manager, registry: &mut Registry) {
    let tables = manager.stale_view();
    let store = manager.store();
    gauge(registry, "swarm_manager_leader", "Whether this manager is the leader", u64::from(manager.is_leader()));
    let nodes = tables.nodes.iter().map(|node| node.status.state.as_str());
    by_state(registry, "swarm_manager_nodes", "Nodes of the cluster", nodes);
    let tasks = tables.tasks.iter().map(|task| task.status.state.as_str());
    by_state(registry, "swarm_manager_tasks", "Tasks of the cluster", tasks);
    for (name, help, count) in [
        ("swarm_manager_services", "Services of the cluster", tables.services.len()),
        ("swarm_manager_secrets", "Secrets of the cluster", tables.secrets.len()),
        ("swarm_manager_configs", "Configs of the cluster", tables.configs.len()),
        ("swarm_raft_members", "Managers in the Raft group", store.members().len()),
    ] {
        gauge(registry, name, help, count as u64);
    }
    if manager.is_leader() {
        let reachable = store.reachable(REACHABLE_WITHIN).len() as u64;
        gauge(
            registry,
            "swarm_raft_reachable_members",
            "Managers that respond to the leader, including itself",
            reachable,
        );
    }
    gauge(registry, "swarm_raft_term", "The current Raft term", store.leadership().borrow().term);
    gauge(registry, "swarm_raft_applied_index", "Index of the last applied Raft log entry", tables.index);
    let activity = store.activity();
    counter(registry, "swarm_raft_log_entries", "Raft log entries written since the daemon started", activity.entries);
    counter(
        registry,
        "swarm_raft_log_flushes",
        "Disk flushes of the Raft log since the daemon started",
        activity.flushes,
    );
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn oldest_connection_is_closed_if_one_address_opens_too_many() {
        let mut listener = MetricsListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap());
        let addr = listener.listener.local_addr().unwrap();
        let (mut clients, mut accepted) = (Vec::new(), Vec::new());
        for _ in 0..100 {
            clients.push(TcpStream::connect(addr).await.unwrap());
            accepted.push(listener.accept().await);
        }
        assert_eq!(accepted[0].read_u8().await.unwrap_err().kind(), std::io::ErrorKind::ConnectionAborted);
        drop(clients);
    }
}
