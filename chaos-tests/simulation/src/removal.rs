//! Removes a node while faults occur. The client only sends the request: the cluster has to finish.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_manager_core::control::Command;
use skep_manager_core::services::service::ServiceChange;
use skep_model::node::NodeRemoval;
use skep_model::units::Nanos;
use skep_model::user::Principal;
use skep_model::{NodeId, NodeRole};
use skep_raft_store::Tables;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::faults;

const FAULTS_DURATION: Duration = Duration::from_secs(4);
/// Time in which a removal must end after the faults have ended.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Removes any node but the first. Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let host = &cluster.hosts[rand::random_range(1..cluster.hosts.len())];
    let (id, first) = (host.tls.peer().node(), cluster.hosts[0].tls.peer().node());
    let before = managers(&cluster.first_manager().await?.stale_view());
    request(cluster, id).await?;
    let faults = faults::inject(cluster, FAULTS_DURATION).await;
    faults::end(cluster);
    let mut ended = wait_until_ended(cluster, id).await?;
    if ended.is_err() {
        // The faults may have ended the replacements of its tasks, or left too few managers for a demotion. If the node
        // went down before the handover of its logs instead, it is a worker now.
        let left = managers(&cluster.first_manager().await?.stale_view());
        if host.is_manager() && !left.contains(&id) {
            host.demote();
            cluster.start_daemons();
        }
        cluster.recover().await?;
        repeat_paused_updates(cluster).await?;
        request(cluster, id).await?;
        ended = wait_until_ended(cluster, id).await?;
    }
    let after = ended.map_err(|reason| format!("cannot remove node {id} from a healthy cluster: {reason}"))?;
    // No simulated worker may be promoted, and one demotion makes an even number odd.
    if !after.is_subset(&before) || !after.contains(&first) || after.len() + 2 < before.len() {
        return Err(format!("the removal of node {id} changed the managers from {before:?} to {after:?}"));
    }
    host.remove();
    for demoted in cluster.hosts.iter().filter(|host| host.is_manager() && !after.contains(&host.tls.peer().node())) {
        demoted.demote();
    }
    cluster.start_daemons();
    cluster.recover().await.map(|()| faults)
}

/// Follows the advice of a drain. Faults end containers, which pauses the updates of their services.
async fn repeat_paused_updates(cluster: &Cluster) -> Result<(), String> {
    let manager = cluster.first_manager().await?;
    let tables = manager.read().await.map_err(|error| error.to_string())?;
    for service in tables.services.iter() {
        if service.update_status.as_ref().is_some_and(|status| status.state.is_paused()) && !service.removed {
            let mut spec = Box::new(service.spec.clone());
            Arc::make_mut(&mut spec.task_template).force_update += 1;
            let change = ServiceChange::Spec(spec);
            let update = Command::UpdateService { id: service.id, version: service.meta.version, change };
            manager
                .execute(Principal::Root, update)
                .await
                .map_err(|error| format!("cannot repeat an update: {error}"))?;
        }
    }
    Ok(())
}

async fn request(cluster: &Cluster, id: NodeId) -> Result<(), String> {
    let manager = cluster.first_manager().await?;
    let timeout = Nanos::from_secs(24 * 3600);
    let requested = manager.execute(
        Principal::Root,
        Command::StartNodeRemoval {
            id,
            force: false,
            timeout,
            requested_on: manager.node(),
            move_volumes: false,
            protects_data: false,
        },
    );
    requested.await.map(drop).map_err(|error| format!("cannot start the removal of node {id}: {error}"))
}

/// Returns the remaining managers, or the reason why the cluster has given up.
async fn wait_until_ended(cluster: &Cluster, id: NodeId) -> Result<Result<BTreeSet<NodeId>, String>, String> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    while Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let manager = cluster.first_manager().await?;
        let Ok(tables) = manager.read().await else { continue };
        let has_roles = tables.nodes.iter().all(|node| node.role() == node.spec.role);
        match tables.nodes.get(id).map(|node| &node.removal) {
            _ if tables.nodes.get(id).is_some_and(|node| node.drain().is_some()) => {}
            None if has_roles => return Ok(Ok(managers(&tables))),
            Some(Some(NodeRemoval::Failed(reason))) => return Ok(Err(reason.clone())),
            Some(None) => return Err(format!("the request to remove node {id} was lost")),
            _ => {}
        }
    }
    Err(format!("the removal of node {id} did not end within {REMOVAL_TIMEOUT:?}"))
}

fn managers(tables: &Tables) -> BTreeSet<NodeId> {
    tables.nodes.iter().filter(|node| node.spec.role == NodeRole::Manager).map(|node| node.id).collect()
}
