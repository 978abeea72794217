//! Passes changes to the sessions that they concern, and tracks which nodes have applied them.
//!
//! This allows tasks to stop without losing connections. First, all nodes learn that they must not
//! send new connections to the task. The task's own node is told to stop it once they have applied
//! that change, or after [`STOP_DELAY_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_loops::Loop;
use skep_model::{NodeId, Task, TaskState, Timestamp};
use skep_raft_store::Store;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::audience::Audience;
use super::network_objects::NetworkObjectChanges;
use crate::dispatcher::announcement::Announcement;
use crate::dispatcher::audience::Pending;

/// Maximum time to delay stopping a task while other nodes still route connections to it.
const STOP_DELAY_MAX: Duration = Duration::from_secs(2);
/// Nothing waits for a node that has not confirmed any change for this long, until it confirms one.
const LAG_MAX: Duration = Duration::from_secs(5);
/// Pause after a change, for each session that it has woken. The next changes are combined in the
/// meantime, so the leader sends at most 10,000 updates per second.
const PAUSE_PER_SESSION: Duration = Duration::from_micros(100);

/// The state of one session.
struct Inbox {
    session: u64,
    pending: Pending,
    wakeup: Arc<Notify>,
    /// `None` if the node has applied all changes that concern it.
    lag: Option<Lag>,
}

/// The distance by which a node is behind the leader.
#[derive(Clone, Copy)]
struct Lag {
    /// The log index up to which the node has applied the network state.
    applied: u64,
    /// The log index of the last change that concerns the node.
    needed: u64,
    last_progress: Instant,
}

struct State {
    latest: Arc<Announcement>,
    inboxes: BTreeMap<NodeId, Inbox>,
    /// The nodes that lag but make progress, by the index that they have applied.
    awaited: BTreeSet<(u64, NodeId)>,
}

impl State {
    /// Replaces the lag of a node, and keeps `awaited` in step.
    fn set_lag(&mut self, node: NodeId, lag: Option<Lag>) {
        let Some(inbox) = self.inboxes.get_mut(&node) else { return };
        if let Some(old) = std::mem::replace(&mut inbox.lag, lag) {
            self.awaited.remove(&(old.applied, node));
        }
        if let Some(lag) = lag
            && lag.last_progress.elapsed() < LAG_MAX
        {
            self.awaited.insert((lag.applied, node));
        }
    }

    fn inbox(&mut self, node: NodeId, session: u64) -> Option<&mut Inbox> {
        self.inboxes.get_mut(&node).filter(|inbox| inbox.session == session)
    }
}

/// The inboxes of all sessions.
#[derive(Clone)]
pub(super) struct Inboxes {
    state: Arc<Mutex<State>>,
    /// The log index of the latest announcement.
    announced: watch::Sender<u64>,
    /// The log index up to which all nodes have applied the network state, except those that are stuck.
    lowest: watch::Sender<u64>,
}

impl Inboxes {
    pub(super) fn new(first: Announcement) -> Self {
        let [announced, lowest] = [first.tables.index; 2].map(watch::Sender::new);
        let state = State { latest: Arc::new(first), inboxes: BTreeMap::new(), awaited: BTreeSet::new() };
        Self { state: Arc::new(Mutex::new(state)), announced, lowest }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Changes the state, and then publishes the new value of `lowest`.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        let lowest = state.awaited.first().map_or(state.latest.tables.index, |&(applied, _)| applied);
        self.lowest.send_if_modified(|before| std::mem::replace(before, lowest) != lowest);
        result
    }

    pub(super) fn latest(&self) -> Arc<Announcement> {
        self.state().latest.clone()
    }

    /// Announces the changes of the store until it is closed.
    pub(super) async fn follow(&self, store: &Store, rounds: Loop) {
        let mut applied = store.applied();
        loop {
            applied.mark_unchanged();
            let (next, audience) = rounds.step(async { self.latest().next(store.view()) }).await;
            let pause = PAUSE_PER_SESSION * self.announce(next, &audience);
            if pause >= Duration::from_millis(1) {
                tokio::time::sleep(pause).await;
            }
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Wakes the sessions of `audience`, and returns their number.
    pub(super) fn announce(&self, next: Announcement, audience: &Audience) -> u32 {
        let needed = next.tables.index;
        let woken = self.update(|state| {
            let applied = std::mem::replace(&mut state.latest, Arc::new(next)).tables.index;
            let nodes = audience.nodes().unwrap_or_else(|| state.inboxes.keys().copied().collect());
            for &node in &nodes {
                let Some(inbox) = state.inboxes.get_mut(&node) else { continue };
                inbox.wakeup.notify_one();
                if audience.deliver(node, &mut inbox.pending) {
                    // A node that had no lag has applied everything before this announcement.
                    let lag = inbox.lag.unwrap_or_else(|| Lag { applied, needed, last_progress: Instant::now() });
                    state.set_lag(node, Some(Lag { needed, ..lag }));
                }
            }
            nodes.len()
        });
        self.announced.send_replace(needed);
        u32::try_from(woken).unwrap_or(u32::MAX)
    }

    /// Waits until the state at the log index `index` is announced.
    pub(super) async fn wait_until_announced(&self, index: u64) {
        self.announced.subscribe().wait_for(|&announced| announced >= index).await.expect("self has the sender");
    }

    /// Adds the new session of a node, which needs everything. Returns the signal for its changes.
    pub(super) fn add_session(&self, node: NodeId, session: u64) -> Arc<Notify> {
        let wakeup = Arc::new(Notify::new());
        let pending = Pending { assignments: true, objects: NetworkObjectChanges::everything() };
        self.update(|state| {
            state.set_lag(node, None);
            state.inboxes.insert(node, Inbox { session, pending, wakeup: wakeup.clone(), lag: None });
            state.set_lag(
                node,
                Some(Lag { applied: 0, needed: state.latest.tables.index, last_progress: Instant::now() }),
            );
        });
        wakeup
    }

    /// Removes a session that has ended, so that its node no longer delays the stop of any task.
    pub(super) fn remove_session(&self, node: NodeId, session: u64) {
        self.update(|state| {
            if state.inbox(node, session).is_some() {
                state.set_lag(node, None);
                state.inboxes.remove(&node);
            }
        });
    }

    /// Returns the latest state, and what has changed for a node since the last call.
    pub(super) fn take(&self, node: NodeId, session: u64) -> (Arc<Announcement>, Pending) {
        let mut state = self.state();
        (
            state.latest.clone(),
            state.inbox(node, session).map(|inbox| std::mem::take(&mut inbox.pending)).unwrap_or_default(),
        )
    }

    /// Records that the node has applied everything up to `revision`.
    pub(super) fn record(&self, node: NodeId, session: u64, revision: u64) {
        self.update(|state| {
            if let Some(lag) = state.inbox(node, session).and_then(|it| it.lag).filter(|lag| lag.applied < revision) {
                let rest = Lag { applied: revision, last_progress: Instant::now(), ..lag };
                state.set_lag(node, (revision < lag.needed).then_some(rest));
            }
        });
    }

    /// Stops waiting for the nodes that have made no progress for [`LAG_MAX`].
    pub(super) fn skip_slow_nodes(&self) {
        self.update(|State { inboxes, awaited, .. }| {
            let lag = |node| inboxes.get(&node).and_then(|inbox| inbox.lag);
            awaited.retain(|&(_, node)| lag(node).is_some_and(|lag| lag.last_progress.elapsed() < LAG_MAX));
        });
    }

    /// Returns the log index up to which a node has applied the network state, or 0 if it is not connected.
    pub(super) fn applied_revision(&self, node: NodeId) -> u64 {
        let state = self.state();
        state.inboxes.get(&node).map_or(0, |inbox| inbox.lag.map_or(state.latest.tables.index, |lag| lag.applied))
    }

    /// Returns a receiver for the log index up to which all awaited nodes have applied the network state.
    pub(super) fn lowest(&self) -> watch::Receiver<u64> {
        self.lowest.subscribe()
    }
}

/// Returns the time until which the stop of `task` is delayed, at most, because other nodes may
/// still route connections to it. Returns `None` if the stop is not delayed. `lowest` is the
/// revision that the slowest awaited node has applied.
pub(super) fn stop_delayed_until(task: &Task, lowest: u64, now: Timestamp) -> Option<Timestamp> {
    let served = task.status.state == TaskState::Running && !task.networks.is_empty();
    let waits = served && !task.desired_state.is_wanted() && lowest < task.meta.version;
    now.end_of_wait(task.meta.updated_at, STOP_DELAY_MAX).filter(|_| waits)
}

#[cfg(test)]
mod tests {
    use skep_raft_store::{Tables, Transaction};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_nodes_that_a_change_concerns_and_that_make_progress_are_awaited() {
        let (mut tables, [a, b]) = (Tables { index: 1, ..Tables::default() }, [1, 2].map(NodeId::from_u128));
        let inboxes = Inboxes::new(Announcement::new(Arc::new(tables.clone())));
        let lowest = inboxes.lowest();
        let mut add_task = |id: u8, node: u128| {
            let mut tx = Transaction::new(Timestamp::NEVER);
            tx.create(skep_model::fixtures::task(id, node, node));
            tables.apply_to_copy(tx).unwrap();
            let (next, audience) = inboxes.latest().next(Arc::new(tables.clone()));
            inboxes.announce(next, &audience)
        };
        inboxes.add_session(a, 1);
        inboxes.add_session(b, 1);
        inboxes.record(a, 1, 1);
        inboxes.record(b, 2, 1);
        assert_eq!(*lowest.borrow(), 0, "another session cannot confirm");
        inboxes.record(b, 1, 1);
        assert_eq!((add_task(1, 1), *lowest.borrow()), (1, 1));
        inboxes.record(a, 1, 2);
        assert_eq!(*lowest.borrow(), 2, "the other node is not in this network");

        add_task(2, 1);
        tokio::time::advance(LAG_MAX).await;
        inboxes.skip_slow_nodes();
        add_task(3, 1);
        assert_eq!((*lowest.borrow(), inboxes.applied_revision(a)), (4, 2), "the node is too slow");
        inboxes.record(a, 1, 3);
        assert_eq!(*lowest.borrow(), 3, "the node is awaited again");
        inboxes.remove_session(a, 1);
        assert_eq!(*lowest.borrow(), 4);
    }
}
