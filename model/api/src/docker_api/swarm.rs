//! The cluster: its settings, and requests to initialize, join and unlock it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_model::cluster::{LostVolume, TaskDefaults};
use skep_model::node::TlsInfo;
use skep_model::units::Nanos;
use skep_model::{ClusterSpec, ClusterVersion, SecretBytes, Timestamp};

use crate::Version;

/// The settings of the cluster. If a setting is `None`, a new cluster uses the default. When an
/// existing cluster is recovered, it keeps the current setting.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub orchestration: Orchestration,
    pub raft: Raft,
    pub dispatcher: Dispatcher,
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    pub encryption_config: EncryptionConfig,
    pub task_defaults: TaskDefaults,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Orchestration {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_history_retention_limit: Option<i64>,
    /// Delay before the tasks of a node that is down are replaced. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_down_delay: Option<Nanos>,
    /// The usage of a disk, in percent, from which unused images are removed. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cleanup_threshold: Option<u8>,
    /// Time for which nodes must be unchanged before tasks are rebalanced. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_rebalance: Option<Nanos>,
    /// Delay before a manager that is down is replaced. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_down_delay: Option<Nanos>,
    /// Time for which the nodes keep logs. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_retention: Option<Nanos>,
    /// The share of a disk, in percent, that logs may use. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_disk_share: Option<u8>,
    /// Time between two checks for newer images. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_check_interval: Option<Nanos>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Raft {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_interval: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_old_snapshots: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_entries_for_slow_followers: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_tick: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_tick: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dispatcher {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_period: Option<Nanos>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_cert_expiry: Option<Nanos>,
    /// A counter that a client changes to request a rotation of the root CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force_rotate: Option<u64>,
    /// The root certificate of the user's own CA, in PEM.
    #[serde(rename = "SigningCACert", skip_serializing_if = "String::is_empty")]
    pub signing_ca_cert: String,
    /// The private key for `signing_ca_cert`. Empty in responses.
    #[serde(rename = "SigningCAKey", skip_serializing_if = "String::is_empty")]
    pub signing_ca_key: String,
    /// External CAs, which Skep does not support.
    #[serde(rename = "ExternalCAs", skip_serializing_if = "Vec::is_empty")]
    pub external_cas: Vec<ExternalCa>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalCa {
    #[serde(rename = "Protocol")]
    pub protocol: String,
    #[serde(rename = "URL")]
    pub url: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    pub auto_lock_managers: bool,
}

impl From<&ClusterSpec> for SwarmSpec {
    fn from(spec: &ClusterSpec) -> Self {
        let raft = &spec.raft;
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            orchestration: Orchestration {
                task_history_retention_limit: Some(spec.orchestration.task_history_retention_limit),
                node_down_delay: spec.orchestration.node_down_delay,
                cleanup_threshold: spec.orchestration.cleanup_threshold,
                auto_rebalance: spec.orchestration.auto_rebalance,
                manager_down_delay: spec.orchestration.manager_down_delay,
                log_retention: spec.orchestration.log_retention,
                log_disk_share: spec.orchestration.log_disk_share,
                image_check_interval: spec.orchestration.image_check_interval,
            },
            raft: Raft {
                snapshot_interval: Some(raft.snapshot_interval),
                keep_old_snapshots: Some(raft.keep_old_snapshots),
                log_entries_for_slow_followers: Some(raft.log_entries_for_slow_followers),
                election_tick: Some(raft.election_tick),
                heartbeat_tick: Some(raft.heartbeat_tick),
            },
            dispatcher: Dispatcher { heartbeat_period: Some(spec.dispatcher.heartbeat_period) },
            ca_config: CaConfig {
                node_cert_expiry: Some(spec.ca.node_cert_expiry),
                force_rotate: Some(spec.ca.force_rotate),
                signing_ca_cert: spec.ca.signing_ca_cert.clone(),
                signing_ca_key: String::new(),
                external_cas: Vec::new(),
            },
            encryption_config: EncryptionConfig { auto_lock_managers: spec.encryption_config.auto_lock_managers },
            task_defaults: spec.task_defaults.clone(),
        }
    }
}

impl SwarmSpec {
    /// Returns `before`, overwritten with the settings in `self`.
    ///
    /// A numeric setting or duration that is `None` keeps its value from `before`, except for
    /// `node_down_delay`, which is cleared. The name, labels, task defaults, root certificate and
    /// autolock setting are always overwritten, even if they are empty or false.
    #[must_use]
    pub fn applied_to(self, before: ClusterSpec) -> ClusterSpec {
        fn set<T>(setting: &mut T, given: Option<T>) {
            if let Some(given) = given {
                *setting = given;
            }
        }
        let before_threshold = before.orchestration.cleanup_threshold;
        let mut spec =
            ClusterSpec { name: self.name, labels: self.labels, task_defaults: self.task_defaults, ..before };
        set(&mut spec.orchestration.task_history_retention_limit, self.orchestration.task_history_retention_limit);
        spec.orchestration.node_down_delay = self.orchestration.node_down_delay;
        spec.orchestration.auto_rebalance = self.orchestration.auto_rebalance;
        spec.orchestration.manager_down_delay = self.orchestration.manager_down_delay;
        spec.orchestration.log_retention = self.orchestration.log_retention;
        spec.orchestration.log_disk_share = self.orchestration.log_disk_share;
        spec.orchestration.image_check_interval = self.orchestration.image_check_interval;
        spec.orchestration.cleanup_threshold = self.orchestration.cleanup_threshold.or(before_threshold);
        set(&mut spec.raft.snapshot_interval, self.raft.snapshot_interval);
        set(&mut spec.raft.keep_old_snapshots, self.raft.keep_old_snapshots);
        set(&mut spec.raft.log_entries_for_slow_followers, self.raft.log_entries_for_slow_followers);
        set(&mut spec.raft.election_tick, self.raft.election_tick);
        set(&mut spec.raft.heartbeat_tick, self.raft.heartbeat_tick);
        set(&mut spec.dispatcher.heartbeat_period, self.dispatcher.heartbeat_period);
        set(&mut spec.ca.node_cert_expiry, self.ca_config.node_cert_expiry);
        set(&mut spec.ca.force_rotate, self.ca_config.force_rotate);
        spec.ca.signing_ca_cert = self.ca_config.signing_ca_cert;
        spec.encryption_config.auto_lock_managers = self.encryption_config.auto_lock_managers;
        spec
    }

    /// Returns these settings, with missing ones taken from `before`. Settings that are zero or
    /// empty also count as missing, because clients send them for options that the user has not
    /// set.
    #[must_use]
    pub fn completed_by(mut self, before: &Self) -> Self {
        fn complete<T: Default + PartialEq + Clone>(setting: &mut T, before: &T) {
            if *setting == T::default() {
                setting.clone_from(before);
            }
        }
        fn complete_number<T: Default + PartialEq + Copy>(setting: &mut Option<T>, before: Option<T>) {
            *setting = setting.filter(|number| *number != T::default()).or(before);
        }
        complete(&mut self.name, &before.name);
        for (key, label) in &before.labels {
            self.labels.entry(key.clone()).or_insert_with(|| label.clone());
        }
        complete(&mut self.task_defaults, &before.task_defaults);
        let (own, other) = (&mut self.orchestration, &before.orchestration);
        complete_number(&mut own.task_history_retention_limit, other.task_history_retention_limit);
        complete_number(&mut own.node_down_delay, other.node_down_delay);
        let (own, other) = (&mut self.raft, &before.raft);
        complete_number(&mut own.snapshot_interval, other.snapshot_interval);
        complete_number(&mut own.keep_old_snapshots, other.keep_old_snapshots);
        complete_number(&mut own.log_entries_for_slow_followers, other.log_entries_for_slow_followers);
        complete_number(&mut own.election_tick, other.election_tick);
        complete_number(&mut own.heartbeat_tick, other.heartbeat_tick);
        complete_number(&mut self.dispatcher.heartbeat_period, before.dispatcher.heartbeat_period);
        let (own, other) = (&mut self.ca_config, &before.ca_config);
        complete_number(&mut own.node_cert_expiry, other.node_cert_expiry);
        complete_number(&mut own.force_rotate, other.force_rotate);
        complete(&mut own.signing_ca_cert, &other.signing_ca_cert);
        self.encryption_config.auto_lock_managers |= before.encryption_config.auto_lock_managers;
        self
    }
}

/// The cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: SwarmSpec,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    pub root_rotation_in_progress: bool,
    pub data_path_port: u16,
    pub default_addr_pool: Vec<String>,
    /// The prefix length of the subnets that are allocated from `default_addr_pool`.
    pub subnet_size: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
    /// Volumes that were lost because their node was removed. Not part of Docker's API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost_volumes: Vec<LostVolume>,
    /// The version that all nodes support. Not part of Docker's API.
    pub cluster_version: ClusterVersion,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

/// The request to create a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InitRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub data_path_port: u16,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u8,
    /// Whether to recover the cluster from this manager's stored state, with this node as the only
    /// manager.
    pub force_new_cluster: bool,
    pub spec: SwarmSpec,
    pub auto_lock_managers: bool,
    /// `active`, `pause` or `drain`. Empty means `active`.
    pub availability: String,
}

/// The request to join a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// The addresses of managers.
    pub remote_addrs: Vec<String>,
    pub join_token: String,
    /// `active`, `pause` or `drain`. Empty means `active`.
    pub availability: String,
}

/// The unlock key, in a response or in the request to unlock a manager. Empty if autolock is off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockKey {
    pub unlock_key: String,
}

impl CaConfig {
    /// Returns the private key for the user's own root certificate.
    #[must_use]
    pub fn root_key(&self) -> SecretBytes {
        SecretBytes::new(self.signing_ca_key.as_bytes().to_vec())
    }
}
