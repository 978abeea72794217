//! Lets the managers compare their state regularly, and soon after one has joined or returned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager_core::nodes::agreement::{self, Comparison};
use skep_manager_core::outcome::ControlError;
use skep_model::node::RaftMember;
use skep_raft_store::Store;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::runner::{Next, now};
use crate::writes;

/// The interval between two comparisons of the same managers.
const INTERVAL: Duration = Duration::from_secs(300);
/// The same, if a reachable manager has given no answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which the leader looks for managers that have joined or returned. Simulations compare that often.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a comparison, as a multiple of the time for the leader's own hash. A manager that keeps returning
/// therefore costs the others at most 5 % of a core.
const PAUSE_FACTOR: u32 = 20;

/// The comparisons of one term.
pub(super) struct Comparisons {
    store: Store,
    interval: Duration,
    last: Mutex<LastComparison>,
}

struct LastComparison {
    repeat_at: Instant,
    /// The managers that were asked then, and that have been reachable ever since.
    asked: BTreeSet<u64>,
}

impl Comparisons {
    pub(super) fn new(store: Store, is_simulation: bool) -> Self {
        let interval = if is_simulation { POLL_INTERVAL } else { INTERVAL };
        Self { store, interval, last: Mutex::new(LastComparison { repeat_at: Instant::now(), asked: BTreeSet::new() }) }
    }

    /// Compares the managers if that is due, and stores any news.
    pub(super) async fn compare_if_due(&self) -> Result<Next, ControlError> {
        // After an election, this also gives the other managers time to answer the new leader.
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut last = self.last.lock().await;
        let reachable = self.store.reachable(POLL_INTERVAL);
        last.asked.retain(|manager| reachable.contains(manager));
        let is_due = last.asked != reachable || last.repeat_at <= Instant::now();
        if !is_due || !agreement::should_compare(&self.store.view(), &self.store.voters()) {
            return Ok(Next::Now);
        }

        let (comparison, own_time) = self.collect_reports(&reachable).await;
        let written = self.store.update(|tables| Ok((agreement::plan(tables, &comparison, now()), ())));
        written.await.map_err(writes::to_control_error)?;
        let answers = comparison.reports.len();
        let in_doubt = self.store.view().cluster().map_or(0, |cluster| cluster.state_differences.len());
        tracing::info!(answers, in_doubt, index = comparison.index, ?own_time, "compared the state of the managers");

        let interval = if answers == reachable.len() { self.interval } else { self.interval.min(RETRY_INTERVAL) };
        *last = LastComparison { repeat_at: Instant::now() + interval, asked: reachable };
        Ok(Next::After((own_time * PAUSE_FACTOR).min(self.interval)))
    }

    /// Asks `managers` for their state at the leader's current index. Also returns how long the leader's own answer took.
    async fn collect_reports(&self, managers: &BTreeSet<u64>) -> (Comparison, Duration) {
        let index = self.store.view().index;
        let voters = self.store.voters();
        let start = Instant::now();
        let members = self.store.members().into_iter().filter(|(id, _)| managers.contains(id) && voters.contains(id));
        let requests = members.map(|(raft_id, addr)| async move {
            let answer = self.store.request_state_report(RaftMember { raft_id, addr }, index).await;
            (raft_id, answer, start.elapsed())
        });

        let mut reports = BTreeMap::new();
        let mut own_time = Duration::ZERO;
        for (raft_id, answer, time) in futures::future::join_all(requests).await {
            if raft_id == self.store.raft_id() {
                own_time = time;
            }
            match answer {
                Ok(report) => _ = reports.insert(raft_id, report),
                Err(error) => tracing::info!(raft_id, index, %error, "a manager is left out of a comparison"),
            }
        }
        (Comparison { index, voters, reports }, own_time)
    }
}
