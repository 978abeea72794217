//! The reasons why the leader refuses a change.

use skep_model::csi_volume::CsiVolumeSpecError;
use skep_model::network::NetworkSpecError;
use skep_model::secret::PayloadError;
use skep_model::spec_error::ServiceSpecError;
use skep_model::{Extensible, Meta};
use skep_tables::TransactionError;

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
    /// The user's role does not allow the change.
    Forbidden,
    /// The change would make an application with deployers trusted, and the admin has not confirmed that.
    NeedsTrust,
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
    pub fn new(reason: ControlErrorKind, message: impl ToString) -> Self {
        Self { reason, message: message.to_string() }
    }

    pub fn invalid(message: impl ToString) -> Self {
        Self::new(ControlErrorKind::Invalid, message)
    }

    pub fn forbidden(message: impl ToString) -> Self {
        Self::new(ControlErrorKind::Forbidden, message)
    }

    pub fn no_leader() -> Self {
        Self::new(ControlErrorKind::Unavailable, NO_LEADER)
    }

    pub fn not_leader() -> Self {
        Self::new(ControlErrorKind::NotLeader, "this manager is not the leader")
    }

    pub fn not_found(kind: &str, id: impl std::fmt::Display) -> Self {
        Self::new(ControlErrorKind::NotFound, format!("{kind} {id} not found"))
    }

    /// Checks that an object's spec is still the one that the client read at version `requested`. Other changes of the
    /// object, for example of its status, do not matter.
    ///
    /// # Errors
    ///
    /// `Stale` if the spec has changed since that version, or if the object has never had that version.
    pub fn check_version(kind: &str, requested: u64, meta: &Meta) -> Result<(), Self> {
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

impl From<TransactionError> for ControlError {
    fn from(rejection: TransactionError) -> Self {
        let reason = match rejection {
            TransactionError::Stale { .. } => ControlErrorKind::Stale,
            TransactionError::Missing(_) => ControlErrorKind::NotFound,
            TransactionError::Exists(_) | TransactionError::UpgradeNeeded(_) => ControlErrorKind::Conflict,
            TransactionError::NameTaken { ref name, key } => {
                let kind = key.kind();
                return Self::new(
                    ControlErrorKind::Conflict,
                    format!(
                        "name conflicts with an existing object: {kind} {name} already exists; choose another name"
                    ),
                );
            }
            TransactionError::Forbidden(_) => ControlErrorKind::Forbidden,
            TransactionError::TooLarge(_) | TransactionError::Unreadable(_) => ControlErrorKind::Invalid,
        };
        Self::new(reason, rejection)
    }
}

impl From<CsiVolumeSpecError> for ControlError {
    fn from(error: CsiVolumeSpecError) -> Self {
        Self::invalid(error)
    }
}

impl From<NetworkSpecError> for ControlError {
    fn from(error: NetworkSpecError) -> Self {
        let reason = match error {
            NetworkSpecError::Unsupported { .. } => ControlErrorKind::Unsupported,
            NetworkSpecError::Name(_) | NetworkSpecError::Invalid(_) => ControlErrorKind::Invalid,
        };
        Self::new(reason, error)
    }
}

impl From<PayloadError> for ControlError {
    fn from(error: PayloadError) -> Self {
        let reason = match error {
            PayloadError::Unsupported { .. } => ControlErrorKind::Unsupported,
            PayloadError::Name(_)
            | PayloadError::Empty { .. }
            | PayloadError::TooLarge { .. }
            | PayloadError::Template { .. } => ControlErrorKind::Invalid,
        };
        Self::new(reason, error)
    }
}

impl From<ServiceSpecError> for ControlError {
    fn from(error: ServiceSpecError) -> Self {
        let reason = match error {
            ServiceSpecError::Unsupported(_) => ControlErrorKind::Unsupported,
            ServiceSpecError::Name(_)
            | ServiceSpecError::NoImage
            | ServiceSpecError::Replicas(_)
            | ServiceSpecError::Constraint(_)
            | ServiceSpecError::OutOfRange { .. }
            | ServiceSpecError::Invalid(_) => ControlErrorKind::Invalid,
        };
        Self::new(reason, error)
    }
}
