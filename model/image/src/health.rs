//! The health check of an image or a container.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;
use skep_units::{Nanos, is_zero};

/// The health check of a container. As in the Engine API, zero means the default.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthConfig {
    /// The command: `["CMD", …]`, `["CMD-SHELL", …]` or `["NONE"]`. Empty: the health check of the
    /// image.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    #[serde(skip_serializing_if = "Nanos::is_zero")]
    pub interval: Nanos,
    #[serde(skip_serializing_if = "Nanos::is_zero")]
    pub timeout: Nanos,
    #[serde(skip_serializing_if = "is_zero")]
    pub retries: i64,
    #[serde(skip_serializing_if = "Nanos::is_zero")]
    pub start_period: Nanos,
    #[serde(skip_serializing_if = "Nanos::is_zero")]
    pub start_interval: Nanos,
}
