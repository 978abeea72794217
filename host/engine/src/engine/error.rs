//! The errors of engine operations.

use std::io;

use skep_images::pull_error::PullError;

use crate::volume::VolumeError;

/// An error of an engine operation.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("No such container: {0}")]
    NoContainer(String),
    #[error("No such image: {0}")]
    NoImage(String),
    #[error(
        "image with reference {image} was found but does not match the specified platform: wanted {wanted}, actual: {actual}"
    )]
    OtherPlatform { image: String, wanted: String, actual: String },
    #[error("the name {name:?} is already in use by container {id}: remove or rename that container")]
    NameTaken { name: String, id: String },
    #[error("container {id} is not {wanted}: it is {found}")]
    WrongState { id: String, found: &'static str, wanted: &'static str },
    #[error("container {id} could not be started: {reason}")]
    Start { id: String, reason: String },
    #[error("OCI runtime exec failed: {0}")]
    ExecStart(String),
    #[error("network {0} not found")]
    NoNetwork(String),
    #[error("get {0}: no such volume")]
    NoVolume(String),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error("No such exec instance: {0}")]
    NoExec(String),
    #[error("configured logging driver does not support reading: {0} stores no logs on this host")]
    LogsNotStored(&'static str),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("Could not find the file {path} in container {container}")]
    NoFile { path: String, container: String },
    #[error("Invalid signal: {0}")]
    Signal(String),
    #[error(transparent)]
    Pull(#[from] PullError),
    #[error("{operation} failed")]
    Disk {
        operation: String,
        #[source]
        cause: io::Error,
    },
}

pub(super) fn disk_error(operation: impl Into<String>) -> impl FnOnce(io::Error) -> EngineError {
    let operation = operation.into();
    |cause| EngineError::Disk { operation, cause }
}
