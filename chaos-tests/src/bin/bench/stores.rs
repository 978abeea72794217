//! The peers of Skep's store: etcd and Nomad. Each runs with its defaults on three hosts.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use skep_chaos_tests::{ApiClient, Host, LIMIT, TestCluster, repository, wait_for, wait_until};
use tonic::codegen::http::uri::PathAndQuery;

use crate::daemon::measures_baselines;
use crate::results::record_median;

/// The 16 bytes that each write stores, in Base64.
pub(crate) const VALUE: &str = "c2l4dGVlbiBieXRlcy4u";
const FAILOVERS: usize = 5;
/// How long a client waits for a write during an election. Both peers hold a request back for seconds, even if they
/// have a new leader sooner.
const ELECTION_WRITE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) fn new_key() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Measures the time from a kill of the leader, or else from the loss of its link, until another server accepts a write.
pub(crate) fn failover_of_peers(what: &str, kills: bool) {
    for peer in Peer::installed() {
        let cluster = TestCluster::new(3);
        peer.start_cluster(&cluster);
        let mut times = Vec::new();
        for _ in 0..FAILOVERS {
            let lost = peer.leader(&cluster);
            let other = cluster.hosts().find(|host| host.name() != lost.name()).expect("there are three hosts");
            if kills {
                Peer::kill(lost)
            } else {
                lost.disconnect()
            }
            let start = Instant::now();
            peer.await_write(other);
            times.push(start.elapsed());

            if kills {
                peer.start(lost)
            } else {
                lost.reconnect()
            }
            peer.await_write(lost);
            // Nomad only gives a server its vote back once it has been stable for 10 s.
            std::thread::sleep(Duration::from_secs(if peer == Peer::Nomad { 15 } else { 2 }));
        }
        record_median(what, &format!("{}, election after 1 to 2 s", peer.name()), times);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    Etcd,
    Nomad,
}

impl Peer {
    /// Returns the peers to measure. Nomad is missing on a machine without micromamba.
    pub(crate) fn installed() -> impl Iterator<Item = Self> {
        [Self::Etcd, Self::Nomad].into_iter().filter(|peer| measures_baselines() && peer.program().exists())
    }

    fn program(self) -> PathBuf {
        repository().join(match self {
            Self::Etcd => "target/newest/etcd",
            Self::Nomad => "target/newest/nomad/bin/nomad",
        })
    }

    pub(crate) fn name(self) -> String {
        let output = Command::new(self.program()).arg("--version").output().expect("the program runs");
        // The text begins with "etcd Version: 3.5.16" or "Nomad v1.11.3".
        let text = String::from_utf8_lossy(&output.stdout);
        let numbers: Vec<_> = text.split(|it: char| !it.is_ascii_digit()).filter(|it| !it.is_empty()).collect();
        format!("{} {}.{}", text.split(' ').next().unwrap_or_default(), numbers[0], numbers[1])
    }

    pub(crate) fn start_cluster(self, cluster: &TestCluster) {
        cluster.hosts().for_each(|host| self.start(host));
        cluster.hosts().for_each(|host| self.await_write(host));
    }

    fn start(self, host: &Host) {
        let (name, addr, data) = (host.name(), host.addr(), Self::data(host));
        let args = match self {
            Self::Etcd => format!(
                "--name {name} --data-dir {data} --listen-client-urls http://{addr}:2379 --advertise-client-urls \
                 http://{addr}:2379 --listen-peer-urls http://{addr}:2380 --initial-advertise-peer-urls http://{addr}:2380 \
                 --initial-cluster n1=http://10.77.0.1:2380,n2=http://10.77.0.2:2380,n3=http://10.77.0.3:2380"
            ),
            Self::Nomad => format!(
                "agent -server -bootstrap-expect 3 -node {name} -data-dir {data} -bind {addr} -retry-join 10.77.0.1 \
                 -retry-join 10.77.0.2 -retry-interval 1s"
            ),
        };
        host.spawn(&self.program().display().to_string(), &args.split(' ').collect::<Vec<_>>());
    }

    pub(crate) fn data(host: &Host) -> String {
        host.dir().join("peer").display().to_string()
    }

    fn kill(host: &Host) {
        let status = Command::new("pkill").args(["-KILL", "-f", &Self::data(host)]).status();
        assert!(status.is_ok_and(|status| status.success()), "the leader was not running");
    }

    pub(crate) fn connect(self, host: &Host, timeout: Duration) -> std::io::Result<ApiClient> {
        let port = if self == Self::Etcd { 2379 } else { 4646 };
        host.within_network(|| ApiClient::connect_tcp((host.addr(), port), timeout))
    }

    /// Returns whether the write has succeeded.
    pub(crate) fn write(self, api: &mut ApiClient, key: &str) -> bool {
        let response = match self {
            // The key must be Base64, which 16 hexadecimal digits are.
            Self::Etcd => api.post("/v3/kv/put", &json!({"key": key, "value": VALUE})),
            Self::Nomad => api.post(&format!("/v1/var/{key}"), &json!({"Items": {"data": VALUE}})),
        };
        response.is_ok_and(|response| response.status == 200)
    }

    fn await_write(self, host: &Host) {
        wait_until(&format!("{self:?} accepts a write"), LIMIT, || {
            let api = self.connect(host, ELECTION_WRITE_TIMEOUT);
            (api.is_ok_and(|mut api| self.write(&mut api, &new_key())), String::new())
        });
    }

    pub(crate) fn leader(self, cluster: &TestCluster) -> &Host {
        let is_leader = |host: &Host| -> std::io::Result<bool> {
            let mut api = self.connect(host, LIMIT)?;
            Ok(match self {
                Self::Etcd => {
                    let status = api.post("/v3/maintenance/status", &json!({}))?.body;
                    status["leader"] == status["header"]["member_id"]
                }
                Self::Nomad => api.get("/v1/status/leader")?.body == format!("{}:4647", host.addr()),
            })
        };
        wait_for("a leader is elected", LIMIT, || {
            cluster.hosts().find(|host| is_leader(host).unwrap_or(false)).ok_or_else(String::new)
        })
    }
}

/// The first fields of `PutRequest` in etcd's `rpc.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// Returns a function that writes a key through etcd's own protocol.
pub(crate) fn grpc_writer(host: &Host) -> impl FnMut(&str) + Send + use<> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}:2379", host.addr())).expect("a valid address");
    let channel = host.within_network(|| runtime.block_on(endpoint.connect())).expect("the leader runs");
    let mut client = tonic::client::Grpc::new(channel);
    move |key| {
        let request = tonic::Request::new(PutRequest { key: key.to_owned(), value: "sixteen bytes...".to_owned() });
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        runtime.block_on(async {
            client.ready().await.expect("the connection is open");
            let codec = tonic_prost::ProstCodec::<PutRequest, ()>::default();
            client.unary(request, path, codec).await.expect("etcd accepts the write");
        });
    }
}
