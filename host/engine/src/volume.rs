//! Local volumes: named directories that are independent of the lifetime of containers.

mod copies;
mod directories;
mod generations;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nix::mount::{MsFlags, mount};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_host_files::mounts::{is_mounted, unmount, unmount_below};
use skep_host_files::reserve::GuardedReader;
use skep_host_files::tree::copy_attributes;
use skep_host_files::{disk, quota};
use skep_images::layer;
use skep_images::unpack::{self, UnpackOptions};
use skep_model::managed_volume::CopyId;
use skep_model::units::parse_size;
use skep_model::{Timestamp, with_causes};

/// The metadata of a local volume, as saved on disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LocalVolume {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub created: Timestamp,
    /// Whether the volume was created without a name, for a single container.
    pub anonymous: bool,
    /// Options of the `local` driver: `type`, `device` and `o` describe a file system in the format
    /// of mount(8), which is mounted while containers use the volume. Alternatively, `size` limits
    /// the volume's size.
    pub options: BTreeMap<String, String>,
    /// The id under which a cluster knows this copy of the volume's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyId>,
    /// The user's directory that has the data. The engine only deletes and renames its record, never these files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    /// Whether this record has replaced a damaged one. The data is older than the record, and may be a cluster's copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces_record: bool,
}

impl LocalVolume {
    /// Returns whether the volume has a `device` option. Its data is then in a separately mounted
    /// file system or directory, not in the engine's data directory.
    #[must_use]
    pub fn has_device(&self) -> bool {
        self.options.contains_key("device")
    }
}

/// An error when creating a volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(
        "invalid volume name {0:?}: must have at least two of the characters a-z, A-Z, 0-9, _, . and -, and start with a letter or digit"
    )]
    Name(String),
    #[error("invalid option: {0:?}: valid options are 'type', 'device', 'o' and 'size'")]
    Option(String),
    #[error("missing required option: {0:?}: type and device require each other, and o requires both")]
    MissingOption(&'static str),
    #[error("volume {0} exists with other options: remove it, or use the same options")]
    Differs(String),
    #[error("invalid size {0:?}: must be a size such as 10G")]
    Size(String),
    #[error("size cannot be combined with a device: for tmpfs, use o=size=100m")]
    SizeOfDevice,
    #[error(
        "quota size requested but no quota support: {0}: the file system of the data root must be ext4 or XFS, mounted with prjquota"
    )]
    NoQuota(io::Error),
    #[error("the record of volume {0} is damaged: create the volume again with its options, or delete {1}")]
    Damaged(String, PathBuf),
    #[error("cannot save volume {0}")]
    Disk(String, #[source] io::Error),
}

/// All local volumes of an engine.
#[derive(Debug)]
pub(crate) struct VolumeStore {
    dir: PathBuf,
    /// The directory that holds the mount points of volumes with a `device` option.
    mounts: PathBuf,
    /// Held while a volume gets a size quota, so that two volumes never get the same quota project
    /// id.
    quota_lock: Mutex<()>,
    /// The volumes whose damaged record has been logged.
    logged_damage: Mutex<BTreeSet<String>>,
    pub(crate) generations: generations::Generations,
}

/// The first file system project id for volume quotas, chosen to avoid the ids of other programs.
const FIRST_PROJECT: u32 = 0x736b_0000;

/// The directory in the data root for what the worker remembers about copies of volumes. It is on their file system.
pub const TRACKING_DIR: &str = "volumes/.tracking";

/// The file and the directory of each volume.
const RECORD: &str = "volume.json";
const DATA: &str = "_data";

/// The start of the name of a removed volume's directory. No volume name starts with a dot.
const REMOVED_PREFIX: &str = ".removed-";

/// The directory of a volume that was removed, but whose files still exist.
#[must_use]
pub(crate) struct RemovedVolume(PathBuf);

impl RemovedVolume {
    pub(crate) fn delete_files(self) -> io::Result<()> {
        // Unmount everything first, including mounts by other programs, so that only files of the
        // volume itself are deleted.
        unmount_below(&[&self.0])?;
        skep_host_files::removal::remove_tree(self.0)
    }
}

impl VolumeStore {
    /// Opens the volume store in `dir`. `mounts` is the directory for the mount points of volumes
    /// with a `device` option. These mount points do not survive a reboot, so this function creates
    /// them again.
    pub(crate) fn open(dir: &Path, mounts: &Path) -> Self {
        disk::prepare_store(dir);
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(REMOVED_PREFIX)
                && let Err(error) = RemovedVolume(entry.path()).delete_files()
            {
                tracing::warn!(dir = %entry.path().display(), error = with_causes(&error), "cannot delete the files of a removed volume");
            }
        }
        let store = Self {
            dir: dir.to_owned(),
            mounts: mounts.to_owned(),
            quota_lock: Mutex::default(),
            logged_damage: Mutex::default(),
            generations: generations::Generations::default(),
        };
        for volume in store.list().into_iter().filter(|volume| volume.directory.is_none()) {
            if let Err(error) = fs::create_dir_all(store.data_path(&volume)) {
                tracing::error!(
                    volume = volume.name,
                    error = with_causes(&error),
                    "cannot create the directory of a volume"
                );
            }
        }
        store
    }

    /// Returns the directory with a volume's data. For a volume with a `device` option, this is a
    /// mount point, which is empty while no running container uses the volume. For an invalid name,
    /// the path is empty.
    pub(crate) fn data_dir(&self, name: &str) -> PathBuf {
        match self.get(name) {
            Some(volume) => self.data_path(&volume),
            None => self.dir_of(name).map(|dir| dir.join(DATA)).unwrap_or_default(),
        }
    }

    /// Returns the directory with a volume's record, or `None` if the name is invalid.
    fn dir_of(&self, name: &str) -> Option<PathBuf> {
        is_name(name).then(|| self.dir.join(name))
    }

    fn data_path(&self, volume: &LocalVolume) -> PathBuf {
        match &volume.directory {
            Some(directory) => directory.clone(),
            None if volume.has_device() => self.mounts.join(&volume.name),
            None => self.dir.join(&volume.name).join(DATA),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<LocalVolume> {
        let bytes = fs::read(self.dir_of(name)?.join(RECORD)).ok()?;
        let damaged = |error: &_| {
            if self.logged_damage.lock().insert(name.to_owned()) {
                tracing::error!(volume = name, error = with_causes(&error), "ignored a volume: its record is damaged");
            }
        };
        let record: LocalVolume = serde_json::from_slice(&bytes).inspect_err(damaged).ok()?;
        // If the directory is a copy, the record has the name of another volume.
        let copy = record.copy.filter(|_| record.name == name);
        Some(LocalVolume { name: name.to_owned(), copy, ..record })
    }

    /// Returns all volumes, sorted by name.
    pub(crate) fn list(&self) -> Vec<LocalVolume> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut volumes: Vec<_> = entries.filter_map(|entry| self.get(&entry.file_name().to_string_lossy())).collect();
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        volumes
    }

    /// Returns the volumes whose record is missing or damaged, and for each whether the store has its data.
    pub(crate) fn list_damaged(&self, intact: &[LocalVolume]) -> BTreeMap<String, bool> {
        let intact = BTreeSet::from_iter(intact.iter().map(|volume| &volume.name));
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let damaged = |name: String| {
            let dir = self.dir_of(&name)?;
            let has_data = dir.join(DATA).is_dir();
            ((has_data || dir.join(RECORD).exists()) && self.get(&name).is_none()).then_some((name, has_data))
        };
        names.filter(|name| !intact.contains(name)).filter_map(damaged).collect()
    }

    /// Creates a volume unless it exists. Returns whether it was created.
    pub(crate) fn ensure(&self, volume: &LocalVolume) -> Result<bool, VolumeError> {
        let dir = self.dir_of(&volume.name).ok_or_else(|| VolumeError::Name(volume.name.clone()))?;
        let size = check_options(volume)?;
        if let Some(existing) = self.get(&volume.name) {
            let same = volume.options.is_empty() || volume.options == existing.options;
            return if same { Ok(false) } else { Err(VolumeError::Differs(volume.name.clone())) };
        }

        // The directory may be that of a volume whose record is damaged. An empty one must not take the place of its data.
        let had_data = dir.join(DATA).exists();
        let is_plain = volume.copy.is_none() && volume.directory.is_none() && !volume.has_device();
        let replaces_record = is_plain && is_empty(&dir.join(DATA)).is_ok_and(|is_empty| !is_empty);
        let had_other_data = !had_data && dir.join(RECORD).exists();
        if had_other_data && !volume.has_device() && volume.directory.is_none() {
            return Err(VolumeError::Damaged(volume.name.clone(), dir));
        }
        let failed = |cause| VolumeError::Disk(volume.name.clone(), cause);
        if let Some(directory) = volume.directory.as_ref().filter(|_| had_other_data) {
            directories::require_present(&volume.name, directory).map_err(failed)?;
        }

        let make = || {
            self.require_free_directory(volume)?;
            disk::create_dir(&dir)?;
            fs::create_dir_all(self.data_path(volume))
        };
        make().map_err(failed)?;
        if let Some(Err(reason)) = size.map(|bytes| self.limit(&dir.join(DATA), bytes)) {
            if !had_data {
                let _ = skep_host_files::removal::remove_tree(&dir);
            }
            return Err(VolumeError::NoQuota(reason));
        }
        let record = serde_json::to_vec(&LocalVolume { replaces_record, ..volume.clone() }).map_err(io::Error::from);
        record.and_then(|bytes| disk::write_whole(&dir.join(RECORD), &bytes)).map_err(failed)?;
        Ok(true)
    }

    /// Limits the size of a volume with a file system project quota, using a new project id.
    fn limit(&self, data_dir: &Path, bytes: u64) -> io::Result<()> {
        let _guard = self.quota_lock.lock();
        let set_aside = fs::read_dir(self.dir.join(copies::COPIES)).into_iter().flatten();
        let entries = fs::read_dir(&self.dir)?.chain(set_aside).flatten();
        let others = entries.filter_map(|entry| fs::File::open(entry.path().join(DATA)).ok());
        let taken = others.filter_map(|dir| quota::project_of(&dir).ok()).max().unwrap_or(0);
        quota::limit(&fs::File::open(data_dir)?, taken.max(FIRST_PROJECT) + 1, bytes)
    }

    /// Removes a volume by renaming its directory, which frees its name immediately. The caller then
    /// deletes the files with [`RemovedVolume::delete_files`].
    pub(crate) fn remove(&self, name: &str) -> io::Result<RemovedVolume> {
        let dir = self.dir_of(name).ok_or(io::ErrorKind::NotFound)?;
        self.unmount(name)?;
        let mount_point = self.mounts.join(name);
        unmount_below(&[&dir, &mount_point])?;
        match skep_host_files::removal::remove_tree(mount_point) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let renamed = self.unused_removed_dir();
        fs::rename(dir, &renamed)?;
        disk::sync_directory_of(&renamed)?;
        Ok(RemovedVolume(renamed))
    }

    /// Returns a new path for a directory that the next start of the daemon deletes.
    fn unused_removed_dir(&self) -> PathBuf {
        self.dir.join(format!("{REMOVED_PREFIX}{:016x}", rand::random::<u64>()))
    }

    /// Mounts the file system of a volume with a `device` option, unless it is already mounted.
    /// Returns whether the volume's data is outside of the store.
    pub(crate) fn mount(&self, name: &str) -> io::Result<bool> {
        let Some(volume) = self.get(name) else { return Ok(false) };
        if let Some(directory) = &volume.directory {
            return directories::require_present(name, directory).map(|()| true);
        }
        if !volume.has_device() {
            return Ok(false);
        }
        let target = self.data_path(&volume);
        fs::create_dir_all(&target)?;
        if is_mounted(&target)? {
            return Ok(true);
        }
        let option = |key: &str| volume.options.get(key).map_or("", String::as_str);
        let (kind, device) = (option("type"), option("device"));
        let (flags, mut data) = mount_flags(option("o"));
        if matches!(kind, "nfs" | "nfs4" | "cifs") {
            data = resolve_server(&data)
                .map_err(|error| io::Error::new(error.kind(), format!("volume {name}: {error}")))?;
        }
        let kind = (!matches!(kind, "" | "none" | "bind")).then_some(kind);
        let mounted = mount(Some(device), &target, kind, flags, Some(data.as_str()));
        mounted.and_then(|()| restrict_bind(&target, flags)).map(|()| true).map_err(|error| {
            // Ignore cleanup errors, and return the error that caused the cleanup.
            let _ = unmount(&target);
            let reason = format!("volume {name}: cannot mount {device:?} with type {:?}: {error}", option("type"));
            io::Error::new(io::Error::from(error).kind(), reason)
        })
    }

    /// Unmounts a volume's device. Does nothing if it is not mounted.
    pub(crate) fn unmount(&self, name: &str) -> io::Result<()> {
        match self.get(name).filter(LocalVolume::has_device) {
            Some(volume) => unmount(&self.data_path(&volume)),
            None => Ok(()),
        }
    }
}

/// Checks the options of a volume. Returns its size limit in bytes, if it has one.
fn check_options(volume: &LocalVolume) -> Result<Option<u64>, VolumeError> {
    if let Some(key) = volume.options.keys().find(|key| !matches!(key.as_str(), "type" | "device" | "o" | "size")) {
        return Err(VolumeError::Option(key.clone()));
    }
    let size = volume.options.get("size");
    let size = size.map(|text| parse_size(text).ok_or_else(|| VolumeError::Size(text.clone()))).transpose()?;
    if size.is_some() && volume.options.len() > 1 {
        return Err(VolumeError::SizeOfDevice);
    }
    let missing = ["device", "type"].into_iter().find(|&name| !volume.options.contains_key(name));
    if let Some(name) = missing.filter(|_| !volume.options.is_empty() && size.is_none()) {
        return Err(VolumeError::MissingOption(name));
    }
    Ok(size)
}

/// Applies flags such as read-only to a new bind mount. The kernel ignores these flags in the call
/// that creates the bind mount.
fn restrict_bind(target: &Path, flags: MsFlags) -> nix::Result<()> {
    let others = flags - MsFlags::MS_BIND - MsFlags::MS_REC;
    if !flags.contains(MsFlags::MS_BIND) || others.is_empty() {
        return Ok(());
    }
    let flags = others | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
    mount(None::<&str>, target, None::<&str>, flags, None::<&str>)
}

/// Splits options of mount(8) into mount flags and options for the file system.
fn mount_flags(options: &str) -> (MsFlags, String) {
    let mut flags = MsFlags::empty();
    let mut data = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => flags |= MsFlags::MS_RDONLY,
            "nosuid" => flags |= MsFlags::MS_NOSUID,
            "nodev" => flags |= MsFlags::MS_NODEV,
            "noexec" => flags |= MsFlags::MS_NOEXEC,
            "noatime" => flags |= MsFlags::MS_NOATIME,
            "nodiratime" => flags |= MsFlags::MS_NODIRATIME,
            "relatime" => flags |= MsFlags::MS_RELATIME,
            "sync" => flags |= MsFlags::MS_SYNCHRONOUS,
            "bind" => flags |= MsFlags::MS_BIND,
            "rbind" => flags |= MsFlags::MS_BIND | MsFlags::MS_REC,
            "rw" | "defaults" => {}
            other => data.push(other),
        }
    }
    (flags, data.join(","))
}

/// Replaces the server's host name in `addr=` with its IP address, because the kernel does not
/// resolve names.
fn resolve_server(options: &str) -> io::Result<String> {
    let resolved = options.split(',').map(|option| {
        let Some(host) = option.strip_prefix("addr=").filter(|host| host.parse::<IpAddr>().is_err()) else {
            return Ok(option.to_owned());
        };
        let found = (host, 0).to_socket_addrs();
        let found =
            found.map_err(|error| io::Error::new(error.kind(), format!("cannot resolve server {host:?}: {error}")))?;
        // The `addr=` mount option takes only one address. Prefer IPv4 if the server has several.
        let (v4, v6): (Vec<_>, Vec<_>) = found.map(|address| address.ip()).partition(IpAddr::is_ipv4);
        let address = v4.first().or_else(|| v6.first());
        address.map(|address| format!("addr={address}")).ok_or_else(|| io::ErrorKind::NotFound.into())
    });
    resolved.collect::<io::Result<Vec<_>>>().map(|options| options.join(","))
}

fn is_name(name: &str) -> bool {
    name.len() >= 2
        && name.len() <= 255
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'))
}

pub(crate) fn is_empty(volume: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(volume)?.next().is_none())
}

/// Returns the lock for filling a directory. It is not a file lock, which a container could hold for ever.
fn filling_lock(dir: &fs::Metadata) -> Arc<Mutex<()>> {
    type LocksByInode = BTreeMap<(u64, u64), Arc<Mutex<()>>>;
    static LOCKS: Mutex<LocksByInode> = Mutex::new(BTreeMap::new());
    let mut locks = LOCKS.lock();
    locks.retain(|_, lock| Arc::strong_count(lock) > 1);
    locks.entry((dir.dev(), dir.ino())).or_default().clone()
}

/// Copies files of the image to a volume if the volume is empty.
pub(crate) fn populate(volume: &Path, from: &Path) -> io::Result<()> {
    populate_within(volume, from, None)
}

/// Like [`populate`], but fails once the reserve of the disk with `guarded_dir` is in use.
pub(crate) fn populate_within(volume: &Path, from: &Path, guarded_dir: Option<&Path>) -> io::Result<()> {
    // Copy only from a directory into an empty directory. With `volume-subpath`, either path may be
    // a regular file.
    if !from.is_dir() || !volume.is_dir() {
        return Ok(());
    }

    // Replicas start together. Only one may copy, and the others must not start with half of the files.
    let lock = filling_lock(&fs::metadata(volume)?);
    let _filling = lock.lock();
    if !is_empty(volume)? {
        return Ok(());
    }

    let (mut archive, writer) = io::pipe()?;
    // Copy through a tar archive, because unpacking never follows symlinks out of the volume. A
    // plain copy would be unsafe: another container may replace files in the volume with symlinks
    // at any time.
    std::thread::scope(|scope| {
        let packing = std::thread::Builder::new()
            .stack_size(skep_host_files::tree::STACK_LEN)
            .spawn_scoped(scope, move || layer::pack_children(from, io::BufWriter::new(writer)))?;
        let options = UnpackOptions { skips_devices: true, ..UnpackOptions::default() };
        let unpacked = unpack::unpack_into(GuardedReader { inner: &mut archive, dir: guarded_dir }, volume, options);
        // Drain the pipe: the packing thread blocks until all of its output is read.
        io::copy(&mut archive, &mut io::sink())?;
        unpacked.and(packing.join().map_err(|_| io::Error::other("reading the image's files panicked"))?)
    })?;
    // Both paths may be symlinks in `/proc/self/fd`. Appending `.` selects the directory instead of the link.
    copy_attributes(&from.join("."), &volume.join("."), &fs::metadata(from)?)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn new_volume_gets_the_attributes_of_the_directory_behind_a_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let [image, volume] = ["image", "volume"].map(|name| dir.path().join(name));
        [&image, &volume].map(fs::create_dir).into_iter().for_each(Result::unwrap);
        xattr::set(&image, "user.mark", b"1").unwrap();
        let opened = fs::File::open(&image).unwrap();

        populate_within(&volume, format!("/proc/self/fd/{}", opened.as_raw_fd()).as_ref(), None).unwrap();
        assert_eq!(xattr::get(&volume, "user.mark").unwrap(), Some(b"1".to_vec()));
    }

    #[test]
    fn volume_is_created_once_and_keeps_its_options() {
        if !skep_test_support::is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(&dir.path().join("volumes"), &dir.path().join("mounts"));
        let volume = |name: &str, options: &[(&str, &str)]| LocalVolume {
            name: name.into(),
            options: options.iter().map(|&(k, v)| (k.into(), v.into())).collect(),
            ..LocalVolume::default()
        };
        assert!(store.ensure(&volume("data", &[("type", "tmpfs"), ("device", "tmpfs")])).unwrap());
        assert!(!store.ensure(&volume("data", &[])).unwrap());
        assert_matches!(
            store.ensure(&volume("data", &[("type", "nfs"), ("device", ":/d")])),
            Err(VolumeError::Differs(_))
        );
        assert_matches!(store.ensure(&volume("x", &[])), Err(VolumeError::Name(_)));
        assert_matches!(store.ensure(&volume("../up", &[])), Err(VolumeError::Name(_)));
        assert_matches!(store.ensure(&volume("more", &[("colour", "1")])), Err(VolumeError::Option(_)));
        assert_matches!(store.ensure(&volume("more", &[("size", "big")])), Err(VolumeError::Size(_)));
        let both = [("size", "1m"), ("type", "tmpfs"), ("device", "tmpfs")];
        assert_matches!(store.ensure(&volume("more", &both)), Err(VolumeError::SizeOfDevice));
        assert_matches!(store.ensure(&volume("more", &[("type", "nfs")])), Err(VolumeError::MissingOption("device")));
        assert_matches!(store.ensure(&volume("more", &[("device", "/d")])), Err(VolumeError::MissingOption("type")));
        assert_eq!(store.list().len(), 1);
        store.remove("data").unwrap().delete_files().unwrap();
        assert!(store.list().is_empty());
    }

    #[test]
    fn volume_with_a_damaged_record_is_neither_deleted_nor_replaced_by_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(&dir.path().join("volumes"), &dir.path().join("mounts"));
        let plain = |name: &str| LocalVolume { name: name.into(), ..LocalVolume::default() };
        let own = LocalVolume { directory: Some(dir.path().join("own")), ..plain("own") };
        for volume in [&plain("data"), &own] {
            store.ensure(volume).unwrap();
            fs::write(store.data_dir(&volume.name).join("file"), "rows").unwrap();
            fs::write(store.dir.join(&volume.name).join(RECORD), "").unwrap();
        }
        assert_eq!(store.list_damaged(&[]), [("data".into(), true), ("own".into(), false)].into());

        // Few file systems have quotas.
        let _ = store.ensure(&LocalVolume { options: [("size".into(), "1m".into())].into(), ..plain("data") });
        assert_matches!(store.ensure(&plain("own")), Err(VolumeError::Damaged(..)));
        for volume in [&plain("data"), &own] {
            store.ensure(volume).unwrap();
            assert_eq!(fs::read_to_string(store.data_dir(&volume.name).join("file")).unwrap(), "rows");
        }
        assert!(store.get("data").unwrap().replaces_record);
    }

    #[test]
    fn volume_name_only_refers_to_the_directory_with_this_name() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().join("volumes");
        let store = VolumeStore::open(&volumes, &dir.path().join("mounts"));
        store.ensure(&LocalVolume { name: "data".into(), ..LocalVolume::default() }).unwrap();
        fs::create_dir(volumes.join("copy")).unwrap();
        fs::copy(volumes.join("data/volume.json"), volumes.join("copy/volume.json")).unwrap();
        assert_eq!(store.get("copy").unwrap().name, "copy");
        assert_eq!(store.data_dir("copy"), volumes.join("copy/_data"));
        assert_eq!(store.data_dir("../volumes/data"), PathBuf::new());
        assert!(store.remove("../volumes/data").is_err());
    }

    #[test]
    fn server_names_are_replaced_with_addresses() {
        assert_eq!(resolve_server("addr=localhost,vers=4.1").unwrap(), "addr=127.0.0.1,vers=4.1");
        assert_eq!(resolve_server("addr=192.0.2.7").unwrap(), "addr=192.0.2.7");
        assert_eq!(resolve_server("").unwrap(), "");
        assert!(resolve_server("addr=no.such.invalid").unwrap_err().to_string().contains("no.such.invalid"));
    }

    #[test]
    fn links_that_a_container_creates_meanwhile_are_not_followed() {
        const FILES: u32 = 50;
        let dir = tempfile::tempdir().unwrap();
        let [image, volume, outside] = ["image", "volume", "outside"].map(|name| dir.path().join(name));
        fs::create_dir_all(image.join("d")).unwrap();
        fs::create_dir(&volume).unwrap();
        fs::create_dir(&outside).unwrap();
        for number in 0..FILES {
            fs::write(image.join(format!("d/{number}")), vec![1; 1 << 20]).unwrap();
        }
        std::thread::scope(|scope| {
            let populating = scope.spawn(|| populate(&volume, &image));
            while !populating.is_finished() {
                for number in 0..FILES {
                    // Ignore errors: depending on the concurrent copy, the directory may be missing
                    // or the name taken.
                    let _ = symlink(outside.join(number.to_string()), volume.join(format!("d/{number}")));
                }
            }
            // Ignore the result: the concurrently created symlinks may make the copy fail.
            let _ = populating.join().unwrap();
        });
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }

    #[test]
    fn containers_that_start_together_both_find_a_complete_volume() {
        const FILES: usize = 200;
        let [image, volume] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for number in 0..FILES {
            fs::write(image.path().join(number.to_string()), "text").unwrap();
        }
        std::thread::scope(|scope| {
            let first = scope.spawn(|| populate(volume.path(), image.path()).unwrap());
            while is_empty(volume.path()).unwrap() && !first.is_finished() {}
            populate(volume.path(), image.path()).unwrap();
            assert_eq!(fs::read_dir(volume.path()).unwrap().count(), FILES);
        });
    }

    #[test]
    fn deeply_nested_directories_are_copied() {
        let dir = tempfile::tempdir().unwrap();
        let [image, volume] = ["image", "volume"].map(|name| dir.path().join(name));
        let deep = "a/".repeat(1900);
        fs::create_dir(&volume).unwrap();
        let copy_and_clean_up = move || {
            fs::create_dir_all(image.join(&deep)).unwrap();
            populate(&volume, &image).unwrap();
            assert!(volume.join(deep).is_dir());
            drop(dir);
        };
        let thread = std::thread::Builder::new().stack_size(skep_host_files::tree::STACK_LEN);
        thread.spawn(copy_and_clean_up).unwrap().join().unwrap();
    }

    #[test]
    fn only_empty_volumes_are_populated() {
        let dir = tempfile::tempdir().unwrap();
        let (image, volume) = (dir.path().join("image"), dir.path().join("volume"));
        fs::create_dir_all(image.join("sub")).unwrap();
        fs::create_dir(&volume).unwrap();
        fs::write(image.join("sub/file"), "text").unwrap();
        fs::set_permissions(image.join("sub/file"), fs::Permissions::from_mode(0o640)).unwrap();
        symlink("/etc/passwd", image.join("link")).unwrap();
        let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
        fs::File::open(&image).unwrap().set_modified(long_ago).unwrap();
        let opened = fs::File::open(&volume).unwrap();
        populate(Path::new(&format!("/proc/self/fd/{}", opened.as_raw_fd())), &image).unwrap();
        assert_eq!(fs::metadata(&volume).unwrap().modified().unwrap(), long_ago);
        assert_eq!(fs::read_to_string(volume.join("sub/file")).unwrap(), "text");
        assert_eq!(fs::metadata(volume.join("sub/file")).unwrap().mode() & 0o777, 0o640);
        assert_eq!(fs::read_link(volume.join("link")).unwrap(), Path::new("/etc/passwd"));
        fs::remove_file(volume.join("link")).unwrap();
        populate(&volume, &image).unwrap();
        assert!(!volume.join("link").exists());
    }

    #[test]
    fn name_of_a_removed_volume_can_be_reused_before_its_files_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let open = || VolumeStore::open(&dir.path().join("volumes"), &dir.path().join("mounts"));
        let (store, volume) = (open(), LocalVolume { name: "data".into(), ..LocalVolume::default() });
        store.ensure(&volume).unwrap();
        let removed = store.remove("data").unwrap();
        assert!(store.ensure(&volume).unwrap());
        fs::write(store.data_dir("data").join("new"), "").unwrap();
        removed.delete_files().unwrap();
        assert!(store.data_dir("data").join("new").exists());

        // After a crash, the next start deletes the files.
        drop(store.remove("data").unwrap());
        assert_eq!(fs::read_dir(open().dir).unwrap().count(), 0);
    }
}
