//! Compares a directory with the tree that a consumer has. Opens no regular file.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use nix::fcntl::AtFlags;
use nix::sys::stat::fstatat;

use crate::attributes::Attributes;
use crate::cursor::Cursor;
use crate::error::CopyError;
use crate::inode::Inode;
use crate::stamp::{FileSystem, InodeId, Stamp};
use crate::tree::{Entry, Kind, MemoryBudget, Record, Tree};
use crate::walker::{DISK_BLOCK_LEN, disk_bytes_of};

/// The state of a directory, and its difference from an earlier tree.
pub(crate) struct Scan {
    pub(crate) started_at: SystemTime,
    /// The records of changed files are still empty.
    pub(crate) tree: Tree,
    /// The regular files that may have changed, in the order of the tree.
    pub(crate) files: Vec<ChangedFile>,
    /// The other entries that have changed, by their index in the tree.
    pub(crate) edits: BTreeMap<usize, Edit>,
}

/// A regular file that may differ from what the consumer has.
#[derive(Debug)]
pub struct ChangedFile {
    /// The index in the tree.
    pub(crate) index: usize,
    pub(crate) path: Vec<u8>,
    /// The entry that the consumer has for it. It is a regular file.
    pub(crate) previous: Option<Arc<Entry>>,
}

/// The changes among the entries of a directory. Empty for other files.
#[derive(Default)]
pub(crate) struct Edit {
    /// The old and the new name of large files, such as the log files that PostgreSQL uses again.
    pub(crate) renamed: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) removed: Vec<Vec<u8>>,
}

impl ChangedFile {
    pub(crate) fn previous_record(&self) -> Option<&Record> {
        self.previous.as_ref()?.record()
    }
}

impl Scan {
    /// Scans `root`. If `includes_all` is set, each entry counts as changed. Fails for a mount point, whose files
    /// would be missing from the copy.
    pub(crate) fn new(
        root: &File,
        old: &[Arc<Entry>],
        includes_all: bool,
        check: &dyn Fn() -> Result<(), CopyError>,
    ) -> Result<Self, CopyError> {
        let mut scanner = Scanner::new(root, old, includes_all).map_err(CopyError::of_root)?;
        while !scanner.cursor.is_finished() {
            check()?;
            scanner.step().map_err(|cause| scanner.cursor.error(cause))?;
        }
        Ok(scanner.scan)
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.files.is_empty() && self.edits.is_empty()
    }
}

struct Scanner<'a> {
    scan: Scan,
    cursor: Cursor,
    levels: Vec<Level<'a>>,
    /// The earlier entries that the scan has not reached yet.
    old: &'a [Arc<Entry>],
    includes_all: bool,
    has_stamps: bool,
    /// The first path of each file with hard links, and whether that entry has changed.
    links: HashMap<InodeId, (Vec<u8>, bool)>,
    budget: MemoryBudget,
}

/// A directory that is being scanned.
struct Level<'a> {
    index: usize,
    removed: Vec<&'a Arc<Entry>>,
    /// The regular files with new names, as indices of [`Scan::files`].
    added: Vec<usize>,
}

impl<'a> Scanner<'a> {
    fn new(root: &File, old: &'a [Arc<Entry>], includes_all: bool) -> io::Result<Self> {
        let started_at = SystemTime::now();
        let root = Inode::find(root, b".")?.ok_or(io::ErrorKind::NotFound)?;
        let mut scanner = Self {
            scan: Scan { started_at, tree: Vec::with_capacity(old.len()), files: Vec::new(), edits: BTreeMap::new() },
            cursor: Cursor::with_names(),
            levels: Vec::new(),
            old: old.get(1..).unwrap_or_default(),
            includes_all,
            has_stamps: FileSystem::of(&root.handle)? != FileSystem::Other,
            links: HashMap::new(),
            budget: MemoryBudget::new(),
        };
        scanner.enter(Vec::new(), &root, old.first())?;
        Ok(scanner)
    }

    fn step(&mut self) -> io::Result<()> {
        let Some(name) = self.cursor.next() else { return self.leave() };
        let previous = self.take_previous(Some(&name));
        // For most files, this one call is all.
        if let Some(previous) = previous.filter(|it| it.is_settled && it.links() == 1 && !self.includes_all)
            && let Some(dir) = self.cursor.dir()
            && let Ok(stat) = fstatat(dir, name.as_slice(), AtFlags::AT_SYMLINK_NOFOLLOW | AtFlags::AT_NO_AUTOMOUNT)
            && Stamp::of_stat(&stat) == previous.stamp
        {
            return self.push(previous.clone());
        }
        let found = self.cursor.dir().map(|dir| Inode::find_unmounted(dir, &name)).transpose()?.flatten();
        match found {
            Some(inode) if inode.meta.is_dir() => self.enter(name, &inode, previous),
            Some(inode) => self.add_file(name, &inode, previous),
            None => {
                self.level().removed.extend(previous);
                Ok(())
            }
        }
    }

    fn level(&mut self) -> &mut Level<'a> {
        self.levels.last_mut().expect("the scan is in a directory")
    }

    /// Returns the earlier entry with this name in the current directory. The entries before it were removed. `None`
    /// stands for the end of the directory.
    fn take_previous(&mut self, name: Option<&[u8]>) -> Option<&'a Arc<Entry>> {
        let depth = self.levels.len();
        while let Some((entry, rest)) = self.old.split_first() {
            if entry.depth < depth || entry.depth == depth && name.is_some_and(|name| entry.name.as_slice() > name) {
                break;
            }
            self.old = rest;
            // A deeper entry is in a directory that was removed or replaced.
            if entry.depth == depth {
                if Some(entry.name.as_slice()) == name {
                    return Some(entry);
                }
                self.level().removed.push(entry);
            }
        }
        None
    }

    fn push(&mut self, entry: Arc<Entry>) -> io::Result<()> {
        self.budget.charge(entry.memory())?;
        self.scan.tree.push(entry);
        Ok(())
    }

    fn enter(&mut self, name: Vec<u8>, inode: &Inode, previous: Option<&Arc<Entry>>) -> io::Result<()> {
        let dir = inode.open()?;
        let attributes = Attributes::read(&dir, &inode.meta)?;
        let index = self.scan.tree.len();
        let is_same = |it: &&Arc<Entry>| it.kind == Kind::Directory && it.attributes.matches(&attributes);
        match previous.filter(is_same).filter(|_| !self.includes_all) {
            Some(previous) => self.push(previous.clone())?,
            None => {
                let entry = Entry::new(self.levels.len(), name, Kind::Directory);
                self.push(Arc::new(Entry { attributes, disk_bytes: DISK_BLOCK_LEN, ..entry }))?;
                self.scan.edits.insert(index, Edit::default());
            }
        }
        self.levels.push(Level { index, removed: Vec::new(), added: Vec::new() });
        self.cursor.enter(dir)
    }

    fn leave(&mut self) -> io::Result<()> {
        self.take_previous(None);
        let Level { index, removed, added } = self.levels.pop().expect("the scan is in a directory");
        if !removed.is_empty() {
            // If the inode was only used again, the comparison of the content finds more differences.
            let mut added: HashMap<InodeId, usize> =
                added.into_iter().map(|file| (self.scan.tree[self.scan.files[file].index].stamp.id, file)).collect();
            let edit = self.scan.edits.entry(index).or_default();
            for old in removed {
                let is_large = old.record().is_some_and(|record| record.number.is_some());
                match is_large.then(|| added.remove(&old.stamp.id)).flatten() {
                    Some(file) => {
                        let file = &mut self.scan.files[file];
                        file.previous = Some(old.clone());
                        edit.renamed.push((old.name.clone(), self.scan.tree[file.index].name.clone()));
                    }
                    None => edit.removed.push(old.name.clone()),
                }
            }
        }
        self.cursor.leave().map(drop)
    }

    /// Adds a file that is not a directory.
    fn add_file(&mut self, name: Vec<u8>, inode: &Inode, previous: Option<&Arc<Entry>>) -> io::Result<()> {
        let stamp = Stamp::of(&inode.meta);
        let index = self.scan.tree.len();
        let mut entry = Entry { stamp, ..Entry::new(self.levels.len(), name, Kind::Unknown) };
        let comparable = previous.filter(|_| !self.includes_all);

        if let Some((path, has_changed)) = self.links.get(&stamp.id).filter(|_| stamp.links > 1) {
            entry.kind = Kind::Link(path.clone());
            // The consumer may replace a changed file, which ends its links.
            if *has_changed || comparable.is_none_or(|previous| previous.kind != entry.kind) {
                self.scan.edits.insert(index, Edit::default());
            }
            return self.push(Arc::new(entry));
        }

        let unchanged = comparable.filter(|previous| previous.is_settled && previous.stamp == stamp);
        let mut has_changed = unchanged.is_none();
        if let Some(previous) = unchanged {
            self.push(previous.clone())?;
        } else {
            entry.attributes = Attributes::read(&inode.handle, &inode.meta)?;
            entry.disk_bytes = disk_bytes_of(&inode.meta);
            if inode.meta.is_file() {
                entry.kind = Kind::File(Record::default());
                self.add_changed_file(index, previous)?;
            } else {
                entry.kind = Kind::Special(inode.special()?);
                entry.is_settled = self.has_stamps && stamp.is_older_than(self.scan.started_at);
                has_changed = comparable.is_none_or(|previous| {
                    previous.stamp != stamp
                        || previous.kind != entry.kind
                        || !previous.attributes.matches(&entry.attributes)
                });
                if has_changed {
                    self.scan.edits.insert(index, Edit::default());
                }
            }
            self.push(Arc::new(entry))?;
        }
        if stamp.links > 1 {
            let path = self.cursor.path();
            self.budget.charge(path.len())?;
            self.links.insert(stamp.id, (path, has_changed));
        }
        Ok(())
    }

    fn add_changed_file(&mut self, index: usize, previous: Option<&Arc<Entry>>) -> io::Result<()> {
        let path = self.cursor.path();
        self.budget.charge(path.len())?;
        if previous.is_none() {
            let position = self.scan.files.len();
            self.level().added.push(position);
        }
        let previous = previous.filter(|previous| previous.record().is_some()).cloned();
        self.scan.files.push(ChangedFile { index, path, previous });
        Ok(())
    }
}
