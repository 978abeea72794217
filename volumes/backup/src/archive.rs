//! Backs up directories. Reads every file, because the times of files do not show all changes.
//!
//! A container may replace any file with a symlink while it is read. Each file is therefore opened
//! relative to its open directory, without following symlinks, and only used through that descriptor.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nix::fcntl::{AT_FDCWD, OFlag, openat, readlinkat};
use nix::sys::stat::Mode;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{BackupOptions, IndexedIdsStatus, ReadSource, ReadSourceEntry, RusticResult, jiff};
use skep_model::OperationId;
use skep_model::backup::Backup;

use crate::outcome::{Result, Status, cannot, permanent};
use crate::repository::{Repository, explain, path_in_snapshot, to_backup, to_snapshot};

/// The maximum length of a path in a snapshot, in bytes. A longer one fails the backup, because it
/// could not be restored.
pub(crate) const PATH_LEN_MAX: usize = 3500;
/// Prefixes of the extended attributes that belong to the host or the file system, not to the volume.
/// XFS shows each ACL a second time as `trusted.SGI_ACL_*`.
const HOST_XATTRS: [&str; 5] = ["security.selinux", "security.ima", "security.evm", "trusted.SGI_ACL_", "btrfs."];
/// The bits of a mode in Linux, and their counterparts in Go's `FileMode`, which restic stores.
pub(crate) const SPECIAL_MODE_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
const GO_DIRECTORY: u32 = 1 << 31;
/// The range of times that restic can parse, in seconds since 1970: about the years 5 to 9987.
const SECONDS_MIN: i64 = -62_000_000_000;
const SECONDS_MAX: i64 = 253_000_000_000;

/// Makes a snapshot of each directory. If anything fails, it saves none of them.
pub(crate) fn back_up(
    repository: &Repository<IndexedIdsStatus>,
    operation: OperationId,
    dirs: &[(PathBuf, Backup)],
    is_live: bool,
) -> Result<Vec<Backup>> {
    let source = |(dir, backup): &(PathBuf, Backup), status| Source {
        dir: dir.clone(),
        path: path_in_snapshot(backup).into(),
        is_live,
        status,
    };
    // Errors while measuring do not matter, so they go to another status.
    let entries = dirs.iter().flat_map(|dir| source(dir, Arc::default()).entries().flatten());
    repository.status.add_total(entries.fold(0, |sum, entry| entry.node.meta.size.saturating_add(sum)));
    let mut options = BackupOptions::default();
    options.parent_opts.force = true;
    let mut backups = Vec::new();
    for dir in dirs {
        let source = source(dir, repository.status.clone());
        let paths = std::slice::from_ref(&source.path);
        let snapshot = repository.rustic.archive(&options, &source, to_snapshot(&dir.1, operation), paths);
        let snapshot = snapshot.map_err(explain(&repository.status, "write the backup"))?;
        backups.push(to_backup(&snapshot).ok_or_else(|| permanent("the name of the volume or replica is too long"))?);
    }
    repository.backend.commit()?;
    Ok(backups)
}

/// A directory to back up.
#[derive(Clone)]
struct Source {
    dir: PathBuf,
    /// The path of the directory in the snapshot.
    path: PathBuf,
    /// Whether files may vanish.
    is_live: bool,
    status: Arc<Status>,
}

impl ReadSource for Source {
    type Open = SourceFile;
    type Iter = Walker;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Walker {
        let mut walker = Walker { source: self.clone(), first: Vec::new(), open: Vec::new(), links: BTreeMap::new() };
        if let Err(error) = walker.start() {
            self.status.fail(cannot("read", &self.dir)(error));
        }
        walker
    }
}

type Entry = ReadSourceEntry<SourceFile>;

/// An iterator over a directory tree, depth first and sorted by name. It ends when the job fails.
struct Walker {
    source: Source,
    /// The entries of the root and its parents, the next one last.
    first: Vec<Entry>,
    /// The directories that are being read, each with its path and its remaining names.
    open: Vec<(File, PathBuf, std::vec::IntoIter<OsString>)>,
    /// The numbers of files with hard links, by device and inode. They replace the inode numbers,
    /// which differ in each temporary copy of a volume, and would defeat deduplication.
    links: BTreeMap<(u64, u64), u64>,
}

impl Walker {
    fn start(&mut self) -> io::Result<()> {
        let path = self.source.path.clone();
        let root = self.visit(open_path(AT_FDCWD, self.source.dir.as_os_str())?, path.clone())?;
        if !root.node.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let mtime = root.node.meta.mtime;
        let atime = root.node.meta.atime;
        let ctime = root.node.meta.ctime;
        let meta = Metadata { mode: Some(GO_DIRECTORY | 0o755), mtime, atime, ctime, ..Metadata::default() };
        self.first.push(root);
        self.first.extend(path.ancestors().skip(1).filter_map(|parent| {
            let node = Node::new_node(parent.file_name()?, NodeType::Dir, meta.clone());
            Some(Entry { path: parent.to_owned(), node, open: None })
        }));
        Ok(())
    }

    fn visit(&mut self, file: File, path: PathBuf) -> io::Result<Entry> {
        if path.as_os_str().len() > PATH_LEN_MAX {
            return Err(io::Error::other(format!("the path is longer than {PATH_LEN_MAX} bytes")));
        }
        // This link leads to the open file itself, whatever has its name by now.
        let link = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let found = file.metadata()?;
        let (node_type, go_type) = match found.mode() & libc::S_IFMT {
            libc::S_IFREG => (NodeType::File, 0),
            libc::S_IFDIR => (NodeType::Dir, GO_DIRECTORY),
            libc::S_IFLNK => (NodeType::from_link(Path::new(&readlinkat(&file, "")?)), 1 << 27),
            libc::S_IFBLK => (NodeType::Dev { device: found.rdev() }, 1 << 26),
            libc::S_IFCHR => (NodeType::Chardev { device: found.rdev() }, 1 << 26 | 1 << 21),
            libc::S_IFIFO => (NodeType::Fifo, 1 << 25),
            _ => (NodeType::Socket, 1 << 24),
        };
        let mut meta = self.metadata(&found, go_type);
        read_attributes(&link, &mut meta)?;
        let mut open = None;
        if found.is_file() {
            let file = OpenOptions::new().read(true).custom_flags(libc::O_NOATIME).open(&link)?.take(found.len());
            open = Some(SourceFile { file, path: path.clone(), status: self.source.status.clone() });
        } else if found.is_dir() {
            let names = fs::read_dir(&link)?.map(|entry| Ok(entry?.file_name()));
            let mut names = names.collect::<io::Result<Vec<_>>>()?;
            names.sort();
            self.open.push((file, path.clone(), names.into_iter()));
        }
        Ok(Entry { node: Node::new_node(path.file_name().unwrap_or_default(), node_type, meta), path, open })
    }

    fn metadata(&mut self, found: &fs::Metadata, go_type: u32) -> Metadata {
        let special = SPECIAL_MODE_BITS.iter().filter(|(linux, _)| found.mode() & linux != 0);
        let seconds = found.mtime().clamp(SECONDS_MIN, SECONDS_MAX);
        let time = jiff::Timestamp::new(seconds, found.mtime_nsec().try_into().unwrap_or(0)).ok();
        let links = if found.is_dir() { 0 } else { found.nlink() };
        let next = self.links.len() as u64 + 1;
        Metadata {
            mode: Some(special.fold(found.mode() & 0o777 | go_type, |mode, (_, go)| mode | go)),
            mtime: time,
            atime: time,
            ctime: time,
            uid: Some(found.uid()),
            gid: Some(found.gid()),
            inode: if links > 1 { *self.links.entry((found.dev(), found.ino())).or_insert(next) } else { 0 },
            size: if found.is_file() { found.len() } else { 0 },
            links,
            ..Metadata::default()
        }
    }
}

impl Iterator for Walker {
    type Item = RusticResult<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.source.status.check().is_ok() {
            if let Some(entry) = self.first.pop() {
                return Some(Ok(entry));
            }
            let (dir, path, names) = self.open.last_mut()?;
            let Some(name) = names.next() else {
                self.open.pop();
                continue;
            };
            let path = path.join(&name);
            match open_path(&*dir, &name) {
                Err(error) if self.source.is_live && error.kind() == io::ErrorKind::NotFound => {}
                opened => match opened.and_then(|file| self.visit(file, path.clone())) {
                    Ok(entry) => return Some(Ok(entry)),
                    Err(error) => self.source.status.fail(cannot("read", &path)(error)),
                },
            }
        }
        None
    }
}

/// Opens a file of any type without following a symlink, and without the effects of opening a device.
fn open_path(dir: impl AsFd, name: &OsStr) -> io::Result<File> {
    Ok(openat(dir, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?.into())
}

pub(crate) fn belongs_to_host(xattr: impl AsRef<OsStr>) -> bool {
    HOST_XATTRS.iter().any(|prefix| xattr.as_ref().as_encoded_bytes().starts_with(prefix.as_bytes()))
}

/// Reads the extended attributes, which include ACLs.
fn read_attributes(link: &Path, meta: &mut Metadata) -> io::Result<()> {
    #[derive(serde::Serialize, PartialEq, Eq, PartialOrd, Ord)]
    struct Attribute {
        name: String,
        value: String,
    }
    let names = match xattr::list_deref(link) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return Ok(()),
        names => names?,
    };
    let mut attributes = Vec::new();
    for name in names.filter(|name| !belongs_to_host(name)) {
        let Some(value) = xattr::get_deref(link, &name)? else { continue };
        let name = name.into_string().map_err(|name| io::Error::other(format!("attribute {name:?} is not UTF-8")))?;
        attributes.push(Attribute { name, value: BASE64_STANDARD.encode(value) });
    }
    attributes.sort();
    // `rustic_core` does not export the type of an attribute, so it can only be deserialized.
    meta.extended_attributes = serde_json::from_slice(&serde_json::to_vec(&attributes)?)?;
    Ok(())
}

/// The content of a file, up to the length that it had when it was opened.
struct SourceFile {
    file: io::Take<File>,
    path: PathBuf,
    status: Arc<Status>,
}

impl Read for SourceFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read(buffer).inspect_err(|error| {
            if error.kind() != io::ErrorKind::Interrupted {
                self.status.fail(cannot("read", &self.path)(error));
            }
        })?;
        self.status.add_done(len as u64);
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn container_cannot_redirect_a_backup_and_only_live_files_may_vanish() {
        for is_live in [true, false] {
            let temporary = tempfile::tempdir().unwrap();
            let path = |name: &str| temporary.path().join(name);
            for (dir, content) in [("host", "secret"), ("volume/a", "own")] {
                fs::create_dir_all(path(dir)).unwrap();
                ["file", "gone", "swapped"].iter().for_each(|name| fs::write(path(dir).join(name), content).unwrap());
            }
            let source = Source { dir: path("volume"), path: "/v".into(), is_live, status: Arc::default() };
            let mut entries = source.entries().flatten();
            assert!(entries.any(|entry| entry.path == Path::new("/v/a")));
            for name in ["volume/a/gone", "volume/a/swapped"] {
                fs::remove_file(path(name)).unwrap();
            }
            symlink(path("host/swapped"), path("volume/a/swapped")).unwrap();
            fs::rename(path("volume/a"), path("volume/b")).unwrap();
            symlink(path("host"), path("volume/a")).unwrap();
            let read: Vec<_> = entries.filter_map(|entry| io::read_to_string(entry.open?).ok()).collect();
            assert_eq!((read, source.status.check().is_ok()), (vec!["own".to_owned()], is_live));
        }
    }
}
