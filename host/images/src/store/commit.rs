//! Creates layers from directories, for builds, imports and `commit`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::ImageStore;
use crate::digest::Digest;
use crate::layer::pack_into;
use crate::unpack;

impl ImageStore {
    /// Moves the directory `dir` into the store as a new layer. Returns the digest and size of the
    /// layer's uncompressed archive.
    pub fn commit_layer(&self, dir: &Path) -> io::Result<(Digest, u64)> {
        let archive = dir.with_extension("archive");
        let result = pack_into(&archive, dir).and_then(|blob| {
            self.insert_layer(dir, &archive, &blob, &blob.digest)?;
            Ok((blob.digest, blob.size_bytes))
        });
        if result.is_err() {
            // Ignore cleanup errors, so that the caller sees the original error.
            let _ = fs::remove_file(&archive);
        }
        result
    }

    /// Stores a copy of the overlayfs directory `upper` as a new layer.
    pub fn commit_layer_copy(&self, upper: &Path) -> io::Result<Digest> {
        let dir = self.create_staging_dir()?;
        let archive = dir.with_extension("archive");
        // A container that was never started has no upper directory: create an empty layer.
        let result = pack_into(&archive, if upper.exists() { upper } else { &dir }).and_then(|blob| {
            unpack::unpack(File::open(&archive)?, &dir, &blob.digest).map_err(io::Error::other)?;
            self.insert_layer(&dir, &archive, &blob, &blob.digest)?;
            Ok(blob.digest)
        });
        if result.is_err() {
            // Ignore cleanup errors, so that the caller sees the original error.
            let _ = fs::remove_file(&archive);
            let _ = skep_host_files::removal::remove_tree(&dir);
        }
        result
    }
}
