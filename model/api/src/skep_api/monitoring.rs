//! Problems, metrics and alerts. Not part of Docker's API.

use serde::{Deserialize, Serialize};
use skep_model::SecretBytes;
use skep_model::alert::AlertFormat;
use skep_model::problem::Problem;
use skep_model::units::Nanos;

/// The problems of the cluster, or of one service, node or application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Explanation {
    /// The state of the subject, in one sentence without a full stop.
    pub summary: String,
    /// The causes come before their effects.
    pub problems: Vec<Problem>,
    /// Facts that are no problems, such as the reason for a service's number of replicas.
    pub notes: Vec<String>,
    /// Only present for the whole cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub totals: Option<ClusterTotals>,
    /// A sentence that says whether the cluster would survive the loss of a node. Only present on request, and not for a
    /// single node or a large cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survival: Option<String>,
}

/// The numbers of a cluster's objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterTotals {
    pub nodes: u64,
    pub ready_nodes: u64,
    pub managers: u64,
    pub services: u64,
    /// The running tasks of all services other than jobs.
    pub running_tasks: u64,
    pub desired_tasks: u64,
}

/// The kind of object that metrics describe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MetricKind {
    /// Values: busy CPUs, bytes of memory, bytes on disk, bytes received and sent per second, and
    /// restarts of tasks per second.
    #[default]
    Node,
    /// The same values, except that the third is the bytes read and written per second.
    Service,
    /// Values per second: requests, failed requests, and the sum of their latencies in seconds.
    Route,
}

/// The period of a [`Series`], which ends now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MetricRange {
    #[default]
    Hour,
    Day,
    Month,
}

/// The query parameters for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct MetricQuery {
    pub kind: MetricKind,
    /// The name of the node or the service, or `HOST[/PATH]` of the route.
    pub name: String,
    pub range: MetricRange,
}

/// The values of one object at one time. See [`MetricKind`].
pub type MetricValues = [f32; 6];

/// The history of one object: the averages of equal intervals, summed over all nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Series {
    /// The start of the first interval, in seconds since 1970.
    pub start: u64,
    /// The length of an interval, in seconds.
    pub step: u64,
    /// `null` where no node has measured the object.
    pub points: Vec<Option<MetricValues>>,
    /// The nodes that did not answer. Their share is missing.
    pub missing_nodes: Vec<String>,
}

/// A request to add a receiver of alerts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ReceiverRequest {
    /// Default: the name of the format, with a number if that is taken.
    pub name: String,
    /// Default: chosen by the URL.
    pub format: Option<AlertFormat>,
    /// An HTTP, HTTPS, SMTP or SMTPS URL, in Base64.
    #[serde(rename = "URL")]
    pub url: SecretBytes,
    /// The sender of e-mails. Default: the first recipient.
    pub from: String,
    pub to: Vec<String>,
    /// How long a problem must last, or the interval of heartbeats. Default: one minute.
    pub delay: Option<Nanos>,
}

/// A receiver of alerts, without its credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Receiver {
    pub name: String,
    pub format: AlertFormat,
    /// The host of a webhook, or the recipients of e-mails.
    pub target: String,
    pub delay: Nanos,
    /// The number of alerts that have begun and not ended.
    pub open: usize,
    /// The reason why the last message was not delivered.
    pub error: String,
}

/// The events of a period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct History {
    /// The events, oldest first.
    pub events: Vec<skep_model::history::HistoryEvent>,
    /// Sentences that say which events are missing.
    pub warnings: Vec<String>,
}

/// The number of matching log lines in equal parts of a period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Histogram {
    pub counts: Vec<u64>,
    /// Sentences that say which lines are missing.
    pub warnings: Vec<String>,
}

/// A result of the network check. Not part of Docker's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Finding {
    pub subject: String,
    /// The description of the problem, or `None` if the check succeeded.
    pub problem: Option<String>,
}
