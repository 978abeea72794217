//! Atomic transactions.

use serde::{Deserialize, Serialize};
use skep_model::version::UpgradeNeeded;
use skep_model::{Extensible, Object, ObjectKey, Timestamp};

/// A list of objects to create, update and delete atomically.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct Transaction {
    /// The time at which the transaction was created, by the clock of the manager that created it.
    /// All managers use this value for the `created_at` and `updated_at` times of the objects.
    pub at: Timestamp,
    pub actions: Vec<Action>,
}

/// Maximum number of actions in one transaction.
pub const ACTIONS_MAX: usize = 10_000;

/// One step of a transaction: the creation, update or deletion of an object.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum Action {
    Create(Object),
    /// Replaces an object. Fails if the stored object's version differs from that of the given
    /// object.
    Update(Object),
    /// Deletes the object with this key. Fails if its stored version differs from the given number.
    Delete(ObjectKey, u64),
}

impl Action {
    #[must_use]
    pub fn key(&self) -> ObjectKey {
        match self {
            Self::Create(object) | Self::Update(object) => object.key(),
            Self::Delete(key, _) => *key,
        }
    }
}

impl Transaction {
    #[must_use]
    pub fn new(at: Timestamp) -> Self {
        Self { at, actions: Vec::new() }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.actions.is_empty()
    }

    pub fn create(&mut self, object: impl Into<Object>) {
        self.actions.push(Action::Create(object.into()));
    }

    pub fn update(&mut self, object: impl Into<Object>) {
        self.actions.push(Action::Update(object.into()));
    }

    pub fn delete(&mut self, key: ObjectKey, version: u64) {
        self.actions.push(Action::Delete(key, version));
    }
}

/// The reason why a transaction was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum TransactionError {
    #[error("{key} was changed concurrently: expected version {expected}, found {found}; read it again and retry")]
    Stale { key: ObjectKey, expected: u64, found: u64 },
    #[error("{0} does not exist")]
    Missing(ObjectKey),
    #[error("{0} already exists")]
    Exists(ObjectKey),
    #[error("the name {name:?} is already used by {key}")]
    NameTaken { name: String, key: ObjectKey },
    #[error("a transaction of {0} actions is too large: at most {ACTIONS_MAX} are allowed")]
    TooLarge(usize),
    #[error("cannot decode the transaction: {0}")]
    Unreadable(String),
    #[error(transparent)]
    UpgradeNeeded(#[from] UpgradeNeeded),
    /// The leader has not proposed the transaction, because it breaks a rule of the cluster.
    #[error("{0}")]
    Forbidden(String),
}

impl TransactionError {
    /// Returns whether the cause may be another transaction that came first.
    #[must_use]
    pub const fn is_conflict(&self) -> bool {
        match self {
            Self::Stale { .. } | Self::Missing(_) | Self::Exists(_) | Self::NameTaken { .. } | Self::Forbidden(_) => {
                true
            }
            Self::TooLarge(_) | Self::Unreadable(_) | Self::UpgradeNeeded(_) => false,
        }
    }
}

/// The state of an object before and after a transaction.
#[derive(Clone, Debug)]
pub struct Change {
    pub key: ObjectKey,
    pub before: Option<Object>,
    pub after: Option<Object>,
}

impl Change {
    /// Returns the object before and after the change, as far as it has existed.
    pub fn versions(&self) -> impl Iterator<Item = &Object> {
        self.before.iter().chain(&self.after)
    }
}

/// The changes made by one transaction, which watchers receive after it was applied.
#[derive(Clone, Debug)]
pub struct Commit {
    pub index: u64,
    pub at: Timestamp,
    pub changes: Vec<Change>,
}
