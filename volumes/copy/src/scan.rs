//! Finds the entries of a directory that have changed since the last pass. Reads no content.
//!
//! The scan walks through the directory and the old tree side by side. Both are sorted by name, so this works like a
//! merge: a name that is only in the old tree was removed, and a name that is only in the directory is new.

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
    /// The directory as it is now. The records of changed files are empty until the pass fills them in.
    pub(crate) tree: Tree,
    /// The regular files that may have changed, in the order of the tree.
    pub(crate) files: Vec<ChangedFile>,
    /// The changed directories, special files and hard links, by their index in `tree`.
    pub(crate) edits: BTreeMap<usize, Edit>,
}

/// A regular file that may differ from what the consumer has.
#[derive(Debug)]
pub struct ChangedFile {
    /// The index in the tree.
    pub(crate) index: usize,
    pub(crate) path: Vec<u8>,
    /// The file's entry in the old tree. `None` if the file is new, or was not a regular file.
    pub(crate) previous: Option<Arc<Entry>>,
}

/// The entries that have left a directory. For a special file or a hard link, both lists are empty.
#[derive(Default)]
pub(crate) struct Edit {
    /// The old and the new name of each renamed large file. PostgreSQL, for example, renames its log files to reuse
    /// them.
    pub(crate) renamed: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) removed: Vec<Vec<u8>>,
}

impl ChangedFile {
    pub(crate) fn previous_record(&self) -> Option<&Record> {
        self.previous.as_ref()?.record()
    }
}

impl Scan {
    /// Compares the directory `root` with the tree `old`. If `includes_all` is set, each entry counts as changed.
    ///
    /// Fails if `check` fails, or if the directory contains a mount point, whose files would be missing from the copy.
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
    /// The current directory and its parents, from the top.
    levels: Vec<Level<'a>>,
    /// The entries of the old tree that the scan has not reached yet.
    old: &'a [Arc<Entry>],
    includes_all: bool,
    has_stamps: bool,
    /// The first path of each file with hard links, and whether that entry has changed.
    links: HashMap<InodeId, (Vec<u8>, bool)>,
    budget: MemoryBudget,
}

/// A directory that is being scanned.
struct Level<'a> {
    /// The index of the directory in the new tree.
    index: usize,
    /// The old entries whose names no longer exist.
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
            // The first entry is the top directory, which is entered below.
            old: old.get(1..).unwrap_or_default(),
            includes_all,
            has_stamps: FileSystem::of(&root.handle)? != FileSystem::Other,
            links: HashMap::new(),
            budget: MemoryBudget::new(),
        };
        scanner.enter(Vec::new(), &root, old.first())?;
        Ok(scanner)
    }

    /// Scans the next entry of the current directory, or leaves the directory at its end.
    fn step(&mut self) -> io::Result<()> {
        let Some(name) = self.cursor.next() else { return self.leave() };
        let previous = self.take_previous(Some(&name));
        if let Some(previous) = previous
            && self.is_plainly_unchanged(previous)
        {
            return self.push(previous.clone());
        }

        let found = match self.cursor.dir() {
            Some(dir) => Inode::find_unmounted(dir, &name)?,
            None => None,
        };
        match found {
            Some(inode) if inode.meta.is_dir() => self.enter(name, &inode, previous),
            Some(inode) => self.add_file(name, &inode, previous),
            // The entry was deleted after the cursor had listed it.
            None => {
                self.level().removed.extend(previous);
                Ok(())
            }
        }
    }

    /// Returns whether a single `stat` proves that an entry of the current directory is unchanged. This is the fast
    /// path for most files. Files with hard links cannot take it, because they must be recorded in `links`.
    fn is_plainly_unchanged(&self, previous: &Entry) -> bool {
        if self.includes_all || !previous.is_settled || previous.links() != 1 {
            return false;
        }
        let Some(dir) = self.cursor.dir() else { return false };
        let stat = fstatat(dir, previous.name.as_slice(), AtFlags::AT_SYMLINK_NOFOLLOW | AtFlags::AT_NO_AUTOMOUNT);
        stat.is_ok_and(|stat| Stamp::of_stat(&stat) == previous.stamp)
    }

    fn level(&mut self) -> &mut Level<'a> {
        self.levels.last_mut().expect("the scan is in a directory")
    }

    /// Advances in the old tree to `name` in the current directory, and returns the entry with that name. Records the
    /// entries on the way as removed. With `None`, advances to the end of the directory.
    fn take_previous(&mut self, name: Option<&[u8]>) -> Option<&'a Arc<Entry>> {
        let depth = self.levels.len();
        while let Some((entry, rest)) = self.old.split_first() {
            let is_after_directory = entry.depth < depth;
            let is_after_name = entry.depth == depth && name.is_some_and(|name| entry.name.as_slice() > name);
            if is_after_directory || is_after_name {
                break;
            }
            self.old = rest;
            if entry.depth > depth {
                // The entry was in a subdirectory that is removed or replaced as a whole.
                continue;
            }
            if Some(entry.name.as_slice()) == name {
                return Some(entry);
            }
            self.level().removed.push(entry);
        }
        None
    }

    fn push(&mut self, entry: Arc<Entry>) -> io::Result<()> {
        self.budget.charge(entry.memory())?;
        self.scan.tree.push(entry);
        Ok(())
    }

    /// Adds a directory to the tree, and descends into it.
    fn enter(&mut self, name: Vec<u8>, inode: &Inode, previous: Option<&Arc<Entry>>) -> io::Result<()> {
        let dir = inode.open()?;
        let attributes = Attributes::read(&dir, &inode.meta)?;
        let index = self.scan.tree.len();
        let unchanged = previous.filter(|previous| {
            !self.includes_all && previous.kind == Kind::Directory && previous.attributes.matches(&attributes)
        });
        match unchanged {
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

    /// Finishes the current directory, and returns to its parent.
    fn leave(&mut self) -> io::Result<()> {
        self.take_previous(None);
        let level = self.levels.pop().expect("the scan is in a directory");
        if !level.removed.is_empty() {
            let edit = self.find_renames(&level);
            self.scan.edits.insert(level.index, edit);
        }
        self.cursor.leave().map(drop)
    }

    /// Sorts the names that have left a directory into renames and removals. A large file counts as renamed if a new
    /// name in the same directory has its inode.
    ///
    /// The file system may only have reused the inode. That is harmless, because the pass still compares the content.
    fn find_renames(&mut self, level: &Level<'_>) -> Edit {
        let Scan { tree, files, .. } = &mut self.scan;
        let mut added: HashMap<InodeId, usize> =
            level.added.iter().map(|&position| (tree[files[position].index].stamp.id, position)).collect();
        let mut edit = Edit::default();
        for &old in &level.removed {
            let is_large = old.record().is_some_and(|record| record.number.is_some());
            if is_large && let Some(position) = added.remove(&old.stamp.id) {
                let file = &mut files[position];
                file.previous = Some(old.clone());
                edit.renamed.push((old.name.clone(), tree[file.index].name.clone()));
            } else {
                edit.removed.push(old.name.clone());
            }
        }
        edit
    }

    /// Adds a file that is not a directory.
    fn add_file(&mut self, name: Vec<u8>, inode: &Inode, previous: Option<&Arc<Entry>>) -> io::Result<()> {
        let stamp = Stamp::of(&inode.meta);
        let index = self.scan.tree.len();
        let mut entry = Entry { stamp, ..Entry::new(self.levels.len(), name, Kind::Unknown) };
        let has_hard_links = stamp.links > 1;

        // The first name of a file gets the content. Each further name is a link to the first.
        if has_hard_links && let Some((first_path, has_changed)) = self.links.get(&stamp.id) {
            entry.kind = Kind::Link(first_path.clone());
            let was_same_link = !self.includes_all && previous.is_some_and(|previous| previous.kind == entry.kind);
            // The consumer may replace a changed file with a new inode, so the link must be created again.
            if *has_changed || !was_same_link {
                self.scan.edits.insert(index, Edit::default());
            }
            return self.push(Arc::new(entry));
        }

        let has_changed = self.add_first_name(entry, inode, previous)?;
        if has_hard_links {
            let path = self.cursor.path();
            self.budget.charge(path.len())?;
            self.links.insert(stamp.id, (path, has_changed));
        }
        Ok(())
    }

    /// Completes and adds the entry for the first name of a file. Returns whether the file may have changed.
    fn add_first_name(&mut self, mut entry: Entry, inode: &Inode, previous: Option<&Arc<Entry>>) -> io::Result<bool> {
        let with_same_stamp = previous.filter(|previous| !self.includes_all && previous.stamp == entry.stamp);
        if let Some(previous) = with_same_stamp
            && previous.is_settled
        {
            self.push(previous.clone())?;
            return Ok(false);
        }

        let index = self.scan.tree.len();
        entry.attributes = Attributes::read(&inode.handle, &inode.meta)?;
        entry.disk_bytes = disk_bytes_of(&inode.meta);
        if inode.meta.is_file() {
            // Only the pass can tell whether the content has changed.
            entry.kind = Kind::File(Record::default());
            self.add_changed_file(index, previous)?;
            self.push(Arc::new(entry))?;
            return Ok(true);
        }

        // A special file has no content, so the scan can compare all of it.
        entry.kind = Kind::Special(inode.special()?);
        entry.is_settled = self.has_stamps && entry.stamp.is_older_than(self.scan.started_at);
        let is_same = with_same_stamp
            .is_some_and(|previous| previous.kind == entry.kind && previous.attributes.matches(&entry.attributes));
        if !is_same {
            self.scan.edits.insert(index, Edit::default());
        }
        self.push(Arc::new(entry))?;
        Ok(!is_same)
    }

    /// Records that the pass must read the current file, which has this index in the tree.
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
