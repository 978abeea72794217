//! The plan of a volume's backups. It belongs to the volume, and deployments can only extend it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::Timestamp;
use crate::schedule::Schedule;
use crate::volume_policy::{BackupPolicy, Retention};

/// The schedule of a volume that asks for none.
const DAILY: &str = "0 3 * * *";
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The number of times at which the intervals of a schedule are measured.
const SAMPLES: u32 = 60;
/// The distance between these times. They cover a year, all days of the week, and all hours.
const SAMPLE_DISTANCE: Duration = Duration::from_secs(((6 * 24 + 5) * 60 + 7) * 60);

/// The times at which a volume is backed up, and the backups that are kept.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct BackupPlan {
    /// `None`: the volume is not backed up.
    pub schedule: Option<Schedule>,
    pub keep: Retention,
}

/// A part of the history that a plan keeps: one backup for each `interval`, back to the age `reach`.
#[derive(Clone, Copy)]
struct Stretch {
    interval: Duration,
    reach: Duration,
}

impl Default for BackupPlan {
    fn default() -> Self {
        Self { schedule: Some(daily()), keep: Retention::DEFAULT }
    }
}

impl BackupPlan {
    /// Returns the plan that a service asks for. If it turns backups off, those of `present` stay.
    #[must_use]
    pub fn requested(policy: Option<&BackupPolicy>, present: &Self) -> Self {
        match policy {
            None => Self::default(),
            Some(policy) if policy.disabled => Self { schedule: None, keep: present.keep },
            Some(policy) => Self {
                schedule: Some(policy.schedule.clone().unwrap_or_else(daily)),
                keep: policy.keep.unwrap_or(Retention::DEFAULT),
            },
        }
    }

    /// Returns as much of `requested` as does not shorten the history that this plan keeps.
    #[must_use]
    pub fn extended_by(&self, requested: &Self) -> Self {
        let keep = self.keep.max_with(requested.keep);
        [requested.clone(), Self { schedule: requested.schedule.clone(), keep }]
            .into_iter()
            .find(|plan| plan.covers(self))
            .unwrap_or_else(|| Self { schedule: self.schedule.clone(), keep })
    }

    /// Returns whether this plan keeps a history that is at least as long and as dense as that of `other`.
    ///
    /// The schedule matters, too: the last 50 backups reach back 50 days, or 50 seconds.
    fn covers(&self, other: &Self) -> bool {
        if self.schedule == other.schedule && self.keep.max_with(other.keep) == self.keep {
            return true;
        }
        let Some(schedule) = &self.schedule else { return false };
        let (shortest, longest) = intervals(schedule);
        let own = stretches(self.keep, shortest, longest);
        // If the schedules are irregular, assume the most of the other one.
        let (_, others_longest) = intervals(&other.schedule.clone().unwrap_or_else(daily));
        let others = stretches(other.keep, others_longest, others_longest);
        others.iter().all(|needed| own.iter().any(|it| it.interval <= needed.interval && it.reach >= needed.reach))
    }
}

fn daily() -> Schedule {
    Schedule { cron: DAILY.to_owned(), ..Schedule::default() }
}

/// Returns the shortest and the longest time between two backups, apart from daylight saving time.
fn intervals(schedule: &Schedule) -> (Duration, Duration) {
    let schedule = Schedule { time_zone: String::new(), ..schedule.clone() };
    let mut shortest = Duration::MAX;
    let mut longest = Duration::ZERO;
    for start in (0..SAMPLES).map(|number| Timestamp::NEVER.plus(SAMPLE_DISTANCE * number)) {
        let Ok(first) = schedule.next_after(start) else { return (Duration::ZERO, Duration::MAX) };
        let Ok(second) = schedule.next_after(first) else { return (Duration::ZERO, Duration::MAX) };
        shortest = shortest.min(second.since(first));
        longest = longest.max(second.since(first)).max(first.since(start));
    }
    (shortest, longest)
}

fn stretches(keep: Retention, shortest: Duration, longest: Duration) -> Vec<Stretch> {
    let rules = [
        (keep.last.max(1), shortest),
        (keep.hourly, HOUR),
        (keep.daily, DAY),
        (keep.weekly, 7 * DAY),
        (keep.monthly, 30 * DAY),
        (keep.yearly, 365 * DAY),
    ];
    let used = rules.into_iter().filter(|&(count, _)| count > 0);
    used.map(|(count, period)| Stretch { interval: period.max(longest), reach: period.saturating_mul(count - 1) })
        .collect()
}

impl Retention {
    /// Returns the higher of each count.
    fn max_with(self, other: Self) -> Self {
        Self {
            last: self.last.max(other.last),
            hourly: self.hourly.max(other.hourly),
            daily: self.daily.max(other.daily),
            weekly: self.weekly.max(other.weekly),
            monthly: self.monthly.max(other.monthly),
            yearly: self.yearly.max(other.yearly),
        }
    }
}

impl fmt::Display for BackupPlan {
    /// Formats the plan with the keys of `x-backup`: `schedule "0 3 * * *", keep last 3, daily 14`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(Schedule { cron, time_zone, .. }) = &self.schedule else { return f.write_str("no backups") };
        let Retention { last, hourly, daily, weekly, monthly, yearly } = self.keep;
        let names = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];
        let counts = names.into_iter().zip([last, hourly, daily, weekly, monthly, yearly]).filter(|it| it.1 > 0);
        let counts: Vec<String> = counts.map(|(name, count)| format!("{name} {count}")).collect();
        let space = if time_zone.is_empty() { "" } else { " " };
        write!(f, "schedule {cron:?}{space}{time_zone}, keep {}", counts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOURLY: &str = "0 * * * *";
    const NONE: Retention = Retention { last: 0, hourly: 0, daily: 0, weekly: 0, monthly: 0, yearly: 0 };
    const DEFAULT: Retention = Retention::DEFAULT;

    fn plan(cron: &str, keep: Retention) -> BackupPlan {
        BackupPlan { schedule: (!cron.is_empty()).then(|| Schedule { cron: cron.into(), ..daily() }), keep }
    }

    #[test]
    fn request_only_counts_as_far_as_it_does_not_shorten_the_history() {
        let last = |last| Retention { last, ..NONE };
        let daily = |daily| Retention { daily, ..NONE };
        // The present plan, the request, and the result.
        let cases = [
            ((DAILY, DEFAULT), (HOURLY, DEFAULT), (HOURLY, DEFAULT)),
            ((DAILY, DEFAULT), ("30 4 * * *", DEFAULT), ("30 4 * * *", DEFAULT)),
            ((DAILY, DEFAULT), (HOURLY, daily(30)), (HOURLY, Retention { daily: 30, ..DEFAULT })),
            ((DAILY, last(5)), (DAILY, daily(30)), (DAILY, daily(30))),
            ((DAILY, last(1)), ("*/4 * * * * *", last(100)), ("*/4 * * * * *", last(100))),
            (("", DEFAULT), (DAILY, DEFAULT), (DAILY, DEFAULT)),
            ((DAILY, last(50)), (DAILY, last(1)), (DAILY, last(50))),
            ((DAILY, last(50)), ("* * * * * *", last(50)), (DAILY, last(50))),
            ((DAILY, last(50)), ("* 3 * * *", last(50)), (DAILY, last(50))),
            ((HOURLY, DEFAULT), (DAILY, DEFAULT), (HOURLY, DEFAULT)),
            ((HOURLY, DEFAULT), ("* * * 1-11 *", DEFAULT), (HOURLY, DEFAULT)),
            ((HOURLY, DEFAULT), ("* * * * 1-6", DEFAULT), (HOURLY, DEFAULT)),
            ((DAILY, DEFAULT), ("", DEFAULT), (DAILY, DEFAULT)),
            (("", DEFAULT), (DAILY, last(1)), (DAILY, DEFAULT)),
        ];
        for (present, requested, result) in cases {
            let [present, requested, result] = [present, requested, result].map(|(cron, keep)| plan(cron, keep));
            assert_eq!(present.extended_by(&requested), result, "{present}; {requested}");
            assert_eq!(result.extended_by(&requested), result, "the plan keeps changing: {present}; {requested}");
        }
    }
}
