//! A disk that goes back in time, and an operator who chooses wrongly.

use std::time::Duration;

use skep_manager_core::control::Command;
use skep_manager_core::managed_volumes::{CopySelection, RestoreScope, VolumeCommand, reverted_to, unknown_copies};
use skep_model::managed_volume::{CopyState, VolumeCopy};
use skep_model::{CopyId, ManagedVolumeId};
use skep_raft_store::Tables;
use tokio::time::sleep;

use super::{VOLUME, execute, wait_until};
use crate::cluster::Cluster;
use crate::faults;

/// The age of a snapshot. The database has had several generations and standby copies since.
const SNAPSHOT_AGE: Duration = Duration::from_secs(10);
/// Durations of an outage: from a quick reboot to one that is long enough for a failover.
const OUTAGE_MILLIS: std::ops::Range<u64> = 10..30_000;
const FAULTS_DURATION: Duration = Duration::from_secs(3);

fn copies(tables: &Tables) -> impl Iterator<Item = &VolumeCopy> {
    tables.managed_volumes.get(ManagedVolumeId::of(VOLUME)).into_iter().flat_map(|volume| &volume.copies)
}

fn copy_in(tables: &Tables, state: CopyState) -> Option<VolumeCopy> {
    copies(tables).find(|copy| copy.state == state).cloned()
}

/// Returns the host of the database, or of its standby copy, to a snapshot. The storage notices if the database runs on
/// old data before the operator has chosen it.
pub(super) async fn revert_disk(cluster: &Cluster) -> Result<(), String> {
    let storage = &cluster.checks.storage;
    run(cluster, VolumeCommand::BackUp { volumes: vec![VOLUME.into()] }).await?;
    await_write(cluster).await?;
    let state = if rand::random_ratio(3, 4) { CopyState::Current } else { CopyState::Standby };
    let Some(copy) = copy_in(&cluster.checks.tables(), state) else { return Ok(()) };
    let Some(host) = cluster.hosts.iter().find(|host| host.tls.peer().node() == copy.node) else { return Ok(()) };

    let snapshot = storage.snapshot(copy.node);
    sleep(SNAPSHOT_AGE).await;
    host.kill();
    host.containers.cut_power();
    storage.revert(snapshot);
    tracing::info!(host = %host.addr, "returned a disk to a snapshot");
    sleep(Duration::from_millis(rand::random_range(OUTAGE_MILLIS))).await;
    faults::end(cluster);

    let writes = storage.writes();
    let held = |tables: &Tables| copy_in(tables, CopyState::Current).filter(|it| reverted_to(tables, it).is_some());
    let goal = "the database runs, or waits for a choice";
    wait_until(cluster, goal, |tables| held(tables).is_some() || storage.writes() > writes).await?;
    sleep(SNAPSHOT_AGE).await;
    let tables = cluster.checks.tables();
    let Some(held) = held(&tables) else { return Ok(()) };

    // The standby copy must outlast any choice.
    let standby = copy_in(&tables, CopyState::Standby);
    let command = match rand::random_range(0..3) {
        0 if standby.is_some() => VolumeCommand::PromoteStandbyCopies { volumes: vec![VOLUME.into()], force: false },
        1 => restore(),
        _ => {
            storage.choose(Some((held.node, held.id)));
            VolumeCommand::Accept { volumes: vec![VOLUME.into()] }
        }
    };
    run(cluster, command).await?;
    await_write(cluster).await?;
    match standby {
        Some(standby) if copies(&cluster.checks.tables()).any(|it| it.id == standby.id && it.trash.is_some()) => {
            recover(cluster, standby.id).await
        }
        Some(standby) if copy_in(&cluster.checks.tables(), CopyState::Current).is_none_or(|it| it.id != standby.id) => {
            Err("the standby copy is gone after a choice".into())
        }
        Some(_) | None => Ok(()),
    }
}

/// Follows the remedy for the copies that were deleted after a snapshot, and have come back with it.
pub(super) fn delete_unknown_copies(cluster: &Cluster) {
    let tables = cluster.checks.tables();
    for node in tables.nodes.iter() {
        for copy in unknown_copies(&tables, node) {
            tracing::info!(%copy.id, "deleted an unknown copy");
            cluster.checks.storage.delete_by_hand(node.id, copy.id);
        }
    }
}

/// Restores an old backup once or twice, or removes the volume. The good data must come back after some faults.
pub(super) async fn replace_data(cluster: &Cluster) -> Result<(), String> {
    let storage = &cluster.checks.storage;
    run(cluster, VolumeCommand::BackUp { volumes: vec![VOLUME.into()] }).await?;
    await_write(cluster).await?;
    let good = copy_in(&cluster.checks.tables(), CopyState::Current).ok_or("the volume has no current copy")?;
    if rand::random() {
        for _ in 0..rand::random_range(1..=2) {
            run(cluster, restore()).await?;
        }
    } else {
        let service = || cluster.checks.tables().services.by_name("db").cloned().ok_or("the database is gone");
        execute(cluster, Command::StopService { id: service()?.id }).await?;
        let has_stopped =
            |it: &Tables| it.tasks.iter().all(|it| it.service_name != "db" || it.status.state.is_terminal());
        wait_until(cluster, "the database stops", has_stopped).await?;
        run(cluster, VolumeCommand::Remove { volumes: vec![VOLUME.into()], copies: CopySelection::All, now: false })
            .await?;
        storage.choose(None);
        execute(cluster, Command::StartService { id: service()?.id, version: service()?.meta.version }).await?;
    }
    await_write(cluster).await?;

    faults::inject(cluster, FAULTS_DURATION).await;
    faults::end(cluster);
    cluster.recover().await?;
    if !storage.is_intact(good.node, good.id) {
        return Err("the replaced data is gone".into());
    }
    recover(cluster, good.id).await
}

fn restore() -> VolumeCommand {
    let scope = RestoreScope::Volume { name: VOLUME.into(), backup: String::new(), new_name: String::new() };
    VolumeCommand::Restore { scope, node: None }
}

/// Brings back a copy from the trash, and waits until the database writes to it.
async fn recover(cluster: &Cluster, id: CopyId) -> Result<(), String> {
    let tables = cluster.checks.tables();
    let trash = copies(&tables).find(|copy| copy.id == id).and_then(|copy| copy.trash.as_ref());
    let trash = trash.ok_or("the replaced copy is not in the trash")?;
    let command = match trash.state {
        CopyState::Current => VolumeCommand::Recover { volumes: Vec::new(), id: trash.id.to_string(), force: false },
        _ => VolumeCommand::Promote { volume: VOLUME.into(), copy: Some(id), force: true },
    };
    run(cluster, command).await?;
    let is_current = |tables: &Tables| copy_in(tables, CopyState::Current).is_some_and(|copy| copy.id == id);
    wait_until(cluster, "the copy is recovered", is_current).await?;
    await_write(cluster).await
}

/// Executes a command, and waits until its operations have ended.
async fn run(cluster: &Cluster, command: VolumeCommand) -> Result<(), String> {
    tracing::info!(?command, "sent a command");
    execute(cluster, Command::Volumes { command }).await?;
    let is_idle = |tables: &Tables| tables.volume_operations.iter().all(|it| it.phase.has_ended() || it.is_automatic);
    wait_until(cluster, "the operations end", is_idle).await
}

async fn await_write(cluster: &Cluster) -> Result<(), String> {
    let before = cluster.checks.storage.writes();
    wait_until(cluster, "the database writes", |_| cluster.checks.storage.writes() > before).await
}
