//! Repositories whose commits the cluster deploys, below `/skep/v1/git`.

use serde::{Deserialize, Serialize};
use skep_model::git::GitSpec;
use skep_model::{SecretBytes, Timestamp};

/// The request that connects an application to a repository, or changes that connection.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AddRequest {
    pub spec: GitSpec,
    /// `USER:PASSWORD` or a token, for HTTPS. Default: the one that the connection has.
    pub token: Option<SecretBytes>,
    /// The certificates in PEM format with which the server is verified. Default: as before, or the system's.
    #[serde(rename = "CA")]
    pub ca: Option<String>,
    /// Whether to replace the deploy key and the secret of the webhook.
    pub new_keys: bool,
    /// Whether to accept the SSH key that the server has now.
    pub new_host_key: bool,
}

/// The values that the Git server needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Added {
    /// The public deploy key. Empty for HTTPS.
    pub deploy_key: String,
    /// Empty if the dashboard has no domain.
    #[serde(rename = "WebhookURL")]
    pub webhook_url: String,
    pub webhook_secret: String,
}

/// A repository, and the state of its deployments.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Repository {
    pub application: String,
    pub spec: GitSpec,
    /// The reason why the main branch is not deployed.
    pub pause: Option<String>,
    /// The time of the last check. `None` before the first one.
    pub checked_at: Option<Timestamp>,
    pub check_error: Option<String>,
    /// Whether a check was requested, and has not ended.
    pub is_checking: bool,
    /// The fingerprint of the server's SSH key, as `ssh-keygen -l` prints it. May be empty.
    pub host_key: String,
    /// The main branch comes first.
    pub branches: Vec<Branch>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Branch {
    pub name: String,
    /// The application that runs it, which may be a preview.
    pub application: String,
    /// The beginning of the hash of its latest commit.
    pub commit: String,
    /// The first line of that commit's message. Empty until its deployment has ended.
    pub subject: String,
    pub state: BranchState,
    /// The error, the release, or the reason for the wait.
    pub detail: String,
    pub since: Timestamp,
    /// The ID of the last run, as `task` for `GET /skep/v1/logs?git=1`. May be empty.
    pub run: String,
    pub run_started_at: Timestamp,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum BranchState {
    #[default]
    Waiting,
    Paused,
    Deploying,
    Deployed,
    Failed,
    /// The preview has expired or was removed. The next push brings it back.
    Expired,
}

impl BranchState {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Paused => "paused",
            Self::Deploying => "deploying",
            Self::Deployed => "deployed",
            Self::Failed => "failed",
            Self::Expired => "expired",
        }
    }
}

/// The request to deploy the latest commit of a branch again.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RetryRequest {
    /// Default: the main branch.
    pub branch: Option<String>,
    /// The risks of the main branch's latest commit that the user accepts, each as `KIND:SUBJECT`. It must have failed before.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub accept: std::collections::BTreeSet<skep_model::risk::RiskId>,
    /// Whether the main branch gets the latest images and base images.
    pub refresh: bool,
}
