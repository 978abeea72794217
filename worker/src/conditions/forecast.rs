//! Predicts when a file system will be full. This module performs no I/O.

use std::collections::VecDeque;
use std::time::Duration;

/// The length of a step, and the time left below which its trend is worth a warning, both in minutes.
const TRENDS: [(usize, u64); 4] = [(1, 20), (10, 4 * 60), (2 * 60, 3 * 24 * 60), (24 * 60, 7 * 24 * 60)];
/// A trend must hold for this many steps in a row, so one large image or restore is none.
const STEPS: usize = 3;

/// The free amount in each minute of the last three days, the latest first.
#[derive(Default)]
pub(super) struct Forecast(VecDeque<u64>);

impl Forecast {
    /// Adds the sample of the next minute.
    pub(super) fn add(&mut self, free: u64) {
        self.0.truncate(STEPS * 24 * 60);
        self.0.push_front(free);
    }

    /// Returns the time until nothing is free, if that is soon.
    pub(super) fn time_left(&self) -> Option<Duration> {
        let predict = |(step, horizon): (usize, u64)| {
            self.0.get(STEPS * step)?;
            let losses = (0..STEPS).map(|number| self.0[(number + 1) * step].saturating_sub(self.0[number * step]));
            let minutes = self.0[0].saturating_mul(step as u64).checked_div(losses.min()?)?;
            (minutes <= horizon).then_some(minutes)
        };
        TRENDS.into_iter().filter_map(predict).min().map(|minutes| Duration::from_secs(minutes * 60))
    }
}

/// Returns a text such as "in about 2 days". It is coarse, because each change is an entry in Raft's log.
pub(super) fn describe(time_left: Duration) -> String {
    match time_left.as_secs() / 60 {
        ..30 => "within minutes".to_owned(),
        30..90 => "in about an hour".to_owned(),
        minutes @ 90..2160 => format!("in about {} hours", (minutes + 30) / 60),
        minutes => format!("in about {} days", (minutes + 720) / 1440),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_growth_is_predicted_and_single_jumps_are_not() {
        let after = |minutes: u64, free: fn(u64) -> u64| {
            let mut forecast = Forecast::default();
            (0..=minutes).for_each(|minute| forecast.add(free(minute)));
            forecast.time_left().map(describe).unwrap_or_default()
        };
        assert_eq!(after(400, |minute| 3300 - minute), "in about 2 days");
        assert_eq!(after(5000, |minute| 800 - minute / 1440 * 100), "in about 5 days");
        assert_eq!(after(3, |minute| 100 - minute * 10), "within minutes");
        assert_eq!(after(5000, |minute| 100_000 - minute), "");
        assert_eq!(after(5000, |minute| if minute < 4999 { 1000 } else { 200 }), "");
    }
}
