//! Keeps connections away from the tasks of a node that shuts down.

use std::time::Duration;

use tokio::sync::watch;

/// How long a node waits for the leader's confirmation. There may be no leader, for example if the whole cluster
/// shuts down. The leases of exclusive tasks are then running out, and these tasks need the time to stop.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for the requests that were sent just before the confirmation.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(500);

/// The notice to the leader that this node is about to stop all its containers.
#[derive(Clone, Debug, Default)]
pub struct ShutdownNotice {
    is_given: watch::Sender<bool>,
    is_confirmed: watch::Sender<bool>,
}

impl ShutdownNotice {
    /// Lets the agent send the notice, and waits until no node sends new connections to this node's tasks.
    pub async fn announce(&self) {
        self.is_given.send_replace(true);
        let mut is_confirmed = self.is_confirmed.subscribe();
        if tokio::time::timeout(CONFIRMATION_TIMEOUT, is_confirmed.wait_for(|&it| it)).await.is_err() {
            return tracing::warn!("no leader has confirmed the shutdown: requests to this node's tasks may fail");
        }
        tracing::info!("the cluster sends no new connections to this node's tasks");
        tokio::time::sleep(IN_FLIGHT_TIME).await;
    }

    pub(crate) fn is_given(&self) -> watch::Receiver<bool> {
        self.is_given.subscribe()
    }

    pub(crate) fn confirm(&self) {
        self.is_confirmed.send_replace(true);
    }
}
