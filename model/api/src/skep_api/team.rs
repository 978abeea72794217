//! Users, join tokens, links to the dashboard, and the audit log. Not part of Docker's API.

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::units::Nanos;
use skep_model::user::UserSpec;

/// A user, without the token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct User {
    pub spec: UserSpec,
    pub created_at: Timestamp,
}

/// A new token or one-time code. The cluster cannot show it again.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Credential {
    pub token: String,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credential").finish_non_exhaustive()
    }
}

/// A request for a join token that expires.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokenRequest {
    /// Whether nodes join as managers instead of workers.
    pub manager: bool,
    pub lifetime: Nanos,
    pub single_use: bool,
}

/// A request for a one-time code that opens the dashboard as the caller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct LinkRequest {
    /// The value of the `Host` header with which the browser will present the code.
    pub host: String,
}

/// A request that has changed something, has read a credential, or was refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AuditEntry {
    pub time: Timestamp,
    /// The name of a user, or `root`, followed by the account on the host if that is known.
    pub user: String,
    /// The client's address, or the way in which it has connected.
    pub origin: String,
    /// The node that has received the request.
    pub node: String,
    /// A description such as `service update shop_web`.
    pub action: String,
    /// The HTTP status of the response.
    pub status: u16,
    /// The settings that an update has changed, such as `Replicas 1 → 4, Env`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub changes: String,
}

impl AuditEntry {
    /// Returns `done`, `refused` or `failed`.
    #[must_use]
    pub const fn result(&self) -> &'static str {
        match self.status {
            ..=399 => "done",
            401 | 403 => "refused",
            _ => "failed",
        }
    }
}

/// The latest entries of the audit logs of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AuditLog {
    /// The entries, oldest first.
    pub entries: Vec<AuditEntry>,
    /// The nodes that did not answer. Their entries are missing.
    pub missing_nodes: Vec<String>,
    /// Whether the period has more entries before these.
    pub has_earlier: bool,
}
