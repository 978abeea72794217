//! Removes directory trees of any depth.

use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, open, openat, renameat};
use nix::sys::stat::{Mode, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};

/// Directories below this depth are moved to the top of the tree before they are emptied, because
/// each level of recursion needs a file descriptor and stack space.
const DEPTH_MAX: usize = 64;
const DIRECTORY: OFlag = OFlag::O_DIRECTORY.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Deletes a directory and everything in it. Does not follow symbolic links.
///
/// Unlike [`std::fs::remove_dir_all`], this function cannot overflow the stack: containers may
/// create directories of any depth.
///
/// # Errors
///
/// If the directory does not exist, or something in it cannot be deleted.
pub fn remove_tree(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    empty(&open(path, DIRECTORY, Mode::empty())?)?;
    fs::remove_dir(path)
}

/// Deletes the directory `name` within `parent` like [`remove_tree`].
pub fn remove_tree_at(parent: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
    empty(&openat(parent, name, DIRECTORY, Mode::empty())?)?;
    Ok(unlinkat(parent, name, UnlinkatFlags::RemoveDir)?)
}

fn empty(top: &OwnedFd) -> io::Result<()> {
    let mut removal = TreeRemover { top: top.as_fd(), moved: 0 };
    while removal.empty(top.as_fd(), 0)? {}
    Ok(())
}

struct TreeRemover<'a> {
    top: BorrowedFd<'a>,
    /// The number of deeply nested directories that were moved into `top` to limit recursion.
    moved: u64,
}

impl TreeRemover<'_> {
    /// Deletes the content of a directory. Returns false if it was already empty.
    fn empty(&mut self, directory: BorrowedFd<'_>, depth: usize) -> io::Result<bool> {
        let names = Dir::from_fd(openat(directory, ".", DIRECTORY, Mode::empty())?)?
            .iter()
            .map(|entry| entry.map(|entry| entry.file_name().to_owned()))
            .filter(|name| !name.as_ref().is_ok_and(|name| [c".", c".."].contains(&name.as_c_str())))
            .collect::<Result<Vec<_>, Errno>>()?;
        for name in &names {
            let name = name.as_c_str();
            match unlinkat(directory, name, UnlinkatFlags::NoRemoveDir) {
                Ok(()) | Err(Errno::ENOENT) => continue,
                // The entry is a directory: `unlink` then fails with EISDIR on Linux, and EPERM
                // according to POSIX.
                Err(Errno::EISDIR | Errno::EPERM) => {}
                Err(error) => return Err(error.into()),
            }
            if depth >= DEPTH_MAX {
                self.move_up(directory, name)?;
                continue;
            }
            let inner: OwnedFd = openat(directory, name, DIRECTORY, Mode::empty())?;
            while self.empty(inner.as_fd(), depth + 1)? {}
            unlinkat(directory, name, UnlinkatFlags::RemoveDir)?;
        }
        Ok(!names.is_empty())
    }

    fn move_up(&mut self, directory: BorrowedFd<'_>, name: &std::ffi::CStr) -> io::Result<()> {
        loop {
            self.moved += 1;
            let new = format!(".moved-up-{}", self.moved);
            if fstatat(self.top, new.as_str(), AtFlags::AT_SYMLINK_NOFOLLOW) == Err(Errno::ENOENT) {
                return Ok(renameat(directory, name, self.top, new.as_str())?);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::mkdirat;

    use super::*;

    #[test]
    fn very_deep_trees_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let top = parent.path().join("tree");
        fs::create_dir(&top).unwrap();
        fs::write(parent.path().join("outside"), "kept").unwrap();
        let mut at = open(&top, DIRECTORY, Mode::empty()).unwrap();
        for level in 0..3_000 {
            mkdirat(&at, "d", Mode::S_IRWXU).unwrap();
            if level % 100 == 0 {
                nix::unistd::symlinkat(parent.path(), &at, "link").unwrap();
                mkdirat(&at, ".moved-up-1", Mode::S_IRWXU).unwrap();
            }
            at = openat(&at, "d", DIRECTORY, Mode::empty()).unwrap();
        }
        remove_tree(&top).unwrap();
        assert!(!top.exists() && parent.path().join("outside").exists());
        assert_eq!(remove_tree(&top).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
