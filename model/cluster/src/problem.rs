//! Problems of a cluster, as `skep status`, `skep why`, the dashboard and alerts show them.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

/// Something that needs the user's attention. All texts may contain text from nodes and containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Problem {
    /// A name such as `service/shop_web/tasks`. It stays the same while the problem lasts, even if
    /// the texts change.
    pub key: String,
    /// The cause, in one sentence without a full stop.
    pub cause: String,
    /// The facts from which the cause follows.
    pub evidence: Vec<String>,
    /// The next step for the user. Empty if `cause` already names it.
    pub remedy: String,
    /// The names of the services that are affected.
    pub services: Vec<String>,
    /// The name of the node that has the problem, or that has caused it. May be empty.
    pub node: String,
    /// The ID of a failed task whose log may explain the problem. May be empty.
    pub task: String,
    /// The last lines of that log. Only present on request.
    pub log: Vec<String>,
}

impl Problem {
    #[must_use]
    pub fn new(key: impl Into<String>, cause: impl Into<String>) -> Self {
        Self { key: key.into(), cause: cause.into(), ..Self::default() }
    }

    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }
}
