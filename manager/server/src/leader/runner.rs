//! Runs the leader's loops. A loop that keeps failing or hangs is reported as a problem.

use std::panic::AssertUnwindSafe;
use std::time::{Duration, SystemTime};

use futures::FutureExt as _;
use skep_loops::Loops;
use skep_manager_core::outcome::ControlError;
use skep_manager_core::plan::wakeup::NextWakeup;
use skep_model::{Cluster, Timestamp};
use skep_raft_store::{Store, Tables, Transaction};

use crate::writes;

/// The delay after a failed round.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The further delay after a round that has panicked, which keeps the messages from flooding the log.
const PANIC_DELAY: Duration = Duration::from_secs(5);
/// The delay between a change of the store and the next round, which then covers all changes in between.
const DEBOUNCE: Duration = Duration::from_millis(10);
/// The longest time between two rounds, because the clock may be set meanwhile.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The time at which a loop's next round starts.
pub(super) enum Next {
    Now,
    After(Duration),
    /// [`DEBOUNCE`] after the next change of the store, or at this time if that comes first.
    Change(Option<Timestamp>),
    /// Like `Change`, but without the delay. For loops on which the start of new tasks depends.
    FirstChange(Option<Timestamp>),
}

/// The loops of one term.
#[derive(Clone)]
pub(super) struct Runner {
    store: Store,
    loops: Loops,
}

pub(super) fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

/// Turns the panic of a round into its failure. The other loops then go on, and one of them reports the problem. A round
/// changes the store only with whole transactions, so it can be repeated.
async fn catch_panic(round: impl Future<Output = Result<Next, ControlError>>) -> Result<Next, ControlError> {
    if let Ok(result) = AssertUnwindSafe(round).catch_unwind().await {
        return result;
    }
    tokio::time::sleep(PANIC_DELAY).await;
    Err(ControlError::invalid("it has crashed, which is a bug in Skep"))
}

impl Runner {
    pub(super) const fn new(store: Store, loops: Loops) -> Self {
        Self { store, loops }
    }

    /// Repeats `round` until the store is closed. `name` appears in problems, after the words "the leader's work on".
    pub(super) async fn run<F: Future<Output = Result<Next, ControlError>>>(
        &self,
        name: &'static str,
        round: impl Fn() -> F,
    ) {
        let rounds = self.loops.add(name);
        let mut applied = self.store.applied();
        loop {
            applied.mark_unchanged();
            let next = rounds.round(catch_panic(round())).await.unwrap_or(Next::After(RETRY_DELAY));
            if let Next::Change(time) | Next::FirstChange(time) = next {
                let limit = time.map_or(IDLE_INTERVAL, |time| time.since(now()).min(IDLE_INTERVAL));
                if let Ok(Err(_)) = tokio::time::timeout(limit, applied.changed()).await {
                    return;
                }
            }
            match next {
                Next::Now | Next::FirstChange(_) => {}
                Next::After(delay) => tokio::time::sleep(delay).await,
                Next::Change(_) => tokio::time::sleep(DEBOUNCE).await,
            }
        }
    }

    /// Runs `plan` and writes its transaction: after each change of the store, and at the time that `plan` has asked
    /// for.
    pub(super) async fn follow(
        &self,
        name: &'static str,
        plan: impl Fn(&Tables, Timestamp) -> (Transaction, NextWakeup),
    ) {
        let round = || async {
            let wakeup = self.store.update(|tables| Ok(plan(tables, now()))).await.map_err(writes::to_control_error)?;
            Ok(Next::Change(wakeup.time()))
        };
        self.run(name, round).await;
    }

    /// Stores the names of the loops that are stuck, so that all managers and the alerts see them.
    pub(super) async fn report(&self) -> Result<Next, ControlError> {
        let failing_loops = self.loops.stuck();
        if let Some(cluster) =
            self.store.view().cluster().filter(|cluster| cluster.failing_loops.keys().ne(failing_loops.keys()))
        {
            let mut transaction = Transaction::new(now());
            transaction.update(Cluster { failing_loops, ..Cluster::clone(cluster) });
            // If the store rejects this, the next round tries again. The log already has the cause.
            drop(self.store.propose(&transaction).await);
        }
        Ok(Next::After(REPORT_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn round_that_panics_has_failed() {
        let error = catch_panic(async { panic!("a bug") }).await.err().unwrap();
        assert!(error.message.contains("crashed"), "{error}");
    }
}
