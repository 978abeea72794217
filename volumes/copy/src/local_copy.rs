//! Copies files on one host. On XFS and Btrfs, the copies share their blocks with the originals.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::blocks::{BlockReader, DataFinder, punch};
use crate::error::CopyError;
use crate::inode::{Inode, create_unnamed, open_root};
use crate::scan::Scan;
use crate::space::Space;
use crate::sys;
use crate::target::Target;
use crate::tree::{Entry, Kind, Paths, disk_bytes};
use crate::writers::{Observer, check};

/// The most bytes that one system call clones.
const CLONE_LEN_MAX: u64 = 64 << 20;
/// The most bytes that one system call reads, if the file cannot be cloned.
const BUFFER_BYTES: u64 = 1 << 20;

/// Returns whether files in one directory can be cloned into another.
pub(crate) fn can_clone(from: &Path, to: &Path) -> bool {
    create_unnamed(from).and_then(|from| sys::clone_file(&from, &create_unnamed(to)?)).is_ok()
}

/// Replaces the content of the directory `to` with a copy of `from`. Nothing else may change either directory
/// meanwhile. Does not sync the copy to disk.
///
/// # Errors
///
/// - [`CopyError::NoSpace`] or [`CopyError::DiskFull`] if the copy does not fit on the disk.
/// - [`CopyError::File`] if a file cannot be read or written, or `from` contains a mount point.
/// - [`CopyError::Cancelled`] if `observer` cancels the copy.
///
/// The old content of `to` may then be lost.
pub fn copy_tree(from: &Path, to: &Path, observer: &dyn Observer) -> Result<(), CopyError> {
    let root = open_root(from).map_err(CopyError::of_root)?;
    let scan = Scan::new(&root, &[], true, &|| check(observer, None))?;

    // Empty the destination first, so that its space counts as available.
    let mut target = Target::new(to)?;
    for entry in fs::read_dir(to).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(CopyError::of_root)? {
        check(observer, None)?;
        target.ensure_removed(entry.file_name().as_bytes()).map_err(|cause| target.error(cause))?;
    }
    let needed = disk_bytes(&scan.tree);
    let available = Space::of(to)?.available()?;
    if needed > available && !can_clone(from, to) {
        return Err(CopyError::NoSpace { needed, available });
    }

    // Copy the entries in order. `dirs` has the directories that the target is in, which get their attributes at the
    // end.
    let mut paths = Paths::default();
    let mut dirs: Vec<&Entry> = vec![&scan.tree[0]];
    let leave_to = |depth: usize, dirs: &mut Vec<&Entry>, target: &mut Target| {
        dirs.drain(depth..).rev().try_for_each(|dir| target.leave(&dir.attributes).map(drop))
    };
    for entry in &scan.tree[1..] {
        check(observer, None)?;
        leave_to(entry.depth, &mut dirs, &mut target).map_err(|cause| target.error(cause))?;
        let path = paths.visit(entry);
        target.is_next_file_overwritten = entry.attributes.has_no_copy_on_write();
        let copied = match &entry.kind {
            Kind::Directory => target.enter(&entry.name).map(|()| dirs.push(entry)),
            Kind::File(_) => target.open_file(&entry.name, None).and_then(|copy| {
                let mut original = Original::open(&root, path)?.ok_or(io::ErrorKind::NotFound)?;
                copy.set_len(entry.stamp.len)?;
                original.copy(&copy, 0..entry.stamp.len, observer)?;
                entry.attributes.apply(&copy).map(drop)
            }),
            Kind::Special(kind) => target.ensure_special(&entry.name, kind, &entry.attributes).map(drop),
            Kind::Link(path) => target.ensure_link(&entry.name, path).map(drop),
            Kind::Unknown => Ok(()),
        };
        check(observer, None)?;
        copied.map_err(|cause| target.error(cause))?;
    }
    leave_to(0, &mut dirs, &mut target).map_err(CopyError::of_root)
}

/// A file from which ranges are copied. The ranges must come in ascending order.
pub(crate) struct Original {
    file: File,
    len: u64,
    finder: DataFinder,
    reader: BlockReader,
}

impl Original {
    /// Opens the regular file at `path`, if there is one.
    pub(crate) fn open(root: &File, path: &[u8]) -> io::Result<Option<Self>> {
        let Some(inode) = Inode::find_beneath(root, path)?.filter(|inode| inode.meta.is_file()) else {
            return Ok(None);
        };
        Ok(Some(Self {
            file: inode.open()?,
            len: inode.meta.len(),
            finder: DataFinder::default(),
            reader: BlockReader::default(),
        }))
    }

    /// Copies a range to the same place in another file, with its holes. Stops at the end of this file.
    pub(crate) fn copy(&mut self, to: &File, range: Range<u64>, observer: &dyn Observer) -> io::Result<()> {
        let mut rest = range.start..range.end.min(self.len);
        while let Some(data) = self.finder.first_in(&self.file, rest.clone())? {
            punch(to, rest.start..data.start)?;
            rest.start = data.start;
            while rest.start < data.end {
                if observer.is_cancelled() {
                    return Err(io::Error::other("the copy was cancelled"));
                }
                let end = data.end.min(rest.start + CLONE_LEN_MAX);
                if sys::clone_range(&self.file, to, rest.start..end).is_ok() {
                    rest.start = end;
                    continue;
                }

                // The file system cannot clone this range, so copy its bytes.
                let end = end.min(rest.start + BUFFER_BYTES);
                to.write_all_at(self.reader.read(&self.file, rest.start..end)?, rest.start)?;
                rest.start = end;
            }
        }
        punch(to, rest)
    }
}
