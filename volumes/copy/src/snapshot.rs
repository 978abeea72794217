//! Makes consistent copies of directories on the same host.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use crate::clone::{Snapshot, ensure_dirs, try_clone};
use crate::error::CopyError;
use crate::hash_cache::HashCache;
use crate::protocol::Channel as _;
use crate::receiver::{Destination, receive_unsynced};
use crate::transfer::{Mode, send};
use crate::writers::{Observer, Writers};

/// Copies directories into `staging`, an empty directory on the same file system. Uses clones if
/// possible, and otherwise needs as much space as the files. The copies are not synced to disk.
pub fn snapshot(
    dirs: &[PathBuf],
    staging: &Path,
    writers: &dyn Writers,
    observer: &dyn Observer,
) -> Result<Snapshot, CopyError> {
    if let Some(clone) = try_clone(dirs, staging, writers, observer)? {
        return Ok(clone);
    }
    let copies = ensure_dirs(staging, dirs.len())?;
    let destinations: Vec<_> =
        copies.iter().map(|dir| Destination { dir: dir.clone(), hashes: HashCache::default() }).collect();
    let (sending, receiving) = UnixStream::pair().map_err(CopyError::Stream)?;
    std::thread::scope(|scope| {
        let receive = || receive_unsynced(&receiving, &destinations, observer).inspect_err(|_| receiving.abort());
        let receiver = std::thread::Builder::new().spawn_scoped(scope, receive).map_err(CopyError::of_root)?;
        let sent = send(&sending, dirs, Mode::Frozen { writers, staging: None }, 0, observer);
        let sent = sent.inspect_err(|_| sending.abort());
        match (sent, receiver.join().expect("receiving does not panic")) {
            (Ok(pause), Ok(_)) => Ok(Snapshot { dirs: copies, pause }),
            (Ok(_) | Err(CopyError::Stream(_)), Err(error)) | (Err(error), _) => Err(error),
        }
    })
}
