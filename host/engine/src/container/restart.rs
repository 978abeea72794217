//! Decides whether and when an exited container is restarted. The caller supplies the time.

use std::time::Duration;

use crate::container::config::RestartPolicy;

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(60);
/// The running time after which a container counts as started successfully. Its next exit then
/// resets the restart delay and the number of failures.
const SUCCESSFUL_START: Duration = Duration::from_secs(10);

/// The restart delay and the number of failures of one container.
#[derive(Clone, Debug)]
pub struct RestartBackoff {
    delay: Duration,
    failures: u32,
}

impl Default for RestartBackoff {
    fn default() -> Self {
        Self { delay: DELAY_MIN, failures: 0 }
    }
}

impl RestartBackoff {
    /// Returns the delay before the restart of a container that ran for `ran` and exited with
    /// `code`, or `None` if it is not restarted.
    pub(crate) fn handle_exit(&mut self, policy: RestartPolicy, code: i32, ran: Duration) -> Option<Duration> {
        let delay = self.next_delay(ran);
        let restarts = match policy {
            RestartPolicy::No => false,
            RestartPolicy::Always | RestartPolicy::UnlessStopped => true,
            RestartPolicy::OnFailure { retries_max } => code != 0 && (retries_max == 0 || self.failures < retries_max),
        };
        self.failures += 1;
        restarts.then_some(delay)
    }

    /// Returns the delay before the restart of a container that ran for `ran`, and doubles the next one.
    pub fn next_delay(&mut self, ran: Duration) -> Duration {
        if ran >= SUCCESSFUL_START {
            *self = Self::default();
        }
        let delay = self.delay;
        self.delay = (self.delay * 2).min(DELAY_MAX);
        delay
    }
}

/// Returns whether a container that is not running is started when the daemon starts.
pub(crate) fn starts_with_daemon(policy: RestartPolicy, stopped_by_user: bool) -> bool {
    match policy {
        RestartPolicy::No | RestartPolicy::OnFailure { .. } => false,
        RestartPolicy::Always => true,
        RestartPolicy::UnlessStopped => !stopped_by_user,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_secs(1);

    #[test]
    fn delays_double_up_to_a_minute_and_are_reset_after_a_long_run() {
        let mut backoff = RestartBackoff::default();
        let mut next = |ran| backoff.handle_exit(RestartPolicy::Always, 0, ran).unwrap();
        let first: Vec<_> = (0..4).map(|_| next(SOON).as_millis()).collect();
        assert_eq!(first, [100, 200, 400, 800]);
        for _ in 0..10 {
            next(SOON);
        }
        assert_eq!(next(SOON), DELAY_MAX);
        assert_eq!(next(SUCCESSFUL_START), DELAY_MIN);
    }

    #[test]
    fn only_failures_count_towards_the_retry_limit() {
        let policy = RestartPolicy::OnFailure { retries_max: 2 };
        let mut backoff = RestartBackoff::default();
        assert!(backoff.handle_exit(policy, 0, SOON).is_none());
        let mut backoff = RestartBackoff::default();
        let restarts: Vec<_> = (0..3).map(|_| backoff.handle_exit(policy, 1, SOON).is_some()).collect();
        assert_eq!(restarts, [true, true, false]);
        assert!(RestartBackoff::default().handle_exit(RestartPolicy::No, 1, SOON).is_none());
    }

    #[test]
    fn stopped_container_starts_with_the_daemon_only_with_policy_always() {
        assert!(starts_with_daemon(RestartPolicy::Always, true));
        assert!(!starts_with_daemon(RestartPolicy::UnlessStopped, true));
        assert!(starts_with_daemon(RestartPolicy::UnlessStopped, false));
        assert!(!starts_with_daemon(RestartPolicy::No, false));
    }
}
