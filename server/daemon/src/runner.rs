//! Starts the background loops of a node, and those that it has as a manager or as the leader.
//!
//! A loop does not check its node's role: it is cancelled when that role ends. The loops that only need the store are in
//! `skep_manager`.

use std::sync::Arc;
use std::time::Duration;

use skep_http::DaemonState;
use skep_loops::Loops;
use skep_manager::Manager;
use skep_membership::SwarmError;
use skep_monitoring::{alerts, archive, autoscaling, history, metrics};
use skep_upkeep::{cleanup, registries};
use tokio::task::JoinSet;

/// The interval of the checks whether this node has become a manager.
const ROLE_INTERVAL: Duration = Duration::from_millis(500);
/// The progress deadline of loops that wait for other hosts, one after the other, or that copy much data.
const SLOW: Duration = Duration::from_secs(30 * 60);

/// Runs all loops until the daemon stops.
pub(crate) async fn run(daemon: Arc<DaemonState>, loops: Loops) {
    skep_git::leader::remove_leftovers(&daemon);
    let mut tasks = JoinSet::new();
    tasks.spawn(metrics::collect(daemon.clone(), loops.add("metrics")));
    tasks.spawn(archive::maintain(daemon.clone(), loops.add("old logs").with_progress_deadline(SLOW)));
    tasks.spawn(archive::recorder::run(daemon.clone(), loops.add("the log of requests")));
    // The first commits of a new manager come before this runner has seen it.
    tasks.spawn(history::record(daemon.clone(), loops.add("the history")));
    tasks.spawn(enforce_budgets(daemon.clone(), loops.add("the limits of previews")));
    tasks.spawn(follow_role(daemon.clone(), loops));
    daemon.stop.cancelled().await;
}

/// The engine has no rounds for this work, so the handle only reports a crash.
async fn enforce_budgets(daemon: Arc<DaemonState>, _handle: skep_loops::Loop) {
    daemon.engine.budgets().enforce().await;
}

async fn follow_role(daemon: Arc<DaemonState>, loops: Loops) {
    let mut own_alerts = skep_manager::alerts::OwnAlerts::default();
    loop {
        if let Ok(manager) = daemon.swarm.manager().await {
            // A manager whose disk has failed still has the receivers of alerts in its memory.
            let until_replaced = async {
                run_as_manager(&daemon, &manager, &loops).await;
                while matches!(daemon.swarm.manager().await, Err(SwarmError::ManagerNotRunning(_))) {
                    tokio::time::sleep(ROLE_INTERVAL).await;
                }
            };
            tokio::select! {
                () = until_replaced => {}
                () = manager.follow_conditions(daemon.swarm.conditions()) => {}
                () = alerts::run(manager.clone(), &mut own_alerts, loops.add("alerts").with_progress_deadline(SLOW)) => {}
            }
        }
        tokio::time::sleep(ROLE_INTERVAL).await;
    }
}

async fn run_as_manager(daemon: &Arc<DaemonState>, manager: &Manager, loops: &Loops) {
    let slow = |name| loops.add(name).with_progress_deadline(SLOW);
    let images = Arc::new(cleanup::ended::UsedImages::default());
    let mut tasks = JoinSet::new();

    tasks.spawn(history::catch_up(daemon.clone(), manager.clone(), slow("the history of other managers")));
    tasks.spawn(registries::renew_passwords(daemon.clone(), manager.clone(), slow("the passwords of registries")));
    tasks.spawn(images.clone().follow(manager.clone(), loops.add("the list of used images")));
    tokio::select! {
        () = manager.while_leader(|loops| run_as_leader(daemon, manager, &images, loops)) => {}
        () = manager.stopped() => {}
    }
}

async fn run_as_leader(
    daemon: &Arc<DaemonState>,
    manager: &Manager,
    images: &Arc<cleanup::ended::UsedImages>,
    loops: Loops,
) {
    let slow = |name| loops.add(name).with_progress_deadline(SLOW);
    let mut tasks = JoinSet::new();
    tasks.spawn(history::record_election(daemon.clone(), manager.clone()));
    tasks.spawn(skep_git::leader::run(daemon.clone(), manager.clone(), loops.add("repositories")));
    tasks.spawn(autoscaling::run(daemon.clone(), manager.clone(), loops.add("the load of services")));
    tasks.spawn(archive::distribute_limits(daemon.clone(), manager.clone(), slow("the limits of logs")));
    tasks.spawn(archive::handover::run(daemon.clone(), manager.clone(), slow("the logs of leaving nodes")));
    tasks.spawn(cleanup::run(daemon.clone(), manager.clone(), slow("full disks")));
    tasks.spawn(cleanup::ended::run(daemon.clone(), manager.clone(), images.clone(), slow("old images")));
    tasks.spawn(skep_upkeep::image_check::run(daemon.clone(), manager.clone(), slow("the check for newer images")));
    std::future::pending().await
}
