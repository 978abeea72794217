//! Clones trees on file systems whose files can share blocks, such as XFS and Btrfs.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::CopyError;
use crate::inode::open_root;
use crate::source::{Entry, Source};
use crate::sys;
use crate::target::Target;
use crate::writers::{Hold, Observer, Writers, check};

/// Copies of directories that show them at one instant, as after a power cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    pub dirs: Vec<PathBuf>,
    /// The time for which the writers were paused.
    pub pause: Duration,
}

/// Ensures that `staging` has `count` numbered directories, and returns them.
pub(crate) fn ensure_dirs(staging: &Path, count: usize) -> Result<Vec<PathBuf>, CopyError> {
    let dirs: Vec<_> = (0..count).map(|number| staging.join(number.to_string())).collect();
    dirs.iter().try_for_each(fs::create_dir_all).map_err(CopyError::of_root)?;
    Ok(dirs)
}

/// Clones directories into `staging` while the writers are held. Returns `None` if the file system
/// cannot clone all files.
pub(crate) fn try_clone(
    dirs: &[PathBuf],
    staging: &Path,
    writers: &dyn Writers,
    observer: &dyn Observer,
) -> Result<Option<Snapshot>, CopyError> {
    if probe(staging).is_err() {
        return Ok(None);
    }
    let clones = ensure_dirs(staging, dirs.len())?;
    // Cloning a file waits until its dirty pages are on disk. Write most of them before the pause.
    open_root(staging).and_then(|dir| Ok(nix::unistd::syncfs(dir)?)).map_err(CopyError::of_root)?;
    let hold = writers.hold()?;
    match dirs.iter().zip(&clones).try_for_each(|(from, to)| clone_tree(from, to, &*hold, observer)) {
        Ok(()) => Ok(Some(Snapshot { dirs: clones, pause: hold.release()? })),
        // For example, Btrfs does not clone a file without copy-on-write into an ordinary one.
        Err(CopyError::File { .. } | CopyError::DiskFull) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Fails if the file system of a directory cannot clone files.
fn probe(dir: &Path) -> io::Result<()> {
    let create = || OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).open(dir);
    sys::clone_file(&create()?, &create()?)
}

fn clone_tree(from: &Path, to: &Path, hold: &dyn Hold, observer: &dyn Observer) -> Result<(), CopyError> {
    let (mut source, mut target) = (Source::new(from)?, Target::new(to)?);
    while let Some(entry) = source.next(&mut || check(observer, Some(hold)))? {
        let cloned = match entry {
            Entry::Enter { name } => target.enter(&name),
            Entry::Leave { attributes } => target.leave(&attributes).map(drop),
            Entry::Special { name, kind, attributes } => target.ensure_special(&name, &kind, &attributes).map(drop),
            Entry::Link { name, path } => target.ensure_link(&name, &path).map(drop),
            Entry::File { name, file, attributes, .. } => target.open_file(&name, true).and_then(|(clone, _)| {
                sys::clone_file(&file, &clone)?;
                attributes.apply(&clone).map(drop)
            }),
        };
        cloned.map_err(|cause| target.error(cause))?;
    }
    Ok(())
}
