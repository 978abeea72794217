//! The time at which a planning function must run again, even if the store does not change.

use std::time::Duration;

use skep_model::Timestamp;

/// The earliest time that was requested.
#[derive(Debug, Default)]
pub struct NextWakeup(Option<Timestamp>);

impl NextWakeup {
    pub fn time(&self) -> Option<Timestamp> {
        self.0
    }

    pub fn request(&mut self, time: Timestamp) {
        self.0 = Some(self.0.map_or(time, |earliest| earliest.min(time)));
    }

    /// Returns whether `duration` has passed since `start`. If not, requests a wakeup for its end.
    pub fn has_passed(&mut self, start: Timestamp, duration: Duration, now: Timestamp) -> bool {
        now.end_of_wait(start, duration).inspect(|&end| self.request(end)).is_none()
    }
}
