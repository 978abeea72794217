//! The files and variables that the caller provides. This crate has no other access to them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use anyhow::Context as _;

/// The host on which a project is read.
#[derive(Clone, Debug)]
pub struct ComposeHost {
    pub files: Arc<dyn FileReader>,
    /// The environment variables, including `HOME` for paths that start with `~`.
    pub variables: BTreeMap<String, String>,
    pub current_dir: PathBuf,
}

/// Read access to files. All paths are absolute, except for `-`, which is the standard input.
pub trait FileReader: fmt::Debug + Send + Sync {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Runs a program in a directory, and returns its standard output. `command` is not empty.
    fn run(&self, _dir: &Path, _command: &[String]) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the metadata of a file, following symbolic links.
    fn metadata(&self, path: &Path) -> io::Result<FileMetadata>;

    /// Returns whether the last component of a path is a symbolic link.
    fn is_symlink(&self, _: &Path) -> bool {
        false
    }

    /// Returns the paths of the entries of a directory, or none if it cannot be read.
    fn list(&self, _: &Path) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Returns a path without symbolic links.
    fn resolve_links(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }

    /// Returns the numbers of a file's device and inode, which all its links have in common.
    fn identity(&self, _: &Path) -> Option<(u64, u64)> {
        None
    }

    fn read_text(&self, path: &Path) -> anyhow::Result<String> {
        let bytes = self.read(path).with_context(|| format!("cannot read {}", path.display()))?;
        String::from_utf8(bytes).with_context(|| format!("cannot read {}", path.display()))
    }

    fn exists(&self, path: &Path) -> bool {
        self.metadata(path).is_ok()
    }

    fn is_file(&self, path: &Path) -> bool {
        self.metadata(path).is_ok_and(|metadata| metadata.kind == FileKind::File)
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.metadata(path).is_ok_and(|metadata| metadata.kind == FileKind::Directory)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct FileMetadata {
    pub kind: FileKind,
    pub len_bytes: u64,
    pub uid: u32,
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    File,
    Directory,
    /// A symbolic link, socket, pipe or device.
    Special,
}

/// Files in memory, for tests. A directory exists if it contains a file.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct MemoryFiles(pub(crate) BTreeMap<PathBuf, String>);

#[cfg(test)]
impl ComposeHost {
    /// Returns a host whose current directory, `/srv/shop`, contains `files`.
    pub(crate) fn with_files(files: &[(&str, &str)]) -> Self {
        let current_dir = PathBuf::from("/srv/shop");
        let file = |(name, text): &(&str, &str)| (crate::document::clean(&current_dir.join(name)), (*text).to_owned());
        let files = Arc::new(MemoryFiles(files.iter().map(file).collect()));
        Self { files, variables: [("HOME".to_owned(), "/home/me".to_owned())].into(), current_dir }
    }
}

#[cfg(test)]
impl FileReader for MemoryFiles {
    fn list(&self, dir: &Path) -> Vec<PathBuf> {
        self.0.keys().filter(|path| path.parent() == Some(dir)).cloned().collect()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        Ok(self.0.get(path).ok_or(io::ErrorKind::NotFound)?.clone().into_bytes())
    }

    fn metadata(&self, path: &Path) -> io::Result<FileMetadata> {
        let (found, text) = self.0.iter().find(|(file, _)| file.starts_with(path)).ok_or(io::ErrorKind::NotFound)?;
        let kind = if found == path { FileKind::File } else { FileKind::Directory };
        Ok(FileMetadata { kind, len_bytes: text.len() as u64, uid: 0, gid: 0, mode: 0o755 })
    }
}
