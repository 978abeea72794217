//! Executes commands on the leader.

use std::time::Duration;

use skep_model::{ConfigId, NetworkId, NodeRole, SecretId, ServiceId, Timestamp, VolumeId};
use skep_raft_store::{Store, Tables, Transaction};
use tokio::time::Instant;

use super::{Command, ControlError, Outcome, RequestId, cluster, network, node, payload, service, volume};

/// How long a demotion waits for answers from the managers that would remain.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The transaction and the outcome of a command, computed from the current tables.
pub(crate) type Change = Result<(Transaction, Outcome), ControlError>;

/// Validates a command and writes its change. Returns once the change is applied on this manager.
/// If the state changes in the meantime, the command is validated again.
pub(crate) async fn execute(
    store: &Store,
    request: RequestId,
    command: Command,
    now: Timestamp,
) -> Result<Outcome, ControlError> {
    // A manager that has just stopped still looks healthy. For a demotion, therefore, only managers
    // count that answer the leader after this point.
    let start = Instant::now();
    let check_quorum = |tables: &Tables| match &command {
        Command::UpdateNode { id, spec, .. } if spec.role == NodeRole::Worker => {
            let checked = node::check_demotion(tables, *id, &store.voters(), &store.reachable(start.elapsed()));
            checked
                .map_err(|error| if store.leadership().borrow().is_leader { error } else { ControlError::not_leader() })
        }
        _ => Ok(()),
    };
    while check_quorum(&store.view()).is_err() && start.elapsed() < ANSWER_TIMEOUT {
        tokio::time::sleep(ANSWER_POLL_INTERVAL).await;
    }
    let outcome = store.update(|tables| {
        let changed = change(tables, request, command.clone(), now)?;
        check_quorum(tables).map(|()| changed)
    });
    let outcome = outcome.await?;
    if let Command::RemoveNode { id, force } = command {
        tracing::info!(node = %id, force, "removed a node from the swarm");
    }
    Ok(outcome)
}

/// Returns the transaction for a command, and its outcome.
pub(crate) fn change(tables: &Tables, request: RequestId, command: Command, now: Timestamp) -> Change {
    let new = request.object_id();
    let mut transaction = Transaction::new(now);
    let tx = &mut transaction;
    let outcome = match command {
        Command::UpdateCluster {
            version,
            spec,
            rotate_worker_token,
            rotate_manager_token,
            rotate_unlock_key,
            root_key,
        } => {
            let rotate = cluster::KeyRotation {
                worker: rotate_worker_token,
                manager: rotate_manager_token,
                unlock_key: rotate_unlock_key,
                root_key,
                now,
            };
            cluster::update(tables, tx, version, spec, &rotate)
        }
        Command::CreateService { spec } => service::create(tables, tx, ServiceId::from_u128(new), spec),
        Command::UpdateService { id, version, change } => service::update(tables, tx, id, version, change),
        Command::RemoveService { id } => service::remove(tables, tx, id),
        Command::UpdateNode { id, version, spec } => node::update(tables, tx, id, version, spec),
        Command::RemoveNode { id, force } => node::remove(tables, tx, id, force),
        Command::AdmitNode { id, role, availability } => node::admit(tables, tx, id, role, availability),
        Command::CreateSecret { spec } => payload::create_secret(tx, SecretId::from_u128(new), spec),
        Command::UpdateSecret { id, version, spec } => payload::update_secret(tables, tx, id, version, spec),
        Command::RemoveSecret { id } => payload::remove_secret(tables, tx, id),
        Command::CreateConfig { spec } => payload::create_config(tx, ConfigId::from_u128(new), spec),
        Command::UpdateConfig { id, version, spec } => payload::update_config(tables, tx, id, version, spec),
        Command::RemoveConfig { id } => payload::remove_config(tables, tx, id),
        Command::CreateNetwork { spec } => network::create(tables, tx, NetworkId::from_u128(new), spec),
        Command::RemoveNetwork { id } => network::remove(tables, tx, id),
        Command::CreateVolume { spec } => volume::create(tables, tx, VolumeId::from_u128(new), spec),
        Command::UpdateVolume { id, version, spec } => volume::update(tables, tx, id, version, spec),
        Command::RemoveVolume { id, force } => volume::remove(tables, tx, id, force),
    }?;
    Ok((transaction, outcome))
}
