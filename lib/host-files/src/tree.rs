//! Copies files with their owners, modes, times, extended attributes and hard links.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;

use crate::chmod::Chmod;

/// Stack size for threads that walk directory trees, in bytes. They recurse for each level, and
/// paths can have 2,000 levels. Unused parts of a stack take no memory.
pub const STACK_LEN: usize = 32 << 20;

/// Prefixes of the extended attributes that overlayfs uses internally. They are not copied.
const OVERLAY_PREFIXES: [&str; 2] = ["trusted.overlay.", "user.overlay."];

/// Copies files into a directory tree. Hard links between copied files are preserved.
#[derive(Debug, Default)]
pub struct Copier {
    changes: Changes,
    /// The first copy of each file that has hard links, by device and inode of the original.
    links: BTreeMap<(u64, u64), PathBuf>,
}

/// A new owner and mode for copied files.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// User and group id of the copies. `None` keeps those of the original.
    pub owner: Option<(u32, u32)>,
    pub mode: Option<Chmod>,
}

impl Copier {
    pub fn new(changes: Changes) -> Self {
        Self { changes, links: BTreeMap::new() }
    }

    /// Deletes `file` so that the caller can write another file at that path. Also forgets it as a
    /// hard link target, so that later copies are not linked to the wrong file.
    pub fn replace(&mut self, file: &Path) -> io::Result<()> {
        self.links.retain(|_, copy| copy != file);
        fs::remove_file(file)
    }

    /// Copies a file of any type except a directory. `to` must not exist. Sockets are skipped.
    pub fn copy_file(&mut self, from: &Path, to: &Path, meta: &Metadata) -> io::Result<()> {
        let kind = meta.file_type();
        if kind.is_socket() {
            return Ok(());
        }
        if meta.nlink() > 1 {
            if let Some(first) = self.links.get(&(meta.dev(), meta.ino())) {
                return fs::hard_link(first, to);
            }
            self.links.insert((meta.dev(), meta.ino()), to.to_owned());
        }
        if kind.is_symlink() {
            symlink(fs::read_link(from)?, to)?;
        } else if kind.is_file() {
            // `fs::copy` creates a reflink if the file system supports reflinks.
            fs::copy(from, to)?;
        } else {
            let kind = SFlag::from_bits_truncate(meta.mode() & libc::S_IFMT);
            mknod(to, kind, Mode::empty(), meta.rdev())?;
        }
        copy_changed_attributes(from, to, meta, &self.changes)
    }
}

/// Copies owner, mode, extended attributes and times from `from` to `to`. Does not follow symbolic
/// links.
pub fn copy_attributes(from: &Path, to: &Path, meta: &Metadata) -> io::Result<()> {
    copy_changed_attributes(from, to, meta, &Changes::default())
}

/// Copies attributes like [`copy_attributes`], with the owner and mode replaced according to
/// `changes`.
pub fn copy_changed_attributes(from: &Path, to: &Path, meta: &Metadata, changes: &Changes) -> io::Result<()> {
    let (uid, gid) = changes.owner.unwrap_or_else(|| (meta.uid(), meta.gid()));
    // Changing the owner clears the file's capabilities, so extended attributes are copied later.
    lchown(to, Some(uid), Some(gid))?;
    if !meta.is_symlink() {
        let mode = meta.mode() & 0o7777;
        let mode = changes.mode.as_ref().map_or(mode, |chmod| chmod.apply(mode, meta.is_dir()));
        fs::set_permissions(to, fs::Permissions::from_mode(mode))?;
    }
    for name in xattr::list(from).into_iter().flatten() {
        let text = name.to_string_lossy();
        // The host's policy chooses the SELinux label of a new file.
        if OVERLAY_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) || text == "security.selinux" {
            continue;
        }
        if let Ok(Some(value)) = xattr::get(from, &name)
            && let Err(error) = xattr::set(to, &name, &value)
            && error.kind() != io::ErrorKind::Unsupported
        {
            return Err(error);
        }
    }
    let accessed = TimeSpec::new(meta.atime(), meta.atime_nsec());
    let modified = TimeSpec::new(meta.mtime(), meta.mtime_nsec());
    utimensat(AT_FDCWD, to, &accessed, &modified, UtimensatFlags::NoFollowSymlink)?;
    Ok(())
}
