//! A client for storage drivers that implement the Container Storage Interface (CSI), version 1.
//!
//! A driver is a program that listens on a Unix socket in the drivers' directory. Users start it
//! themselves, for example as a container on the same host. The socket is named after the driver:
//! `NAME.sock`, or `NAME/csi.sock` for drivers made for Kubernetes. All calls follow the
//! [specification](https://github.com/container-storage-interface/spec), which makes them safe to
//! repeat.

mod driver;
pub mod interface;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use driver::{ControllerCapabilities, Driver, Secrets};
use skep_model::with_causes;

/// The directory with the sockets of the storage drivers.
#[derive(Clone, Debug)]
pub struct Drivers {
    dir: Arc<Path>,
}

/// The error of a call to a storage driver.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CsiError {
    #[error("storage driver {name} is not running: it has no socket {}", path.display())]
    NoDriver { name: String, path: PathBuf },
    #[error("cannot connect to storage driver {name} at {}: {cause}", path.display())]
    Unreachable { name: String, path: PathBuf, cause: String },
    #[error("storage driver {name} refused {call}: {message} ({code:?})")]
    Refused { name: String, call: &'static str, message: String, code: tonic::Code },
    #[error("storage driver {name} did not answer {call} within {seconds} s")]
    TimedOut { name: String, call: &'static str, seconds: u64 },
    #[error("storage driver {name} answered {call} without {missing}")]
    Incomplete { name: String, call: &'static str, missing: &'static str },
}

impl Drivers {
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.into() }
    }

    /// Returns the names of all drivers that have a socket. Empty if the directory cannot be read.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        let Ok(entries) = std::fs::read_dir(&self.dir) else { return BTreeSet::new() };
        let name = |entry: std::fs::DirEntry| {
            let file = entry.file_name().into_string().ok()?;
            let name = file.trim_suffix(".sock").to_owned();
            self.socket(&name).exists().then_some(name)
        };
        entries.flatten().filter_map(name).collect()
    }

    /// Connects to a driver.
    ///
    /// # Errors
    ///
    /// Fails if there is no driver with this name, or if it does not accept the connection.
    pub async fn connect(&self, name: &str) -> Result<Driver, CsiError> {
        let path = self.socket(name);
        if !is_file_name(name) || !path.exists() {
            return Err(CsiError::NoDriver { name: name.to_owned(), path });
        }
        let connected = Driver::connect(name, &path).await;
        connected.map_err(|error| CsiError::Unreachable { name: name.to_owned(), path, cause: with_causes(&error) })
    }

    fn socket(&self, name: &str) -> PathBuf {
        let below = self.dir.join(name).join("csi.sock");
        if below.exists() { below } else { self.dir.join(format!("{name}.sock")) }
    }
}

/// Returns whether a driver's name is a valid file name. Names come from users and other nodes, and
/// must not refer to sockets in other directories.
fn is_file_name(name: &str) -> bool {
    Path::new(name).file_name().is_some_and(|file| file == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_name_cannot_be_a_path() {
        assert!(is_file_name("csi-nfs") && is_file_name("nfs.csi.k8s.io"));
        for name in ["", ".", "..", "/run/docker", "../docker", "a/b", "a/"] {
            assert!(!is_file_name(name), "{name}");
        }
    }
}
