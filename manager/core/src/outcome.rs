//! The results of commands: what they have created, or why they have failed.

use skep_model::Extensible;
pub use skep_orchestrator::error::{ControlError, ControlErrorKind, NO_LEADER};

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum Outcome {
    Done,
    /// The id of the created object.
    Created(String),
}

impl Outcome {
    pub(crate) fn created(id: impl ToString) -> Self {
        Self::Created(id.to_string())
    }
}
