//! The temporary directory with the files of a build context.

use std::io;
use std::path::{Path, PathBuf};

use skep_engine::Engine;
use skep_model::with_causes;

/// A directory for a build's context. It is deleted when this value is dropped.
#[derive(Debug)]
pub struct ContextDir(PathBuf);

impl ContextDir {
    /// Creates an empty directory.
    pub fn new(engine: &Engine) -> io::Result<Self> {
        let dir = engine.data_dir().join(format!("tmp/build-{:016x}", rand::random::<u64>()));
        std::fs::create_dir_all(&dir)?;
        Ok(Self(dir))
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ContextDir {
    fn drop(&mut self) {
        if let Err(error) = skep_host_files::removal::remove_tree(&self.0) {
            tracing::warn!(error = with_causes(&error), "cannot remove a build context");
        }
    }
}
