//! Decides when the sizes of copies are measured and reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_model::managed_volume::CopyId;

/// The delay before a new copy is measured. A new database has written its first files by then.
const FIRST_DELAY: Duration = Duration::from_secs(3);
const INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The interval is at least this many times as long as the last measurement took.
const INTERVAL_FACTOR: u32 = 100;
/// Each report is a write to the store, so a size must change by this much, and by a tenth.
const CHANGE_MIN_BYTES: u64 = 1_000_000;

/// The time of the next measurement of each copy.
#[derive(Default)]
pub(super) struct SizeSchedule(BTreeMap<CopyId, Instant>);

impl SizeSchedule {
    pub(super) fn set_copies(&mut self, copies: &BTreeSet<CopyId>, now: Instant) {
        self.0 = copies.iter().map(|&id| (id, self.0.get(&id).copied().unwrap_or(now + FIRST_DELAY))).collect();
    }

    /// Schedules a measurement after work has changed a copy.
    pub(super) fn handle_work(&mut self, copy: CopyId, now: Instant) {
        self.0.insert(copy, now + FIRST_DELAY);
    }

    pub(super) fn handle_measurement(&mut self, copy: CopyId, duration: Duration, now: Instant) {
        self.0.insert(copy, now + INTERVAL_MIN.max(duration * INTERVAL_FACTOR));
    }

    pub(super) fn next(&self) -> Option<(Instant, CopyId)> {
        self.0.iter().map(|(&id, &at)| (at, id)).min()
    }
}

pub(super) fn is_worth_reporting(reported: Option<u64>, measured: u64) -> bool {
    reported.is_none_or(|reported| reported.abs_diff(measured) > CHANGE_MIN_BYTES.max(reported / 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_copies_are_measured_rarely_and_small_changes_are_not_reported() {
        let (mut schedule, now, copy) = (SizeSchedule::default(), Instant::now(), CopyId::from_u128(1));
        schedule.handle_measurement(copy, Duration::from_secs(2), now);
        schedule.set_copies(&[copy].into(), now);
        assert_eq!(schedule.next(), Some((now + Duration::from_secs(200), copy)));
        assert!(is_worth_reporting(None, 0) && is_worth_reporting(Some(50_000_000), 44_000_000));
        assert!(!is_worth_reporting(Some(0), 900_000) && !is_worth_reporting(Some(50_000_000), 54_000_000));
    }
}
