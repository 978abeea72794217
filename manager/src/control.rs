//! Executes the commands of clients: validates them and changes the cluster state on the leader.

mod cluster;
mod execute;
#[cfg(test)]
mod fuzz;
pub(crate) mod network;
mod node;
mod payload;
mod request;
mod service;
mod volume;

use skep_model::{
    Availability, ClusterSpec, ConfigId, ConfigSpec, Extensible, Meta, NetworkId, NetworkSpec, NodeId, NodeRole,
    NodeSpec, SecretBytes, SecretId, SecretSpec, ServiceId, ServiceSpec, VolumeId, VolumeSpec,
};
use skep_raft_store::{ProposeError, TransactionError, UpdateError};

#[cfg(test)]
pub(crate) use execute::change;
pub(crate) use execute::execute;
pub use network::PREDEFINED as PREDEFINED_NETWORKS;
pub(crate) use payload::check_rollback;
pub(crate) use request::{RequestId, outcome_after_retry};

/// A change that a client requests. Any manager accepts it, and the leader executes it.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum Command {
    UpdateCluster {
        version: u64,
        spec: ClusterSpec,
        rotate_worker_token: bool,
        rotate_manager_token: bool,
        rotate_unlock_key: bool,
        /// The private key of the root certificate in `spec.ca.signing_ca_cert`. Empty unless the
        /// update sets a new root certificate.
        #[added]
        root_key: SecretBytes,
    },
    CreateService {
        spec: ServiceSpec,
    },
    UpdateService {
        id: ServiceId,
        version: u64,
        change: ServiceChange,
    },
    RemoveService {
        id: ServiceId,
    },
    UpdateNode {
        id: NodeId,
        version: u64,
        spec: NodeSpec,
    },
    RemoveNode {
        id: NodeId,
        force: bool,
    },
    CreateSecret {
        spec: SecretSpec,
    },
    UpdateSecret {
        id: SecretId,
        version: u64,
        spec: SecretSpec,
    },
    RemoveSecret {
        id: SecretId,
    },
    CreateConfig {
        spec: ConfigSpec,
    },
    UpdateConfig {
        id: ConfigId,
        version: u64,
        spec: ConfigSpec,
    },
    RemoveConfig {
        id: ConfigId,
    },
    CreateNetwork {
        spec: NetworkSpec,
    },
    RemoveNetwork {
        id: NetworkId,
    },
    /// Adds a node that presented a valid join token. Sent by a manager's CA server, not by
    /// clients.
    AdmitNode {
        id: NodeId,
        role: NodeRole,
        availability: Availability,
    },
    CreateVolume {
        spec: VolumeSpec,
    },
    UpdateVolume {
        id: VolumeId,
        version: u64,
        spec: VolumeSpec,
    },
    RemoveVolume {
        id: VolumeId,
        force: bool,
    },
}

impl Command {
    /// Returns whether the command stores additional data, which needs disk space.
    pub(crate) const fn needs_space(&self) -> bool {
        match self {
            Self::CreateService { .. }
            | Self::UpdateService { .. }
            | Self::CreateSecret { .. }
            | Self::CreateConfig { .. }
            | Self::CreateNetwork { .. }
            | Self::CreateVolume { .. }
            | Self::AdmitNode { .. } => true,
            // These commands add little data, or delete data.
            Self::UpdateCluster { .. }
            | Self::UpdateNode { .. }
            | Self::UpdateSecret { .. }
            | Self::UpdateConfig { .. }
            | Self::RemoveService { .. }
            | Self::RemoveNode { .. }
            | Self::RemoveSecret { .. }
            | Self::RemoveConfig { .. }
            | Self::RemoveNetwork { .. }
            | Self::UpdateVolume { .. }
            | Self::RemoveVolume { .. } => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum ServiceChange {
    Spec(Box<ServiceSpec>),
    /// Restores the spec that the service had before its last update.
    RollBack,
}

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum Outcome {
    Done,
    /// The id of the created object.
    Created(String),
}

/// The kind of a [`ControlError`]. Callers handle each kind differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum ControlErrorKind {
    Invalid,
    NotFound,
    /// The object already exists, is in use, or is in a state that does not allow the change.
    Conflict,
    /// The object was changed after the client read it.
    Stale,
    Unsupported,
    /// This manager is not the leader. The command had no effect.
    NotLeader,
    /// The command cannot be executed at the moment, for example because there is no leader.
    Unavailable,
    /// The object is still used by a task or service that is being stopped or removed. The same
    /// command will succeed soon.
    TemporarilyInUse,
    /// The leader was lost while it worked on the command. It is unknown whether the command took
    /// effect.
    Unknown,
}

/// The reason why a command failed, with a message for its user.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, thiserror::Error)]
#[error("{message}")]
pub struct ControlError {
    pub reason: ControlErrorKind,
    pub message: String,
}

/// Docker's exact error message for a swarm without a leader, which clients recognize.
pub const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers are online. \
                             Make sure more than half of the managers are online.";

impl ControlError {
    pub(crate) fn new(reason: ControlErrorKind, message: impl ToString) -> Self {
        Self { reason, message: message.to_string() }
    }

    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::new(ControlErrorKind::Invalid, message)
    }

    pub(crate) fn no_leader() -> Self {
        Self::new(ControlErrorKind::Unavailable, NO_LEADER)
    }

    pub(crate) fn not_leader() -> Self {
        Self::new(ControlErrorKind::NotLeader, "this manager is not the leader")
    }

    pub(crate) fn not_found(kind: &str, id: impl std::fmt::Display) -> Self {
        Self::new(ControlErrorKind::NotFound, format!("{kind} {id} not found"))
    }

    /// Fails if an object's spec has changed since the client read the object at version
    /// `requested`. Other changes of the object, for example of its status, are ignored.
    pub(crate) fn check_version(kind: &str, requested: u64, meta: &Meta) -> Result<(), Self> {
        if (meta.spec_version..=meta.version).contains(&requested) {
            return Ok(());
        }
        let found = meta.version;
        Err(Self::new(
            ControlErrorKind::Stale,
            format!(
                "update out of sequence: the {kind} has version {found}, not {requested}; read the current version and try again"
            ),
        ))
    }
}

impl From<ProposeError> for ControlError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Refused(rejection) => rejection.into(),
            ProposeError::NotLeader { .. } => Self::new(ControlErrorKind::NotLeader, error),
            ProposeError::TooLarge(_) => Self::invalid(error),
            ProposeError::TimedOut(_) | ProposeError::Stopped(_) => Self::new(ControlErrorKind::Unknown, error),
        }
    }
}

impl From<TransactionError> for ControlError {
    fn from(rejection: TransactionError) -> Self {
        let reason = match rejection {
            TransactionError::Stale { .. } => ControlErrorKind::Stale,
            TransactionError::Missing(_) => ControlErrorKind::NotFound,
            TransactionError::Exists(_) => ControlErrorKind::Conflict,
            TransactionError::NameTaken { ref name, key } => {
                let kind = key.kind().to_lowercase();
                return Self::new(
                    ControlErrorKind::Conflict,
                    format!(
                        "name conflicts with an existing object: {kind} {name} already exists; choose another name"
                    ),
                );
            }
            TransactionError::TooLarge(_) | TransactionError::Unreadable(_) => ControlErrorKind::Invalid,
        };
        Self::new(reason, rejection)
    }
}

impl From<UpdateError<Self>> for ControlError {
    fn from(error: UpdateError<Self>) -> Self {
        match error {
            UpdateError::Propose(error) => error.into(),
            UpdateError::Caller(error) => error,
        }
    }
}
