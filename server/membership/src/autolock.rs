//! Keeps this manager's key files encrypted for the swarm's current unlock key.

use std::sync::Arc;
use std::time::Duration;

use skep_manager::Manager;
use skep_model::ObjectKey;
use skep_raft_store::Commit;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::credentials::Credentials;
use crate::local_manager::Role;

/// Interval at which the unlock key is checked even if no change was reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Applies changes of the swarm's unlock key while this node is a manager.
pub(super) async fn follow(credentials: Arc<Credentials>, mut roles: watch::Receiver<Role>, stop: CancellationToken) {
    loop {
        let manager = roles.borrow_and_update().manager();
        let mut commits = manager.as_ref().map(|manager| manager.store().watch());
        tokio::select! {
            () = stop.cancelled() => return,
            changed = roles.changed() => if changed.is_ok() { continue } else { return },
            () = catch_up(manager.as_ref()) => {}
        }
        loop {
            let key = manager.as_ref().and_then(|manager| Some(manager.stale_view().cluster()?.unlock_key.clone()));
            if let Some(key) = key
                && let Err(error) = credentials.lock_keys(&key).await
            {
                tracing::error!(error = format!("{error:#}"), "cannot lock this manager's keys: trying again");
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = roles.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
                () = cluster_changed(&mut commits) => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }
}

/// Waits until the manager has applied all committed changes. After a crash, its state can be older
/// than the key files, which would then be locked with an old key or not at all.
async fn catch_up(manager: Option<&Manager>) {
    let Some(manager) = manager else { return };
    // A failed read has already waited for a leader.
    while manager.read().await.is_err() {}
}

/// Waits for a commit that changes the cluster's settings.
async fn cluster_changed(commits: &mut Option<Receiver<Arc<Commit>>>) {
    let Some(receiver) = commits else { return std::future::pending().await };
    loop {
        match receiver.recv().await {
            Ok(commit) if commit.changes.iter().any(|change| matches!(change.key, ObjectKey::Cluster(_))) => return,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => return std::future::pending().await,
        }
    }
}
