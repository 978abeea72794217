//! The errors of a build.

use skep_engine::EngineError;

/// The reason why a build failed.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("{0}")]
    Dockerfile(String),
    #[error("The command '{command}' returned a non-zero code: {code}")]
    Command { command: String, code: i32 },
    /// Only for a build in the background.
    #[error("the command '{command}' was killed for lack of memory")]
    OutOfMemory { command: String },
    #[error("{step} failed: {reason}")]
    Step { step: String, reason: String },
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("build cancelled: the client disconnected")]
    Cancelled,
}
