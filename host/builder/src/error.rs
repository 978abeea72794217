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
    #[error("the build of the preview was stopped, because {0}")]
    Budget(skep_engine::Excess),
    #[error(
        "the build was stopped, because the disk is almost full and running containers need the rest: see what uses it \
         with 'skep system df', then delete data or enlarge the disk. Or build the image elsewhere, and push it"
    )]
    DiskFull,
    /// The client repeats the build with these files, too.
    #[error("the client has not sent {pattern:?}")]
    MissingSource { context: String, pattern: String },
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("build cancelled: the client disconnected")]
    Cancelled,
}
