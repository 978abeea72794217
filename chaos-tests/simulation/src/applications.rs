//! Deploys and rolls back an application while faults occur. Clients only send requests: the cluster
//! has to complete each release, or undo it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use skep_manager::Manager;
use skep_manager_core::applications;
use skep_manager_core::applications::choices::{Dialect, OnConflict, Orphans};
use skep_manager_core::applications::{Deployment, LocalTag, RolloutOptions, ServiceRequest};
use skep_manager_core::control::Command;
use skep_model::application::ReleaseState;
use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::units::Nanos;
use skep_model::user::Principal;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::images::{BAD_IMAGE, CRASHING_IMAGE, NAME};
use crate::{faults, services};

const FAULTS_DURATION: Duration = Duration::from_secs(8);
const PAUSE_MILLIS: Range<u64> = 100..3000;
/// Time in which a rollout must end after the faults have ended.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(400);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Deploys a first release, and lets two clients change it during faults. Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let first = Command::Deploy { deployment: deployment(0, ["shop:0"; 2]) };
    cluster
        .first_manager()
        .await?
        .execute(Principal::Root, first)
        .await
        .map_err(|error| format!("cannot deploy: {error}"))?;
    wait_until_ended(cluster).await?;
    let client = || async {
        loop {
            tokio::time::sleep(Duration::from_millis(rand::random_range(PAUSE_MILLIS))).await;
            if let Some((manager, killed)) = cluster.hosts[rand::random_range(0..cluster.hosts.len())].manager() {
                killed.run_until_cancelled(change(&manager)).await;
            }
        }
    };
    let faults = tokio::select! {
        faults = faults::inject(cluster, FAULTS_DURATION) => faults,
        never = client() => never,
        never = client() => never,
    };
    faults::end(cluster);
    wait_until_ended(cluster).await?;
    cluster.recover().await?;
    wait_until_ended(cluster).await.map(|()| faults)
}

/// Checks that a release whose service keeps crashing is rolled back, although daemons restart meanwhile.
/// Removes the application afterwards, and returns the number of restarts.
pub(crate) async fn run_crashing_release(cluster: &Cluster) -> Result<u64, String> {
    let execute = async |command| {
        let result = cluster.first_manager().await?.execute(Principal::Root, command).await;
        result.map_err(|error| format!("cannot change the application: {error}"))
    };
    execute(Command::Deploy { deployment: deployment(0, ["shop:0"; 2]) }).await?;
    wait_until_ended(cluster).await?;
    // The earlier code only returns if the services that it had are still there.
    let crashing = Deployment { orphans: Orphans::Keep, ..*deployment(1, [CRASHING_IMAGE, "shop:1"]) };
    execute(Command::Deploy { deployment: Box::new(crashing) }).await?;
    let restarts = faults::restart_daemons(cluster, 3 * FAULTS_DURATION).await;

    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    while cluster.checks.tables().services.iter().any(|it| it.spec.task_template.container.image == CRASHING_IMAGE) {
        if Instant::now() > deadline {
            return Err("a release whose service keeps crashing was not rolled back".to_owned());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    cluster.recover().await?;
    wait_until_ended(cluster).await?;
    execute(Command::RemoveApplication { name: NAME.into(), volumes: [].into() }).await?;
    cluster.recover().await.map(|()| restarts)
}

/// Returns a deployment of two services. Some releases have a third one.
fn deployment(based_on: u64, [api, worker]: [&str; 2]) -> Box<Deployment> {
    let service = |name: &str, image: &str, order| {
        let mut spec = services::service(&format!("{NAME}_{name}"), 1);
        spec.update_config = Some(UpdateConfig { order, monitor: Some(Nanos::from_secs(1)), ..UpdateConfig::ABSENT });
        Arc::make_mut(&mut spec.task_template).container.image = image.into();
        ServiceRequest {
            spec,
            keeps_image: Some(LocalTag::default()),
            automatic_order: name == "cache",
            ..ServiceRequest::default()
        }
    };
    let mut services =
        vec![service("api", api, UpdateOrder::StartFirst), service("worker", worker, UpdateOrder::StopFirst)];
    services.extend(rand::random::<bool>().then(|| service("cache", "cache:1", UpdateOrder::StopFirst)));
    Box::new(Deployment {
        application: NAME.into(),
        services,
        orphans: Orphans::Remove,
        dialect: Dialect::Compose,
        based_on,
        on_conflict: if rand::random_ratio(1, 4) { OnConflict::Replace } else { OnConflict::Refuse },
        ..Deployment::default()
    })
}

/// Deploys a good or a bad release, or rolls back. Errors are ignored, as deployments conflict.
async fn change(manager: &Manager) {
    let based_on = manager.stale_view().releases.iter().map(|release| release.number).max().unwrap_or(0);
    let good = format!("shop:{}", rand::random_range(1..100));
    let command = match rand::random_range(0..6) {
        0 => Command::RollBackApplication { name: NAME.into(), to: None, options: RolloutOptions::default() },
        1 => Command::Deploy { deployment: deployment(based_on, [BAD_IMAGE, &good]) },
        2 => Command::Deploy { deployment: deployment(based_on, [&good, BAD_IMAGE]) },
        _ => Command::Deploy { deployment: deployment(based_on, [&good, &good]) },
    };
    drop(manager.execute(Principal::Root, command).await);
}

/// Waits until the rollout has ended, and checks that the application is not left at a bad release.
async fn wait_until_ended(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    while Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(tables) = cluster.first_manager().await?.read().await else { continue };
        let application = tables.applications.by_name(NAME).ok_or("the application was lost")?;
        if application.rollout.is_none() {
            let state = applications::release(&tables, application, application.current).map(|found| &found.state);
            let mut images =
                tables.services.iter().filter(|it| !it.removed).map(|it| &it.spec.task_template.container.image);
            return match state == Some(&ReleaseState::Succeeded) && !images.any(|image| image == BAD_IMAGE) {
                true => Ok(()),
                false => Err(format!("the application has ended at release {}: {state:?}", application.current)),
            };
        }
    }
    Err(format!("a rollout did not end within {ROLLOUT_TIMEOUT:?}"))
}
