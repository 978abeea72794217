//! Tracks which revision of the overlay networks' state each node has applied.
//!
//! This allows tasks to stop without losing connections. First, all nodes learn that they must not
//! send new connections to the task. The task's own node is told to stop it once all connected
//! nodes have applied that change, or after [`STOP_DELAY_MAX`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use skep_model::{NodeId, Task, TaskState, Timestamp};
use tokio::sync::watch;

/// Maximum time to delay stopping a task while other nodes still route connections to it.
pub(super) const STOP_DELAY_MAX: Duration = Duration::from_secs(2);

/// Tracks, for each connected node, which revision of the overlay network state it has applied.
#[derive(Clone)]
pub(super) struct AppliedRevisions(Arc<Inner>);

struct Inner {
    /// Maps each connected node to its session id and the latest revision that it has applied.
    nodes: Mutex<BTreeMap<NodeId, (u64, u64)>>,
    lowest: watch::Sender<u64>,
}

impl Default for AppliedRevisions {
    fn default() -> Self {
        Self(Arc::new(Inner { nodes: Mutex::default(), lowest: watch::channel(u64::MAX).0 }))
    }
}

impl AppliedRevisions {
    fn update(&self, change: impl FnOnce(&mut BTreeMap<NodeId, (u64, u64)>)) {
        let mut nodes = self.0.nodes.lock().expect("no thread panics while holding the lock");
        change(&mut nodes);
        let lowest = nodes.values().map(|&(_, applied)| applied).min().unwrap_or(u64::MAX);
        self.0.lowest.send_if_modified(|before| std::mem::replace(before, lowest) != lowest);
    }

    /// Adds the new session of a node. The node has not confirmed any revision yet.
    pub(super) fn add_session(&self, node: NodeId, session: u64) {
        self.update(|nodes| {
            nodes.insert(node, (session, 0));
        });
    }

    /// Removes a session that has ended, so that its node no longer delays the stop of any task.
    pub(super) fn remove_session(&self, node: NodeId, session: u64) {
        self.update(|nodes| {
            if nodes.get(&node).is_some_and(|&(current, _)| current == session) {
                nodes.remove(&node);
            }
        });
    }

    /// Records that the node has applied everything up to `revision`.
    pub(super) fn record(&self, node: NodeId, session: u64, revision: u64) {
        self.update(|nodes| {
            if let Some((current, applied)) = nodes.get_mut(&node)
                && *current == session
            {
                *applied = revision.max(*applied);
            }
        });
    }

    /// Returns the latest revision that a node has applied, or 0 if it is not connected.
    pub(super) fn of_node(&self, node: NodeId) -> u64 {
        let nodes = self.0.nodes.lock().expect("no thread panics while holding the lock");
        nodes.get(&node).map_or(0, |&(_, applied)| applied)
    }

    /// Returns a receiver for the revision of the network state that the slowest connected node has
    /// applied. The value is `u64::MAX` if no node is connected.
    pub(super) fn lowest(&self) -> watch::Receiver<u64> {
        self.0.lowest.subscribe()
    }
}

/// Returns the time until which the stop of `task` is delayed, at most, because other nodes may
/// still route connections to it. Returns `None` if the stop is not delayed. `lowest` is the
/// revision that the slowest connected node has applied.
pub(super) fn stop_delayed_until(task: &Task, lowest: u64, now: Timestamp) -> Option<Timestamp> {
    let served = task.status.state == TaskState::Running && !task.networks.is_empty();
    let waits = served && !task.desired_state.is_wanted() && lowest < task.meta.version;
    now.end_of_wait(task.meta.updated_at, STOP_DELAY_MAX).filter(|_| waits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_revision_is_that_of_the_slowest_connected_node() {
        let (a, b) = (NodeId::from_u128(1), NodeId::from_u128(2));
        let revisions = AppliedRevisions::default();
        let lowest = revisions.lowest();
        revisions.add_session(a, 1);
        revisions.add_session(b, 1);
        revisions.record(a, 1, 7);
        assert_eq!(*lowest.borrow(), 0);
        revisions.record(b, 1, 5);
        assert_eq!(*lowest.borrow(), 5);
        // Messages of an old session do not affect the new one.
        revisions.add_session(b, 2);
        revisions.record(b, 1, 9);
        revisions.remove_session(b, 1);
        assert_eq!(*lowest.borrow(), 0);
        revisions.remove_session(b, 2);
        assert_eq!(*lowest.borrow(), 7);
    }
}
