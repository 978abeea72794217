//! Temporary files of a layer that is being downloaded.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_host_files::reserve::{GuardedReader, require_room};

use crate::digest::Digest;
use crate::layer::{LayerBlob, media_type};
use crate::pull_error::PullError;
use crate::recipient::Recipient;
use crate::store::ImageStore;
use crate::unpack;

/// A layer that is being downloaded. Its files are deleted on drop, unless they were moved into the
/// store.
pub(crate) struct IncomingLayer {
    dir: TempDir,
    archive: TempFile,
    recipient: Recipient,
}

impl IncomingLayer {
    /// Prepares the download of an archive of `len` bytes.
    pub(crate) fn create(store: &ImageStore, recipient: Recipient, len: u64) -> io::Result<Self> {
        store.guarded_dir(recipient).map_or(Ok(()), |dir| require_room(dir, len))?;
        let dir = TempDir(store.create_staging_dir()?);
        let archive = TempFile(dir.0.with_extension("archive"));
        Ok(Self { dir, archive, recipient })
    }

    /// Returns the path for the layer's archive, which does not exist yet.
    pub(crate) fn archive(&self) -> &Path {
        &self.archive.0
    }

    /// Unpacks the complete archive and moves the layer into the store. Returns an error if the
    /// content does not have the digest `diff_id`.
    pub(crate) async fn commit(
        self,
        store: &Arc<ImageStore>,
        image: &str,
        digest: Digest,
        size_bytes: u64,
        diff_id: &Digest,
    ) -> Result<(), PullError> {
        let store = store.clone();
        let diff_id = diff_id.clone();
        let image = image.to_owned();
        let name = image.clone();
        // Move the temporary files into the blocking task, so that cancelling the pull cannot
        // delete them while the layer is being stored.
        let stored = tokio::task::spawn_blocking(move || {
            let disk = |cause| PullError::Disk { image: image.clone(), cause };
            let dir = &self.dir.0;
            let archive = &self.archive.0;
            let reader =
                GuardedReader { inner: File::open(archive).map_err(disk)?, dir: store.guarded_dir(self.recipient) };
            unpack::unpack(reader, dir, &diff_id)?;
            let media_type = media_type(archive).map_err(disk)?.to_owned();
            store.insert_layer(dir, archive, &LayerBlob { digest, media_type, size_bytes }, &diff_id).map_err(disk)
        });
        stored.await.map_err(|error| PullError::Disk { image: name, cause: io::Error::other(error) })?
    }
}

struct TempDir(PathBuf);

impl Drop for TempDir {
    fn drop(&mut self) {
        // Ignore errors: the directory no longer exists if the layer was moved into the store.
        let _ = skep_host_files::removal::remove_tree(&self.0);
    }
}

struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
