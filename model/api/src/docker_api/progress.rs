//! Messages about the progress of long operations, such as pulls and builds. Each line of a
//! response contains one message.

use serde::{Deserialize, Serialize};

use crate::is_default;

/// A message about the progress of an operation. Only some of the fields are set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    /// Output of a build.
    #[serde(skip_serializing_if = "is_default")]
    pub stream: String,
    #[serde(skip_serializing_if = "is_default")]
    pub status: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress_detail: Option<ProgressDetail>,
    /// The layer, tag or node that the status is about.
    #[serde(skip_serializing_if = "is_default")]
    pub id: String,
    /// The reason why the operation failed.
    #[serde(skip_serializing_if = "is_default")]
    pub error: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_detail: Option<ErrorDetail>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aux: Option<Aux>,
    /// The build step that the message is about. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<StepEvent>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ProgressDetail {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ErrorDetail {
    /// The exit code of a build step, or 503 if a node that the operation needs was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<i32>,
    pub message: String,
    /// Not part of Docker's API.
    #[serde(rename = "missingSource", skip_serializing_if = "Option::is_none")]
    pub missing_source: Option<MissingSource>,
}

/// Files that a build needs, but that its parameter `sources` lacks. The client repeats the build with them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MissingSource {
    /// The name of an additional context, or empty for the main one.
    pub context: String,
    pub pattern: String,
}

impl std::fmt::Display for MissingSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the builder has not received {:?}", self.pattern)
    }
}

impl std::error::Error for MissingSource {}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(untagged, expecting = "expected an image ID or the result of a push")]
pub enum Aux {
    /// The tag and digest of an image that was pushed.
    #[serde(rename_all = "PascalCase")]
    Pushed { tag: String, digest: String, size: u64 },
    /// The ID of an image that was built.
    Image {
        #[serde(rename = "ID")]
        id: String,
    },
    /// A progress message from BuildKit, encoded with Protocol Buffers and Base64.
    Trace(String),
    /// A result in an unknown format, for example from a daemon other than Skep.
    Other(serde_json::Value),
}

impl Progress {
    /// Returns a message with output of a build.
    #[must_use]
    pub fn output(text: impl Into<String>) -> Self {
        Self { stream: text.into(), ..Self::default() }
    }

    #[must_use]
    pub fn status(text: impl Into<String>) -> Self {
        Self { status: text.into(), ..Self::default() }
    }

    #[must_use]
    pub fn failure(message: impl Into<String>) -> Self {
        let message = message.into();
        let error_detail = Some(ErrorDetail { message: message.clone(), ..ErrorDetail::default() });
        Self { error: message, error_detail, ..Self::default() }
    }
}

/// An event of a build step, in the response of `POST /skep/v1/build`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StepEvent {
    /// The number of the step, starting at 1.
    pub number: usize,
    pub state: StepState,
}

/// The state of a build step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    /// The step has begun. `total` is the number of steps in the build.
    Started {
        instruction: String,
        total: usize,
    },
    /// The result of the step was found in the cache.
    Cached,
    /// The step's command has started.
    Running,
    /// The step's command has written the text in the message's field `stream`.
    Output,
    Failed,
}
