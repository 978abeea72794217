//! Lets a node restart a crashed task while no leader can replace it (ADR 100).

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_engine::{ContainerExit, ExitCause};
use skep_model::Task;
use skep_model::task::RestartCondition;
use skep_model::units::Nanos;
use tokio::sync::{Notify, watch};

/// The leader uses the same restart delays.
const DELAY: Duration = Duration::from_secs(5);
const DELAY_MAX: Duration = Duration::from_secs(120);
/// A run of this length resets the delay.
const SUCCESSFUL_RUN: Duration = Duration::from_secs(60);

/// The agent's knowledge of whether a leader listens.
#[derive(Clone, Default)]
pub(crate) struct LeaderContact {
    /// Whether the agent has a session. Each message of the leader counts as a change.
    has_session: watch::Sender<bool>,
    ping_request: Arc<Notify>,
}

impl LeaderContact {
    /// Records a message of the leader, or the end of the session.
    pub(crate) fn set(&self, has_session: bool) {
        self.has_session.send_replace(has_session);
    }

    /// Waits until a task's runner asks the agent to ping the leader.
    pub(crate) async fn ping_requested(&self) {
        self.ping_request.notified().await;
    }

    /// Returns whether the leader answers now. A session can outlast its leader by some seconds.
    pub(crate) async fn answers(&self) -> bool {
        let mut has_session = self.has_session.subscribe();
        if !*has_session.borrow_and_update() {
            return false;
        }
        self.ping_request.notify_one();
        has_session.changed().await.is_ok() && *has_session.borrow()
    }

    /// Waits for `delay`, or until there is a leader. Returns whether there is still none.
    pub(crate) async fn stays_away_for(&self, delay: Duration) -> bool {
        let mut has_session = self.has_session.subscribe();
        tokio::time::timeout(delay, has_session.wait_for(|&has_session| has_session)).await.is_err()
    }
}

/// Returns whether only a leader may start a task again, because it may have started a replacement on another node.
pub(crate) fn must_not_run_twice(task: &Task) -> bool {
    task.job_iteration.is_some() || task.is_one_off || task.spec.exclusive || !task.volumes.is_empty()
}

/// The restarts of one task by its node. This type performs no I/O.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    count: u64,
    /// The number of restarts since the last successful run.
    in_a_row: u32,
    last_at: Option<Instant>,
}

impl Restarts {
    /// Returns the delay before the restart of a task, or `None` if its policy forbids one, or only a leader may decide.
    pub(crate) fn delay(&self, task: &Task, exit: &ContainerExit, now: Instant) -> Option<Duration> {
        let policy = task.spec.restart_policy.clone().unwrap_or_default();
        let is_wanted = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => exit.code != 0,
            RestartCondition::Any => true,
        };
        let has_attempts = policy.max_attempts.is_none_or(|limit| limit == 0 || self.count < limit);
        if !is_wanted || !has_attempts || must_not_run_twice(task) || exit.cause != ExitCause::Process {
            return None;
        }

        let base = policy.delay.map_or(DELAY, Nanos::duration);
        let doublings = self.failures_in_a_row(now).saturating_sub(1).min(8);
        Some(base.saturating_mul(1 << doublings).min(DELAY_MAX.max(base)))
    }

    /// Records a restart at `now`, after an exit at `exited_at`.
    pub(crate) fn record(&mut self, exited_at: Instant, now: Instant) {
        *self = Self { count: self.count + 1, in_a_row: self.failures_in_a_row(exited_at) + 1, last_at: Some(now) };
    }

    fn failures_in_a_row(&self, exited_at: Instant) -> u32 {
        if self.last_at.is_some_and(|start| exited_at - start < SUCCESSFUL_RUN) { self.in_a_row } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::Timestamp;
    use skep_model::task::RestartPolicy;

    use super::*;

    /// Returns the delays in seconds, for a task that exits with `code` after runs of these lengths.
    fn delays(change: fn(&mut Task), code: i32, runs: &[u64]) -> Vec<u64> {
        let mut task = skep_model::fixtures::task(1, 1, 1);
        change(&mut task);
        let exit = ContainerExit {
            code,
            started_at: Timestamp::NEVER,
            finished_at: Timestamp::NEVER,
            oom_killed: false,
            host_shortage: None,
            error: String::new(),
            cause: ExitCause::Process,
        };

        let mut restarts = Restarts::default();
        let mut now = Instant::now();
        let restart = |&run: &u64| {
            let exited_at = now + Duration::from_secs(run);
            let delay = restarts.delay(&task, &exit, exited_at)?;
            now = exited_at + delay;
            restarts.record(exited_at, now);
            Some(delay.as_secs())
        };
        runs.iter().map_while(restart).collect()
    }

    #[test]
    fn restarts_follow_the_policy_and_slow_down() {
        assert_eq!(delays(|_| {}, 1, &[1, 1, 1, 1, 60, 1]), [5, 5, 10, 20, 5, 5]);
        let limited = |task: &mut Task| {
            let policy =
                RestartPolicy { condition: RestartCondition::OnFailure, max_attempts: Some(2), ..Default::default() };
            Arc::make_mut(&mut task.spec).restart_policy = Some(policy);
        };
        assert_eq!(delays(limited, 1, &[1, 1, 1]), [5, 5]);
        assert_eq!(delays(limited, 0, &[1]), [0; 0]);
    }

    #[test]
    fn task_that_must_not_run_twice_waits_for_a_leader() {
        assert_eq!(delays(|task| task.job_iteration = Some(1), 1, &[1]), [0; 0]);
        assert_eq!(delays(|task| Arc::make_mut(&mut task.spec).exclusive = true, 1, &[1]), [0; 0]);
    }
}
