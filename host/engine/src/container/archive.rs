//! Reads and writes files of a container as tar archives.
//!
//! The container may replace its files with symlinks while they are being copied. Therefore, the
//! archive code runs in a separate process that uses the container's root as its own root
//! directory, so that symlinks cannot lead to the host's files.

use std::path::Path;
use std::{fs, io};

use skep_images::layer;
use skep_images::mount_points::MountPoints;
use skep_images::unpack::{self, UnpackOptions};

/// Exit codes with which the archive subprocess reports specific errors to the daemon.
pub(crate) const NOT_FOUND: i32 = 44;
pub(crate) const NOT_A_DIRECTORY: i32 = 45;

/// The value of the `KINDS` argument of `skep archive-in` that forbids replacing a directory with a
/// non-directory, and the other way round.
pub(crate) const KEEP_KINDS: &str = "keep";

/// Runs `skep archive-out USERS ROOT PATH NAME`: writes the file or directory PATH to standard
/// output, named NAME in the archive. If NAME is empty, writes the content of the directory
/// instead. USERS is the path of a user namespace to enter, or empty.
pub fn archive_out_main(users: &Path, root: &Path, path: &Path, name: &str) -> i32 {
    finish(enter(users, root).and_then(|()| {
        let out = io::BufWriter::with_capacity(1 << 16, io::stdout().lock());
        if name.is_empty() { layer::pack_children(path, out) } else { layer::pack_tree(path, Path::new(name), out) }
    }))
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
        enter(users, root)?;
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

fn enter(users: &Path, root: &Path) -> io::Result<()> {
    // Change to `root` first: after entering the user namespace, this process may lack the
    // permission to look up that path.
    std::env::set_current_dir(root)?;
    if !users.is_empty() {
        skep_process::helper::enter_user_namespace(&fs::File::open(users)?)?;
    }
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
