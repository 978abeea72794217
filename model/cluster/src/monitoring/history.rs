//! The events that `skep history` and the dashboard list. They are not part of the store.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// Something that has happened once, or several times in a row. Its texts may come from nodes and containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryEvent {
    /// The first and the last time that it has happened.
    pub time: Timestamp,
    pub last_time: Timestamp,
    pub count: u64,
    pub kind: EventKind,
    /// The names of the objects that it concerns. Each may be empty.
    pub application: String,
    pub service: String,
    pub node: String,
    /// The ID of the last task that has crashed. May be empty.
    pub task: String,
    /// One sentence without a full stop.
    pub text: String,
    /// Present if the application has got another current release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub switch: Option<ReleaseSwitch>,
}

impl HistoryEvent {
    /// Creates an event of the whole cluster that has happened once.
    #[must_use]
    pub fn new(time: Timestamp, kind: EventKind, text: String) -> Self {
        Self { time, last_time: time, count: 1, kind, text, ..Self::default() }
    }

    /// Returns whether the event belongs in the history of every application, as the loss of a node does.
    #[must_use]
    pub const fn concerns_all(&self) -> bool {
        self.application.is_empty()
            && self.service.is_empty()
            && !matches!(self.kind, EventKind::Command | EventKind::Alert)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// A user has sent a request that changes something. Only admins see these.
    Command,
    Release,
    /// A service or a volume has changed without a release.
    #[default]
    Change,
    Scaling,
    Crash,
    /// A task has ended for a reason outside of it.
    Restart,
    Node,
    Failover,
    Backup,
    /// A release or an operation has failed, or a route has begun to.
    Failure,
    Alert,
}

impl EventKind {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::Release => "release",
            Self::Change => "change",
            Self::Scaling => "scaling",
            Self::Crash => "crash",
            Self::Restart => "restart",
            Self::Node => "node",
            Self::Failover => "failover",
            Self::Backup => "backup",
            Self::Failure => "failure",
            Self::Alert => "alert",
        }
    }
}

/// A change of an application's current release. The number zero stands for none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseSwitch {
    pub from: u64,
    pub to: u64,
    /// False if the cluster has returned to an existing release.
    pub is_new: bool,
    /// The services whose tasks are replaced or removed.
    pub replaced: BTreeSet<String>,
}
