//! Moves, backs up and restores the volume of a database while faults occur, and cuts off the nodes
//! of exclusive services for longer than their leases last.
//!
//! [`crate::storage`] checks that the database never runs on incomplete data. The checker makes sure
//! that no exclusive replica runs twice.

mod mistakes;

use std::sync::Arc;
use std::time::Duration;

use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_manager_core::managed_volumes::{CopySelection, RestoreScope, VolumeCommand};
use skep_model::backup::{Location, S3Location};
use skep_model::condition::{Condition, ConditionKind};
use skep_model::container::Mount;
use skep_model::node::DrainOptions;
use skep_model::units::{ByteSize, Nanos};
use skep_model::user::Principal;
use skep_model::volume_policy::{StandbyPolicy, VolumePolicy};
use skep_model::{Availability, NodeId, NodeSpec, SecretBytes, ServiceSpec, TaskState};
use skep_raft_store::Tables;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::storage::VOLUME;
use crate::{faults, services};

const FAULTS_DURATION: Duration = Duration::from_secs(15);
/// Durations of an outage: just shorter than a lease, around its end, and long enough for a failover.
const OUTAGE_MILLIS: std::ops::Range<u64> = 13_000..28_000;
const COMMAND_PAUSE_MILLIS: std::ops::Range<u64> = 200..4000;
/// Time in which all operations must end after the faults have ended.
const END_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let is_exclusive = rand::random_ratio(3, 4);
    activate_nodes(cluster).await?;
    for spec in [database(is_exclusive), queue()] {
        execute(cluster, Command::CreateService { application: None, spec }).await?;
    }
    let target =
        VolumeCommand::SetTarget { location: Location::S3(S3Location::default()), key: SecretBytes::default() };
    cluster.recover().await?;
    execute(cluster, Command::Volumes { command: target }).await?;
    // The faults could make this operation fail, and the later steps need backups.
    wait_until(cluster, "the backup target is set up", |tables| {
        skep_manager_core::managed_volumes::target(tables).is_some()
    })
    .await?;
    for host in &cluster.hosts {
        let command = VolumeCommand::AllowStandbyCopies { node: host.tls.peer().node(), is_allowed: true };
        // The host may have been removed from the cluster.
        drop(execute(cluster, Command::Volumes { command }).await);
    }
    let client = async {
        loop {
            sleep(Duration::from_millis(rand::random_range(COMMAND_PAUSE_MILLIS))).await;
            if let Some((manager, killed)) = cluster.hosts[rand::random_range(0..cluster.hosts.len())].manager() {
                killed.run_until_cancelled(request(&manager, cluster, is_exclusive)).await;
            }
        }
    };
    let count = tokio::select! {
        count = faults::inject(cluster, FAULTS_DURATION) => count,
        never = client => never,
    };
    faults::end(cluster);
    cluster.recover().await?;
    cut_off(cluster, if rand::random() { "db" } else { "queue" }).await;
    faults::end(cluster);
    let is_idle = |tables: &Tables| tables.volume_operations.iter().all(|it| it.phase.has_ended() || it.is_automatic);
    wait_until(cluster, "all operations end", is_idle).await?;
    activate_nodes(cluster).await?;
    cluster.recover().await?;
    match rand::random() {
        true => {
            mistakes::revert_disk(cluster).await?;
            mistakes::delete_unknown_copies(cluster);
        }
        false => mistakes::replace_data(cluster).await?,
    }
    cluster.recover().await?;
    remove(cluster).await.map(|()| count + 2)
}

pub(crate) fn database(is_exclusive: bool) -> ServiceSpec {
    let mut spec = services::service("db", 1);
    let task = Arc::make_mut(&mut spec.task_template);
    task.container.mounts.push(Mount { source: VOLUME.into(), target: "/data".into(), ..Mount::default() });
    task.exclusive = is_exclusive;
    let failover_max_loss = is_exclusive.then_some(Nanos::from_secs(60));
    let standby = Some(StandbyPolicy { every: Nanos::from_secs(4), max_pause: None, failover_max_loss });
    spec.volume_policies.push(VolumePolicy { volume: VOLUME.into(), backup: None, standby });
    spec
}

fn queue() -> ServiceSpec {
    let mut spec = services::service("queue", 1);
    Arc::make_mut(&mut spec.task_template).exclusive = true;
    spec
}

pub(crate) fn drain_with_volumes(id: NodeId) -> Command {
    let options = DrainOptions { move_volumes: true, timeout: Nanos::from_secs(30), ..DrainOptions::DEFAULT };
    Command::DrainNode { id, options }
}

/// Sends a random command. Errors are ignored, because commands conflict with each other.
async fn request(manager: &Manager, cluster: &Cluster, is_exclusive: bool) {
    let any_node = || cluster.hosts[rand::random_range(0..cluster.hosts.len())].tls.peer().node();
    let (volume, node) = (VOLUME.to_owned(), any_node());
    let command = match rand::random_range(0..10) {
        0 | 1 => VolumeCommand::BackUp { volumes: vec![volume] },
        // A service that is not exclusive may run twice after these two.
        2 if is_exclusive => VolumeCommand::Promote { volume, copy: None, force: true },
        3 if is_exclusive => {
            let scope = RestoreScope::Volume { name: volume, backup: String::new(), new_name: String::new() };
            VolumeCommand::Restore { scope, node: None }
        }
        4 if node != NodeId::from_u128(1) => {
            tracing::info!(%node, "sent a drain");
            return drop(manager.execute(Principal::Root, drain_with_volumes(node)).await);
        }
        _ => VolumeCommand::Move { volume, from: None, to: node, rate: ByteSize(0) },
    };
    tracing::info!(?command, "sent a command");
    drop(manager.execute(Principal::Root, Command::Volumes { command }).await);
}

/// Cuts off the host of a service, kills its daemon or breaks its disk, while its containers keep running.
async fn cut_off(cluster: &Cluster, service: &str) {
    let tables = cluster.checks.tables();
    let running = tables.tasks.iter().find(|it| it.service_name == service && it.status.state == TaskState::Running);
    let node = running.and_then(|task| task.node_id);
    let Some(host) = cluster.hosts.iter().find(|host| Some(host.tls.peer().node()) == node) else { return };
    match rand::random_range(0..3) {
        0 => host.kill(),
        1 => cluster.network.set_partition(host.addr, 1),
        _ => drop(
            host.containers.boot.conditions.send_replace([(ConditionKind::DiskErrors, Condition::default())].into()),
        ),
    }
    tracing::info!(host = %host.addr, service, "cut off the host of a service");
    sleep(Duration::from_millis(rand::random_range(OUTAGE_MILLIS))).await;
}

async fn remove(cluster: &Cluster) -> Result<(), String> {
    for name in ["db", "queue"] {
        let id = cluster.checks.tables().services.by_name(name).ok_or("a service has disappeared")?.id;
        execute(cluster, Command::RemoveService { id }).await?;
    }
    let command = VolumeCommand::Remove { volumes: vec![VOLUME.into()], copies: CopySelection::All, now: true };
    wait_until(cluster, "the database stops", |tables| tables.tasks.iter().all(|it| it.service_name != "db")).await?;
    execute(cluster, Command::Volumes { command }).await?;
    let is_gone = |tables: &Tables| tables.managed_volumes.iter().all(|volume| volume.copies.is_empty());
    wait_until(cluster, "all copies are deleted", |tables| is_gone(tables) && !cluster.checks.storage.has_files()).await
}

pub(crate) async fn activate_nodes(cluster: &Cluster) -> Result<(), String> {
    wait_until(cluster, "all drains end", |tables| tables.nodes.iter().all(|node| node.drain().is_none())).await?;
    for node in cluster.checks.tables().nodes.iter().filter(|node| node.spec.availability != Availability::Active) {
        let spec = NodeSpec { availability: Availability::Active, ..node.spec.clone() };
        execute(cluster, Command::UpdateNode { id: node.id, version: node.meta.version, spec }).await?;
    }
    Ok(())
}

pub(crate) async fn execute(cluster: &Cluster, command: Command) -> Result<(), String> {
    let executed = cluster.first_manager().await?.execute(Principal::Root, command.clone()).await;
    executed.map(drop).map_err(|error| format!("{command:?} failed in a healthy cluster: {error}"))
}

pub(crate) async fn wait_until(
    cluster: &Cluster,
    goal: &str,
    is_reached: impl Fn(&Tables) -> bool,
) -> Result<(), String> {
    let deadline = Instant::now() + END_TIMEOUT;
    loop {
        cluster.checks.violation().map_or(Ok(()), Err)?;
        if cluster.first_manager().await?.read().await.is_ok_and(|tables| is_reached(&tables)) {
            return Ok(());
        }
        if Instant::now() > deadline {
            let tables = cluster.checks.tables();
            let operations = skep_manager_core::operations::notes(&tables, skep_model::Timestamp::NEVER);
            for task in tables.tasks.iter() {
                tracing::info!(task = task.name(), ?task.node_id, ?task.desired_state, ?task.running_since, ?task.status, "a task at the end");
            }
            return Err(format!("timed out waiting until {goal}: {operations:?}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
