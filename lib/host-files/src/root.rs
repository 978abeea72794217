//! Opens and creates files below a directory that another program can change, such as the root file
//! system of a container. Symlinks and `..` cannot lead to a path outside this directory.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// Opens `path` inside `root` for reading. Symlinks and `..` cannot lead out of `root`. Returns an
/// error for devices, because opening one can have effects on the host.
pub fn open_in_root(root: &Path, path: &Path) -> io::Result<File> {
    let target = open_path_in_root(root, path)?;
    let kind = target.metadata()?.file_type();
    if kind.is_char_device() || kind.is_block_device() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} is a device", path.display())));
    }
    File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path_of(&target))
}

/// Like [`open_in_root`], but uses `O_PATH`: the returned file can serve as the target of a mount,
/// but cannot be read.
pub fn open_path_in_root(root: &Path, path: &Path) -> io::Result<File> {
    open_in_root_for(root, path, OFlag::O_PATH)
}

fn open_in_root_for(root: &Path, path: &Path, flags: OFlag) -> io::Result<File> {
    let root = File::open(root)?;
    let options = OpenHow::new()
        .flags(flags | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let path = if path.is_empty() { Path::new(".") } else { path };
    // The kernel asks for a retry if the path has `..` and anything on the host was just renamed.
    let mut results = std::iter::repeat_with(|| openat2(root.as_fd(), path, options)).take(OPEN_ATTEMPTS_MAX);
    let opened = results.find(|result| !matches!(result, Err(Errno::EAGAIN)));
    Ok(opened.unwrap_or(Err(Errno::EAGAIN))?.into())
}

const OPEN_ATTEMPTS_MAX: usize = 128;

/// The maximum number of symlinks to follow in one path, the same as in the kernel.
pub const LINKS_MAX: usize = 40;

/// Creates a directory and its missing parents within `root`, and returns its path on the host.
/// Follows symlinks, but never out of `root`.
pub fn ensure_dir(root: &Path, inside: &Path, owner: Option<(u32, u32)>) -> io::Result<PathBuf> {
    ensure_dir_after(root, inside, owner, 0)
}

fn ensure_dir_after(root: &Path, inside: &Path, owner: Option<(u32, u32)>, links: usize) -> io::Result<PathBuf> {
    if links > LINKS_MAX {
        return Err(io::Error::from_raw_os_error(libc::ELOOP));
    }
    let mut at = open_in_root(root, Path::new("."))?;
    let mut prefix = PathBuf::new();
    for part in inside.components() {
        let before = prefix.clone();
        prefix.push(part);
        let found = match open_in_root(root, &prefix) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Use the open parent directory, because its path may be replaced with a symlink at
                // any time.
                let new = path_of(&at).join(part);
                if let Ok(target) = fs::read_link(&new) {
                    // This is a dangling symlink. Create its target.
                    let link_target = target.strip_prefix("/").map_or_else(|_| before.join(&target), Path::to_owned);
                    ensure_dir_after(root, &link_target, owner, links + 1)?;
                    open_in_root(root, &prefix)?
                } else {
                    create_dir(&new, owner)?
                }
            }
            found => found?,
        };
        if !found.metadata()?.is_dir() {
            return Err(io::Error::new(
                io::ErrorKind::NotADirectory,
                format!("/{} is not a directory", prefix.display()),
            ));
        }
        at = found;
    }
    fs::read_link(path_of(&at))
}

/// Creates a directory and opens it. If another program has just created it, only opens it.
fn create_dir(path: &Path, owner: Option<(u32, u32)>) -> io::Result<File> {
    let is_new = match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        result => result.is_ok(),
    };
    // Do not follow a symlink that has replaced the directory in the meantime.
    let directory = File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)?;
    if is_new {
        // Undo the umask, but keep a setgid bit that the directory has inherited.
        let mode = directory.metadata()?.permissions().mode();
        if mode & 0o777 != 0o755 {
            directory.set_permissions(fs::Permissions::from_mode(0o755 | (mode & libc::S_ISGID)))?;
        }
        if let Some((uid, gid)) = owner {
            fchown(&directory, Some(uid), Some(gid))?;
        }
    }
    Ok(directory)
}

/// Returns whether `inside` or one of its parents is a symlink to something that does not exist.
pub fn has_dangling_link(root: &Path, inside: &Path) -> bool {
    inside.ancestors().any(|path| {
        let is_missing = open_path_in_root(root, path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return false };
        let in_parent = || Ok::<_, io::Error>(path_of(&open_path_in_root(root, parent)?).join(name).is_symlink());
        is_missing && in_parent().unwrap_or(false)
    })
}

/// Creates an empty file and its missing parent directories within `root`. Follows symlinks, but
/// never out of `root`.
pub fn ensure_file(root: &Path, inside: &Path) -> io::Result<()> {
    let mut path = inside.to_owned();
    for _ in 0..LINKS_MAX {
        let parent = path.parent().unwrap_or_else(|| Path::new("")).to_owned();
        let name = path.file_name().ok_or(io::ErrorKind::IsADirectory)?;
        ensure_dir(root, &parent, None)?;
        // Use the open directory, because its path may be replaced with a symlink at any time.
        let directory = open_path_in_root(root, &parent)?;
        let new = path_of(&directory).join(name);
        match fs::read_link(&new) {
            Ok(target) => path = target.strip_prefix("/").map_or_else(|_| parent.join(&target), Path::to_owned),
            // Never open an existing file: it could be a FIFO or a device.
            Err(_) => match File::create_new(new) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => return Ok(()),
            },
        }
    }
    Err(io::Error::from_raw_os_error(libc::ELOOP))
}

/// Returns a path to an open file that stays valid if the original path changes.
fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Returns a path relative to the root, without leading slash, `.` and `..`.
pub fn clean(path: &str) -> PathBuf {
    let mut out = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(part) => out.push(part),
            Component::ParentDir => drop(out.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    out
}

/// Resolves symlinks of a path inside `rootfs`. Parts that do not exist stay unchanged.
pub fn resolve_in_root(rootfs: &Path, path: &Path) -> PathBuf {
    let absolute = clean_absolute(path);
    // Get the canonical path of the root from the kernel.
    let real = File::open(rootfs).and_then(|root| fs::read_link(format!("/proc/self/fd/{}", root.as_raw_fd())));
    let real = real.unwrap_or_else(|_| rootfs.to_owned());
    for ancestor in absolute.ancestors() {
        let inside = ancestor.trim_prefix("/");
        let Ok(found) = open_path_in_root(rootfs, inside) else { continue };
        let Ok(found) = fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd())) else { continue };
        let found = found.trim_prefix(&real).to_owned();
        // `join` with an empty path would add a slash.
        let mut resolved = Path::new("/").join(found);
        resolved.extend(absolute.strip_prefix(ancestor).into_iter().flatten());
        return resolved;
    }
    absolute
}

/// Returns the absolute path without `.` and `..`.
pub fn clean_absolute(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => drop(cleaned.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    cleaned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_not_opened() {
        let error = open_in_root(Path::new("/dev"), Path::new("null")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "text").unwrap();
        std::os::unix::fs::symlink("/file", dir.path().join("link")).unwrap();
        let opened = open_in_root(dir.path(), Path::new("link")).unwrap();
        assert_eq!(io::read_to_string(opened).unwrap(), "text");
    }

    #[test]
    fn path_with_parent_components_opens_while_other_files_are_renamed() {
        let dir = tempfile::tempdir().unwrap();
        let [file, old, new] = ["file", "old", "new"].map(|name| dir.path().join(name));
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(file, "").unwrap();
        fs::write(&old, "").unwrap();
        std::thread::scope(|scope| {
            let renames = scope.spawn(|| {
                for _ in 0..2000 {
                    fs::rename(&old, &new).unwrap();
                    fs::rename(&new, &old).unwrap();
                }
            });
            while !renames.is_finished() {
                open_path_in_root(dir.path(), Path::new("sub/../file")).unwrap();
            }
        });
    }

    #[test]
    fn ensure_file_does_not_open_a_special_file() {
        let dir = tempfile::tempdir().unwrap();
        // A socket stands in for a FIFO here: opening it fails instead of blocking.
        let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("special")).unwrap();
        std::os::unix::fs::symlink("/missing/../special", dir.path().join("link")).unwrap();
        ensure_file(dir.path(), Path::new("link")).unwrap();
    }
}
