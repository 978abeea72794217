//! Previews: temporary copies of an application that run other files, such as those of a branch.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::backup_test::TestSpec;
use crate::encoding::{Decode, Encode};
use crate::route::AddressRange;
use crate::units::{ByteSize, Nanos};
use crate::{ApplicationId, Extensible, SecretBytes, Timestamp};

/// The defaults of [`PreviewSettings`].
pub const LIMIT_DEFAULT: u32 = 5;
pub const LIFETIME_DEFAULT: Nanos = Nanos::from_secs(7 * 24 * 3600);
/// The user name with which visitors enter the password of a preview.
pub const VISITOR: &str = "preview";
/// The directory in which the command that removes personal data finds the generated secrets of the preview.
pub const SECRETS_DIR: &str = "/run/preview-secrets";
/// The longest name of a preview's application. It leaves room for the names of networks and services.
const APPLICATION_LEN_MAX: usize = 48;

/// An admin's rules for the previews of an application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct PreviewSettings {
    /// The preview `NAME` gets the host `NAME.DOMAIN`.
    pub domain: String,
    /// The number of previews that may exist at once.
    pub limit: u32,
    /// The longest time for which a preview stays after its last deployment.
    pub lifetime: Nanos,
    /// The password of the previews that have none of their own. May be empty.
    pub password: SecretBytes,
    pub data: Option<DataGrant>,
    pub limits: PreviewLimits,
}

/// What each preview of an application may use.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PreviewLimits {
    /// The memory of each task.
    pub memory: ByteSize,
    /// The number of processes and threads of each task.
    pub processes: u32,
    /// The space for its containers and volumes on each node.
    pub disk: ByteSize,
    /// The number of its services, jobs and one-off containers, which have one task each.
    pub tasks: u32,
    /// The number of its host names.
    pub hosts: u32,
    /// The placement constraints that all of its tasks get.
    pub constraints: Vec<String>,
    /// The private addresses, and those of nodes, that its tasks and builds reach.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub allowed_addresses: Vec<AddressRange>,
}

impl Default for PreviewLimits {
    fn default() -> Self {
        Self {
            memory: ByteSize(1 << 30),
            processes: 1024,
            disk: ByteSize(10 << 30),
            tasks: 20,
            hosts: 5,
            constraints: Vec::new(),
            allowed_addresses: Vec::new(),
        }
    }
}

/// The permission to start previews on the backups of an application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct DataGrant {
    pub source: ApplicationId,
    /// The command that removes personal data. It runs in an isolated copy of `source`.
    pub cleaning: TestSpec,
}

/// The permission to start previews on the backups of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "DataGrant"))]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedDataGrant {
    /// The name of that application. In a request, an empty name takes the permission back.
    pub source: String,
    /// The command that removes personal data.
    pub cleaning: TestSpec,
}

/// A change of the [`Settings`]. Missing fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SettingsRequest"))]
#[serde(rename_all = "PascalCase", default)]
pub struct SettingsChange {
    pub domain: Option<String>,
    pub limit: Option<u32>,
    pub lifetime: Option<Nanos>,
    /// An empty password removes it.
    pub password: Option<SecretBytes>,
    pub data: Option<NamedDataGrant>,
    /// Replaces all limits.
    pub limits: Option<PreviewLimits>,
}

/// The state of an application that is a preview of another one.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Preview {
    pub name: String,
    /// The host of its main route. Its other hosts are subdomains.
    pub host: String,
    /// The time at which the leader removes it. [`Timestamp::NEVER`] once its removal has begun.
    pub expires: Timestamp,
    /// May be empty.
    pub password: SecretBytes,
    /// The random bytes from which its generated secrets are derived.
    pub seed: SecretBytes,
    pub data: PreviewData,
    /// The reason why the cluster has removed its services. The next deployment clears it.
    pub stop_reason: Option<String>,
    /// The deployment that follows the preparation of its data.
    pub pending: Option<PendingDeployment>,
}

/// The origin of the data in a preview's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub enum PreviewData {
    #[default]
    Own,
    /// Backups are being restored and cleaned. Only admins have access to the preview.
    Preparing,
    /// The cleaned backups from this time.
    Backup(Timestamp),
    /// The restore or the cleaning has failed with this error, and the data is deleted.
    Failed(String),
    /// Its first deployment begins with the backups of this application. Until then, it may only get images.
    Wanted(ApplicationId),
}

/// A deployment that the leader has checked, and carries out later.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct PendingDeployment {
    /// The user who has sent it, and who must still have the rights for it then. `None` for root.
    pub user: Option<crate::UserId>,
    /// The encoded request, with the values of its secrets.
    pub request: SecretBytes,
}

impl Preview {
    #[must_use]
    pub fn is_removing(&self) -> bool {
        self.expires == Timestamp::NEVER
    }

    /// Returns the value of a generated secret: 32 hexadecimal digits, which stay the same while the preview exists.
    #[must_use]
    pub fn generated_secret(&self, name: &str) -> SecretBytes {
        let digest = Sha256::new().chain_update(name).chain_update(self.seed.expose()).finalize();
        SecretBytes::new(digest[..16].iter().flat_map(|byte| format!("{byte:02x}").into_bytes()).collect())
    }
}

/// Returns the name of the application that is the preview `name` of `original`.
#[must_use]
pub fn application_name(original: &str, name: &str) -> String {
    format!("{original}-preview-{name}")
}

/// Returns the name that an object of `original` has in the application `copy`.
#[must_use]
pub fn clone_name(original: &str, copy: &str, name: &str) -> String {
    let own = name.strip_prefix(original).and_then(|rest| rest.strip_prefix('_'));
    format!("{copy}_{}", own.unwrap_or(name))
}

/// Returns the name of a preview of `original` for any text, such as that of a branch: `feature-login` for
/// `feature/Login`. A name that would be too long or empty ends with a hash of the text.
#[must_use]
pub fn name_for(original: &str, text: &str) -> String {
    let name = simplified(text);
    if name.is_empty() || name.len() > name_len_max(original) { unique_name_for(original, text) } else { name }
}

/// Like [`name_for`], but always adds the hash.
#[must_use]
pub fn unique_name_for(original: &str, text: &str) -> String {
    let hash: String = Sha256::digest(text)[..3].iter().map(|byte| format!("{byte:02x}")).collect();
    simplified(&format!("{:.1$}-{hash}", simplified(text), name_len_max(original) - hash.len() - 1))
}

fn name_len_max(original: &str) -> usize {
    APPLICATION_LEN_MAX.saturating_sub(application_name(original, "").len()).max(10)
}

/// Keeps the letters and digits of a text, and joins its words with hyphens.
fn simplified(text: &str) -> String {
    let words = text.split(|char: char| !char.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_branch_gives_a_label_of_a_host_name() {
        assert_eq!(name_for("shop", "feature/Login"), "feature-login");
        for branch in ["--$(reboot)/", "日本", &"long/".repeat(40)] {
            let name = name_for("shop", branch);
            assert_eq!(crate::route::check_host(&name), Ok(()), "{name}");
            assert_eq!(name_for("shop", &name), name);
        }
    }
}
