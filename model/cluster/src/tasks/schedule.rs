//! The schedules of jobs, and the history of their runs.

use croner::parser::{CronParser, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::Timestamp;
use crate::spec_error::ServiceSpecError;
use crate::units::{Nanos, is_zero};

const NANOS_PER_SECOND: i64 = 1_000_000_000;
const CRON_LEN_MAX: usize = 256;

/// The times at which a job runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Schedule {
    /// A cron expression such as `0 3 * * *`. With six fields, the first one is the second. Empty with
    /// [`Triggers::UsersOnly`].
    pub cron: String,
    /// The name of a time zone, such as `Europe/Berlin`. Empty for UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub time_zone: String,
    /// Whether a run may start before the previous one has ended. Otherwise, it waits.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub overlap: bool,
    /// The time after which a run is stopped and counts as failed, measured from the start of its first
    /// task. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Nanos>,
    #[added]
    #[serde(skip_serializing_if = "is_zero")]
    pub triggers: Triggers,
    /// Whether a run that is due before the previous one has ended is left out, instead of starting afterwards.
    #[added]
    #[serde(skip_serializing_if = "is_zero")]
    pub skips_while_busy: bool,
    /// Whether the runs that an outage has missed are left out, instead of being replaced by one run.
    #[added]
    #[serde(skip_serializing_if = "is_zero")]
    pub skips_missed: bool,
}

/// The events that start a run of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Triggers {
    /// The times of the cron expression, and the commands of users.
    #[default]
    TimesAndUsers,
    TimesOnly,
    UsersOnly,
}

impl Schedule {
    /// Returns whether the schedule has a rule that only the section `jobs` of a Compose file can set.
    #[must_use]
    pub fn has_compose_rules(&self) -> bool {
        self.triggers != Triggers::TimesAndUsers || self.skips_while_busy || self.skips_missed
    }

    /// Returns the first scheduled time that is later than `time`.
    pub fn next_after(&self, time: Timestamp) -> Result<Timestamp, ServiceSpecError> {
        let invalid = |reason: &dyn std::fmt::Display| {
            ServiceSpecError::Invalid(format!(
                "invalid schedule {:?}: {reason}; use a cron expression such as \"0 3 * * *\"",
                self.cron
            ))
        };
        if self.cron.len() > CRON_LEN_MAX || !self.cron.is_ascii() {
            return Err(invalid(&format_args!("at most {CRON_LEN_MAX} ASCII characters are allowed")));
        }
        // Without years, a schedule that matches once goes on forever.
        let parser = CronParser::builder().year(Year::Disallowed).build();
        let cron = parser.parse(&self.cron).map_err(|error| invalid(&error))?;
        let start = jiff::Timestamp::from_second(time.as_nanos().div_euclid(NANOS_PER_SECOND));
        let start = start.map_err(|error| invalid(&error))?.to_zoned_datetime(self.zone()?);
        let next = cron.find_next_occurrence(&start, false).map_err(|_| invalid(&"no date matches it"))?;
        Ok(Timestamp::from_nanos(next.timestamp().as_second().saturating_mul(NANOS_PER_SECOND)))
    }

    /// Looks up the time zone in the database that is part of the binary. A host may have none, and
    /// all managers must agree.
    fn zone(&self) -> Result<TimeZone, ServiceSpecError> {
        if self.time_zone.is_empty() {
            return Ok(TimeZone::UTC);
        }
        TimeZoneDatabase::bundled().get(&self.time_zone).map_err(|_| {
            let name = &self.time_zone;
            ServiceSpecError::Invalid(format!("unknown time zone {name:?}: use a name such as Europe/Berlin"))
        })
    }
}

/// The progress of a scheduled job. Empty for other services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct ScheduleStatus {
    /// The time up to which the schedule has been carried out.
    pub done_until: Timestamp,
    /// The first scheduled time after `done_until`. `None` while the job is stopped, and until the
    /// orchestrator has seen a new schedule.
    pub next_run: Option<Timestamp>,
    /// The latest runs, oldest first.
    pub runs: Vec<JobRun>,
}

impl ScheduleStatus {
    /// Maximum number of runs that overlap. Further runs wait.
    pub const ACTIVE_RUNS_MAX: usize = 10;

    /// Returns whether the runs that are still active allow another one to start.
    #[must_use]
    pub fn has_room(&self, schedule: &Schedule) -> bool {
        let active = self.runs.iter().filter(|run| run.state == RunState::Active).count();
        active < if schedule.overlap { Self::ACTIVE_RUNS_MAX } else { 1 }
    }
}

/// One run of a scheduled job.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct JobRun {
    /// The number of the run, which its tasks have as their job iteration.
    pub number: u64,
    /// The scheduled time, or `None` if a user has started the run.
    pub due: Option<Timestamp>,
    pub started_at: Timestamp,
    pub ended_at: Option<Timestamp>,
    pub state: RunState,
    /// Whether the run has failed because it reached [`Schedule::timeout`].
    pub timed_out: bool,
    /// Whether the run was given up because its node was lost.
    #[added]
    pub is_lost: bool,
}

/// The state of a [`JobRun`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    #[default]
    Active,
    Succeeded,
    Failed,
    /// The job was stopped before the run had ended.
    Stopped,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_time_follows_the_time_zone_and_its_changes() {
        for (cron, time_zone, after, want) in [
            ("0 3 * * *", "", "2026-01-01T02:59:59.9Z", "2026-01-01T03:00:00"),
            ("0 3 * * *", "", "2026-01-01T03:00:00Z", "2026-01-02T03:00:00"),
            ("@hourly", "", "2026-01-01T03:00:00Z", "2026-01-01T04:00:00"),
            ("*/5 * * * * *", "", "2026-01-01T03:00:01Z", "2026-01-01T03:00:05"),
            ("0 3 * * *", "Europe/Berlin", "2026-07-01T00:00:00Z", "2026-07-01T01:00:00"),
            // In Berlin, 02:30 does not exist on 29 March, and exists twice on 25 October.
            ("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00:00Z", "2026-03-29T01:00:00"),
            ("30 2 * * *", "Europe/Berlin", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00"),
            ("0 3 * *", "", "0", "invalid schedule"),
            ("0 0 30 2 *", "", "0", "invalid schedule"),
            ("0 3 * * *", "Mars/Olympus", "0", "unknown time zone"),
        ] {
            let schedule = Schedule { cron: cron.into(), time_zone: time_zone.into(), ..Schedule::default() };
            let next = schedule.next_after(Timestamp::parse(after).unwrap());
            let got = next.map_or_else(|error| error.to_string(), |time| time.to_string());
            assert!(got.contains(want), "{cron} in {time_zone} after {after}: {got}");
        }
    }
}
