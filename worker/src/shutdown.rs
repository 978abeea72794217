//! Keeps connections away from the tasks of a node that shuts down.

use std::time::Duration;

use tokio::sync::watch;

use crate::work::VolumeWork;

/// How long a node waits for the leader's confirmation. There may be no leader, for example if the whole cluster
/// shuts down. The leases of exclusive tasks are then running out, and these tasks need the time to stop.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time for which a shutdown waits for open requests, even if a route allows more.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time for which a shutdown waits for the tasks with standby copies to stop, and for their last transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);

/// The notice to the leader that this node is about to stop all its containers.
#[derive(Clone, Debug, Default)]
pub struct ShutdownNotice {
    is_given: watch::Sender<bool>,
    /// Each running task has a receiver until it has answered its requests.
    is_confirmed: watch::Sender<bool>,
}

impl ShutdownNotice {
    /// Lets the agent send the notice, and waits until no node sends new connections to this node's tasks,
    /// they have answered their open requests, and the standby copies have their last writes.
    pub async fn announce(&self, work: &VolumeWork) {
        self.is_given.send_replace(true);
        let mut is_confirmed = self.is_confirmed.subscribe();
        if tokio::time::timeout(CONFIRMATION_TIMEOUT, is_confirmed.wait_for(|&it| it)).await.is_err() {
            return tracing::warn!("no leader has confirmed the shutdown: requests to this node's tasks may fail");
        }
        tracing::info!("the cluster sends no new connections to this node's tasks");
        drop(is_confirmed);
        // The tasks give up by themselves at this time.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.is_confirmed.closed()).await;

        if tokio::time::timeout(TRANSFER_TIMEOUT, work.copies().await_last_transfers()).await.is_err() {
            tracing::warn!("a standby copy has not received the last writes: its failover waits for this node");
        }
    }

    /// Runs `drain` once the leader has confirmed the notice. The shutdown waits for it.
    pub(crate) async fn drain_when_confirmed(&self, drain: impl Future<Output = ()>) {
        let mut is_confirmed = self.is_confirmed.subscribe();
        drop(is_confirmed.wait_for(|&it| it).await);
        drain.await;
    }

    pub(crate) fn is_given(&self) -> watch::Receiver<bool> {
        self.is_given.subscribe()
    }

    pub(crate) fn confirm(&self) {
        self.is_confirmed.send_replace(true);
    }
}
