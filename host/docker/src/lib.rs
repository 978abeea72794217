//! Reads and controls a Docker Engine on the same host.
//!
//! This crate never changes or deletes data of Docker, and parses none of its stores. It uses the Engine API, and reads
//! the files of secrets.
//!
//! - [`Installation`] finds Docker, and knows a little about it while it is stopped.
//! - [`Docker`] is the client. `inventory` and `files` read with it, and `control` stops and starts applications.

mod client;
mod control;
mod files;
mod installation;
mod inventory;

pub use client::{Docker, DockerError};
pub use installation::Installation;
