//! A simulated cluster: its hosts and their network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_model::cluster::RootCa;
use skep_model::node::testing;
use skep_model::user::Principal;
use skep_model::{Availability, Cluster as ClusterObject, ClusterId, Node, NodeId, NodeRole, NodeSpec, SecretBytes};
use skep_pki::{PendingIdentity, RootAuthority, Serial, Subject, TlsIdentity};
use tokio::time::Instant;

use crate::checks::{InvariantChecker, lost_exit_code, unmet_condition};
use crate::fake_ca::FakeCa;
use crate::fake_dns::FakeDns;
use crate::host::Host;
use crate::network::Network;

const PORT: u16 = 2377;
/// Time in which the cluster must recover after the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * DAY_SECONDS);
/// Largest error of a host's wall clock at the start of a run.
const SKEW_MILLIS_MAX: u64 = 2000;
const DAY_SECONDS: u64 = 24 * 3600;

pub(crate) struct Cluster {
    pub(crate) hosts: Vec<Arc<Host>>,
    pub(crate) network: Network,
    pub(crate) checks: InvariantChecker,
    pub(crate) ca: Arc<FakeCa>,
    pub(crate) dns: Arc<FakeDns>,
}

impl Cluster {
    /// Creates a cluster of one, three or five managers and up to two workers.
    pub(crate) async fn create(round_trip: Duration) -> Result<Self, String> {
        Self::with([1, 3, 3, 3, 5][rand::random_range(0..5)], rand::random_range(0..=2), round_trip).await
    }

    pub(crate) async fn with(managers: u8, workers: u8, round_trip: Duration) -> Result<Self, String> {
        let now = SystemTime::now();
        let (root, _) = RootAuthority::generate(now).map_err(|error| error.to_string())?;
        let id = ClusterId::random();
        let checks = InvariantChecker::default();
        let ca = Arc::new(FakeCa::new(checks.clone()));
        let dns = Arc::new(FakeDns::default());
        let host = |number: u8| {
            let role = if number <= managers { NodeRole::Manager } else { NodeRole::Worker };
            let subject = Subject { node: NodeId::from_u128(number.into()), role, cluster: id };
            let addr = SocketAddr::from((Ipv4Addr::new(192, 168, 0, number), PORT));
            Arc::new(Host::new(addr, number.into(), identity(&root, subject, now), ca.clone(), dns.clone()))
        };
        let hosts: Vec<_> = (1..=managers + workers).map(host).collect();
        for host in &hosts {
            host.clock.jump(Duration::from_millis(rand::random_range(0..SKEW_MILLIS_MAX)), rand::random());
        }
        let cluster = Self { hosts, network: Network::default(), checks, ca, dns };
        cluster.network.set_delay(Duration::from_millis(5));
        cluster.network.set_round_trip(round_trip);
        cluster.start_daemons();
        cluster.form_cluster(cluster_object(id, &root)).await?;
        Ok(cluster)
    }

    /// Starts the daemons that are not running.
    pub(crate) fn start_daemons(&self) {
        let managers = self.hosts.iter().filter(|host| host.is_manager());
        let managers: Vec<String> = managers.map(|host| host.addr.to_string()).collect();
        self.hosts.iter().for_each(|host| host.start(&self.network, &self.checks, &managers));
    }

    async fn form_cluster(&self, object: ClusterObject) -> Result<(), String> {
        let first = self.first_manager().await?;
        let addr = self.hosts[0].addr.to_string();
        let spec = NodeSpec { role: NodeRole::Manager, ..NodeSpec::default() };
        let node = Node { spec, ..testing::node(1) };
        first.bootstrap(&addr, object, node).await.map_err(|error| error.to_string())?;
        for (at, host) in self.hosts.iter().enumerate().skip(1) {
            let peer = host.tls.peer();
            let admission = Command::AdmitNode {
                id: peer.node(),
                role: peer.role(),
                availability: Availability::Active,
                supported: skep_model::ClusterVersion::LATEST,
                token: None,
            };
            first
                .execute(Principal::Root, admission)
                .await
                .map_err(|error| format!("cannot admit node {}: {error}", host.addr))?;
            if host.is_manager() {
                let manager = self.started_manager(at).await?;
                let joined = manager.join(std::slice::from_ref(&addr), &host.addr.to_string(), START_TIMEOUT).await;
                joined.map_err(|error| format!("manager {} cannot join: {error}", host.addr))?;
            }
        }
        Ok(())
    }

    /// Waits until the manager on the first host runs, and returns it.
    pub(crate) async fn first_manager(&self) -> Result<Manager, String> {
        self.started_manager(0).await
    }

    async fn started_manager(&self, at: usize) -> Result<Manager, String> {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            if let Some((manager, _)) = self.hosts[at].manager() {
                return Ok(manager);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(self.checks.violation().unwrap_or_else(|| format!("manager {} does not start", self.hosts[at].addr)))
    }

    /// Waits until the cluster has reached its desired state.
    pub(crate) async fn recover(&self) -> Result<(), String> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            self.checks.violation().map_or(Ok(()), Err)?;
            let Some(unmet_condition) = self.unmet_condition().await else { return Ok(()) };
            if Instant::now() > deadline {
                return Err(format!("the cluster did not recover within {RECOVERY_TIMEOUT:?}: {unmet_condition}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn unmet_condition(&self) -> Option<String> {
        let mut indexes = BTreeMap::new();
        for host in self.hosts.iter().filter(|host| host.is_manager()) {
            let Some((manager, _)) = host.manager() else { return Some(format!("manager {} does not run", host.addr)) };
            let Ok(tables) = manager.read().await else { return Some(format!("manager {} has no leader", host.addr)) };
            let running: BTreeSet<_> = self.hosts.iter().flat_map(|host| host.containers.running()).collect();
            if let Some(unmet_condition) = unmet_condition(&tables, &running) {
                return Some(unmet_condition);
            }
            if let Some(lost) = self.hosts.iter().find_map(|host| lost_exit_code(&tables, &host.containers)) {
                return Some(lost);
            }
            let objects: Vec<_> = tables.objects().map(|object| skep_model::encoding::encode(&object)).collect();
            if indexes.entry(tables.index).or_insert_with(|| objects.clone()) != &objects {
                return Some(format!(
                    "the state of manager {} differs from the others at log index {}",
                    host.addr, tables.index
                ));
            }
        }
        None
    }
}

fn identity(root: &RootAuthority, subject: Subject, now: SystemTime) -> Arc<TlsIdentity> {
    // Backdate the certificate, as simulated clocks may jump back.
    let now = now - Duration::from_secs(10 * DAY_SECONDS);
    let pending = PendingIdentity::generate().expect("a key can be generated");
    let request = pending.request_pem().expect("a certificate request can be created");
    let certificate = root
        .sign(&request, subject, Serial::default(), CERTIFICATE_LIFETIME, now)
        .expect("the CA can sign the request");
    let identity = pending.certified(&certificate, root.certificate_pem()).expect("the certificate matches the key");
    TlsIdentity::new(identity).expect("the identity is usable")
}

fn cluster_object(id: ClusterId, root: &RootAuthority) -> ClusterObject {
    // The leader derives the IDs of copies from this key, and signs nothing with it here. The real one does not depend
    // on the seed, because `ring` asks the kernel directly.
    let key_pem = SecretBytes::new(id.to_string().into_bytes());
    let certificate_pem = root.certificate_pem().to_owned();
    let root_ca = RootCa { certificate_pem, key_pem, cross_signed_pem: String::new() };
    ClusterObject { id, root_ca, ..skep_model::cluster::testing::cluster() }
}

#[cfg(test)]
mod tests {
    use skep_model::{NodeState, Timestamp};
    use skep_raft_store::Transaction;

    use super::*;

    #[test]
    fn running_manager_whose_disk_loses_an_entry_is_found() {
        let found = crate::thread::simulate(1, || async {
            let cluster = Cluster::with(3, 0, Duration::ZERO).await.unwrap();
            cluster.recover().await.unwrap();
            cluster.hosts[1].disk.lose_log_entries();
            tokio::time::sleep(Duration::from_secs(10)).await;
            cluster.recover().await
        });
        let violation = found.unwrap_err();
        assert!(violation.contains("{2: StateDifference { kind: Damaged"), "{violation}");
    }

    #[test]
    fn node_marked_down_by_mistake_becomes_ready_again() {
        let recovered = crate::thread::simulate(1, || async {
            let cluster = Cluster::create(Duration::ZERO).await.unwrap();
            cluster.recover().await.unwrap();
            let (manager, _) = cluster.hosts[0].manager().unwrap();
            // Mark the node as down although its session is open.
            let update = manager.store().update(|tables| {
                let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
                let mut node = tables.nodes.iter().next().unwrap().as_ref().clone();
                node.status.state = NodeState::Down;
                transaction.update(node);
                Ok::<_, !>((transaction, ()))
            });
            update.await.unwrap();
            cluster.recover().await
        });
        assert_eq!(recovered, Ok(()));
    }
}
