//! Tells the leader about a failing health check. Under `skep up`, the container keeps running.

use std::time::Duration;

use skep_engine::{ContainerState, Engine, HealthCheck};
use skep_model::task::{FailureKind, PastFailure};
use skep_model::{Task, TaskState, TaskStatus};
use tokio::sync::watch;

use super::{is_unhealthy, now};
use crate::reporter::TaskStatusReporter;

/// The interval at which the results of a starting task's check are read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of failures of an unhealthy container after which the time between two reports doubles.
const REPORTS_WITHOUT_BACKOFF: u32 = 4;
/// The time up to which it grows.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(120);

/// Reports each change of the health of a task's container. Returns if it has no check, or was removed.
pub(super) async fn report_changes(engine: &Engine, reporter: &TaskStatusReporter, task: &Task) {
    let name = task.name();
    let (Ok(container), Ok(state)) = (engine.containers().inspect(&name), engine.containers().watch(&name)) else {
        return;
    };
    let Some(check) = &container.config.health else { return };
    let reports = HealthReports { engine, reporter, task };
    tokio::join!(reports.report_unusable_check(), reports.report_failures(check, state));
}

/// Returns the output of the last health check as a suffix for an error message (`: OUTPUT`), or an empty string if there
/// is no output.
pub(super) fn last_probe(engine: &Engine, task: &Task) -> String {
    let probes = engine.containers().inspect(&task.name()).map(|inspection| inspection.probes).unwrap_or_default();
    let output = probes.last().map(|probe| probe.output.trim().to_owned()).unwrap_or_default();
    if output.is_empty() { output } else { format!(": {output}") }
}

/// The sender of the reports about one task, which is either starting or running.
struct HealthReports<'a> {
    engine: &'a Engine,
    reporter: &'a TaskStatusReporter,
    task: &'a Task,
}

impl HealthReports<'_> {
    fn is_starting(&self) -> bool {
        self.task.status.state == TaskState::Starting
    }

    fn amend(&self, change: impl FnOnce(&mut TaskStatus)) {
        self.reporter.amend(self.task.id, change);
    }

    /// Reports if the check of a starting task cannot be executed.
    async fn report_unusable_check(&self) {
        while self.is_starting() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Ok(container) = self.engine.containers().inspect(&self.task.name()) else { return };
            if container.probes.last().is_some_and(|probe| probe.lacks_program) {
                let message = format!("its health check cannot be executed{:.500}", last_probe(self.engine, self.task));
                return self.amend(|status| {
                    status.has_unusable_check = true;
                    status.message = message;
                });
            }
        }
    }

    /// Reports when a container of `skep up` becomes unhealthy, stays so, and recovers.
    async fn report_failures(&self, check: &HealthCheck, mut state: watch::Receiver<ContainerState>) {
        if !self.task.follows_compose {
            return;
        }
        // Each further failure stands for the time in which a restarted container would become unhealthy again.
        let round = PastFailure::SPACING + check.start_period + check.interval.saturating_mul(check.retries);
        let mut is_reported = self.task.status.unhealthy;
        let mut healthy_since = self.task.status.timestamp;
        loop {
            if is_reported && !is_unhealthy(&state.borrow()) {
                healthy_since = now();
                self.amend(|status| {
                    status.unhealthy = false;
                    "healthy again".clone_into(&mut status.message);
                });
            }
            if state.wait_for(is_unhealthy).await.is_err() {
                return;
            }
            is_reported = true;
            self.report_failure(now().since(healthy_since), !self.is_starting());

            let mut interval = round;
            for reports in 1.. {
                if reports >= REPORTS_WITHOUT_BACKOFF {
                    interval = interval.saturating_mul(2).min(REPORT_INTERVAL_MAX.max(round));
                }
                if tokio::time::timeout(interval, state.wait_for(|state| !is_unhealthy(state))).await.is_ok() {
                    break;
                }
                self.report_failure(interval, false);
            }
        }
    }

    /// Reports that the container is unhealthy, `duration` after it became healthy or after the last report.
    fn report_failure(&self, duration: Duration, was_up: bool) {
        let probe = format!("{:.500}", last_probe(self.engine, self.task));
        let failure = PastFailure {
            timestamp: now(),
            error: format!("unhealthy container{probe}"),
            kind: FailureKind::Unhealthy,
            duration: duration.into(),
            was_up,
            ..PastFailure::default()
        };
        self.amend(|status| {
            if self.is_starting() {
                status.failure = FailureKind::Unhealthy;
                status.error = format!("it is still starting, and its health check fails{probe}");
            } else {
                status.unhealthy = true;
                status.message.clone_from(&failure.error);
            }
            // A database may be recovering its data, which is no failure.
            if !(self.is_starting() && self.task.keeps_starting) {
                status.add_failure(failure);
            }
        });
    }
}
