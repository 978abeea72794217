//! Fuzz target for messages that workers send in their sessions.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use prost::Message as _;
use skep_manager_core::services::network;
use skep_model::attachment::PER_NODE_MAX;
use skep_model::network::Ipam;
use skep_model::overlay::Digests;
use skep_model::work::WorkResult;
use skep_model::{NetworkId, NetworkSpec, TaskState, fixtures};

use super::*;

const NOW: Timestamp = Timestamp::from_nanos(1_000_000_000_000);
const SENDER: NodeId = NodeId::from_u128(1);

/// A swarm with an attachable network, and two nodes with one task each.
static SWARM: LazyLock<Tables> = LazyLock::new(|| {
    let ipam = Ipam { subnet: Some("10.0.1.0/24".parse().unwrap()), ..Ipam::default() };
    let spec = NetworkSpec { name: "front".into(), attachable: true, ipam, ..NetworkSpec::default() };
    let network = network::build_network(&[], &[].into(), &fixtures::cluster(), spec).unwrap();
    let mut objects = Transaction::new(NOW);
    objects.create(fixtures::cluster());
    objects.create(skep_model::Network { id: NetworkId::from_u128(1), ..network });
    [1, 2].into_iter().for_each(|number| objects.create(skep_model::node::testing::node(number)));
    [(7, 1), (8, 2)].into_iter().for_each(|(task, node)| objects.create(fixtures::task(task, node, 1)));
    let mut tables = Tables::default();
    tables.apply_for_test(1, objects).unwrap();
    tables
});

#[test]
fn fuzz_worker_messages() {
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        let Ok(WorkerMessage { kind: Some(kind) }) = WorkerMessage::decode(bytes) else { return };
        match kind {
            worker_message::Kind::Hello(Hello { description, .. }) | worker_message::Kind::Description(description) => {
                check_description(&description)
            }
            worker_message::Kind::Statuses(batch) => check_statuses(batch),
            worker_message::Kind::Attachments(requests) => check_attachments(&requests),
            worker_message::Kind::NetworkObjectsApplied(applied) => {
                if let Ok(digests) = encoding::decode::<Digests>(&applied.digests) {
                    SentObjects::default().differences(&SWARM, applied.revision, &digests);
                }
            }
            worker_message::Kind::WorkResult(bytes) => drop(encoding::decode::<WorkResult>(&bytes)),
            worker_message::Kind::VolumesReleased(_)
            | worker_message::Kind::LeaseRequest(_)
            | worker_message::Kind::Heartbeat(_)
            | worker_message::Kind::Ping(_) => {}
        }
    });
}

/// Asserts that an accepted description can be stored and read again.
fn check_description(bytes: &[u8]) {
    let Ok(description) = read_description(bytes, &Default::default()) else { return };
    let again = read_description(&encoding::encode(&description), &Default::default());
    assert_eq!(again.as_ref(), Ok(&description));
}

/// Asserts that a report changes only the sender's own tasks, and that no task returns to an
/// earlier state without a restart.
fn check_statuses(batch: skep_rpc::grpc::StatusBatch) {
    let Ok(statuses) = statuses::read(&batch) else { return };
    let mut tables = SWARM.clone();
    tables.apply_for_test(2, statuses::write(&tables, SENDER, statuses)).unwrap();
    for (before, after) in SWARM.tasks.iter().zip(tables.tasks.iter()) {
        let is_restarted = after.status.state == TaskState::Starting && after.status.restarts > 0;
        assert!(after.status.state >= TaskState::Running || is_restarted);
        assert!(after.node_id == Some(SENDER) || after == before);
    }
}

/// Asserts that no two containers get the same address, and that the sender gets at most
/// [`PER_NODE_MAX`] attachments.
fn check_attachments(requests: &skep_rpc::grpc::AttachmentRequests) {
    let Ok((requests, released)) = attachments::read(requests) else { return };
    let mut tables = SWARM.clone();
    let (transaction, answers) = attachments::plan(&tables, SENDER, &requests, &released, true, NOW);
    assert_eq!(answers.len(), requests.len());
    tables.apply_for_test(2, transaction).unwrap();
    let of_tasks = tables.tasks.iter().flat_map(|task| task.networks.iter().map(|joined| joined.address));
    let mut taken: BTreeSet<_> = of_tasks.collect();
    assert!(tables.attachments.iter().all(|attachment| taken.insert(attachment.address)));
    assert!(tables.attachments.len() <= PER_NODE_MAX);
}
