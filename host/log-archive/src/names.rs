//! The names of logs, segments and gaps, which are also the names of their files.

use std::fmt;

use serde::{Deserialize, Serialize};
use skep_units::Timestamp;

/// Names are cut to this length, so that the name of a file stays below 255 bytes.
const NAME_LEN_MAX: usize = 72;

/// A time in milliseconds since 1970. Finer times would take a large part of a compressed log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Millis(pub u64);

impl Millis {
    pub const MAX: Self = Self(u64::MAX);

    #[must_use]
    pub fn timestamp(self) -> Timestamp {
        Timestamp::from_nanos(i64::try_from(self.0.saturating_mul(1_000_000)).unwrap_or(i64::MAX))
    }

    #[must_use]
    pub fn minus(self, duration: std::time::Duration) -> Self {
        Self(self.0.saturating_sub(duration.as_millis().try_into().unwrap_or(u64::MAX)))
    }
}

impl From<Timestamp> for Millis {
    fn from(time: Timestamp) -> Self {
        Self(u64::try_from(time.as_nanos() / 1_000_000).unwrap_or(0))
    }
}

/// The content of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LogKind {
    /// The standard output and error of a service's tasks.
    #[default]
    Output,
    /// The requests that the proxy has answered for a service, in JSON.
    Requests,
    /// The events of the cluster, in JSON.
    History,
    /// The output of the deployments from Git. Each run counts as a task.
    Git,
}

impl LogKind {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Output => "output",
            Self::Requests => "requests",
            Self::History => "history",
            Self::Git => "git",
        }
    }
}

/// The name of a log: `KIND@APPLICATION@SERVICE[@NODE_ID@NODE_NAME]`.
///
/// It has names instead of IDs, because people look for a log after its service was deleted or created again.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogName {
    pub kind: LogKind,
    /// May be empty, like `service`.
    pub application: String,
    pub service: String,
    /// The node that has written the log, if it has handed it over.
    pub former_node: Option<FormerNode>,
}

/// A node that has handed its logs over.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FormerNode {
    pub id: String,
    pub name: String,
}

/// Returns a name in the form that it has in the name of a file.
pub(crate) fn file_safe(name: &str) -> String {
    let safe = |char: char| if char.is_ascii_alphanumeric() || "-_.".contains(char) { char } else { '_' };
    name.chars().take(NAME_LEN_MAX).map(safe).collect()
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}@{}", self.kind.as_str(), file_safe(&self.application), file_safe(&self.service))?;
        match &self.former_node {
            Some(node) => write!(f, "@{:.25}@{:.64}", file_safe(&node.id), file_safe(&node.name)),
            None => Ok(()),
        }
    }
}

impl LogName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split('@').collect();
        let (&[kind, application, service], rest) = parts.split_first_chunk()?;
        let former_node = match *rest {
            [] => None,
            [id, name] => Some(FormerNode { id: id.to_owned(), name: name.to_owned() }),
            _ => return None,
        };
        let kinds = [LogKind::Output, LogKind::Requests, LogKind::History, LogKind::Git];
        let kind = kinds.into_iter().find(|it| it.as_str() == kind)?;
        Some(Self { kind, application: application.to_owned(), service: service.to_owned(), former_node })
    }
}

/// The identity of a segment, which stays the same when it is packed. Sorts the segments of a writer in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentId {
    /// The time of the first line.
    pub(crate) first: Millis,
    /// A random number.
    pub(crate) writer: u64,
    /// Counts the segments of the writer.
    pub(crate) number: u64,
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}-{:06}", self.first.0, self.writer, self.number)
    }
}

impl SegmentId {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (first, rest) = text.split_once('-')?;
        let (writer, number) = rest.split_once('-')?;
        let writer = u64::from_str_radix(writer, 16).ok()?;
        Some(Self { first: Millis(first.parse().ok()?), writer, number: number.parse().ok()? })
    }
}

/// A period from which lines are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// Zero if all earlier lines are missing, too.
    pub first: Millis,
    pub last: Millis,
    pub reason: GapReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapReason {
    /// The lines were older than [`Limits::retention`](crate::Limits::retention).
    Age,
    /// The archive was larger than its share of the disk.
    Space,
    /// The lines could not be written, usually because the disk was full.
    Unwritten,
    /// Too many lines were waiting for the daemon.
    Backlog,
    Damaged,
}

impl GapReason {
    const ALL: [Self; 5] = [Self::Age, Self::Space, Self::Unwritten, Self::Backlog, Self::Damaged];

    const fn as_str(self) -> &'static str {
        match self {
            Self::Age => "age",
            Self::Space => "space",
            Self::Unwritten => "unwritten",
            Self::Backlog => "backlog",
            Self::Damaged => "damaged",
        }
    }
}

/// A file in the directory of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileName {
    Segment { id: SegmentId, last: Millis },
    Gap(Gap),
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment { id, last } => write!(f, "{id}-{}.zst", last.0),
            Self::Gap(gap) => write!(f, "{}-{}-{}.gap", gap.first.0, gap.reason.as_str(), gap.last.0),
        }
    }
}

impl FileName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (stem, extension) = text.split_once('.')?;
        let (start, last) = stem.rsplit_once('-')?;
        let last = Millis(last.parse().ok()?);
        match extension {
            "zst" => Some(Self::Segment { id: SegmentId::parse(start)?, last }),
            "gap" => {
                let (first, reason) = start.split_once('-')?;
                let reason = GapReason::ALL.into_iter().find(|it| it.as_str() == reason)?;
                Some(Self::Gap(Gap { first: Millis(first.parse().ok()?), last, reason }))
            }
            _ => None,
        }
    }
}
