//! The reasons why the specification of a service is invalid.

use crate::name::NameError;

/// Maximum number of replicas or completions of one service.
pub const REPLICAS_MAX: u64 = 1_000_000;

/// The reason why a service spec is invalid.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ServiceSpecError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("a service needs an image: name one, such as nginx:1.27")]
    NoImage,
    #[error("{0} replicas are too many: at most {REPLICAS_MAX} are allowed for one service")]
    Replicas(u64),
    #[error(transparent)]
    Constraint(#[from] ParseConstraintError),
    #[error("invalid {field} ({value}): {rule}")]
    OutOfRange { field: &'static str, value: String, rule: &'static str },
    #[error("{0}")]
    Invalid(String),
    #[error("{0} is not supported yet")]
    Unsupported(&'static str),
}

/// The reason why a constraint is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseConstraintError {
    #[error("constraint {0:?} has no == or !=: write it as node.labels.zone==a")]
    NoOperator(String),
    #[error(
        "constraint {text:?}: {key:?} is not known; use node.id, node.hostname, node.ip, node.role, \
         node.platform.os, node.platform.arch, node.labels.KEY or engine.labels.KEY"
    )]
    UnknownKey { text: String, key: String },
    #[error("constraint {0:?} has no value: add one after == or !=")]
    NoValue(String),
    #[error("constraint {text:?}: {value:?} is neither an address nor a network such as 10.0.0.0/24")]
    NotAnAddress { text: String, value: String },
}
