//! The failures that a task outlives: exits after which its node restarts the container, and failing health checks.
//!
//! The leader judges them by the same rules as tasks that have failed for good. [`Task::past_runs`] therefore presents
//! each of them as such a task.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use super::{ContainerStatus, FailureKind, Task, TaskState, TaskStatus};
use crate::Timestamp;
use crate::meta::Meta;
use crate::units::Nanos;

/// An exit of a task's program, or a period in which its health check has failed.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PastFailure {
    /// The position among all failures of the task, from 1.
    #[serde(skip)]
    pub number: u64,
    /// The time of the failure, by the node's clock.
    pub timestamp: Timestamp,
    /// Empty if the program has exited with code 0.
    #[serde(rename = "Err")]
    pub error: String,
    #[serde(skip)]
    pub kind: FailureKind,
    #[serde(skip)]
    pub exit_code: i32,
    /// See [`TaskStatus::host_shortage`].
    #[serde(skip)]
    pub host_shortage: Option<String>,
    /// The time since the start of the program, or since the previous failure of its health check.
    #[serde(skip)]
    pub duration: Nanos,
    /// Whether the task was up during that time.
    #[serde(skip)]
    pub was_up: bool,
    /// The time at which the leader has stored the failure, by its own clock.
    #[serde(skip)]
    pub stored_at: Timestamp,
    /// The log index at which the leader has stored the failure.
    #[serde(skip)]
    pub version: u64,
}

impl PastFailure {
    /// The number of failures that a task keeps. Older ones are dropped.
    pub const KEPT: usize = 5;
    /// The least time between two recorded failures. It equals the default delay before a failed task is replaced, so
    /// that a number of failures stands for about the same time, however quickly a container is restarted.
    pub const SPACING: Duration = Duration::from_secs(5);
}

impl TaskStatus {
    /// Records a failure, unless it follows the last one within [`PastFailure::SPACING`].
    pub fn add_failure(&mut self, failure: PastFailure) {
        let last = self.past_failures.last();
        if last.is_some_and(|last| failure.timestamp.end_of_wait(last.timestamp, PastFailure::SPACING).is_some()) {
            return;
        }
        let number = last.map_or(0, |last| last.number).saturating_add(1);
        self.past_failures.push(PastFailure { number, ..failure });
        drop_oldest(&mut self.past_failures);
    }

    /// Returns the present error, or else that of the last failure, for a list of tasks.
    #[must_use]
    pub fn latest_error(&self) -> &str {
        match self.past_failures.last() {
            Some(failure) if self.error.is_empty() => &failure.error,
            Some(_) | None => &self.error,
        }
    }
}

impl Task {
    /// Returns each past failure as a task that has ended with it, oldest first. These tasks have the ID of this one.
    pub fn past_runs(&self) -> impl Iterator<Item = Self> {
        self.status.past_failures.iter().map(|failure| self.ended_by(failure))
    }

    /// Returns the [past runs](Self::past_runs), followed by the task itself.
    pub fn runs(self: &Arc<Self>) -> impl Iterator<Item = Arc<Self>> {
        self.past_runs().map(Arc::new).chain([self.clone()])
    }

    /// Returns the task as it would be if `failure` had ended it.
    #[must_use]
    pub fn ended_by(&self, failure: &PastFailure) -> Self {
        let end = failure.stored_at;
        let start = end.minus(failure.duration.duration()).max(self.meta.created_at);
        let container = self.status.container_status.clone().unwrap_or_default();
        let status = TaskStatus {
            timestamp: end,
            state: if failure.error.is_empty() { TaskState::Complete } else { TaskState::Failed },
            error: failure.error.clone(),
            failure: failure.kind,
            host_shortage: failure.host_shortage.clone(),
            container_status: Some(ContainerStatus { pid: 0, exit_code: failure.exit_code, ..container }),
            ..TaskStatus::default()
        };
        Self {
            meta: Meta { version: failure.version, created_at: start, updated_at: end, ..self.meta },
            status,
            desired_state: TaskState::Shutdown,
            running_since: failure.was_up.then_some(start),
            ..self.clone()
        }
    }
}

/// Returns the `stored` failures, followed by the `reported` ones that are new. These get the leader's time and version.
pub(super) fn merge(
    stored: &[PastFailure],
    reported: Vec<PastFailure>,
    now: Timestamp,
    version: u64,
) -> Vec<PastFailure> {
    let mut failures = stored.to_vec();
    for failure in reported {
        if failures.last().is_none_or(|last| last.number < failure.number) {
            failures.push(PastFailure { stored_at: now, version, ..failure });
        }
    }
    drop_oldest(&mut failures);
    failures
}

fn drop_oldest(failures: &mut Vec<PastFailure>) {
    failures.drain(..failures.len().saturating_sub(PastFailure::KEPT));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_nanos(1).plus(Duration::from_secs(seconds))
    }

    fn crash(seconds: u64) -> PastFailure {
        PastFailure { timestamp: at(seconds), error: "exit".into(), exit_code: 3, ..PastFailure::default() }
    }

    #[test]
    fn only_the_latest_failures_are_kept_and_quick_ones_count_once() {
        let mut status = TaskStatus::default();
        for seconds in [0, 1, 3, 6, 12, 25, 51, 100] {
            status.add_failure(crash(seconds));
        }
        let kept: Vec<_> = status.past_failures.iter().map(|failure| (failure.number, failure.timestamp)).collect();
        assert_eq!(kept, [(2, at(6)), (3, at(12)), (4, at(25)), (5, at(51)), (6, at(100))]);
    }

    #[test]
    fn leader_dates_each_failure_once_whatever_the_node_claims() {
        let mut status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        status.add_failure(PastFailure { stored_at: at(999), version: 999, ..crash(0) });
        let task = fixtures::task(1, 1, 1).with_report(status.clone(), at(10), 7);
        status.add_failure(crash(60));
        let task = task.with_report(status, at(70), 9);

        let runs: Vec<_> =
            task.past_runs().map(|run| (run.status.state, run.meta.updated_at, run.meta.version)).collect();
        assert_eq!(runs, [(TaskState::Failed, at(10), 7), (TaskState::Failed, at(70), 9)]);
    }

    #[test]
    fn task_only_returns_to_starting_with_a_restart() {
        let status = |state, restarts| TaskStatus { state, restarts, ..TaskStatus::default() };
        let restarted = status(TaskState::Starting, 1);
        assert!(restarted.can_follow(&status(TaskState::Running, 0)));
        assert!(!restarted.can_follow(&status(TaskState::Running, 1)));
        assert!(!restarted.can_follow(&status(TaskState::Failed, 0)));
    }
}
