//! Previews, below `/skep/v1/previews`.

use serde::{Deserialize, Serialize};
use skep_model::backup_test::TestPhase;
use skep_model::preview::PreviewLimits;
pub use skep_model::preview::{NamedDataGrant, SettingsChange};
use skep_model::units::Nanos;
use skep_model::{SecretBytes, Timestamp};

/// The request that creates a preview, or extends its life.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PreviewRequest {
    /// Any text, such as the name of a branch. The response has the name that results from it.
    pub name: String,
    /// Default: the lifetime in the settings, which is also the maximum.
    pub lifetime: Option<Nanos>,
    /// Default: the password that the preview has, or else the one in the settings.
    pub password: Option<SecretBytes>,
    /// The application on whose backups a new preview starts.
    pub data_from: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Preview {
    pub name: String,
    /// The name of the original application.
    pub original: String,
    /// The name of the preview's own application.
    pub application: String,
    pub host: String,
    pub expires: Timestamp,
    pub is_removing: bool,
    pub has_password: bool,
    /// The number and the commit of its current release. 0 and empty before the first one.
    pub release: u64,
    pub commit: String,
    /// The step that the preparation of its data has reached. It takes no deployment during that time.
    pub preparation: Option<TestPhase>,
    /// The differences from the original during the preparation, as sentences.
    pub omissions: Vec<String>,
    /// The time of the backups on which it has started.
    pub backup_time: Option<Timestamp>,
    /// The reason why it has not received that data.
    pub data_error: Option<String>,
    /// The reason why the cluster has stopped it.
    pub stop_reason: Option<String>,
    /// Whether it gives up its place when a new preview needs one.
    pub has_failed: bool,
    /// Whether it has neither a release nor a volume.
    pub is_empty: bool,
    /// Whether the cluster has a deployment that follows the preparation.
    pub has_pending_deployment: bool,
}

/// The rules for the previews of an application.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Settings {
    /// Empty if the application cannot have previews.
    pub domain: String,
    pub limit: u32,
    pub lifetime: Nanos,
    pub has_password: bool,
    pub data: Option<NamedDataGrant>,
    pub limits: PreviewLimits,
}
