//! Lists the files of a build context or a mounted directory, in the same order on every machine.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rayon::prelude::*;
use sha2::{Digest as _, Sha256};
use skep_compose::value_files::ValueFiles;
use skep_dockerfile::ignore::IgnoreRules;

use crate::local_files::LocalFiles;
use crate::output::{escape_controls, print_warning};

/// The depth up to which threads share the walk of a tree. That takes much more stack for each level.
const PARALLEL_DEPTH_MAX: usize = 8;

/// A file, directory or symbolic link in a tree.
pub(crate) struct TreeEntry {
    /// The path below the root of the tree. Empty for the root.
    pub(crate) name: PathBuf,
    /// The path on this machine.
    pub(crate) path: PathBuf,
    pub(crate) metadata: Metadata,
}

/// Returns `start`, a path relative to `root`, and everything below it that `rules` do not exclude.
/// Directories precede their content. A symbolic link is only followed if it is the root.
/// `value_files` replaces or omits the files with values of another application.
pub(crate) fn list(
    root: &Path,
    start: &Path,
    rules: &IgnoreRules,
    value_files: &ValueFiles,
) -> anyhow::Result<Vec<TreeEntry>> {
    let all = walk(root, start.to_owned(), rules)?;
    let select = |entry: &TreeEntry| match entry.metadata.is_dir() {
        true => Ok(Some(entry.path.clone())),
        false => value_files.select(&LocalFiles, &entry.path),
    };
    let selected: Vec<_> = all.par_iter().map(select).collect();

    let mut entries = Vec::new();
    for (entry, selected) in all.into_iter().zip(selected) {
        match selected? {
            Some(path) if path.as_os_str() == entry.path.as_os_str() => entries.push(entry),
            Some(path) => {
                let metadata = fs::metadata(&path).with_context(|| cannot_read(&path))?;
                entries.push(TreeEntry { name: entry.name, path, metadata });
            }
            None => {
                let name = escape_controls(&entry.name.display().to_string());
                print_warning(format!(
                    "the preview does not get {name}, which may have secrets. A file FILE.preview replaces FILE"
                ));
            }
        }
    }
    Ok(entries)
}

fn walk(root: &Path, name: PathBuf, rules: &IgnoreRules) -> anyhow::Result<Vec<TreeEntry>> {
    let is_excluded = rules.excludes(&name);
    if is_excluded && !rules.may_include_below(&name) {
        return Ok(Vec::new());
    }
    let path = if name.is_empty() { root.to_owned() } else { root.join(&name) };
    let metadata = if name.is_empty() { fs::metadata(&path) } else { fs::symlink_metadata(&path) };
    let metadata = metadata.with_context(|| cannot_read(&path))?;
    let children = if metadata.is_dir() { names_in(&path)? } else { Vec::new() };
    let visit = |child| walk(root, name.join(child), rules);
    let below: Vec<_> = match children.len() > 1 && name.iter().count() < PARALLEL_DEPTH_MAX {
        true => children.par_iter().map(visit).collect(),
        false => children.iter().map(visit).collect(),
    };
    let mut entries = vec![TreeEntry { name, path, metadata }];
    for child in below {
        entries.extend(child?);
    }
    // An excluded directory is only needed as the parent of included files.
    if is_excluded && entries.len() == 1 {
        entries.clear();
    }
    Ok(entries)
}

/// Returns the sorted names in a directory.
pub(crate) fn names_in(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut names: Vec<_> = entries.with_context(|| cannot_read(dir))?.iter().map(fs::DirEntry::file_name).collect();
    names.sort();
    Ok(names.into_iter().map(PathBuf::from).collect())
}

fn cannot_read(path: &Path) -> String {
    format!("cannot read {}", path.display())
}

impl TreeEntry {
    /// Returns whether the entry is a socket, a pipe or a device.
    pub(crate) fn is_special(&self) -> bool {
        !self.metadata.is_file() && !self.metadata.is_dir() && !self.metadata.is_symlink()
    }

    /// Returns the content of a file, or the target of a symbolic link.
    pub(crate) fn content(&self) -> anyhow::Result<Box<dyn Read>> {
        let context = || cannot_read(&self.path);
        Ok(if self.metadata.is_file() {
            Box::new(File::open(&self.path).with_context(context)?.take(self.metadata.len()))
        } else if self.metadata.is_symlink() {
            let target = fs::read_link(&self.path).with_context(context)?;
            Box::new(io::Cursor::new(target.into_os_string().into_encoded_bytes()))
        } else {
            Box::new(io::empty())
        })
    }

    /// Adds the entry to an archive, below the directory `top`. `header` provides the mode, the
    /// owner and the time. Skips special files.
    pub(crate) fn append_to(
        &self,
        archive: &mut tar::Builder<&mut dyn Write>,
        top: &str,
        mut header: tar::Header,
    ) -> anyhow::Result<()> {
        let name: PathBuf = Path::new(top).iter().chain(&self.name).collect();
        header.set_size(0);
        if self.metadata.is_symlink() {
            header.set_entry_type(tar::EntryType::Symlink);
            archive.append_link(&mut header, name, fs::read_link(&self.path)?)?;
        } else if self.metadata.is_dir() {
            header.set_entry_type(tar::EntryType::Directory);
            archive.append_data(&mut header, name, io::empty())?;
        } else if self.metadata.is_file() {
            header.set_entry_type(tar::EntryType::Regular);
            header.set_size(self.metadata.len());
            archive.append_data(&mut header, name, self.content()?)?;
        }
        Ok(())
    }
}

/// Returns the header of a file of `size` bytes that belongs to root and has no time.
pub(crate) fn plain_header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

/// A writer that computes the SHA-256 and the length of its input.
#[derive(Default)]
pub(crate) struct HashWriter {
    hash: Sha256,
    pub(crate) len: u64,
}

impl HashWriter {
    /// Returns the hash in hexadecimal digits.
    pub(crate) fn finish(self) -> String {
        hex::encode(self.hash.finalize())
    }
}

impl Write for HashWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        self.len += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
