//! Calls the controllers of storage drivers (CSI) to create, publish, unpublish and delete volumes.
//!
//! The calls are derived from the stored volumes and are idempotent: a new leader
//! continues where the last one stopped. Failed calls are retried with increasing delays, and the
//! reason is stored in the volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_csi::{CsiError, Drivers, Secrets};
use skep_loops::Loop;
use skep_model::csi_volume::{PublishState, VolumeInfo};
use skep_model::{CsiVolume, CsiVolumeId, NodeId, NodeState, ObjectKey, Timestamp};
use skep_raft_store::{Store, Tables, Transaction};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The range of delays before a failed call is retried, as (initial delay, maximum delay).
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// Delay between a change of the store and the next check of the volumes. One check then covers all
/// changes made during the delay.
const DEBOUNCE: Duration = Duration::from_millis(10);
const CONCURRENT_CALLS_MAX: usize = 16;
/// Maximum length of the error message stored in a volume.
const PROBLEM_CHARS_MAX: usize = 500;

/// A call to the controller of a storage driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ControllerCall {
    Create,
    Delete,
    Publish(NodeId),
    Unpublish(NodeId),
    /// Unpublishes the volume from a node that is down, if the driver can do that without the node.
    ForceUnpublish(NodeId),
}

type VolumeCall = (CsiVolumeId, ControllerCall);

/// The result of a call to a storage driver.
#[derive(Debug)]
enum CallOutcome {
    Created(VolumeInfo),
    Published(BTreeMap<String, String>),
    Done,
    /// The storage driver cannot perform the operation yet. The string tells the user why, and may
    /// be empty.
    Blocked(String),
}

/// Makes the driver calls that the stored volumes require. Runs until its future is dropped.
pub(crate) async fn reconcile(store: &Store, drivers: &Drivers, rounds: Loop) {
    let mut applied = store.applied();
    let mut calls: JoinSet<(VolumeCall, Result<CallOutcome, CsiError>)> = JoinSet::new();
    // Volumes with a call in progress. There is only one call per volume at a time.
    let mut running: BTreeSet<CsiVolumeId> = BTreeSet::new();
    let mut retries: BTreeMap<VolumeCall, (Instant, Duration)> = BTreeMap::new();
    loop {
        applied.mark_unchanged();
        let tables = store.view();
        let calls_needed = required_calls(&tables);
        retries.retain(|call, _| calls_needed.contains_key(call));
        let now = Instant::now();
        for (&call, volume) in &calls_needed {
            let waits = retries.get(&call).is_some_and(|(at, _)| *at > now);
            if !waits && running.len() < CONCURRENT_CALLS_MAX && running.insert(call.0) {
                let drivers = drivers.clone();
                let volume = volume.clone();
                let tables = tables.clone();
                calls.spawn(async move { (call, call_driver(&drivers, &tables, &volume, call.1).await) });
            }
        }
        let next = retries.values().map(|(at, _)| *at).filter(|at| *at > now).min();
        tokio::select! {
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
                tokio::time::sleep(DEBOUNCE).await;
            }
            Some(Ok((call, outcome))) = calls.join_next(), if !calls.is_empty() => {
                running.remove(&call.0);
                let failed = match rounds.step(write(store, call, &outcome)).await {
                    Ok(()) => !matches!(outcome, Ok(CallOutcome::Created(_) | CallOutcome::Published(_) | CallOutcome::Done)),
                    Err(_) => true,
                };
                if failed {
                    let delay = retries.get(&call).map_or(BACKOFF.0, |(_, delay)| (*delay * 2).min(BACKOFF.1));
                    retries.insert(call, (Instant::now() + delay, delay));
                } else {
                    retries.remove(&call);
                }
            }
            () = sleep_until(next) => {}
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Returns the calls that bring the volumes closer to their desired state.
fn required_calls(tables: &Tables) -> BTreeMap<VolumeCall, Arc<CsiVolume>> {
    let mut calls = BTreeMap::new();
    for volume in tables.csi_volumes.iter() {
        let mut require = |step| calls.insert((volume.id, step), volume.clone());
        if volume.pending_delete && volume.publish_status.is_empty() {
            require(ControllerCall::Delete);
        } else if volume.info.is_none() && !volume.pending_delete {
            require(ControllerCall::Create);
        }
        for status in &volume.publish_status {
            let is_lost = tables.nodes.get(status.node).is_some_and(|node| node.status.state == NodeState::Down);
            match status.state {
                PublishState::PendingPublish => drop(require(ControllerCall::Publish(status.node))),
                PublishState::PendingControllerUnpublish => drop(require(ControllerCall::Unpublish(status.node))),
                PublishState::PendingNodeUnpublish if is_lost => {
                    drop(require(ControllerCall::ForceUnpublish(status.node)))
                }
                PublishState::PendingNodeUnpublish | PublishState::Published => {}
            }
        }
    }
    calls
}

async fn call_driver(
    drivers: &Drivers,
    tables: &Tables,
    volume: &CsiVolume,
    step: ControllerCall,
) -> Result<CallOutcome, CsiError> {
    // Two nodes can report the same CSI node ID. Detaching the volume by that ID would detach it
    // from both, so call the driver only when the last node with that ID releases the volume.
    match step {
        ControllerCall::Unpublish(node) if shares_csi_node_id(volume, node) => return Ok(CallOutcome::Done),
        ControllerCall::ForceUnpublish(node) if shares_csi_node_id(volume, node) => {
            return Ok(CallOutcome::Blocked(format!(
                "cannot detach the volume from node {node}, which is down: another node with the same CSI node ID \
                 uses the volume; restart the node, or remove it from the cluster"
            )));
        }
        _ => {}
    }
    let Some(info) = &volume.info else {
        return match step {
            ControllerCall::Create => {
                let driver = drivers.connect(&volume.spec.driver.name).await?;
                driver.create(volume, secrets(tables, volume)).await.map(CallOutcome::Created)
            }
            // The driver never confirmed that it created the volume, so there is nothing to undo.
            ControllerCall::Delete | ControllerCall::Unpublish(_) | ControllerCall::ForceUnpublish(_) => {
                Ok(CallOutcome::Done)
            }
            ControllerCall::Publish(_) => Ok(CallOutcome::Blocked(String::new())),
        };
    };
    let driver = drivers.connect(&volume.spec.driver.name).await?;
    // Refuse to attach the volume if another node reports the same CSI node ID. Drivers that do not
    // attach volumes are exempt: they may report the same ID on all nodes.
    if let ControllerCall::Publish(node) = step
        && let Some(id) = csi_node_id(volume, node)
        && let Some(other) = other_node_with_csi_id(tables, node, &volume.spec.driver.name, id)
        && driver.capabilities().await?.publishes
    {
        return Ok(CallOutcome::Blocked(format!(
            "cannot attach the volume to node {node}: node {other} reports the same CSI node ID; correct the ID, or \
             remove one of the nodes from the cluster"
        )));
    }
    let secrets = secrets(tables, volume);
    match step {
        ControllerCall::Create => Ok(CallOutcome::Done),
        ControllerCall::Delete => driver.delete(info, secrets).await.map(|()| CallOutcome::Done),
        ControllerCall::Publish(node) => match csi_node_id(volume, node) {
            Some(name) => driver.controller_publish(volume, info, name, secrets).await.map(CallOutcome::Published),
            None => Ok(CallOutcome::Blocked(format!("storage driver {} does not run on node {node}", driver.name()))),
        },
        ControllerCall::ForceUnpublish(node) if !driver.capabilities().await?.publishes => {
            Ok(CallOutcome::Blocked(format!(
                "node {node} is down, and storage driver {} cannot detach the volume without it: restart the node, or remove \
             it from the cluster",
                driver.name()
            )))
        }
        ControllerCall::Unpublish(node) | ControllerCall::ForceUnpublish(node) => {
            // Skip the call if the node has no CSI node ID: the volume was never published there,
            // and a call without an ID would detach it from all nodes.
            let Some(name) = csi_node_id(volume, node) else { return Ok(CallOutcome::Done) };
            driver.controller_unpublish(info, name, secrets).await.map(|()| CallOutcome::Done)
        }
    }
}

/// Returns a node other than `node` that reports the CSI node ID `id` for `driver`. Ignores nodes
/// that are down: a host that leaves and rejoins the swarm still has its old, down node object with
/// the same ID.
fn other_node_with_csi_id(tables: &Tables, node: NodeId, driver: &str, id: &str) -> Option<NodeId> {
    let mut others = tables.nodes.iter().filter(|other| other.id != node && other.status.state != NodeState::Down);
    let other = others.find(|other| other.description.csi_driver(driver).is_some_and(|info| info.node_id == id))?;
    Some(other.id)
}

/// Returns whether the volume is also published to another node with the same CSI node ID.
fn shares_csi_node_id(volume: &CsiVolume, node: NodeId) -> bool {
    let Some(id) = csi_node_id(volume, node) else { return false };
    volume.publish_status.iter().any(|other| other.node != node && other.csi_node_id == id)
}

fn csi_node_id(volume: &CsiVolume, node: NodeId) -> Option<&str> {
    volume.status_on(node).map(|status| status.csi_node_id.as_str()).filter(|name| !name.is_empty())
}

/// Returns the secrets that a volume's storage driver needs, as a map from the key that the
/// volume's spec gives each secret to the secret's data. Omits secrets that do not exist.
pub(crate) fn secrets(tables: &Tables, volume: &CsiVolume) -> Secrets {
    let secret = |(key, id): (&str, _)| Some((key.to_owned(), tables.secrets.get(id)?.spec.data.clone()));
    volume.secrets().filter_map(secret).collect()
}

/// Stores the result of a call in the volume. Does nothing if the volume was removed.
async fn write(store: &Store, (id, step): VolumeCall, outcome: &Result<CallOutcome, CsiError>) -> Result<(), ()> {
    let problem = match outcome {
        Ok(CallOutcome::Blocked(reason)) => Some(reason.clone()),
        Ok(_) => None,
        Err(error) => Some(error.to_string().chars().take(PROBLEM_CHARS_MAX).collect()),
    };
    if let Some(problem) = &problem {
        tracing::debug!(volume = %id, ?step, problem, "a call to a storage driver has failed or is not possible yet");
    }
    let written = store.update(|tables| {
        let mut tx = Transaction::new(Timestamp::from_system(SystemTime::now()));
        let Some(before) = tables.csi_volumes.get(id) else { return Ok((tx, ())) };
        if matches!((outcome, step), (Ok(CallOutcome::Done), ControllerCall::Delete)) {
            tx.delete(ObjectKey::CsiVolume(id), before.meta.version);
            return Ok((tx, ()));
        }
        let volume = updated_volume(before, step, outcome, problem.clone());
        if volume != **before {
            tx.update(volume);
        }
        Ok::<_, !>((tx, ()))
    });
    written.await.map_err(|error| tracing::debug!(volume = %id, %error, "cannot store the state of a volume"))
}

fn updated_volume(
    before: &CsiVolume,
    step: ControllerCall,
    outcome: &Result<CallOutcome, CsiError>,
    problem: Option<String>,
) -> CsiVolume {
    let mut volume = CsiVolume { problem, ..before.clone() };
    match (step, outcome) {
        (ControllerCall::Create, Ok(CallOutcome::Created(info))) => volume.info = Some(info.clone()),
        (ControllerCall::Publish(node), Ok(CallOutcome::Published(context))) => {
            let mut statuses = volume.publish_status.iter_mut();
            let status = statuses.find(|s| s.node == node && s.state == PublishState::PendingPublish);
            if let Some(status) = status {
                status.state = PublishState::Published;
                status.publish_context.clone_from(context);
            }
        }
        (ControllerCall::Unpublish(node), Ok(CallOutcome::Done)) => volume
            .publish_status
            .retain(|status| status.node != node || status.state != PublishState::PendingControllerUnpublish),
        (ControllerCall::ForceUnpublish(node), Ok(CallOutcome::Done)) => volume
            .publish_status
            .retain(|status| status.node != node || status.state != PublishState::PendingNodeUnpublish),
        _ => {}
    }
    volume
}

/// Handles the report of `node` that it has unpublished the volumes `ids`. Marks each volume so
/// that the storage driver's controller detaches it from that node next. Ignores volumes that the
/// node was not asked to unpublish.
pub(crate) fn record_unpublished(tables: &Tables, tx: &mut Transaction, node: NodeId, ids: &BTreeSet<CsiVolumeId>) {
    for before in ids.iter().filter_map(|&id| tables.csi_volumes.get(id)) {
        let mut volume = CsiVolume::clone(before);
        let mut statuses = volume.publish_status.iter_mut();
        let status = statuses.find(|s| s.node == node && s.state == PublishState::PendingNodeUnpublish);
        if let Some(status) = status {
            status.state = PublishState::PendingControllerUnpublish;
            tx.update(volume);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_model::csi_volume::PublishStatus;
    use skep_model::node::{NodeCsiInfo, testing};
    use skep_model::{CsiVolumeSpec, Meta};

    use super::*;

    #[tokio::test]
    async fn node_cannot_detach_a_volume_by_reporting_the_csi_id_of_another() {
        let [victim, attacker] = [1, 2].map(NodeId::from_u128);
        let status = |node, state| PublishStatus { node, csi_node_id: "a".into(), state, publish_context: [].into() };
        let mut volume = CsiVolume {
            id: CsiVolumeId::from_u128(1),
            meta: Meta::default(),
            owner: skep_model::Owner::Cluster,
            spec: CsiVolumeSpec::default(),
            info: Some(VolumeInfo::default()),
            publish_status: vec![
                status(victim, PublishState::Published),
                status(attacker, PublishState::PendingControllerUnpublish),
            ],
            pending_delete: false,
            problem: None,
        };
        // No driver exists, so every attempt to call one returns an error.
        let (drivers, tables) = (Drivers::new("/nonexistent".as_ref()), Tables::default());
        let call = async |volume: &CsiVolume, step| call_driver(&drivers, &tables, volume, step).await;
        assert_matches!(call(&volume, ControllerCall::Unpublish(attacker)).await, Ok(CallOutcome::Done));
        assert_matches!(call(&volume, ControllerCall::ForceUnpublish(attacker)).await, Ok(CallOutcome::Blocked(_)));
        volume.publish_status.pop();
        assert!(
            call(&volume, ControllerCall::Unpublish(victim)).await.is_err(),
            "the driver is called for the last node"
        );
    }

    #[test]
    fn csi_id_of_another_node_is_detected() {
        let mut tx = Transaction::new(Timestamp::from_nanos(1));
        for (number, id, state) in [(1, "a", NodeState::Ready), (2, "b", NodeState::Ready), (3, "b", NodeState::Down)] {
            let mut node = testing::node(number);
            node.status.state = state;
            node.description.csi =
                vec![NodeCsiInfo { plugin_name: "disks".into(), node_id: id.into(), ..NodeCsiInfo::default() }];
            tx.create(node);
        }
        let mut tables = Tables::default();
        tables.apply_for_test(1, tx).unwrap();
        let other = |driver, id| other_node_with_csi_id(&tables, NodeId::from_u128(2), driver, id);
        assert_eq!(other("disks", "a"), Some(NodeId::from_u128(1)));
        assert_eq!(other("files", "a"), None, "each driver has its own IDs");
        assert_eq!(other("disks", "b"), None, "node 3 is down");
    }
}
