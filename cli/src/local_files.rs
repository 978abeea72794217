//! Gives the reader of Compose files access to the files and variables of this host.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use skep_compose::files::ComposeSources;
use skep_compose::host::{ComposeHost, FileKind, FileMetadata, FileReader};

/// The file system of this host.
#[derive(Debug)]
pub(crate) struct LocalFiles;

impl FileReader for LocalFiles {
    fn run(&self, dir: &Path, command: &[String]) -> io::Result<Vec<u8>> {
        // The program may ask for a password.
        let mut program = Command::new(&command[0]);
        let output =
            program.args(&command[1..]).current_dir(dir).stdin(Stdio::inherit()).stderr(Stdio::inherit()).output()?;
        if output.status.success() { Ok(output.stdout) } else { Err(io::Error::other(output.status.to_string())) }
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        const LEN_MAX: u64 = 64 << 20;
        let source: Box<dyn io::Read> = if path == Path::new("-") {
            Box::new(io::stdin())
        } else {
            check_lfs_pointer(path, &fs::metadata(path)?)?;
            Box::new(fs::File::open(path)?)
        };
        let mut bytes = Vec::new();
        if source.take(LEN_MAX + 1).read_to_end(&mut bytes)? as u64 > LEN_MAX {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {} MiB", LEN_MAX >> 20)));
        }
        Ok(bytes)
    }

    fn metadata(&self, path: &Path) -> io::Result<FileMetadata> {
        Ok(convert(&fs::metadata(path)?))
    }

    fn is_symlink(&self, path: &Path) -> bool {
        path.is_symlink()
    }

    fn list(&self, dir: &Path) -> Vec<PathBuf> {
        fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    }

    fn resolve_links(&self, path: &Path) -> PathBuf {
        path.canonicalize().unwrap_or_else(|_| path.to_owned())
    }

    fn identity(&self, path: &Path) -> Option<(u64, u64)> {
        fs::metadata(path).ok().filter(Metadata::is_file).map(|file| (file.dev(), file.ino()))
    }
}

/// Like [`LocalFiles`], but remembers the content of files, so that a pipe can be read again.
#[derive(Debug, Default)]
pub(crate) struct RememberedFiles(Mutex<BTreeMap<PathBuf, Vec<u8>>>);

impl FileReader for RememberedFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut contents = self.0.lock();
        if !contents.contains_key(path) {
            contents.insert(path.to_owned(), LocalFiles.read(path)?);
        }
        Ok(contents[path].clone())
    }

    fn run(&self, dir: &Path, command: &[String]) -> io::Result<Vec<u8>> {
        LocalFiles.run(dir, command)
    }

    fn metadata(&self, path: &Path) -> io::Result<FileMetadata> {
        LocalFiles.metadata(path)
    }

    fn is_symlink(&self, path: &Path) -> bool {
        LocalFiles.is_symlink(path)
    }

    fn list(&self, dir: &Path) -> Vec<PathBuf> {
        LocalFiles.list(dir)
    }

    fn resolve_links(&self, path: &Path) -> PathBuf {
        LocalFiles.resolve_links(path)
    }

    fn identity(&self, path: &Path) -> Option<(u64, u64)> {
        LocalFiles.identity(path)
    }
}

/// Fails if a file of the cluster's checkout is a [pointer] of Git LFS. Anywhere else, only warns.
///
/// [pointer]: https://github.com/git-lfs/git-lfs/blob/main/docs/spec.md
pub(crate) fn check_lfs_pointer(path: &Path, metadata: &Metadata) -> io::Result<()> {
    const START: &[u8] = b"version https://git-lfs.github.com/spec/v1\n";
    const LEN_MAX: u64 = 1024;
    if !metadata.is_file() || metadata.len() > LEN_MAX || !fs::read(path).is_ok_and(|text| text.starts_with(START)) {
        return Ok(());
    }
    let fault = format!("{} is only a pointer of Git LFS", path.display());
    if is_of_checkout(metadata) {
        return Err(io::Error::other(format!(
            "{fault}, whose files the cluster does not fetch: deploy from CI, or list it in .dockerignore"
        )));
    }
    crate::output::print_warning(format!("{fault}: run 'git lfs pull'"));
    Ok(())
}

/// Returns the top directory of the Git repository that contains `dir`.
pub(crate) fn repository_of(dir: &Path) -> Option<&Path> {
    // The cluster's checkouts have no history, and are directly below the root.
    if fs::metadata(dir).is_ok_and(|metadata| is_of_checkout(&metadata)) {
        return dir.ancestors().find(|top| top.parent() == Some(Path::new("/")));
    }
    dir.ancestors().find(|top| top.join(".git").exists())
}

/// Returns the output of `git` in a directory, or `None` if it fails.
pub(crate) fn ask_git(dir: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).current_dir(dir).stderr(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn convert(metadata: &Metadata) -> FileMetadata {
    let kind = match metadata.file_type() {
        kind if kind.is_file() => FileKind::File,
        kind if kind.is_dir() => FileKind::Directory,
        _ => FileKind::Special,
    };
    let mode = metadata.mode() & 0o7777;
    let (uid, gid) = owner(metadata);
    FileMetadata { kind, len_bytes: metadata.len(), uid, gid, mode }
}

/// Returns the user ID and the group ID of a file. The cluster's own checkouts count as root's.
pub(crate) fn owner(metadata: &Metadata) -> (u32, u32) {
    if is_of_checkout(metadata) { (0, 0) } else { (metadata.uid(), metadata.gid()) }
}

/// Returns whether a file belongs to a checkout that the cluster has made for this process.
#[cfg(feature = "daemon")]
pub(crate) fn is_of_checkout(metadata: &Metadata) -> bool {
    metadata.uid() == skep_process::sandbox::ID && nix::unistd::geteuid().as_raw() == skep_process::sandbox::ID
}

#[cfg(not(feature = "daemon"))]
pub(crate) const fn is_of_checkout(_: &Metadata) -> bool {
    false
}

/// Selects Compose files and env files of this host. Empty lists select the default files.
pub(crate) fn open_sources(files: &[PathBuf], env_files: &[PathBuf]) -> anyhow::Result<ComposeSources> {
    ComposeSources::open(local_host()?, files, env_files)
}

/// Returns the files, the variables and the current directory of this process.
pub(crate) fn local_host() -> anyhow::Result<ComposeHost> {
    let variables = std::env::vars_os();
    let variables = variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Ok(ComposeHost {
        files: Arc::new(LocalFiles),
        variables: variables.collect(),
        current_dir: std::env::current_dir()?,
    })
}

/// Returns the text of a file, or reads standard input for `-`. An empty path has no text.
pub(crate) fn read_text(path: &str) -> anyhow::Result<String> {
    let mut text = String::new();
    let read = match path {
        "" => Ok(0),
        "-" => io::stdin().read_to_string(&mut text),
        path => fs::File::open(path).and_then(|mut file| file.read_to_string(&mut text)),
    };
    read.map(|_| text).with_context(|| format!("cannot read {path}"))
}
