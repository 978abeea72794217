//! The question that a manager asks each node, and the replies.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::names::{Gap, LogKind, LogName, Millis, file_safe};
use crate::segment::Source;

/// The maximum of [`Query::context`].
pub const CONTEXT_MAX: usize = 100;

/// The lines that a search wants. The default selects all output.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    pub selection: Selection,
    pub since: Millis,
    pub until: Option<Millis>,
    pub skips_stdout: bool,
    pub skips_stderr: bool,
    /// Regular expressions that must all match.
    pub patterns: Vec<String>,
    /// Conditions for lines in JSON, such as `level=error`. All must be true.
    pub conditions: Vec<String>,
    /// The number of lines of the same writer to add before and after each match.
    pub context: usize,
    /// Limits the past lines to the last matches. Others from the same millisecond come with them.
    pub tail: Option<usize>,
    pub follow: bool,
    /// If set, the reply has no lines, but the number of matches in this many equal parts of the time.
    pub buckets: Option<usize>,
}

/// The logs and tasks that a search reads.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    pub kind: LogKind,
    pub application: Option<String>,
    /// The names of services, each with the number of one replica or for all. Empty for all services.
    pub services: Vec<(String, Option<u64>)>,
    pub task: Option<String>,
    /// Limits the lines to those of one release.
    pub periods: Option<Vec<Period>>,
}

/// A time in which a release was the current one. The tasks of two releases overlap at its ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    pub start: Millis,
    pub end: Option<Millis>,
    /// The services that got new tasks at `start`. Their older tasks are not part of the release.
    pub replaced_at_start: BTreeSet<String>,
    /// The services that got new tasks at `end`. Their older tasks are part of the release until they stop.
    pub replaced_at_end: BTreeSet<String>,
}

impl Period {
    /// Returns the time in which a task was part of the release.
    fn of_task(&self, service: &str, created: Millis) -> Option<RangeInclusive<Millis>> {
        let end = self.end.unwrap_or(Millis::MAX);
        if created >= end || created < self.start && self.replaced_at_start.contains(service) {
            return None;
        }
        // The clock of the node may be behind that of the leader.
        let start = if created < self.start { self.start } else { Millis(0) };
        Some(start..=if self.replaced_at_end.contains(service) { Millis::MAX } else { end })
    }
}

impl Selection {
    #[must_use]
    pub fn has_log(&self, log: &LogName) -> bool {
        log.kind == self.kind
            && self.application.as_ref().is_none_or(|name| file_safe(name) == log.application)
            && (self.services.is_empty() || self.services.iter().any(|(name, _)| file_safe(name) == log.service))
    }

    /// Returns the times in which the lines of a source are wanted.
    pub(crate) fn times_of(&self, log: &LogName, source: &Source) -> Vec<RangeInclusive<Millis>> {
        let has_replica = |(name, replica): &(String, Option<u64>)| {
            file_safe(name) == log.service && (replica.is_none() || *replica == source.replica)
        };
        let is_wanted = (self.services.is_empty() || self.services.iter().any(has_replica))
            && self.task.as_ref().is_none_or(|task| *task == source.task);
        match &self.periods {
            _ if !is_wanted => Vec::new(),
            None => vec![Millis(0)..=Millis::MAX],
            Some(periods) => periods.iter().filter_map(|period| period.of_task(&log.service, source.created)).collect(),
        }
    }
}

/// One line of the answer to a [`Query`], in JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    Gap(Arc<LogName>, Gap),
    Line(Line),
    /// See [`Query::buckets`].
    Counts(Vec<u64>),
    /// The end of the past lines. All lines before this time have been sent or left out.
    CaughtUp(Millis),
}

/// A line of a log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Line {
    pub author: Arc<Author>,
    pub time: Millis,
    pub is_stderr: bool,
    /// The line without its line break. Invalid UTF-8 is replaced.
    pub text: String,
    /// Whether the line is only there because it is near a match.
    pub is_context: bool,
    /// Whether lines of the same writer were left out before this one. Only set with [`Query::context`].
    pub follows_omission: bool,
}

/// The origin of a line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Author {
    pub log: Arc<LogName>,
    /// The ID of the [`Writer`](crate::Writer).
    pub writer: u64,
    pub source: Source,
}
