//! The cluster's logins for registries, below `/skep/v1/registries`.

use serde::{Deserialize, Serialize};
use skep_model::{SecretBytes, Timestamp};

/// The header with the name of the application for which a client pulls, loads or looks up an image.
pub const APPLICATION_HEADER: &str = "x-skep-application";

/// A login, without its password.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Login {
    pub registry: String,
    /// `None` for a login of the whole cluster.
    pub application: Option<String>,
    pub username: String,
    pub is_for_previews: bool,
    /// Whether a command renews the password.
    pub has_command: bool,
    pub renewed_at: Timestamp,
    /// The last failure of that command.
    pub error: Option<String>,
}

/// The request that stores a login, or removes one. A removal only needs the first two fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct LoginRequest {
    /// A host or a URL. Default: Docker Hub.
    pub registry: String,
    /// Default: the whole cluster.
    pub application: Option<String>,
    pub username: String,
    pub password: SecretBytes,
    /// A shell command that prints the password instead. The managers run it as root.
    pub command: String,
    pub is_for_previews: bool,
}
