//! Backups in restic's format, in a directory, on another node, or in S3.
//!
//! The daemon passes a [`Request`] to [`run`], which starts a helper process. Only that process
//! opens a repository with `rustic_core`. This crate knows nothing of containers or of the cluster's store.
//!
//! - `job` and `helper`: the requests, and the process that carries them out.
//! - `storage`: the places of a repository. `backend` adapts them to `rustic_core`.
//! - `server`: lets another node use a repository, with limited rights.
//! - `repository`: opens, lists and prunes a repository. `cipher` and `pack` have restic's formats.
//! - `index` compares the index with the packs in the target, and `reader` reads blobs.
//! - `archive`, `restore` and `verify`: the jobs that handle the files of volumes.
//! - `pause`: lets the helper ask the daemon to freeze the writers.
//! - [`seal`]: encrypts the cluster's state with a key that workers never get.
//!
//! Nothing that is read is trusted: a container controls the files of its volume, and each node
//! that has made a backup can add anything to the repository.
//!
//! `docs/design/volumes.md` explains the design.

#![warn(clippy::disallowed_methods)]

mod archive;
mod backend;
mod cipher;
mod frames;
mod helper;
mod index;
mod job;
mod outcome;
mod pack;
mod pause;
mod priority;
mod reader;
mod repository;
mod restore;
pub mod seal;
mod server;
mod storage;
#[cfg(test)]
mod tests;
mod verify;

pub use archive::Reading;
pub use helper::{helper_main, run};
pub use job::{Job, Request};
pub use outcome::{permanent, temporary};
pub use pause::PauseServer;
pub use restore::Destination;
pub use server::Server;
pub use storage::probe;
