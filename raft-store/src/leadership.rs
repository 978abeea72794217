//! Tracks which manager is the leader.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use skep_model::with_causes;
use tokio::sync::watch;

use crate::machine::Raft;
use crate::pacemaker::SharedTimers;
use crate::raft_types::RaftId;

/// The pause after a change of openraft's metrics that left the leader as it was. They change several times for each write.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The current leader, as known to this manager.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub is_leader: bool,
    pub leader: Option<RaftId>,
    pub leader_addr: Option<String>,
    /// The reason why Raft has failed on this manager, such as a full disk. `None` if it has not
    /// failed. The data on disk stays intact, so the store can be opened again.
    pub failure: Option<String>,
}

/// Watches the metrics of openraft and publishes changes of the leadership.
///
/// If this manager is the leader but no majority has replied for the quorum timeout, it is no
/// longer reported as the leader, because the others may have elected a new one.
pub(crate) fn follow_leadership(
    raft: &Raft,
    disk_failure: Arc<OnceLock<std::io::Error>>,
    timers: SharedTimers,
) -> watch::Receiver<Leadership> {
    let mut metrics = raft.metrics();
    let (sender, leadership) = watch::channel(Leadership::default());
    tokio::spawn(async move {
        let mut leader_since = tokio::time::Instant::now();
        loop {
            let timeout = timers.lock().quorum_timeout();
            let (is_leading, now) = {
                let metrics = metrics.borrow_watched();
                let failure = metrics.running_state.as_ref().err().filter(|fatal| !matches!(fatal, Fatal::Stopped));
                let nodes = metrics.membership_config.membership();
                let is_leading = metrics.state.is_leader();
                if !is_leading {
                    leader_since = tokio::time::Instant::now();
                }
                let since_ack = metrics.last_quorum_acked.map_or(Duration::MAX, |at| at.elapsed());
                let silence = since_ack.min(leader_since.elapsed());
                let has_quorum = !is_leading || nodes.voter_ids().count() < 2 || silence < timeout;
                let leader = metrics.current_leader.filter(|_| metrics.running_state.is_ok() && has_quorum);
                let now = Leadership {
                    term: metrics.current_term,
                    is_leader: is_leading && leader == Some(metrics.id),
                    leader,
                    leader_addr: leader.and_then(|id| nodes.get_node(&id)).map(|node| node.addr.clone()),
                    failure: failure
                        .map(|fatal| disk_failure.get().map_or_else(|| with_causes(fatal), ToString::to_string)),
                };
                (is_leading, now)
            };
            let has_leader = now.leader.is_some();
            let has_changed = sender.send_if_modified(|before| {
                let changed = *before != now;
                *before = now;
                changed
            });
            if has_leader && !has_changed {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            // A leader that receives no replies sees no change in the metrics. It therefore also
            // wakes up regularly to notice that it has lost its quorum.
            let interval = if is_leading { timeout / 4 } else { Duration::MAX };
            let changed = tokio::time::timeout(interval, metrics.changed()).await;
            if matches!(changed, Ok(Err(_))) || sender.is_closed() {
                return;
            }
        }
    });
    leadership
}
