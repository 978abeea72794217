//! Tests that managers reject unauthorized peers, over real sockets.
//!
//! These are nodes without a certificate, workers that call manager APIs, nodes with an expired
//! certificate or one from another swarm, and nodes that were removed or demoted. Other tests limit
//! the resources that rejected peers can use.

use std::assert_matches;
use std::future::Future;
use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use prost::Message as _;
use quinn::crypto::rustls::QuicClientConfig;
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};
use skep_manager::transport::{Channels, ManagerChannel, channel, session_connection};
use skep_model::node::DataPath;
use skep_model::{ClusterId, Extensible, NodeDescription, NodeId, NodeRole, Timestamp, encoding};
use skep_pki::{NodeIdentity, PendingIdentity, RootAuthority, Serial, Subject, TlsIdentity, pinned_client_config};
use skep_rpc::grpc::control_client::ControlClient;
use skep_rpc::grpc::node_ca_client::NodeCaClient;
use skep_rpc::grpc::raft_client::RaftClient;
use skep_rpc::grpc::{
    CertificateRequest, ControlMessage, Heartbeat, Hello, JoinRaftRequest, ManagerMessage, RaftMessage,
    ReadIndexRequest, RootCertificateRequest, WorkerMessage, manager_message, worker_message,
};
use skep_rpc::session;
use tokio::io::AsyncWriteExt as _;
use tonic::{Code, Status};

const MANAGER: &str = "10.77.0.1:2377";
/// The gRPC status codes that a client may get if the server closes the connection during or right
/// after the TLS handshake.
const CLOSED: [Code; 3] = [Code::Unavailable, Code::Unknown, Code::Cancelled];

/// Runs an attack from a host's network namespace.
pub(crate) fn run_on<T: Send>(host: &Host, attack: impl Future<Output = T> + Send) -> T {
    host.within_network(|| tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(attack))
}

pub(crate) fn identity(host: &Host) -> NodeIdentity {
    NodeIdentity::load(&host.data().join("swarm/certificates"), None).unwrap().unwrap()
}

pub(crate) fn connect_as(identity: NodeIdentity) -> ManagerChannel {
    Channels::new(TlsIdentity::new(identity).unwrap()).to(MANAGER).unwrap()
}

/// Connects without a client certificate.
fn connect_without_certificate() -> ManagerChannel {
    let (config, _) = pinned_client_config(&[b"h2"]).unwrap();
    channel(MANAGER, Arc::new(config))
}

/// Creates an identity that is signed by the attacker's CA.
fn forge_identity(root: &RootAuthority, root_pem: &str, role: NodeRole, now: SystemTime) -> NodeIdentity {
    let pending = PendingIdentity::generate().unwrap();
    let subject = Subject { node: NodeId::random(), role, cluster: ClusterId::random() };
    let certificate =
        root.sign(&pending.request_pem().unwrap(), subject, Serial::default(), Duration::from_secs(3600), now).unwrap();
    pending.certified(&certificate, root_pem).unwrap()
}

/// Makes every call that only managers may make. Returns the results.
pub(crate) async fn manager_calls(channel: ManagerChannel) -> Vec<(&'static str, Result<(), Status>)> {
    let mut raft = RaftClient::new(channel.clone());
    let mut control = ControlClient::new(channel);
    let raft_message = || RaftMessage { body: vec![1], ..RaftMessage::default() };
    vec![
        ("append", raft.append_entries(raft_message()).await.map(drop)),
        ("vote", raft.vote(raft_message()).await.map(drop)),
        ("pre-vote", raft.pre_vote(raft_message()).await.map(drop)),
        ("transfer", raft.transfer_leader(raft_message()).await.map(drop)),
        ("hash", raft.hash_state(raft_message()).await.map(drop)),
        ("execute", control.execute(ControlMessage { body: vec![1], ..Default::default() }).await.map(drop)),
        ("read-index", control.read_index(ReadIndexRequest {}).await.map(drop)),
        ("join-raft", control.join_raft(JoinRaftRequest { raft_id: 7, addr: MANAGER.into() }).await.map(drop)),
    ]
}

/// Opens a worker session with an invalid first message, and returns the manager's error.
async fn rejected_session(identity: Option<NodeIdentity>) -> Status {
    let response = first_response(identity, worker_message::Kind::Heartbeat(Heartbeat {})).await;
    response.expect_err("the manager closes the session")
}

/// Opens a session with `message`. Returns the manager's first response, or the error with which it
/// closes the session.
async fn first_response(
    identity: Option<NodeIdentity>,
    message: worker_message::Kind,
) -> Result<manager_message::Kind, Status> {
    let connection = match identity {
        Some(identity) => Channels::new(TlsIdentity::new(identity).unwrap()).session(MANAGER).await,
        None => session_connection(pinned_client_config(&[session::ALPN]).unwrap().0.into(), MANAGER).await,
    };
    let (mut from_manager, mut to_manager) = session::split::<_, ManagerMessage>(connection.unwrap());
    to_manager.send(&WorkerMessage { kind: Some(message) }).await.unwrap();
    match from_manager.next().await.unwrap().unwrap().kind.unwrap() {
        manager_message::Kind::End(end) => Err(Status::new(end.code.into(), end.message)),
        other => Ok(other),
    }
}

#[track_caller]
pub(crate) fn assert_all_refused(calls: &[(&str, Result<(), Status>)], codes: &[Code]) {
    for (call, result) in calls {
        match result {
            Err(status) if codes.contains(&status.code()) => {}
            other => panic!("{call} returned {other:?} instead of an error with one of {codes:?}"),
        }
    }
}

#[test]
fn managers_only_accept_calls_from_nodes_with_the_required_role() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let (worker, attacker) = (identity(cluster.host(2)), cluster.host(3));

    let calls = run_on(attacker, async { manager_calls(connect_without_certificate()).await });
    assert_all_refused(&calls, &[Code::Unauthenticated]);
    let refused = run_on(attacker, rejected_session(None));
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    let root = run_on(attacker, async {
        NodeCaClient::new(connect_without_certificate()).get_root_certificate(RootCertificateRequest {}).await
    });
    assert!(root.is_ok(), "everyone can get the root certificate: {root:?}");
    let without_token = CertificateRequest {
        cluster_version: skep_model::ClusterVersion::LATEST.0,
        csr_pem: PendingIdentity::generate().unwrap().request_pem().unwrap().into_bytes(),
        join_token: String::new(),
        availability: String::new(),
        ..CertificateRequest::default()
    };
    let refused = run_on(attacker, async {
        NodeCaClient::new(connect_without_certificate()).issue_certificate(without_token).await
    })
    .unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");

    let calls = run_on(attacker, async { manager_calls(connect_as(worker.clone())).await });
    assert_all_refused(&calls, &[Code::PermissionDenied]);

    // Certificates from another CA are rejected during the TLS handshake.
    let now = SystemTime::now();
    let (other, _) = RootAuthority::generate(now).unwrap();
    let foreign = forge_identity(&other, &worker.root_pem, NodeRole::Manager, now);
    let calls = run_on(attacker, async { manager_calls(connect_as(foreign)).await });
    assert_all_refused(&calls, &CLOSED);
    let expired =
        forge_identity(&other, &worker.root_pem, NodeRole::Manager, now - Duration::from_secs(10 * 24 * 3600));
    let calls = run_on(attacker, async { manager_calls(connect_as(expired)).await });
    assert_all_refused(&calls, &CLOSED);

    // The certificate of a removed node is still valid, but managers must reject it.
    cluster.host(2).stop_daemon();
    cluster.host(1).ok(&["node", "rm", "--force", "n2"]);
    wait_until("the removed node is rejected", Duration::from_secs(10), || {
        let refused = run_on(attacker, rejected_session(Some(worker.clone())));
        (refused.code() == Code::NotFound, refused.to_string())
    });
    let renewal = CertificateRequest {
        cluster_version: skep_model::ClusterVersion::LATEST.0,
        csr_pem: PendingIdentity::generate().unwrap().request_pem().unwrap().into_bytes(),
        join_token: String::new(),
        availability: String::new(),
        ..CertificateRequest::default()
    };
    let refused =
        run_on(attacker, async { NodeCaClient::new(connect_as(worker.clone())).issue_certificate(renewal).await });
    assert_eq!(refused.unwrap_err().code(), Code::NotFound);
}

/// Opens a QUIC connection to the port for bulk data of a node.
async fn connect_for_bulk(
    identity: NodeIdentity,
    host: &str,
    protocol: &[u8],
    transport: quinn::TransportConfig,
) -> quinn::Connection {
    let tls = TlsIdentity::new(identity).unwrap().client_config(&[protocol]).unwrap();
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    config.transport_config(Arc::new(transport));
    let endpoint = quinn::Endpoint::client(SocketAddr::from(([0, 0, 0, 0], 0))).unwrap();
    let addr = format!("{host}:7946").parse().unwrap();
    // Managers and workers have different names in their certificates.
    let connect = async |name| endpoint.connect_with(config.clone(), addr, name).unwrap().await;
    match connect("swarm-manager").await {
        Ok(connection) => connection,
        Err(_) => connect("swarm-worker").await.unwrap(),
    }
}

/// Returns whether a node accepts the certificate of `identity` for bulk data transfers.
async fn is_accepted_for_bulk(identity: NodeIdentity, host: &str) -> bool {
    let connection = connect_for_bulk(identity, host, b"skep-bulk/1", quinn::TransportConfig::default()).await;
    let Ok((mut send, mut recv)) = connection.open_bi().await else { return false };
    // Send an invalid request. A node that accepts the peer only closes the stream, not the
    // connection.
    drop(send.write_all(&[0; 4]).await);
    drop(recv.read_to_end(1).await);
    connection.close_reason().is_none()
}

/// Starts to follow the events of a node through its API. Returns the stream if the node responds.
pub(crate) async fn follow_events(
    identity: NodeIdentity,
    host: &str,
) -> Option<(quinn::SendStream, quinn::RecvStream)> {
    let connection = connect_for_bulk(identity, host, b"skep-api/1", quinn::TransportConfig::default()).await;
    let (mut send, mut recv) = connection.open_bi().await.ok()?;
    send.write_all(b"GET /events HTTP/1.1\r\nHost: skep\r\n\r\n").await.ok()?;
    recv.read_exact(&mut [0; 12]).await.ok().map(|()| (send, recv))
}

#[test]
fn demoted_manager_is_rejected_despite_its_valid_certificate() {
    require_root!();
    let cluster = TestCluster::swarm(3, 2);
    let (former, attacker) = (identity(cluster.host(2)), cluster.host(2));
    let accepts = |host: &Host| run_on(attacker, is_accepted_for_bulk(former.clone(), host.addr()));
    wait_until("all nodes accept the manager", LIMIT, || {
        let accepted = [accepts(cluster.host(1)), accepts(cluster.host(3))];
        (accepted == [true; 2], format!("{accepted:?}"))
    });

    let (manager, worker) = (cluster.host(1), cluster.host(3));
    std::thread::scope(|threads| {
        run_on(attacker, async {
            assert!(follow_events(identity(worker), manager.addr()).await.is_none(), "a worker cannot call nodes");
            let (_send, mut events) = follow_events(former.clone(), worker.addr()).await.unwrap();
            // The command must not block the QUIC client. A late answer to the worker's close gets a stateless reset
            // (RFC 9000, section 10.3), and quinn then reports that instead of the close.
            threads.spawn(|| manager.ok(&["node", "demote", "n2"]));
            let ended = events.read_to_end(1 << 20).await.unwrap_err();
            assert!(format!("{ended:?}").contains("ApplicationClosed"), "{ended:?}");
            assert!(follow_events(former.clone(), worker.addr()).await.is_none());
        });
    });
    wait_until("the manager rejects all calls of the demoted node", LIMIT, || {
        let calls = run_on(attacker, async { manager_calls(connect_as(former.clone())).await });
        let refused =
            |result: &Result<(), Status>| result.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied);
        (calls.iter().all(|(_, result)| refused(result)), format!("{calls:?}"))
    });
    wait_until("no node accepts bulk connections of the demoted node", LIMIT, || {
        let accepted = [accepts(cluster.host(1)), accepts(cluster.host(3))];
        (accepted == [false; 2], format!("{accepted:?}"))
    });
}

#[test]
fn removed_manager_is_rejected_and_its_removal_suggests_a_new_ca() {
    require_root!();
    let cluster = TestCluster::swarm(3, 2);
    let (former, attacker) = (identity(cluster.host(2)), cluster.host(2));
    let removal = cluster.host(1).run(&["node", "remove", "n2"]);
    assert!(removal.success && removal.stderr.contains("skep swarm ca --rotate"), "{removal:?}");
    for host in [cluster.host(1), cluster.host(3)] {
        wait_until("the node refuses bulk connections of the removed manager", LIMIT, || {
            (!run_on(attacker, is_accepted_for_bulk(former.clone(), host.addr())), host.name().to_owned())
        });
    }
}

#[test]
fn node_cannot_announce_the_tunnel_key_of_another_node() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let (victim, attacker) = (identity(cluster.host(2)), identity(cluster.host(3)));
    cluster.host(2).stop_daemon();
    cluster.host(3).stop_daemon();
    let announce = |identity: &NodeIdentity| {
        let data_path = DataPath { keys: vec![[7; 32]], addr: String::new(), port: 4789 };
        let description = NodeDescription {
            data_path: Some(data_path),
            cluster_version: skep_model::ClusterVersion::LATEST,
            ..NodeDescription::default()
        };
        let hello = Hello { description: encoding::encode(&description), bulk_port: 7946 };
        run_on(cluster.host(3), first_response(Some(identity.clone()), worker_message::Kind::Hello(hello)))
    };
    assert_matches!(announce(&victim), Ok(manager_message::Kind::Welcome(_)));
    assert_eq!(announce(&attacker).unwrap_err().code(), Code::InvalidArgument);
    assert_matches!(
        announce(&victim),
        Ok(manager_message::Kind::Welcome(_)),
        "the owner of the key can still announce it"
    );
}

#[test]
fn compromised_worker_cannot_hold_the_resources_of_a_manager() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), identity(cluster.host(2)));
    cluster.host(2).stop_daemon();
    run_on(cluster.host(2), async {
        check_image_requests(manager, &worker).await;
        check_new_session_ends_the_older_one(&worker).await;
        check_busy_session_ends_on_removal(manager, &worker).await;
    });
}

/// Returns a request of `worker` for the documents of an image, with a ticket that `signer` has
/// signed. The types are copies of those in `server/transport`.
fn image_request(worker: &NodeIdentity, signer: NodeIdentity) -> Vec<u8> {
    #[derive(Extensible)]
    enum ImageRequest {
        Sources { image: String },
        Documents { ticket: ImageTicket },
    }
    #[derive(Extensible)]
    struct ImageTicket {
        digest: String,
        expires_at: Timestamp,
        certificates: Vec<Vec<u8>>,
        signature: Vec<u8>,
    }
    let (digest, expires_at) =
        (format!("sha256:{}", "0".repeat(64)), Timestamp::from_system(SystemTime::now() + 10 * LIMIT));
    let parts = [
        &b"skep image ticket\0"[..],
        &worker.peer.node().to_bytes(),
        &encoding::encode(&expires_at),
        digest.as_bytes(),
    ];
    let signed = TlsIdentity::new(signer).unwrap().sign(&parts.concat()).unwrap();
    let ticket = ImageTicket { digest, expires_at, certificates: signed.certificates, signature: signed.bytes };
    with_length(&encoding::encode(&ImageRequest::Documents { ticket }))
}

/// Checks that a client that does not receive its replies does not delay those of others, and that
/// a worker cannot allow itself to fetch an image.
async fn check_image_requests(manager: &Host, worker: &NodeIdentity) {
    let frame = image_request(worker, identity(manager));
    let send = async |connection: &quinn::Connection| {
        let (mut send, recv) = connection.open_bi().await.unwrap();
        send.write_all(&frame).await.unwrap();
        recv
    };
    let connect = |transport| connect_for_bulk(worker.clone(), manager.addr(), b"skep-images/2", transport);
    let mut no_window = quinn::TransportConfig::default();
    no_window.stream_receive_window(0u32.into());
    let stalled = connect(no_window).await;
    let _unread = futures::future::join_all((0..10).map(|_| send(&stalled))).await;
    let other = connect(quinn::TransportConfig::default()).await;
    // This is much shorter than the time after which the manager gives up on a stalled reply.
    let reply = tokio::time::timeout(Duration::from_secs(20), send(&other).await.read_to_end(1000)).await;
    assert!(!reply.expect("the manager does not reply").unwrap().is_empty());
    let (mut send, mut recv) = other.open_bi().await.unwrap();
    send.write_all(&image_request(worker, worker.clone())).await.unwrap();
    assert!(recv.read_to_end(1000).await.unwrap().is_empty());
}

/// Encodes a message as it is sent in a session.
fn session_frame(kind: worker_message::Kind) -> Vec<u8> {
    with_length(&WorkerMessage { kind: Some(kind) }.encode_to_vec())
}

fn with_length(message: &[u8]) -> Vec<u8> {
    [&u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat()
}

/// Opens a session of the node `n2`, and sends the first message.
async fn open_session(worker: &NodeIdentity) -> impl session::Connection + use<> {
    let channels = Channels::new(TlsIdentity::new(worker.clone()).unwrap());
    let mut connection = channels.session(MANAGER).await.unwrap();
    let description = NodeDescription {
        hostname: "n2".into(),
        cluster_version: skep_model::ClusterVersion::LATEST,
        ..NodeDescription::default()
    };
    let hello = Hello { description: encoding::encode(&description), bulk_port: 7946 };
    connection.write_all(&session_frame(worker_message::Kind::Hello(hello))).await.unwrap();
    connection
}

async fn check_new_session_ends_the_older_one(worker: &NodeIdentity) {
    let (mut older, _sender) = session::split::<_, ManagerMessage>(open_session(worker).await);
    let _welcome = older.next().await.unwrap().unwrap();
    let _newer = open_session(worker).await;
    loop {
        if let Some(manager_message::Kind::End(end)) = older.next().await.unwrap().unwrap().kind {
            return assert!(end.message.contains("newer session"), "{end:?}");
        }
    }
}

/// Checks that a node cannot keep its session after its removal by sending faster than the manager
/// reads.
async fn check_busy_session_ends_on_removal(manager: &Host, worker: &NodeIdentity) {
    let mut connection = open_session(worker).await;
    let heartbeats = session_frame(worker_message::Kind::Heartbeat(Heartbeat {})).repeat(100_000);
    connection.write_all(&heartbeats).await.unwrap();
    manager.ok(&["node", "rm", "--force", "n2"]);
    let flood = async { while connection.write_all(&heartbeats).await.is_ok() {} };
    tokio::time::timeout(LIMIT, flood).await.expect("the removed node still has its session");
}

/// Returns a field of `/proc/PID/status` of a host's daemon, in KiB.
pub(crate) fn daemon_memory(host: &Host, name: &str) -> i64 {
    memory_field(&format!("/proc/{}/status", host.daemon_pid()), name)
}

fn memory_field(path: &str, name: &str) -> i64 {
    let status = std::fs::read_to_string(path).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim_matches([':', ' ', '\t', 'k', 'B']).parse().unwrap()
}

/// Runs an attack from `attacker`, and checks that the daemon of `victim` allocates little memory meanwhile.
///
/// The kernel's own peak, `VmHWM`, includes the program's code. A daemon releases that after it has joined a cluster,
/// and then reads it again.
fn run_in_little_memory<T: Send>(victim: &Host, attacker: &Host, attack: impl Future<Output = T> + Send) -> T {
    let path = format!("/proc/{}/status", victim.daemon_pid());
    let allocated_kib = || memory_field(&path, "RssAnon");
    let before = allocated_kib();
    std::thread::scope(|scope| {
        let attacking = scope.spawn(|| run_on(attacker, attack));
        let mut peak = before;
        while !attacking.is_finished() {
            peak = peak.max(allocated_kib());
            std::thread::park_timeout(Duration::from_millis(1));
        }
        let grown = peak.max(allocated_kib()) - before;
        assert!(grown < 20 << 10, "the daemon grew by {grown} KiB");
        attacking.join().unwrap()
    })
}

#[test]
fn peers_without_a_certificate_cannot_exhaust_a_manager() {
    require_root!();
    const MESSAGES: usize = 5;
    let cluster = TestCluster::swarm(2, 1);
    let (manager, attacker) = (cluster.host(1), cluster.host(2));

    // The manager rejects large messages before it reads them.
    let results = run_in_little_memory(manager, attacker, async {
        let large = || async {
            let message = RaftMessage { body: vec![1; 50 << 20], ..RaftMessage::default() };
            RaftClient::new(connect_without_certificate()).append_entries(message).await.map(drop)
        };
        futures::future::join_all((0..MESSAGES).map(|_| large())).await
    });
    let refused = [CLOSED.as_slice(), &[Code::Unauthenticated, Code::Internal]].concat();
    results.into_iter().for_each(|result| assert_all_refused(&[("append", result)], &refused));

    // The manager closes connections that send nothing, most of them immediately.
    let mut silent: Vec<TcpStream> =
        attacker.within_network(|| (0..200).map(|_| TcpStream::connect(MANAGER).unwrap()).collect());
    attacker.ok(&["info"]);
    manager.ok(&["node", "ls"]);
    for connection in &mut silent {
        connection.set_read_timeout(Some(LIMIT)).unwrap();
        match connection.read(&mut [0]) {
            Ok(0) => {}
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
            other => panic!("the manager should close the connection: {other:?}"),
        }
    }
}

/// Returns the start of an HTTP/2 connection with `count` requests that never end.
fn unfinished_requests(path: &str, count: u32) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    // In HPACK: POST, https, and the path. Later requests refer to the path by its index.
    let first = [&[0x83, 0x87, 0x44, u8::try_from(path.len()).unwrap()], path.as_bytes()].concat();
    for number in 0..count {
        let headers = if number == 0 { &first[..] } else { &[0x83, 0x87, 0xbe] };
        bytes.extend([0, 0, u8::try_from(headers.len()).unwrap(), 1, 4]);
        bytes.extend((2 * number + 1).to_be_bytes());
        bytes.extend(headers);
    }
    bytes
}

#[test]
fn unfinished_requests_without_a_certificate_cannot_exhaust_a_manager() {
    require_root!();
    let cluster = TestCluster::new(1);
    let manager = cluster.host(1);
    manager.start_daemon_with(&["--metrics-addr", "127.0.0.1:9324"]);
    manager.ok(&["swarm", "init", "--advertise-addr", manager.addr()]);
    run_in_little_memory(manager, manager, async {
        let requests = unfinished_requests("/skep.swarm.v1.NodeCa/IssueCertificate", 3500);
        let mut open = Vec::new();
        for _ in 0..5 {
            let config = pinned_client_config(&[b"h2"]).unwrap().0;
            let mut connection = session_connection(config.into(), MANAGER).await.unwrap();
            drop(connection.write_all(&requests).await);
            open.push(connection);
        }
        // Give the manager time to read the requests. It sends no response to wait for.
        tokio::time::sleep(Duration::from_secs(2)).await;
    });

    // The metrics port must refuse HTTP/2, which would allow the same attack.
    let url = "http://127.0.0.1:9324/metrics";
    assert!(manager.exec("curl", &["-sf", url]).success);
    assert!(!manager.exec("curl", &["-sf", "--http2-prior-knowledge", url]).success);
}

/// Passes QUIC packets to a manager's port for bulk data. Of the answers, it only passes requests to
/// validate the address, so that no handshake finishes. Counts those requests.
async fn stall_handshakes(relay: tokio::net::UdpSocket, client: SocketAddr, retries: &AtomicUsize) {
    const RETRY_PACKET: u8 = 0xb0;
    let (manager, mut packet) = ("10.77.0.1:7946".parse().unwrap(), [0; 2048]);
    while let Ok((len, from)) = relay.recv_from(&mut packet).await {
        if from != manager {
            relay.send_to(&packet[..len], manager).await.unwrap();
        } else if packet[0] & RETRY_PACKET == RETRY_PACKET {
            retries.fetch_add(1, Ordering::Relaxed);
            relay.send_to(&packet[..len], client).await.unwrap();
        }
    }
}

#[test]
fn unfinished_handshakes_cannot_exhaust_the_port_for_bulk_data() {
    require_root!();
    const HANDSHAKES: usize = 1000;
    let cluster = TestCluster::swarm(2, 1);
    let (manager, attacker) = (cluster.host(1), cluster.host(2));
    let retries = AtomicUsize::new(0);
    run_in_little_memory(manager, attacker, async {
        let relay = tokio::net::UdpSocket::bind("0.0.0.0:0").await.unwrap();
        let relay_addr = SocketAddr::from(([127, 0, 0, 1], relay.local_addr().unwrap().port()));
        let (tls, _) = pinned_client_config(&[b"skep-bulk/1"]).unwrap();
        let mut client = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        client.set_default_client_config(quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap())));
        let flood = async {
            let mut open = Vec::new();
            while retries.load(Ordering::Relaxed) < HANDSHAKES {
                open.push(client.connect(relay_addr, "swarm-manager").unwrap());
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::select! {
            () = stall_handshakes(relay, client.local_addr().unwrap(), &retries) => panic!("the relay failed"),
            flooded = tokio::time::timeout(LIMIT, flood) => flooded.expect("the manager answers"),
        }
    });
    assert!(run_on(manager, is_accepted_for_bulk(identity(manager), manager.addr())));
}

#[test]
fn health_checks_cannot_fill_the_daemon_with_output_or_events() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let noisy = ["--health-interval", "10ms", "--health-cmd", "yes | head -c 1000000"];
    host.ok(&[&["run", "-d", "--name", "noisy"], &noisy[..], &["busybox", "sleep", "1000"]].concat());
    let lengths = || host.ok(&["inspect", "-f", "{{range .State.Health.Log}}{{len .Output}} {{end}}", "noisy"]);
    wait_until("five health checks have run", LIMIT, || (lengths().split_whitespace().count() >= 5, lengths()));
    assert_eq!(lengths().split_whitespace().collect::<Vec<_>>(), ["4096"; 5]);
    host.ok(&["rm", "--force", "noisy"]);

    // Each request causes an event.
    host.ok(&["run", "-d", "-t", "--name", "resized", "busybox", "sleep", "1000"]);
    let url = "http://localhost/containers/resized/resize?h=24&w=[1-1200]";
    let socket = host.socket();
    assert!(host.exec("curl", &["-sf", "-XPOST", "--unix-socket", socket.trim_start_matches("unix://"), url]).success);
    let soon = (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 2).to_string();
    assert_eq!(host.docker(&["events", "--since", "1", "--until", &soon]).lines().count(), 1024);
}

#[test]
fn daemon_without_free_file_descriptors_waits_without_busy_looping() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, pid) = (cluster.host(1), cluster.host(1).daemon_pid());
    let limit = |count: &str| {
        let ran = manager.exec("prlimit", &["--pid", &pid.to_string(), &format!("--nofile={count}:")]);
        assert!(ran.success, "{ran:?}");
    };
    let cpu_ticks = || -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    };
    limit("3");
    let waiting: Vec<TcpStream> =
        cluster.host(2).within_network(|| (0..3).map(|_| TcpStream::connect(MANAGER).unwrap()).collect());
    let before = cpu_ticks();
    // Measure the CPU time for 2 s. A busy loop would use all of it.
    std::thread::sleep(Duration::from_secs(2));
    let used = cpu_ticks() - before;
    limit("4096");
    assert!(used < 100, "the waiting daemon used {used} of 200 CPU ticks");
    wait_until("the API responds", LIMIT, || {
        let ran = manager.run(&["node", "ls"]);
        (ran.success, ran.stderr)
    });
    drop(waiting);
}
