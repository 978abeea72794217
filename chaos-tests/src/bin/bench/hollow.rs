//! Hollow workers, as in Kubemark: they have real certificates and sessions, with the timers of a real agent,
//! but no containers. They report each task as running at once, and confirm each network update.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use skep_chaos_tests::Host;
use skep_manager::transport::channel;
use skep_model::node::{DataPath, TlsInfo};
use skep_model::overlay::{Digests, Fingerprint, NetworkObject, NetworkObjectKey};
use skep_model::task::ContainerStatus;
use skep_model::{NodeDescription, Task, TaskId, TaskState, TaskStatus, encoding};
use skep_pki::{PendingIdentity, TlsIdentity, pinned_client_config};
use skep_rpc::grpc::manager_message::Kind as FromManager;
use skep_rpc::grpc::node_ca_client::NodeCaClient;
use skep_rpc::grpc::worker_message::Kind as ToManager;
use skep_rpc::grpc::{
    Assignments, CertificateRequest, Heartbeat, Hello, ManagerMessage, NetworkObjects, NetworkObjectsApplied, Ping,
    StatusBatch, TaskStatusUpdate, WorkerMessage,
};
use skep_rpc::session::{self, Timers};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::rustls::ClientConfig;

const FIRST_MANAGER: &str = "10.77.0.1:2377";
/// The last bytes of the workers' addresses. Managers limit the handshakes from one address.
const ADDRESSES: std::ops::Range<u8> = 100..250;
const CONCURRENT_JOINS: u32 = 32;
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));

/// What all workers have seen so far.
#[derive(Default)]
pub(crate) struct Counters {
    /// The workers that have got their assignments in their current session.
    pub(crate) connected: AtomicU64,
    pub(crate) sessions: AtomicU64,
    pub(crate) started: AtomicU64,
    pub(crate) stopped: AtomicU64,
    pub(crate) network_updates: AtomicU64,
    pub(crate) network_bytes: AtomicU64,
}

/// Workers on a thread in the network of a test host. They end when this value is dropped.
pub(crate) struct HollowWorkers {
    pub(crate) counters: Arc<Counters>,
    requests: mpsc::UnboundedSender<u32>,
    /// The workers with lower numbers are silent, without closing their connections.
    silent: watch::Sender<u32>,
    count: u32,
}

impl HollowWorkers {
    /// Prepares workers on `host` for the cluster of `manager`, which must be the first host.
    pub(crate) fn new(manager: &Host, host: &Host) -> Self {
        let token = manager.ok(&["swarm", "join-token", "-q", "worker"]).trim().to_owned();
        let script = format!(
            "for n in $(seq {} {}); do ip addr add 10.77.0.$n/24 dev eth0; done",
            ADDRESSES.start, ADDRESSES.end
        );
        assert!(host.exec("sh", &["-c", &script]).success);
        let (counters, (requests, mut numbers), silent) =
            (Arc::<Counters>::default(), mpsc::unbounded_channel(), watch::Sender::new(0));
        let (pid, shared, silence) = (host.holder_pid(), counters.clone(), silent.subscribe());
        let serve = async move {
            let (token, joins) = (Arc::new(token), Arc::new(tokio::sync::Semaphore::new(CONCURRENT_JOINS as usize)));
            while let Some(number) = numbers.recv().await {
                let (token, joins, counters, mut silence) =
                    (token.clone(), joins.clone(), shared.clone(), silence.clone());
                tokio::spawn(async move {
                    let permit = joins.acquire().await;
                    let mut worker = Worker::new(number, &join(&token).await, counters);
                    drop(permit);
                    let mut running = std::pin::pin!(worker.run());
                    tokio::select! { () = &mut running => {} _ = silence.wait_for(|&count| number < count) => {} }
                    std::future::pending::<()>().await;
                });
            }
        };
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        std::thread::spawn(move || skep_chaos_tests::within_network_of(pid, || runtime().block_on(serve)));
        Self { counters, requests, silent, count: 0 }
    }

    /// Adds workers until there are `count`, and waits until all have a session.
    pub(crate) fn grow_to(&mut self, count: u32) {
        (self.count..count).for_each(|number| self.requests.send(number).expect("the workers' thread runs"));
        self.count = count;
        self.await_count("all workers have a session", |it| &it.connected, count.into());
    }

    /// Makes the first `count` workers vanish.
    pub(crate) fn silence(&self, count: u32) {
        self.silent.send_replace(count);
    }

    pub(crate) fn count(&self, counter: fn(&Counters) -> &AtomicU64) -> u64 {
        counter(&self.counters).load(Relaxed)
    }

    pub(crate) fn await_count(&self, what: &str, counter: fn(&Counters) -> &AtomicU64, count: u64) {
        let deadline = std::time::Instant::now() + Duration::from_secs(300);
        while self.count(counter) < count {
            assert!(std::time::Instant::now() < deadline, "timed out until {what}: {} of {count}", self.count(counter));
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Joins the cluster as a new node. Returns its certificate and key.
async fn join(token: &str) -> Arc<TlsIdentity> {
    let pending = PendingIdentity::generate().expect("a key");
    let request = CertificateRequest {
        cluster_version: skep_model::ClusterVersion::LATEST.0,
        csr_pem: pending.request_pem().expect("a request").into_bytes(),
        join_token: token.to_owned(),
        availability: String::new(),
        ..CertificateRequest::default()
    };
    let issued = loop {
        let (config, _) = pinned_client_config(&[b"h2"]).expect("a configuration");
        match NodeCaClient::new(channel(FIRST_MANAGER, Arc::new(config))).issue_certificate(request.clone()).await {
            Ok(issued) => break issued.into_inner(),
            Err(_) => sleep(BACKOFF.1).await,
        }
    };
    let text = |bytes| String::from_utf8(bytes).expect("PEM is text");
    let identity = pending.certified(&text(issued.certificate_pem), &text(issued.root_certificate_pem));
    TlsIdentity::new(identity.expect("an identity")).expect("a usable identity")
}

struct Worker {
    address: IpAddr,
    tls: Arc<ClientConfig>,
    hello: Hello,
    managers: Vec<String>,
    period: Duration,
    is_connected: bool,
    tasks: BTreeMap<TaskId, TaskState>,
    objects: BTreeMap<NetworkObjectKey, Fingerprint>,
    digests: Digests,
    revision: u64,
    counters: Arc<Counters>,
}

impl Worker {
    fn new(number: u32, tls: &Arc<TlsIdentity>, counters: Arc<Counters>) -> Self {
        let (identity, last_byte) =
            (tls.identity(), ADDRESSES.cycle().nth(number as usize).expect("a cycle has no end"));
        let issuer = identity.issuer().expect("a certificate");
        let description = NodeDescription {
            tls: TlsInfo {
                expires: None,
                key: None,
                trust_root: identity.root_pem,
                cert_issuer_subject: issuer.subject,
                cert_issuer_public_key: issuer.public_key,
            },
            data_path: Some(DataPath { keys: vec![rand::random()], addr: String::new(), port: 4789 }),
            ..skep_model::node::testing::node(u128::from(number) + 1000).description
        };
        Self {
            address: Ipv4Addr::new(10, 77, 0, last_byte).into(),
            tls: Arc::new(tls.client_config(&[session::ALPN]).expect("a configuration")),
            hello: Hello { description: encoding::encode(&description), bulk_port: 7946 },
            managers: vec![FIRST_MANAGER.to_owned()],
            period: Duration::ZERO,
            is_connected: false,
            tasks: BTreeMap::new(),
            objects: BTreeMap::new(),
            digests: Digests::default(),
            revision: 0,
            counters,
        }
    }

    async fn run(&mut self) {
        let (mut next, mut delay, share) = (None, BACKOFF.0, rand::random());
        for attempt in 0..usize::MAX {
            let target = next.take().unwrap_or_else(|| self.managers[attempt % self.managers.len()].clone());
            next = self.session(&target).await.ok().filter(|leader| !leader.is_empty() && *leader != target);
            if std::mem::take(&mut self.is_connected) {
                self.counters.connected.fetch_sub(1, Relaxed);
                delay = BACKOFF.0;
            }
            let spread = Timers::new(self.period).reconnect_spread.mul_f64(share);
            sleep(if next.is_some() { BACKOFF.0 } else { delay + spread }).await;
            delay = (delay * 2).min(BACKOFF.1);
        }
    }

    /// Keeps a session until it fails, or until the manager names the leader's address.
    async fn session(&mut self, addr: &str) -> io::Result<String> {
        let connecting = async {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.bind(SocketAddr::new(self.address, 0))?;
            let stream = socket.connect(addr.parse().map_err(io::Error::other)?).await?;
            stream.set_nodelay(true)?;
            tokio_rustls::TlsConnector::from(self.tls.clone())
                .connect("swarm-manager".try_into().expect("a name"), stream)
                .await
        };
        let (mut incoming, mut outgoing) =
            session::split::<_, ManagerMessage>(timeout(Duration::from_secs(2), connecting).await??);
        outgoing.send(&WorkerMessage { kind: Some(ToManager::Hello(self.hello.clone())) }).await?;
        let start = Instant::now();
        let (mut heard, mut heartbeat, mut compared, mut has_pinged) = (start, start, start, false);
        loop {
            let timers = Timers::new(self.period);
            let silence = match (self.is_connected, has_pinged) {
                (false, _) => timers.welcome_timeout,
                (true, false) => timers.ping_after,
                (true, true) => timers.ping_after + timers.reply_timeout,
            };
            let reply = tokio::select! {
                biased;
                message = incoming.next() => {
                    (heard, has_pinged) = (Instant::now(), false);
                    match message?.ok_or(io::ErrorKind::UnexpectedEof)?.kind {
                        Some(FromManager::Redirect(redirect)) => return Ok(redirect.leader_addr),
                        kind => kind.and_then(|kind| self.handle(kind)),
                    }
                }
                () = sleep_until(heartbeat + self.period), if self.is_connected => {
                    heartbeat = Instant::now();
                    Some(ToManager::Heartbeat(Heartbeat {}))
                }
                () = sleep_until(compared + timers.digest_interval), if self.is_connected => {
                    compared = Instant::now();
                    Some(self.confirm(encoding::encode(&self.digests)))
                }
                () = sleep_until(heard + silence) => {
                    if !self.is_connected || std::mem::replace(&mut has_pinged, true) {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    Some(ToManager::Ping(Ping {}))
                }
            };
            if reply.is_some() {
                outgoing.send(&WorkerMessage { kind: reply }).await?;
            }
        }
    }

    fn handle(&mut self, message: FromManager) -> Option<ToManager> {
        match message {
            FromManager::Welcome(welcome) => {
                self.period = Duration::from_millis(welcome.heartbeat_period?.milliseconds)
            }
            FromManager::HeartbeatPeriod(period) => self.period = Duration::from_millis(period.milliseconds),
            FromManager::Managers(managers) => self.managers = managers.addrs,
            FromManager::Assignments(assignments) => return self.run_tasks(&assignments),
            FromManager::NetworkObjects(update) => return self.store_objects(&update),
            _ => {}
        }
        None
    }

    fn run_tasks(&mut self, assignments: &Assignments) -> Option<ToManager> {
        if !std::mem::replace(&mut self.is_connected, true) {
            self.counters.connected.fetch_add(1, Relaxed);
            self.counters.sessions.fetch_add(1, Relaxed);
        }
        for id in assignments.removed_tasks.iter().filter_map(|id| TaskId::from_bytes(id)) {
            self.tasks.remove(&id);
        }
        let updates = assignments.tasks.iter().map(|bytes| {
            let task: Task = encoding::decode(bytes).expect("a task");
            let state = if task.desired_state.is_wanted() { task.desired_state } else { TaskState::Shutdown };
            if self.tasks.insert(task.id, state) != Some(state) && state != TaskState::Ready {
                if state == TaskState::Running { &self.counters.started } else { &self.counters.stopped }
                    .fetch_add(1, Relaxed);
            }
            let container_id = format!("{:064x}", u128::from_be_bytes(task.id.to_bytes()));
            let container_status = Some(ContainerStatus { container_id, pid: 1, exit_code: 0 });
            let status = TaskStatus { state, message: "started".into(), container_status, ..TaskStatus::default() };
            TaskStatusUpdate { task_id: task.id.to_bytes().into(), status: encoding::encode(&status) }
        });
        let updates: Vec<_> = updates.collect();
        (!updates.is_empty()).then_some(ToManager::Statuses(StatusBatch { updates }))
    }

    fn store_objects(&mut self, update: &NetworkObjects) -> Option<ToManager> {
        self.counters.network_updates.fetch_add(1, Relaxed);
        self.counters.network_bytes.fetch_add(update.objects.iter().map(|it| it.len() as u64).sum(), Relaxed);
        if update.complete && self.revision != update.revision {
            (self.objects, self.digests) = Default::default();
        }
        self.revision = update.revision;
        for key in update.removed.iter().map(|bytes| encoding::decode(bytes).expect("a key")) {
            self.objects.remove(&key).inspect(|old| self.digests.remove(old));
        }
        for object in update.objects.iter().map(|bytes| encoding::decode::<NetworkObject>(bytes).expect("an object")) {
            let fingerprint = object.fingerprint();
            self.digests.add(&fingerprint);
            self.objects.insert(object.key(), fingerprint).inspect(|old| self.digests.remove(old));
        }
        update.last.then(|| self.confirm(Vec::new()))
    }

    const fn confirm(&self, digests: Vec<u8>) -> ToManager {
        ToManager::NetworkObjectsApplied(NetworkObjectsApplied { revision: self.revision, digests })
    }
}
