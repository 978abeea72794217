//! Reads and writes files of a container as tar archives.
//!
//! The container may replace its files with symlinks while they are being copied. Therefore, the
//! archive code runs in a separate process that uses the container's root as its own root
//! directory, so that symlinks cannot lead to the host's files.
//!
//! `openat2` is no alternative, because the crate `tar` opens files by path. In the container's mount namespace, a
//! privileged process could interfere. As in Docker, files on a container's tmpfs therefore cannot be copied.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use skep_images::layer::TreePacker;
use skep_images::mount_points::MountPoints;
use skep_images::unpack::{self, UnpackOptions};

/// Exit codes with which the archive subprocess reports specific errors to the daemon.
pub(crate) const NOT_FOUND: i32 = 44;
pub(crate) const NOT_A_DIRECTORY: i32 = 45;

/// The value of the `KINDS` argument of `skep archive-in` that forbids replacing a directory with a
/// non-directory, and the other way round.
pub(crate) const KEEP_KINDS: &str = "keep";

/// A file or directory that goes into an archive.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ArchivePart {
    /// The directory that no symlink may leave.
    pub(crate) root: PathBuf,
    pub(crate) inside: PathBuf,
    /// The name in the archive. If it is empty, the archive gets the content of the directory instead.
    pub(crate) name: PathBuf,
}

/// Runs `skep archive-out USERS PARTS`: writes the JSON list PARTS to standard output, as one archive. USERS is the path of a
/// user namespace to enter, or empty.
pub fn archive_out_main(users: &Path, parts: &str) -> i32 {
    finish(serde_json::from_str(parts).map_err(io::Error::from).and_then(|parts: Vec<_>| pack(users, &parts)))
}

fn pack(users: &Path, parts: &[ArchivePart]) -> io::Result<()> {
    let roots = parts.iter().map(|part| fs::File::open(&part.root)).collect::<io::Result<Vec<_>>>()?;
    enter_users(users)?;
    let out = io::BufWriter::with_capacity(1 << 16, io::stdout().lock());
    let mut packer = TreePacker::new(out, parts.iter().map(|part| part.name.clone()).collect());
    for (part, root) in parts.iter().zip(roots) {
        enter_root(&root)?;
        packer.add(&part.inside, &part.name)?;
    }
    packer.finish()
}

/// Runs `skep archive-in USERS ROOT PATH KINDS OWNER MOUNTS`: extracts standard input to the
/// directory PATH. If KINDS is `keep`, directories are not replaced with other files, nor the other
/// way round. OWNER is `UID:GID`, or empty to use the owners in the archive. MOUNTS is a JSON list of
/// the mount points below PATH.
pub fn archive_in_main(users: &Path, root: &Path, path: &Path, kinds: &str, owner: &str, mounts: &str) -> i32 {
    let owner = owner.split_once(':').and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
    let options = UnpackOptions { no_overwrite_dir_non_dir: kinds == KEEP_KINDS, owner, skips_devices: false };
    let mounts = serde_json::from_str(mounts).map_err(io::Error::from).and_then(MountPoints::open);
    finish(mounts.and_then(|mounts| {
        let root = fs::File::open(root)?;
        enter_users(users)?;
        enter_root(&root)?;
        let meta = fs::metadata(path)?;
        if !meta.is_dir() {
            return Err(io::Error::from(io::ErrorKind::NotADirectory));
        }
        let mut archive = io::stdin().lock();
        unpack::unpack_into_container(&mut archive, path, options, mounts).map_err(io::Error::other)?;
        // Read the padding after the archive as well: otherwise, the client gets an error while
        // sending the padding.
        io::copy(&mut archive, &mut io::sink()).map(drop)
    }))
}

/// Enters a user namespace, unless `users` is empty. Open the root directories first: afterwards, this process may lack the
/// permission to look up their paths.
fn enter_users(users: &Path) -> io::Result<()> {
    if users.is_empty() { Ok(()) } else { skep_process::helper::enter_user_namespace(&fs::File::open(users)?) }
}

fn enter_root(root: &fs::File) -> io::Result<()> {
    nix::unistd::fchdir(root)?;
    nix::unistd::chroot(".")?;
    std::env::set_current_dir("/")
}

fn finish(result: io::Result<()>) -> i32 {
    match result {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("{}", skep_model::with_causes(&error));
            match error.kind() {
                io::ErrorKind::NotFound => NOT_FOUND,
                io::ErrorKind::NotADirectory => NOT_A_DIRECTORY,
                _ => 1,
            }
        }
    }
}
