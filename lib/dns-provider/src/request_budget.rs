//! Keeps the requests to a provider within its rate limit. Cloudflare blocks a whole account that exceeds it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The pause after status 429, unless the response names one. Longer ones are shortened to [`PAUSE_MAX`].
const PAUSE_DEFAULT: Duration = Duration::from_secs(30);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The number of requests that may be sent in any period of some length.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    pub(crate) requests: usize,
    pub(crate) period: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct RequestBudget {
    /// The times of the requests in the last period, oldest first.
    sent: VecDeque<Instant>,
    paused_until: Option<Instant>,
}

impl RequestBudget {
    /// Counts a request. Returns false if it must not be sent.
    pub(crate) fn try_spend(&mut self, rate: Rate, now: Instant) -> bool {
        while self.sent.pop_front_if(|time| now - *time >= rate.period).is_some() {}
        if self.sent.len() >= rate.requests || self.paused_until.is_some_and(|end| now < end) {
            return false;
        }
        self.sent.push_back(now);
        true
    }

    /// Records that the provider has asked for a pause.
    pub(crate) fn pause(&mut self, length: Option<Duration>, now: Instant) {
        self.paused_until = Some(now + length.unwrap_or(PAUSE_DEFAULT).min(PAUSE_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_period_has_more_requests_than_the_rate_allows() {
        let rate = Rate { requests: 3, period: Duration::from_secs(10) };
        let start = Instant::now();
        let mut budget = RequestBudget::default();
        let mut sent = Vec::new();
        for second in 0..40 {
            let now = start + Duration::from_secs(second);
            if second == 15 {
                budget.pause(Some(Duration::from_secs(20)), now);
            }
            sent.extend(budget.try_spend(rate, now).then_some(second));
        }
        assert_eq!(sent, [0, 1, 2, 10, 11, 12, 35, 36, 37]);
    }
}
