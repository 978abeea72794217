//! Decides whether a node may restart the container of a task by itself.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_engine::{ContainerExit, ExitCause, RestartBackoff};
use skep_model::Task;
use skep_model::task::RestartCondition;
use skep_model::units::Nanos;
use tokio::sync::{Notify, watch};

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
#[derive(Debug)]
pub(crate) struct Restarts {
    backoff: RestartBackoff,
    /// The restarts before the daemon has started. Their times are unknown.
    earlier: u64,
    /// The times of the restarts that count towards the policy's `max_attempts`, oldest first.
    attempts: VecDeque<Instant>,
}

impl Restarts {
    pub(crate) fn new(task: &Task) -> Self {
        Self { backoff: RestartBackoff::default(), earlier: task.status.restarts, attempts: VecDeque::new() }
    }

    /// Returns the delay before the restart of a task, or `None` if its policy forbids one, or only a leader may decide.
    pub(crate) fn handle_exit(&mut self, task: &Task, exit: &ContainerExit, now: Instant) -> Option<Duration> {
        let policy = task.spec.restart_policy.clone().unwrap_or_default();
        let is_wanted = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => exit.code != 0,
            RestartCondition::Any => true,
        };
        if !is_wanted || must_not_run_twice(task) || exit.cause != ExitCause::Process {
            return None;
        }

        // Zero means no limit, for both the attempts and the window.
        if let Some(limit) = policy.max_attempts.filter(|&limit| limit > 0) {
            if let Some(window) = policy.window.filter(|window| !window.is_zero()) {
                self.earlier = 0;
                self.attempts.retain(|&at| now - at < window.duration());
            }
            if self.earlier + self.attempts.len() as u64 >= limit {
                return None;
            }
            self.attempts.push_back(now);
        }
        let backoff = self.backoff.next_delay(exit.finished_at.since(exit.started_at));
        Some(policy.delay.map_or(backoff, Nanos::duration))
    }
}

#[cfg(test)]
mod tests {
    use skep_model::Timestamp;
    use skep_model::task::RestartPolicy;

    use super::*;

    /// Returns the delays in milliseconds, for a task that exits with `code` after runs of so many seconds.
    fn delays(change: impl FnOnce(&mut Task), code: i32, runs: &[u64]) -> Vec<u128> {
        let mut task = skep_model::fixtures::task(1, 1, 1);
        change(&mut task);
        let mut restarts = Restarts::new(&task);
        let mut now = Instant::now();
        let restart = |&run: &u64| {
            let run = Duration::from_secs(run);
            let started_at = Timestamp::from_nanos(1);
            let exit = ContainerExit {
                code,
                started_at,
                finished_at: started_at.plus(run),
                oom_killed: false,
                host_shortage: None,
                error: String::new(),
                cause: ExitCause::Process,
            };
            let delay = restarts.handle_exit(&task, &exit, now + run)?;
            now += run + delay;
            Some(delay.as_millis())
        };
        runs.iter().map_while(restart).collect()
    }

    fn with(policy: RestartPolicy) -> impl FnOnce(&mut Task) {
        |task| Arc::make_mut(&mut task.spec).restart_policy = Some(policy)
    }

    #[test]
    fn restarts_have_the_back_off_of_docker_unless_the_policy_sets_a_delay() {
        assert_eq!(delays(|_| {}, 1, &[1, 1, 1, 10, 1]), [100, 200, 400, 100, 200]);
        let fixed = RestartPolicy { delay: Some(Nanos::from_secs(3)), ..RestartPolicy::default() };
        assert_eq!(delays(with(fixed), 1, &[1, 1, 1]), [3000, 3000, 3000]);
    }

    #[test]
    fn restarts_end_with_the_attempts_of_the_policy() {
        let twice =
            RestartPolicy { condition: RestartCondition::OnFailure, max_attempts: Some(2), ..Default::default() };
        assert_eq!(delays(with(twice.clone()), 1, &[20, 20, 20]), [100, 100]);
        assert_eq!(delays(with(twice.clone()), 0, &[1]), [0; 0]);

        let per_minute = RestartPolicy { window: Some(Nanos::from_secs(60)), ..twice.clone() };
        assert_eq!(delays(with(per_minute), 1, &[40, 40, 40, 10, 10]).len(), 3);

        let restarted_before = |task: &mut Task| {
            with(twice)(task);
            task.status.restarts = 1;
        };
        assert_eq!(delays(restarted_before, 1, &[20, 20]), [100]);
    }

    #[test]
    fn task_that_must_not_run_twice_waits_for_a_leader() {
        assert_eq!(delays(|task| task.job_iteration = Some(1), 1, &[1]), [0; 0]);
        assert_eq!(delays(|task| Arc::make_mut(&mut task.spec).exclusive = true, 1, &[1]), [0; 0]);
    }
}
