//! A model of directories that distinguishes durable entries from those that a power cut can undo.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

pub(crate) type FileId = usize;
pub(crate) type DirectoryId = usize;

const ROOT: DirectoryId = 0;

/// The target of a name in a directory.
#[derive(Clone, Debug)]
pub(crate) enum TreeEntry {
    Directory(DirectoryId),
    File(FileId),
    Link(PathBuf),
}

/// A change of the directory tree. Paths are relative to the recorded directory.
#[derive(Clone, Debug)]
pub(crate) enum TreeChange {
    AddDirectory(PathBuf),
    Add(PathBuf, TreeEntry),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

/// A name in a directory. Unlike a path, it stays the same when the directory is renamed.
type Name = (DirectoryId, OsString);

/// An atomic change of one name, or of two for a rename. `None` removes the name.
#[derive(Debug)]
struct Operation {
    names: Vec<(Name, Option<TreeEntry>)>,
    is_synced: bool,
}

impl Operation {
    fn directories(&self) -> impl Iterator<Item = DirectoryId> {
        self.names.iter().map(|((directory, _), _)| *directory)
    }

    fn apply(&self, entries: &mut BTreeMap<Name, TreeEntry>) {
        for (name, entry) in &self.names {
            match entry {
                Some(entry) => entries.insert(name.clone(), entry.clone()),
                None => entries.remove(name),
            };
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Tree {
    operations: Vec<Operation>,
    /// The entries that programs see.
    current: BTreeMap<Name, TreeEntry>,
}

impl Tree {
    /// Returns the number of changes so far.
    pub(crate) const fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns the entry at `path`, taking unsynced changes into account.
    pub(crate) fn find(&self, path: &Path) -> Option<TreeEntry> {
        if path.is_empty() {
            return Some(TreeEntry::Directory(ROOT));
        }
        self.current.get(&self.name_of(path)?).cloned()
    }

    fn name_of(&self, path: &Path) -> Option<Name> {
        let TreeEntry::Directory(directory) = self.find(path.parent()?)? else { return None };
        Some((directory, path.file_name()?.to_owned()))
    }

    pub(crate) fn change(&mut self, change: TreeChange) {
        let name = |path: &Path| self.name_of(path).expect("the parent directory was recorded");
        let names = match change {
            TreeChange::AddDirectory(path) => vec![(name(&path), Some(TreeEntry::Directory(self.len() + 1)))],
            TreeChange::Add(path, entry) => vec![(name(&path), Some(entry))],
            TreeChange::Remove(path) => vec![(name(&path), None)],
            TreeChange::Rename(from, to) => vec![(name(&from), None), (name(&to), self.find(&from))],
        };
        let operation = Operation { names, is_synced: false };
        operation.apply(&mut self.current);
        self.operations.push(operation);
    }

    /// Makes those of the first `len` changes durable that are in `directory`, or all of them if it
    /// is `None`.
    pub(crate) fn sync(&mut self, directory: Option<DirectoryId>, len: usize) {
        for operation in &mut self.operations[..len] {
            operation.is_synced |= directory.is_none_or(|synced| operation.directories().any(|id| id == synced));
        }
    }

    /// Returns the paths after a power cut, each directory before its content.
    ///
    /// A change survives if it was synced, if `survives` returns true for its number, or if a later
    /// change in the same directory survives.
    pub(crate) fn after_power_cut(&self, mut survives: impl FnMut(usize) -> bool) -> Vec<(PathBuf, TreeEntry)> {
        let mut kept = Vec::new();
        let mut written_directories = BTreeSet::new();
        for (number, operation) in self.operations.iter().enumerate().rev() {
            let is_implied = operation.directories().any(|id| written_directories.contains(&id));
            if operation.is_synced || is_implied || survives(number) {
                written_directories.extend(operation.directories());
                kept.push(operation);
            }
        }
        let mut entries = BTreeMap::new();
        kept.iter().rev().for_each(|operation| operation.apply(&mut entries));
        let mut paths = Vec::new();
        let mut to_visit = vec![(ROOT, PathBuf::new())];
        while let Some((directory, parent)) = to_visit.pop() {
            for ((_, name), entry) in entries.range((directory, OsString::new())..(directory + 1, OsString::new())) {
                if let TreeEntry::Directory(id) = entry {
                    to_visit.push((*id, parent.join(name)));
                }
                paths.push((parent.join(name), entry.clone()));
            }
        }
        paths
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sync(tree: &mut Tree, path: &str) {
        let Some(TreeEntry::Directory(id)) = tree.find(path.as_ref()) else { panic!("{path} is no directory") };
        tree.sync(Some(id), tree.len());
    }

    fn durable_paths(tree: &Tree) -> Vec<String> {
        tree.after_power_cut(|_| false).iter().map(|(path, _)| path.display().to_string()).collect()
    }

    #[test]
    fn file_in_a_new_directory_is_durable_once_both_directories_are_synced() {
        let mut tree = Tree::default();
        tree.change(TreeChange::AddDirectory("new".into()));
        tree.change(TreeChange::Add("new/file".into(), TreeEntry::File(0)));
        sync(&mut tree, "new");
        assert!(durable_paths(&tree).is_empty());
        sync(&mut tree, "");
        assert_eq!(durable_paths(&tree), ["new", "new/file"]);

        tree.change(TreeChange::Rename("new".into(), "renamed".into()));
        assert_eq!(durable_paths(&tree), ["new", "new/file"]);
        sync(&mut tree, "");
        assert_eq!(durable_paths(&tree), ["renamed", "renamed/file"]);
    }
}
