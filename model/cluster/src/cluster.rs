//! The cluster object: settings, root CA and join tokens of the swarm.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::container::Driver;
use crate::id::{ClusterId, NodeId};
use crate::meta::Meta;
use crate::units::Nanos;
use crate::version::ClusterVersion;
use crate::{SecretBytes, Timestamp};

/// The settings that `swarm update` changes.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub orchestration: OrchestrationConfig,
    pub raft: RaftConfig,
    pub dispatcher: DispatcherConfig,
    #[serde(rename = "CAConfig")]
    pub ca: CaConfig,
    pub encryption_config: EncryptionConfig,
    pub task_defaults: TaskDefaults,
}

#[derive(Clone, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OrchestrationConfig {
    /// Number of tasks kept per slot, including the current one. Negative: keep all.
    pub task_history_retention_limit: i64,
    /// Time for which a node can be down before its tasks are replaced. Not part of Docker's API,
    /// so Docker's clients omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_down_delay: Option<Nanos>,
    /// The usage of a node's disk, in percent, from which its unused images and its build cache are
    /// removed. 100: never. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cleanup_threshold: Option<u8>,
    /// Time for which nodes must have been unchanged before tasks are moved to balance them. Zero or
    /// `None`: never. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_rebalance: Option<Nanos>,
    /// Time for which a manager can be down before another node takes its place. Zero: never. Not part of
    /// Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_down_delay: Option<Nanos>,
    /// Time for which the nodes keep the logs of services and routes. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_retention: Option<Nanos>,
    /// The share of a node's disk, in percent, that these logs may use. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_disk_share: Option<u8>,
    /// Time between two checks for newer images in the registries. Zero turns them off. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_check_interval: Option<Nanos>,
}

impl OrchestrationConfig {
    /// Default of `image_check_interval`.
    pub const IMAGE_CHECK_INTERVAL: Nanos = Nanos::from_secs(24 * 3600);
    /// Default of `node_down_delay`.
    pub const NODE_DOWN_DELAY: Nanos = Nanos::from_secs(10);
    /// Default of `cleanup_threshold`.
    pub const CLEANUP_THRESHOLD: u8 = 85;
    /// Default of `manager_down_delay`.
    pub const MANAGER_DOWN_DELAY: Nanos = Nanos::from_secs(30 * 60);
    /// Default of `log_retention`.
    pub const LOG_RETENTION: Nanos = Nanos::from_secs(14 * 24 * 3600);
    /// Default of `log_disk_share`.
    pub const LOG_DISK_SHARE: u8 = 5;
}

impl Default for OrchestrationConfig {
    fn default() -> Self {
        Self {
            task_history_retention_limit: 5,
            node_down_delay: None,
            cleanup_threshold: None,
            auto_rebalance: None,
            manager_down_delay: None,
            log_retention: None,
            log_disk_share: None,
            image_check_interval: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftConfig {
    /// Number of log entries between two snapshots.
    pub snapshot_interval: u64,
    pub keep_old_snapshots: u64,
    /// Number of log entries kept after a snapshot, so that slow followers can catch up without it.
    pub log_entries_for_slow_followers: u64,
    pub election_tick: i64,
    pub heartbeat_tick: i64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            snapshot_interval: 10_000,
            keep_old_snapshots: 0,
            log_entries_for_slow_followers: 500,
            election_tick: 10,
            heartbeat_tick: 1,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DispatcherConfig {
    /// Interval of the workers' heartbeats. Zero: chosen by the number of workers, at least 1 s.
    pub heartbeat_period: Nanos,
}

#[derive(Clone, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    pub node_cert_expiry: Nanos,
    /// A counter. Changing it starts a rotation of the root CA.
    pub force_rotate: u64,
    /// The root certificate provided by the user, in PEM. Empty: generated by the swarm. The
    /// private key is sent separately from the spec and never returned.
    #[serde(rename = "SigningCACert", skip_serializing_if = "String::is_empty")]
    pub signing_ca_cert: String,
}

impl Default for CaConfig {
    fn default() -> Self {
        Self { node_cert_expiry: Nanos::from_secs(90 * 24 * 3600), force_rotate: 0, signing_ca_cert: String::new() }
    }
}

const NODE_DOWN_DELAY_MAX: Nanos = Nanos::from_secs(24 * 3600);
/// Minimum validity of a node certificate.
pub const NODE_CERT_EXPIRY_MIN: Nanos = Nanos::from_secs(3600);

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    /// Whether managers need the unlock key after a restart.
    pub auto_lock_managers: bool,
}

/// Defaults for tasks whose service does not set a value.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskDefaults {
    /// `None`: the default log driver of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<Driver>,
}

/// The reason why cluster settings are invalid.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ClusterSpecError {
    #[error("cert-expiry of {0:?} is too short: must be at least 1 hour")]
    CertExpiry(std::time::Duration),
    #[error("invalid snapshot interval 0: must be at least 1 entry")]
    SnapshotInterval,
    #[error("invalid node-down delay {0:?}: must be 0 to 24 hours")]
    NodeDownDelay(std::time::Duration),
    #[error("invalid heartbeat period {0:?}: must be 100 ms to 1 minute, or 0 for automatic")]
    HeartbeatPeriod(std::time::Duration),
    #[error("invalid cleanup threshold {0}: must be 1 to 100 percent")]
    CleanupThreshold(u8),
    #[error("invalid delay for {0}: must not be negative")]
    NegativeDelay(&'static str),
    #[error("invalid retention of logs: must be at least 1 hour. For days, write 14d")]
    LogRetention,
    #[error("invalid share {0} of the disk for logs: must be 1 to 50 percent")]
    LogDiskShare(u8),
}

impl ClusterSpec {
    pub fn validate(&self) -> Result<(), ClusterSpecError> {
        if self.ca.node_cert_expiry < NODE_CERT_EXPIRY_MIN {
            return Err(ClusterSpecError::CertExpiry(self.ca.node_cert_expiry.duration()));
        }
        if self.raft.snapshot_interval == 0 {
            return Err(ClusterSpecError::SnapshotInterval);
        }
        if let Some(delay) = self.orchestration.node_down_delay
            && !(0..=NODE_DOWN_DELAY_MAX.0).contains(&delay.0)
        {
            return Err(ClusterSpecError::NodeDownDelay(delay.duration()));
        }
        if let Some(percent) = self.orchestration.cleanup_threshold.filter(|percent| !(1..=100).contains(percent)) {
            return Err(ClusterSpecError::CleanupThreshold(percent));
        }
        let OrchestrationConfig { auto_rebalance, manager_down_delay, image_check_interval, .. } = self.orchestration;
        for (delay, name) in [
            (auto_rebalance, "rebalancing"),
            (manager_down_delay, "replacing a manager"),
            (image_check_interval, "checking images"),
        ] {
            if delay.is_some_and(|delay| delay.0 < 0) {
                return Err(ClusterSpecError::NegativeDelay(name));
            }
        }
        if self.orchestration.log_retention.is_some_and(|retention| retention < Nanos::from_secs(3600)) {
            return Err(ClusterSpecError::LogRetention);
        }
        if let Some(percent) = self.orchestration.log_disk_share.filter(|percent| !(1..=50).contains(percent)) {
            return Err(ClusterSpecError::LogDiskShare(percent));
        }
        let period = self.dispatcher.heartbeat_period;
        if !period.is_zero() && !(100_000_000..=60_000_000_000).contains(&period.0) {
            return Err(ClusterSpecError::HeartbeatPeriod(period.duration()));
        }
        Ok(())
    }
}

/// The secrets with which new nodes join the swarm.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct JoinTokens {
    pub worker: SecretBytes,
    pub manager: SecretBytes,
}

/// A root certificate authority. Its private key is replicated, so that every manager can issue
/// certificates.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct RootCa {
    pub certificate_pem: String,
    pub key_pem: SecretBytes,
    /// A certificate with this root's subject and key, issued by the previous root CA. Empty for
    /// the first root.
    ///
    /// Sent with every certificate that this root issues, so that nodes which were offline during
    /// the rotation can verify it.
    pub cross_signed_pem: String,
}

/// The stored cluster object. There is exactly one.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Cluster {
    pub id: ClusterId,
    pub meta: Meta,
    pub spec: ClusterSpec,
    pub root_ca: RootCa,
    pub join_tokens: JoinTokens,
    /// The key that decrypts the managers' private keys after a restart, as text. Empty if autolock
    /// is disabled.
    pub unlock_key: SecretBytes,
    /// Removed nodes. Their certificates are rejected even if they have not expired.
    pub removed_nodes: BTreeSet<NodeId>,
    pub data_path_port: u16,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u8,
    /// Number of disaster recoveries after a loss of quorum. Managers only communicate if this
    /// number is the same.
    pub incarnation: u64,
    /// The new root CA during a rotation. It already issues certificates, and replaces `root_ca`
    /// once all nodes have one from it.
    pub next_root: Option<RootCa>,
    /// The most recent volumes that were lost because their node was removed, oldest first.
    pub lost_volumes: Vec<LostVolume>,
    /// The highest version that all nodes have supported at the same time.
    pub version: ClusterVersion,
    /// The join tokens that expire, in addition to `join_tokens`.
    pub temporary_tokens: Vec<TemporaryToken>,
    /// The most recent nodes that were removed without handing their logs over: their names, and the times.
    pub lost_logs: Vec<(String, Timestamp)>,
    pub builds: crate::build_settings::BuildSettings,
    /// The random bytes from which the keys for sealed values are derived. A restored cluster has the same ones.
    pub sealing_key: SecretBytes,
    /// The `sealing_key` from before a rotation, until that is finished. It only opens values.
    pub previous_sealing_key: Option<SecretBytes>,
    pub registry_logins: Vec<crate::registry_login::RegistryLogin>,
    /// The loops of the leader that keep failing or hang, each with the reason.
    pub failing_loops: BTreeMap<String, String>,
    /// The managers whose state is in doubt, by their Raft IDs. May still contain former managers.
    pub state_differences: BTreeMap<u64, crate::agreement::StateDifference>,
    pub image_check: crate::image_check::ImageCheck,
    #[added]
    pub ended_sessions: crate::user::EndedSessions,
}

/// A join token that expires, and that may be limited to one node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct TemporaryToken {
    pub digest: crate::user::TokenDigest,
    pub role: crate::NodeRole,
    pub expires: Timestamp,
    pub is_single_use: bool,
}

/// A local volume that had the data of services when its node was removed from the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LostVolume {
    pub volume: String,
    pub services: BTreeSet<String>,
    /// The host name of the removed node.
    pub node: String,
    pub removed_at: Timestamp,
}

/// Formats a volume with the services whose data it has: `data (of db)`.
#[must_use]
pub fn describe_volume(name: &str, services: &BTreeSet<String>) -> String {
    let services: Vec<&str> = services.iter().map(String::as_str).collect();
    if services.is_empty() { name.to_owned() } else { format!("{name} (of {})", services.join(", ")) }
}

impl Cluster {
    /// Returns the root CA that currently issues certificates.
    #[must_use]
    pub fn signing_root(&self) -> &RootCa {
        self.next_root.as_ref().unwrap_or(&self.root_ca)
    }
}

/// An example cluster for tests in this and other crates.
pub mod testing {
    use super::*;

    /// Returns a swarm without any keys.
    #[must_use]
    pub fn cluster() -> Cluster {
        Cluster {
            id: ClusterId::from_u128(1),
            meta: Meta::default(),
            spec: ClusterSpec::default(),
            root_ca: RootCa {
                certificate_pem: String::new(),
                key_pem: SecretBytes::default(),
                cross_signed_pem: String::new(),
            },
            join_tokens: JoinTokens { worker: SecretBytes::default(), manager: SecretBytes::default() },
            removed_nodes: BTreeSet::new(),
            unlock_key: SecretBytes::default(),
            data_path_port: 4789,
            default_addr_pool: vec!["10.0.0.0/8".into()],
            subnet_size: 24,
            incarnation: 0,
            next_root: None,
            lost_volumes: Vec::new(),
            temporary_tokens: Vec::new(),
            lost_logs: Vec::new(),
            builds: Default::default(),
            sealing_key: SecretBytes::default(),
            previous_sealing_key: None,
            failing_loops: [].into(),
            state_differences: [].into(),
            image_check: Default::default(),
            ended_sessions: Default::default(),
            registry_logins: Vec::new(),
            version: ClusterVersion::LATEST,
        }
    }
}
