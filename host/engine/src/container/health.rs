//! Derives a container's health from the results of its health check. The caller supplies the time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::container::config::HealthCheck;

/// The delay between the additional checks of [`HealthCheck::probes_early`].
const EARLY_INTERVAL: Duration = Duration::from_secs(1);

/// The health of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthStatus {
    /// The container has no health check.
    #[default]
    None,
    Starting,
    Healthy,
    Unhealthy,
}

impl HealthStatus {
    /// Returns the status's name in the Engine API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// Returns the command of a check without the usual `|| exit 1` at the end of its script. It then fails in the same cases,
/// but its exit code tells a missing program from a failed check.
pub(crate) fn with_own_exit_code(command: &[String]) -> Vec<String> {
    let mut command = command.to_vec();
    if let [shell, option, script] = &mut command[..]
        && (shell.as_str(), option.as_str()) == ("/bin/sh", "-c")
        && let Some(check) = script.trim_end().strip_suffix(" || exit 1")
    {
        *script = check.to_owned();
    }
    command
}

/// Tracks the health of one container.
#[derive(Debug)]
pub(crate) struct HealthMonitor {
    check: HealthCheck,
    started: Instant,
    /// The start of the container, or the time of the last failure that has counted.
    last_counted: Instant,
    failures: u32,
    status: HealthStatus,
}

impl HealthMonitor {
    pub(crate) fn new(check: HealthCheck, status: HealthStatus, now: Instant) -> Self {
        Self { check, started: now, last_counted: now, failures: 0, status }
    }

    pub(crate) fn status(&self) -> HealthStatus {
        self.status
    }

    /// Returns the number of consecutive failures.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns the delay before the next check, which is shorter during the start period.
    pub(crate) fn next_delay(&self, now: Instant) -> Duration {
        let starting = self.status == HealthStatus::Starting && now < self.started + self.check.start_period;
        let regular = if starting { self.check.start_interval.min(self.check.interval) } else { self.check.interval };
        if self.is_probing_early() { regular.min(EARLY_INTERVAL) } else { regular }
    }

    fn is_probing_early(&self) -> bool {
        self.check.probes_early && self.status == HealthStatus::Starting
    }

    /// Updates the health status with the result of a check. During the start period, failures do
    /// not count until the first check has passed.
    pub(crate) fn handle_result(&mut self, passed: bool, now: Instant) {
        if passed {
            self.failures = 0;
            self.status = HealthStatus::Healthy;
            return;
        }
        let starting = self.status == HealthStatus::Starting && now < self.started + self.check.start_period;
        let is_additional = self.is_probing_early() && now < self.last_counted + self.check.interval;
        if starting || is_additional {
            return;
        }
        self.last_counted = now;
        self.failures += 1;
        if self.failures >= self.check.retries {
            self.status = HealthStatus::Unhealthy;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health_check(start_period: u64) -> HealthCheck {
        let seconds = Duration::from_secs;
        HealthCheck {
            command: vec![],
            interval: seconds(30),
            timeout: seconds(30),
            retries: 3,
            start_period: seconds(start_period),
            start_interval: seconds(5),
            probes_early: false,
        }
    }

    #[track_caller]
    fn check(start_period: u64, results: &[(u64, bool)], want: HealthStatus) {
        let (seconds, check) = (Duration::from_secs, health_check(start_period));
        let now = Instant::now();
        let mut monitor = HealthMonitor::new(check, HealthStatus::Starting, now);
        for &(at, passed) in results {
            monitor.handle_result(passed, now + seconds(at));
        }
        assert_eq!(monitor.status(), want);
    }

    #[test]
    fn container_is_unhealthy_after_three_failures_and_healthy_after_one_success() {
        check(0, &[(1, false), (2, false)], HealthStatus::Starting);
        check(0, &[(1, false), (2, false), (3, false)], HealthStatus::Unhealthy);
        check(0, &[(1, false), (2, false), (3, true), (4, false)], HealthStatus::Healthy);
        check(0, &[(1, false), (2, false), (3, false), (4, true)], HealthStatus::Healthy);
    }

    #[test]
    fn early_probes_find_a_healthy_container_within_a_second_and_never_hasten_a_failure() {
        // The start period, the time from which checks pass, and when the status changes, in seconds.
        for (start_period, ready, want) in [
            (0, 0, (1, HealthStatus::Healthy)),
            (0, 47, (47, HealthStatus::Healthy)),
            (0, 1000, (90, HealthStatus::Unhealthy)),
            (60, 1000, (120, HealthStatus::Unhealthy)),
        ] {
            let (start, check) = (Instant::now(), HealthCheck { probes_early: true, ..health_check(start_period) });
            let (mut monitor, mut now) = (HealthMonitor::new(check, HealthStatus::Starting, start), start);
            while monitor.status() == HealthStatus::Starting {
                now += monitor.next_delay(now);
                monitor.handle_result((now - start).as_secs() >= ready, now);
            }
            assert_eq!(((now - start).as_secs(), monitor.status()), want);
            assert_eq!(monitor.next_delay(now), Duration::from_secs(30));
        }
    }

    #[test]
    fn failures_during_the_start_period_do_not_count() {
        check(10, &[(1, false), (2, false), (3, false), (4, false)], HealthStatus::Starting);
        check(10, &[(1, false), (11, false), (12, false)], HealthStatus::Starting);
        check(10, &[(1, true), (2, false), (3, false), (4, false)], HealthStatus::Unhealthy);
    }
}
