//! The receivers of alerts, and the problems that they have been told about.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::SecretBytes;
use crate::id::AlertReceiverId;
use crate::meta::Meta;
use crate::problem::{Problem, ProblemKey};
use crate::units::Nanos;

/// A webhook or a mail server that gets a message when a problem begins, and when it ends.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct AlertReceiver {
    pub id: AlertReceiverId,
    pub meta: Meta,
    pub spec: ReceiverSpec,
    /// The problems whose beginning the receiver has got, but not their end, by their keys.
    pub open: BTreeMap<ProblemKey, OpenAlert>,
    /// The reason why the last message could not be sent. `None` if it was sent.
    pub error: Option<String>,
    /// The events that the receiver has not received yet, oldest first. An event, such as a rollback, is sent
    /// once and has no end.
    pub events: Vec<Problem>,
    /// The recipients that the mail server has refused, although others got the last message. Each has the server's reason.
    #[added]
    pub refused_recipients: Vec<String>,
}

/// The settings of an [`AlertReceiver`].
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct ReceiverSpec {
    pub name: String,
    pub format: AlertFormat,
    /// The address of the webhook or of the mail server, which usually contains a credential.
    pub url: SecretBytes,
    /// The sender of e-mails.
    pub from: String,
    /// The recipients of e-mails.
    pub to: Vec<String>,
    /// How long a problem must last, or be gone, before a message is sent. For a heartbeat, the
    /// interval between two requests.
    pub delay: Nanos,
}

/// The kind of message that a receiver expects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum AlertFormat {
    #[default]
    Json,
    Slack,
    Discord,
    Ntfy,
    Email,
    /// No alerts, but a `GET` request at each interval, as long as the cluster has a leader.
    Heartbeat,
}

/// A problem as it was when its alert was sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct OpenAlert {
    pub title: String,
    /// See [`Problem::node`](crate::problem::Problem::node).
    pub node: String,
}
