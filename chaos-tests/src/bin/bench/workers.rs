//! Measures how much memory a manager needs per connected worker. The simulated workers run no
//! containers.

use std::sync::Arc;
use std::time::Duration;

use skep_chaos_tests::TestCluster;
use skep_manager::transport::{Channels, channel};
use skep_model::{NodeDescription, Task, TaskState, TaskStatus, encoding};
use skep_pki::{PendingIdentity, TlsIdentity, pinned_client_config};
use skep_rpc::grpc::node_ca_client::NodeCaClient;
use skep_rpc::grpc::{
    CertificateRequest, Heartbeat, Hello, ManagerMessage, StatusBatch, TaskStatusUpdate, WorkerMessage,
    manager_message, worker_message,
};
use skep_rpc::session;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::daemon::{Daemon, Implementation};
use crate::kilobytes;

const MANAGER: &str = "10.77.0.1:2377";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which the manager returns temporary memory to the system.
const SETTLE_TIME: Duration = Duration::from_secs(25);

pub(crate) fn workers() {
    const WORKERS: u32 = 500;
    let cluster = TestCluster::swarm(2, 1);
    let manager = Daemon::new(cluster.host(1), Implementation::Skep);
    let token = cluster.host(1).ok(&["swarm", "join-token", "-q", "worker"]).trim().to_owned();
    cluster.host(2).within_network(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let resident = async || {
                tokio::time::sleep(SETTLE_TIME).await;
                kilobytes(&manager.daemon_pids(), "Rss:")
            };
            // Open some sessions before measuring, so that one-time allocations are not counted.
            for number in 0..10 {
                tokio::spawn(keep_session_open(connect(number, join(&token).await).await));
            }
            let baseline = resident().await;
            let mut joined = Vec::new();
            for _ in 0..WORKERS {
                joined.push(join(&token).await);
            }
            let before = resident().await;
            for (number, tls) in (10..).zip(joined) {
                tokio::spawn(keep_session_open(connect(number, tls).await));
            }
            let after = resident().await;
            let per_worker = |from: f64, to: f64| (to - from) / f64::from(WORKERS);
            println!("{:<58} {:.1} kB", "manager, per worker that has joined", per_worker(baseline, before));
            println!("{:<58} {:.1} kB", "manager, additionally per connected worker", per_worker(before, after));
            let nodes = manager.get("/nodes").unwrap_or_default();
            let all = nodes.as_array().map_or(&[][..], Vec::as_slice);
            let ready = all.iter().filter(|node| node["Status"]["State"] == "ready").count();
            assert_eq!(ready as u32, WORKERS + 12, "all workers are ready");
        });
    });
}

type Connection = TlsStream<TcpStream>;
type Session = (session::Incoming<Connection, ManagerMessage>, session::Outgoing<Connection>);

/// Starts workers that run as long as the runtime.
pub(crate) async fn start(token: &str, count: u32) {
    for number in 0..count {
        tokio::spawn(keep_session_open(connect(number, join(token).await).await));
    }
}

/// Sends heartbeats, and claims that each new task runs.
async fn keep_session_open((mut from_manager, mut to_manager): Session) {
    loop {
        send(&mut to_manager, worker_message::Kind::Heartbeat(Heartbeat {})).await;
        let next_heartbeat = tokio::time::Instant::now() + HEARTBEAT_INTERVAL;
        while let Ok(message) = tokio::time::timeout_at(next_heartbeat, from_manager.next()).await {
            let message = message.expect("the session stays open").expect("the session stays open");
            let Some(manager_message::Kind::Assignments(assignments)) = message.kind else { continue };
            let status = encoding::encode(&TaskStatus { state: TaskState::Running, ..TaskStatus::default() });
            let tasks = assignments.tasks.iter().map(|bytes| encoding::decode::<Task>(bytes).expect("a task"));
            let new = tasks.filter(|task| task.status.state < TaskState::Running);
            let updates =
                new.map(|task| TaskStatusUpdate { task_id: task.id.to_bytes().into(), status: status.clone() });
            send(&mut to_manager, worker_message::Kind::Statuses(StatusBatch { updates: updates.collect() })).await;
        }
    }
}

async fn send(to_manager: &mut session::Outgoing<Connection>, kind: worker_message::Kind) {
    to_manager.send(&WorkerMessage { kind: Some(kind) }).await.expect("the session is open");
}

/// Joins the swarm as a new node. Returns its certificate and key.
async fn join(token: &str) -> Arc<TlsIdentity> {
    let (config, _) = pinned_client_config(&[b"h2"]).expect("a configuration");
    let pending = PendingIdentity::generate().expect("a key");
    let request = CertificateRequest {
        cluster_version: skep_model::ClusterVersion::LATEST.0,
        csr_pem: pending.request_pem().expect("a request").into_bytes(),
        join_token: token.to_owned(),
        availability: String::new(),
    };
    let mut authority = NodeCaClient::new(channel(MANAGER, Arc::new(config)));
    let issued = authority.issue_certificate(request).await.expect("a certificate").into_inner();
    let text = |bytes| String::from_utf8(bytes).expect("PEM is text");
    let identity = pending.certified(&text(issued.certificate_pem), &text(issued.root_certificate_pem));
    TlsIdentity::new(identity.expect("an identity")).expect("a usable identity")
}

/// Opens the session of a worker.
async fn connect(number: u32, tls: Arc<TlsIdentity>) -> Session {
    let connection = Channels::new(tls).session(MANAGER).await.expect("a connection");
    let (from_manager, mut to_manager) = session::split(connection);
    let description = NodeDescription {
        hostname: format!("simulated{number}"),
        cluster_version: skep_model::ClusterVersion::LATEST,
        ..NodeDescription::default()
    };
    let hello = Hello { description: encoding::encode(&description), bulk_port: 7946 };
    send(&mut to_manager, worker_message::Kind::Hello(hello)).await;
    (from_manager, to_manager)
}
