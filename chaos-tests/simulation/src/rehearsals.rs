//! Deploys good and bad releases with rehearsals while faults occur. Production must only run what a copy has run
//! before, and no copy may stay behind.

use std::ops::Range;
use std::time::Duration;

use skep_manager::Manager;
use skep_manager_core::applications::Rehearse;
use skep_manager_core::applications::choices::OnConflict;
use skep_manager_core::control::Command;
use skep_manager_core::managed_volumes::VolumeCommand;
use skep_model::backup::{Location, S3Location};
use skep_model::user::Principal;
use skep_model::{OperationId, SecretBytes};
use skep_raft_store::Tables;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::data::{activate_nodes, execute, wait_until};
use crate::faults;
use crate::images::{BAD_IMAGE, NAME};
use crate::team::commands::Project;
use crate::team::is_idle;

const FAULTS_DURATION: Duration = Duration::from_secs(30);
const PAUSE_MILLIS: Range<u64> = 0..30_000;
/// A version that no client has deployed during the faults.
const LAST_VERSION: u64 = 1000;

/// Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let project = Project::with_rehearsals();
    let target =
        VolumeCommand::SetTarget { location: Location::S3(S3Location::default()), key: SecretBytes::default() };
    activate_nodes(cluster).await?;
    for command in [project.deploy(&cluster.checks.tables(), 1), Command::Volumes { command: target }] {
        execute(cluster, command).await?;
        wait_until(cluster, "all operations end", is_idle).await?;
    }
    cluster.checks.facts().require_rehearsals();

    let client = async {
        for version in 2..LAST_VERSION {
            if let Some((manager, killed)) = cluster.hosts[rand::random_range(0..cluster.hosts.len())].manager() {
                killed.run_until_cancelled(request(&manager, project, version)).await;
            }
            sleep(Duration::from_millis(rand::random_range(PAUSE_MILLIS))).await;
        }
    };
    // Most faults end a rehearsal early, but it outlasts the restarts of daemons.
    let cause_faults = async {
        match rand::random() {
            true => faults::inject(cluster, FAULTS_DURATION).await,
            false => faults::restart_daemons(cluster, FAULTS_DURATION).await,
        }
    };
    let count = tokio::select! {
        count = cause_faults => count,
        () = client => 0,
    };
    faults::end(cluster);
    wait_until(cluster, "all rehearsals end, and their copies are removed", is_idle).await?;
    cluster.recover().await?;

    execute(cluster, project.deploy(&cluster.checks.tables(), LAST_VERSION)).await?;
    wait_until(cluster, "a rehearsal ends in a healthy cluster", is_idle).await?;
    let tables = cluster.checks.tables();
    let has_backup =
        tables.releases.iter().max_by_key(|it| it.number).is_some_and(|it| !it.preparation.backups.is_empty());
    if cluster.checks.storage.schema() != LAST_VERSION || !has_backup {
        let rehearsal = tables.applications.by_name(NAME).and_then(|application| application.rehearsal.as_ref());
        return Err(format!("a good release has not run after a backup: {rehearsal:?}"));
    }

    execute(cluster, Command::RemoveApplication { name: NAME.into(), volumes: [].into() }).await?;
    let has_no_clone = |tables: &Tables| {
        tables.managed_volumes.iter().all(|volume| volume.name == crate::storage::VOLUME || volume.copies.is_empty())
    };
    wait_until(cluster, "the volumes of all copies are deleted", |tables| is_idle(tables) && has_no_clone(tables))
        .await?;
    cluster.recover().await.map(|()| count)
}

/// Sends a random command. Errors are ignored, because commands conflict with each other.
async fn request(manager: &Manager, project: Project, version: u64) {
    let tables = manager.stale_view();
    let mut command = project.deploy(&tables, version);
    let Command::Deploy { deployment } = &mut command else { unreachable!("the command is a deployment") };
    deployment.on_conflict = if rand::random_ratio(1, 3) { OnConflict::Replace } else { OnConflict::Refuse };
    match (rand::random_range(0..6), pending_operation(&tables)) {
        (0, Some(id)) => command = Command::CancelOperation { id },
        (1, _) => deployment.rehearse = Rehearse::Only,
        (2 | 3, _) => {
            let web = deployment.services.last_mut().expect("the project has services");
            std::sync::Arc::make_mut(&mut web.spec.task_template).container.image = BAD_IMAGE.into();
        }
        _ => {}
    }
    let result = manager.execute(Principal::Root, command).await;
    tracing::info!(?result, version, "sent a command");
}

fn pending_operation(tables: &Tables) -> Option<OperationId> {
    let pending = tables.applications.by_name(NAME)?.pending.as_ref()?;
    OperationId::from_bytes(&pending.id.to_bytes())
}
