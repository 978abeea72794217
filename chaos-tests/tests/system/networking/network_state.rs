//! Tests that managers detect and correct a wrong network state on a node.

use std::time::Duration;

use skep_chaos_tests::{LIMIT, TestCluster, require_root, wait_until};
use skep_manager::transport::Channels;
use skep_model::encoding;
use skep_model::overlay::{Digests, NetworkObject};
use skep_pki::{NodeIdentity, TlsIdentity};
use skep_rpc::grpc::{
    Heartbeat, Hello, ManagerMessage, NetworkObjectsApplied, WorkerMessage, manager_message, worker_message,
};
use skep_rpc::session::{self, Outgoing};

use crate::networking::networks::three_services;

#[test]
fn node_with_wrong_network_state_receives_the_full_state_again() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    three_services(&cluster);
    let (manager, node) = (cluster.host(1), cluster.host(2));
    node.stop_daemon();
    let identity = NodeIdentity::load(&node.data().join("swarm/certificates"), None).unwrap().unwrap();
    node.within_network(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(report_wrong_state(identity, manager.addr()));
    });
    wait_until("the manager logs the wrong state", LIMIT, || {
        let log = manager.log();
        (log.contains("network state differs") && log.contains("networks=\"network "), log)
    });
}

/// Simulates a worker that reports a wrong state of its networks. The manager must send it the full
/// state again.
async fn report_wrong_state(identity: NodeIdentity, manager: &str) {
    let channels = Channels::new(TlsIdentity::new(identity).unwrap());
    let connection = channels.session(&format!("{manager}:2377")).await.unwrap();
    let (mut from_manager, mut to_manager) = session::split::<_, ManagerMessage>(connection);
    let description = encoding::encode(&skep_model::node::testing::node(1).description);
    let hello = worker_message::Kind::Hello(Hello { description, bulk_port: 1 });
    to_manager.send(&WorkerMessage { kind: Some(hello) }).await.unwrap();
    // Waits up to `limit` for network objects. Sends heartbeats meanwhile, so that the node is not
    // marked as down.
    let mut receive_objects = async |to_manager: &mut Outgoing<_>, limit: Duration| {
        let beat = WorkerMessage { kind: Some(worker_message::Kind::Heartbeat(Heartbeat {})) };
        for _ in 0..limit.as_millis() / 500 {
            to_manager.send(&beat).await.unwrap();
            let objects = async {
                loop {
                    let message = from_manager.next().await.unwrap().unwrap();
                    if let Some(manager_message::Kind::NetworkObjects(objects)) = message.kind {
                        return objects;
                    }
                }
            };
            if let Ok(objects) = tokio::time::timeout(Duration::from_millis(500), objects).await {
                return Some(objects);
            }
        }
        None
    };
    let first = receive_objects(&mut to_manager, LIMIT).await.unwrap();
    let objects: Vec<NetworkObject> = first.objects.iter().map(|bytes| encoding::decode(bytes).unwrap()).collect();
    let mut digests: Digests = objects.iter().collect();
    let report = |digests: &Digests| {
        let applied = NetworkObjectsApplied { revision: first.revision, digests: encoding::encode(digests) };
        WorkerMessage { kind: Some(worker_message::Kind::NetworkObjectsApplied(applied)) }
    };
    to_manager.send(&report(&digests)).await.unwrap();
    let unexpected = receive_objects(&mut to_manager, Duration::from_secs(3)).await;
    assert_eq!(unexpected, None, "the manager sends nothing if the state is correct");
    let task = objects.iter().find(|object| matches!(object, NetworkObject::Task(_))).unwrap();
    digests.remove(&task.fingerprint());
    to_manager.send(&report(&digests)).await.unwrap();
    let resent = receive_objects(&mut to_manager, LIMIT).await.expect("the manager notices the missing task");
    assert!(resent.complete && resent.objects.len() == first.objects.len(), "{} objects", resent.objects.len());
}
