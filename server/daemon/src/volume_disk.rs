//! `skep setup --volume-disk`: puts the volumes of this host on XFS, which can clone files.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use skep_config::Roots;
use skep_engine::{TRACKING_DIR, Uninstaller};
use skep_host_files::mounts::{is_mounted, mounts_below, unmount};
use skep_model::units::{ByteSize, parse_size};
use skep_volume_copy::{Observer, copy_tree, disk_usage};

use crate::shutdown::shut_down;
use crate::uninstall::daemon_pid;
use crate::volume_mount::{self, IMAGE, MARKER, volumes_dir};

/// The size of the smallest useful XFS.
const SIZE_MIN: u64 = 512 << 20;
/// The space that a file for volumes must leave free for images, logs and the cluster's state.
const RESERVE: u64 = 1 << 30;
/// The names in the data root of the new file system while it is filled, and of the files from before.
const NEW_DIR: &str = "volumes.new";
const OLD_DIR: &str = "volumes.old";

/// The place for the file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeDisk {
    Device(PathBuf),
    /// A file of this many bytes in the data root.
    File(u64),
}

impl FromStr for VolumeDisk {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match parse_size(text).filter(|&size| i64::try_from(size).is_ok()) {
            _ if text.starts_with('/') => Ok(Self::Device(text.into())),
            Some(size @ SIZE_MIN..) => Ok(Self::File(size)),
            Some(_) => Err("the size must be at least 512M"),
            None => Err("must be a device such as /dev/sdb, or a size such as 50G"),
        }
    }
}

/// A checked request for a disk. Nothing has been changed yet.
#[derive(Debug)]
pub struct VolumeDiskPlan {
    disk: VolumeDisk,
    roots: Roots,
    dir: PathBuf,
    /// The size of the existing volumes.
    used_bytes: u64,
}

impl VolumeDiskPlan {
    /// Checks that the volumes can move to `disk`. Returns `None` if they are there already.
    pub fn new(disk: VolumeDisk, roots: Roots) -> anyhow::Result<Option<Self>> {
        let dir = volumes_dir(&roots.data);
        if let Some(source) = volume_mount::source_of(&dir)?.filter(|_| is_mounted(&dir).unwrap_or(false)) {
            let is_same = match &disk {
                VolumeDisk::Device(device) => probe(device, "UUID")?.is_some_and(|id| source == format!("UUID={id}")),
                VolumeDisk::File(size) => roots.data.join(IMAGE).metadata().is_ok_and(|meta| meta.len() == *size),
            };
            ensure!(is_same, "the volumes already have a disk, {source}, and Skep cannot replace or resize it");
            return Ok(None);
        }
        volume_mount::require_mounted(&roots.data)?;
        ensure!(!dir.is_symlink() && !is_mounted(&dir)?, "{} is already a link or a mount point", dir.display());
        if let Some(point) = mounts_below(&[&dir])?.first() {
            bail!("a file system is mounted in a volume, at {}: unmount it first", point.display());
        }
        for name in [IMAGE, OLD_DIR] {
            let path = roots.data.join(name);
            ensure!(!path.exists(), "{} is left from an earlier attempt: check it, and delete it", path.display());
        }
        run("mkfs.xfs", ["-V"]).context("install the package xfsprogs")?;
        require_no_size_limits(&dir)?;

        let usage = |dir: &Path| if dir.exists() { disk_usage(dir, &Unwatched) } else { Ok(0) };
        let used_bytes = usage(&dir)?.saturating_sub(usage(&roots.data.join(TRACKING_DIR))?);
        let size = match &disk {
            VolumeDisk::Device(device) => check_device(device)?,
            VolumeDisk::File(size) => check_space(&roots.data, *size).map(|()| *size)?,
        };
        ensure!(size >= SIZE_MIN, "the disk has only {}, and needs at least 512 MiB", bytes(size));
        ensure!(
            used_bytes < size / 10 * 8,
            "the volumes have {}, which is too much for {}",
            bytes(used_bytes),
            bytes(size)
        );
        Ok(Some(Self { disk, roots, dir, used_bytes }))
    }

    /// Describes what the user has to agree to. Returns `None` if nothing is erased or interrupted.
    #[must_use]
    pub fn consequence(&self) -> Option<String> {
        let mut sentences = Vec::new();
        if let VolumeDisk::Device(device) = &self.disk {
            sentences.push(format!("This erases {}.", device.display()));
        }
        if self.used_bytes > 0 || daemon_pid(&self.roots.data).is_some() {
            let size = bytes(self.used_bytes);
            sentences.push(format!("All containers of this host stop while {size} of volumes are copied."));
        }
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }

    /// Creates the file system, stops the daemon and all containers, and copies the volumes. The caller must start
    /// the daemon again, also after an error.
    pub fn apply(&self, report_progress: &dyn Fn(&str)) -> anyhow::Result<()> {
        skep_host_files::disk::create_dir(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;
        let dir = volumes_dir(&self.roots.data);
        let new = dir.with_file_name(NEW_DIR);
        // A device that mkfs.xfs refuses has data of someone else, and must not be wiped.
        let is_file = matches!(self.disk, VolumeDisk::File(_));
        let source = self.format(&dir).inspect_err(|_| {
            if is_file {
                self.discard()
            }
        })?;
        let filled = self.mount(&source, &new).and_then(|options| {
            let lock = self.stop(report_progress)?;
            copy_tree(&dir, &new, &Unwatched).context("cannot copy the volumes")?;
            nix::unistd::syncfs(File::open(&new)?).context("cannot write the volumes to the new disk")?;
            Ok((options, lock))
        });
        let unmounted = unmount(&new).map(|()| drop(fs::remove_dir(&new)));
        let (options, _lock) = filled.inspect_err(|_| self.discard())?;
        unmounted.with_context(|| format!("cannot unmount {}", new.display()))?;

        // From here on, the daemon only starts with the new disk, which has all data.
        volume_mount::add_entry(&source, &dir, &options).inspect_err(|_| self.discard())?;
        skep_durable_file::write(&dir.join(MARKER), b"", 0o600).context("cannot mark the old directory")?;
        let old = dir.with_file_name(OLD_DIR);
        set_aside(&dir, &old).with_context(|| format!("cannot move the old files to {}", old.display()))?;
        run("mount", [&dir])?;
        report_progress(&format!("Volumes are now on XFS, which /etc/fstab mounts at {}.", dir.display()));
        if old.exists() {
            report_progress(&format!("The old files are in {}: delete them once your services work.", old.display()));
        }
        Ok(())
    }

    /// Creates the file system. Returns its name for `mount`.
    fn format(&self, dir: &Path) -> anyhow::Result<String> {
        // Without -K, mkfs.xfs would free the file's blocks.
        let format = |path: &Path| {
            run("mkfs.xfs", ["-q", "-K", "-m", "reflink=1"].map(OsStr::new).into_iter().chain([path.as_os_str()]))
        };
        match &self.disk {
            VolumeDisk::Device(device) => {
                format(device)?;
                Ok(format!("UUID={}", probe(device, "UUID")?.context("the new file system has no UUID")?))
            }
            VolumeDisk::File(size) => {
                let path = dir.with_file_name(IMAGE);
                let allocate = || {
                    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
                    nix::fcntl::posix_fallocate(&file, 0, size.cast_signed())?;
                    file.sync_all().and_then(|()| skep_durable_file::sync_directory_of(&path))
                };
                allocate().with_context(|| format!("cannot create {}", path.display()))?;
                format(&path).map(|()| path.display().to_string())
            }
        }
    }

    /// Mounts the file system on `dir`. Returns the options that work on this host.
    fn mount(&self, source: &str, dir: &Path) -> anyhow::Result<String> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let plain = if matches!(self.disk, VolumeDisk::File(_)) { "loop" } else { "defaults" };
        let mount = |options: String| {
            run("mount", ["-t", "xfs", "-o", &options, source, &dir.to_string_lossy()]).map(|()| options)
        };
        // Quotas let volumes have a size limit, but not every kernel has them.
        mount(format!("{plain},prjquota")).or_else(|_| mount(plain.to_owned()))
    }

    /// Stops everything that uses the volumes. No daemon can start until the result is dropped.
    fn stop(&self, report_progress: &dyn Fn(&str)) -> anyhow::Result<File> {
        if self.roots.are_default() && Path::new("/run/systemd/system").is_dir() {
            // systemd would restart the daemon. The service may not be loaded yet.
            drop(run("systemctl", ["stop", "skep.service"]));
        }
        let count = shut_down(&self.roots)?;
        let lock = crate::daemon::lock(&self.roots.data)?;
        if count > 0 {
            report_progress(&format!("Stopped {count} containers."));
        }
        Uninstaller::new(&self.roots.data, &self.roots.exec).unmount_id_maps().context("cannot unmount the volumes")?;
        match skep_host_files::removal::remove_tree(self.roots.data.join(TRACKING_DIR)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error).context("cannot delete old hashes"),
            _ => Ok(lock),
        }
    }

    /// Deletes the new file system after an error, so that the command can be repeated.
    fn discard(&self) {
        // Ignore errors: the next attempt reports the remaining file or file system.
        match &self.disk {
            VolumeDisk::Device(device) => {
                drop(run("wipefs", [OsStr::new("--all"), "--types=xfs".as_ref(), device.as_ref()]))
            }
            VolumeDisk::File(_) => drop(fs::remove_file(self.roots.data.join(IMAGE))),
        }
    }
}

/// Moves the entries of `dir` to `old`, except for the marker. Only creates `old` if there are any.
fn set_aside(dir: &Path, old: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        if entry.file_name() != MARKER {
            skep_durable_file::create_directory(old, 0o700)?;
            fs::rename(entry.path(), old.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Returns the size of a device. Fails unless it is unused and blank.
fn check_device(device: &Path) -> anyhow::Result<u64> {
    let name = device.display();
    let meta = device.metadata().with_context(|| format!("cannot find {name}"))?;
    ensure!(meta.file_type().is_block_device(), "{name} is not a disk or a partition: see 'lsblk'");
    let exclusive = OpenOptions::new().read(true).custom_flags(nix::libc::O_EXCL).open(device);
    let size = exclusive.with_context(|| format!("{name} is in use"))?.seek(SeekFrom::End(0))?;
    if let Some(kind) = probe(device, "TYPE")?.or(probe(device, "PTTYPE")?) {
        bail!("{name} is not blank: it has the format {kind}. If you do not need its data, run 'wipefs --all {name}'");
    }
    Ok(size)
}

fn check_space(data_root: &Path, size: u64) -> anyhow::Result<()> {
    let existing = data_root.ancestors().find(|dir| dir.exists()).unwrap_or(data_root);
    let stats =
        nix::sys::statvfs::statvfs(existing).with_context(|| format!("cannot measure {}", existing.display()))?;
    let available = stats.blocks_available().saturating_mul(stats.fragment_size()).saturating_sub(RESERVE);
    ensure!(size <= available, "{} only has room for {}", data_root.display(), bytes(available));
    Ok(())
}

/// Fails if a volume has a size limit. A copy on another file system would lose it.
fn require_no_size_limits(dir: &Path) -> anyhow::Result<()> {
    for entry in [dir.to_owned(), dir.join(".copies")].iter().flat_map(fs::read_dir).flatten().flatten() {
        let project = File::open(entry.path().join("_data")).and_then(|dir| skep_host_files::quota::project_of(&dir));
        let name = entry.file_name();
        ensure!(project.unwrap_or(0) == 0, "volume {} has a size limit: move it to another node first", name.display());
    }
    Ok(())
}

/// Returns a property of what is on a device, such as `TYPE`.
fn probe(device: &Path, tag: &str) -> anyhow::Result<Option<String>> {
    /// The exit code of `blkid` for a blank device.
    const NOTHING_FOUND: i32 = 2;
    let mut command = Command::new("blkid");
    let output = command.args(["-p", "-o", "value", "-s", tag]).arg(device).output().context("cannot run blkid")?;
    let is_valid = output.status.success() || output.status.code() == Some(NOTHING_FOUND);
    ensure!(
        is_valid,
        "cannot tell what is on {}: {}",
        device.display(),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()).filter(|value| !value.is_empty()))
}

fn run(program: &str, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> anyhow::Result<()> {
    let output = Command::new(program).args(arguments).output().with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

fn bytes(count: u64) -> ByteSize {
    ByteSize(count.try_into().unwrap_or(i64::MAX))
}

struct Unwatched;

impl Observer for Unwatched {
    fn is_cancelled(&self) -> bool {
        false
    }

    fn set_progress(&self, _: u64, _: u64) {}
}
