//! Backups, their target, and restores. Not part of Docker's API.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use skep_model::backup_test::{TestPhase, TestSpec};
use skep_model::units::Nanos;
use skep_model::{SecretBytes, Timestamp};

/// The target of the cluster's backups, and the backups in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupList {
    /// Missing if the cluster has no target.
    pub target: Option<BackupLocation>,
    /// Whether the cluster is a drill, which only restores from the target.
    pub is_drill: bool,
    /// The backups of this cluster and of those from which it was restored, oldest first.
    pub backups: Vec<Backup>,
    /// The IDs of the snapshots that cannot be restored. They need not be in `Backups`.
    pub damaged: BTreeSet<String>,
    /// The IDs of the other clusters with backups in the target, each with the time of its latest one.
    pub other_clusters: BTreeMap<String, Timestamp>,
}

/// The place of a restic repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all_fields = "PascalCase")]
pub enum BackupLocation {
    Directory {
        /// The name or ID of a node. Empty: the node that receives the request.
        node: String,
        /// An absolute path.
        path: String,
    },
    S3 {
        /// The scheme, host and port, such as `https://s3.eu-central-1.amazonaws.com`.
        endpoint: String,
        region: String,
        bucket: String,
        /// The path in the bucket. May be empty.
        prefix: String,
    },
}

impl fmt::Display for BackupLocation {
    /// Formats the location as `skep backup init` accepts it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory { node, path } if node.is_empty() => f.write_str(path),
            Self::Directory { node, path } => write!(f, "{node}:{path}"),
            Self::S3 { endpoint, bucket, prefix, .. } if prefix.is_empty() => write!(f, "s3:{endpoint}/{bucket}"),
            Self::S3 { endpoint, bucket, prefix, .. } => write!(f, "s3:{endpoint}/{bucket}/{prefix}"),
        }
    }
}

/// A repository, with the secrets that open it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Repository {
    pub location: BackupLocation,
    /// Only for S3.
    #[serde(rename = "AccessKeyID", default)]
    pub access_key_id: String,
    /// Only for S3. In Base64.
    #[serde(default)]
    pub secret_access_key: SecretBytes,
    /// The repository's password, in Base64. For a new target, empty means the key of the present
    /// target, or a random one.
    #[serde(default)]
    pub key: SecretBytes,
}

/// A request to open or create a repository, and to make it the cluster's target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct TargetRequest {
    pub repository: Repository,
    /// Whether to replace a target at another location.
    #[serde(default)]
    pub force: bool,
}

/// The key of the cluster's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupKey {
    /// The repository's password, in Base64.
    pub key: SecretBytes,
}

/// A backup of one copy of a volume, or of the cluster's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Backup {
    /// The ID of restic's snapshot.
    #[serde(rename = "ID")]
    pub id: String,
    /// Empty for the cluster's state.
    pub volume: String,
    /// The number of the replica, or the name of the node for a global service.
    pub replica: String,
    pub time: Timestamp,
    /// The total size of the files, in bytes.
    pub size: u64,
    /// The number of bytes that the backup added to the repository.
    pub added: u64,
    /// The time for which the service was frozen, in nanoseconds.
    pub pause: Nanos,
    /// Whether a user requested the backup.
    pub is_manual: bool,
    /// The ID of the cluster that has made the backup. May be empty.
    pub cluster: String,
    /// Whether the target lacks data of the backup.
    pub is_damaged: bool,
    /// An ID that the backups of an application share if they show the same moment. May be empty.
    pub joint_pause: String,
    /// In the plan of a restore: the releases and jobs since the backup, in one text for each application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub later_changes: Vec<String>,
}

impl Backup {
    /// Returns the start of the ID, as restic shows it.
    #[must_use]
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

impl From<&skep_model::backup::Backup> for Backup {
    fn from(backup: &skep_model::backup::Backup) -> Self {
        Self {
            id: backup.snapshot.clone(),
            volume: backup.volume.clone(),
            replica: backup.replica.clone(),
            time: backup.time,
            size: backup.size.0.try_into().unwrap_or_default(),
            added: backup.added.0.try_into().unwrap_or_default(),
            pause: backup.pause,
            is_manual: backup.is_manual,
            cluster: backup.cluster.map(|id| id.to_string()).unwrap_or_default(),
            joint_pause: backup.joint_pause.map(|id| id.to_string()).unwrap_or_default(),
            is_damaged: backup.is_damaged,
            later_changes: Vec::new(),
        }
    }
}

/// A request to back up volumes and the cluster's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupRequest {
    /// Empty: all volumes that have a schedule.
    pub volumes: Vec<String>,
}

/// A request to restore volumes. Exactly one of `Volume`, `Application`, `All` and `Backups` must be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreRequest {
    pub volume: Option<String>,
    pub application: Option<String>,
    pub all: bool,
    /// With `Volume`: the start of a backup's ID. Empty: the latest backup of each replica.
    pub backup: String,
    /// With `Volume`: the name of a new volume. Empty: the volume is replaced.
    pub new_name: String,
    /// The node for the restored data. By default, the node of the current copy.
    pub node: Option<String>,
    /// With `Volume`: whether to leave out the other volumes that its tasks write to.
    pub only: bool,
    /// The full IDs of exactly the backups to restore, as from a plan.
    pub backups: Vec<String>,
    /// With `Volume` and `NewName`: the full ID of a copy to read instead of a backup, or `standby`.
    pub copy: String,
}

/// A request to delete expired backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneRequest {
    /// The IDs of damaged snapshots to delete as well.
    pub damaged: BTreeSet<String>,
}

/// A request to make the backups of another cluster part of this cluster's history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AdoptionRequest {
    /// The ID of the other cluster, or its start.
    pub cluster: String,
}

/// A request to test the backups of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct TestRequest {
    pub spec: TestSpec,
    /// A cron expression. If it is set, the test runs at these times instead of now.
    pub schedule: Option<String>,
    /// The time zone of the schedule. Empty for UTC.
    pub time_zone: String,
}

/// The tests of an application's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Tests {
    pub application: String,
    /// The time of the next scheduled test.
    pub next_run: Option<Timestamp>,
    /// The tests whose temporary application still exists.
    pub runs: Vec<TestRun>,
    pub last: Option<TestResult>,
    pub last_success: Option<TestResult>,
}

/// The response to a [`TestRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct TestStarted {
    /// Empty if the test was only scheduled.
    #[serde(rename = "ID")]
    pub id: String,
}

/// A test that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct TestRun {
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the temporary application.
    pub name: String,
    pub phase: TestPhase,
    /// The differences from the original application that may change the result.
    pub omissions: Vec<String>,
    /// The last lines of the log of a task that has failed the test.
    pub log: Vec<String>,
}

/// The result of a test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct TestResult {
    #[serde(rename = "ID")]
    pub id: String,
    pub ended_at: Timestamp,
    /// The time of the oldest backup that the test has restored.
    pub backup_time: Timestamp,
    /// Missing if the test has succeeded.
    pub error: Option<String>,
}

/// A cluster that can be restored from a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct BackedUpCluster {
    /// Empty if the backups name no cluster.
    #[serde(rename = "ID")]
    pub id: String,
    /// The IDs of the clusters from which it was restored.
    pub ancestors: Vec<String>,
    /// Whether another cluster has taken over from this one, and has inherited all of its backups.
    pub is_replaced: bool,
    pub last_backup: Timestamp,
    /// The addresses of its managers.
    pub managers: Vec<String>,
    /// Those of them that have answered. If none has, the cluster may still run behind a firewall.
    pub running_managers: Vec<String>,
    pub applications: Vec<String>,
}

/// A request to create a cluster from a backup, on a host that is in no cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct ClusterRestoreRequest {
    pub repository: Repository,
    /// The start of the ID of the cluster to restore. Required if the repository has several histories.
    #[serde(default)]
    pub cluster: Option<String>,
    /// The start of the ID of a backup of the cluster's state. By default, its newest intact one.
    #[serde(default)]
    pub backup: Option<String>,
    /// Whether the new cluster replaces the original one. Otherwise, it is a drill.
    #[serde(default)]
    pub take_over: bool,
    /// The address at which other nodes reach this host.
    #[serde(default)]
    pub advertise_addr: String,
}

/// The result of creating a cluster from a backup. The leader is still restoring the volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterRestoreSummary {
    /// The backup of the cluster's state that was used.
    pub backup: Backup,
    /// The batch of the operations that restore the volumes. Empty if there are none.
    pub batch: String,
    pub applications: Vec<String>,
    pub services: Vec<String>,
    /// The backups that the operations restore.
    pub restored_volumes: Vec<Backup>,
    /// The newer backups that are damaged or forged, each with the reason.
    pub unusable_backups: Vec<String>,
    /// The images that could not be restored, each with the reason.
    pub missing_images: Vec<String>,
    #[serde(flatten)]
    pub gaps: skep_model::backup::RestoreGaps,
}
