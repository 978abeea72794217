//! Creates the files, directories, links and devices that the entries of a tar archive describe.
//!
//! The `tar` crate has a function for this, but it creates regular files instead of FIFOs, does not
//! support sparse files in the POSIX format, and ignores fractions of seconds. It also returns an
//! error for a file below a symlink to an absolute path, such as `/var/run`.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{
    FchmodatFlags, FileStat, Mode, SFlag, UtimensatFlags, fchmod, fchmodat, fstatat, futimens, makedev, mkdirat,
    mknodat, utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, fchownat, linkat, symlinkat, unlinkat};
use skep_host_files::removal::remove_tree_at;
use tar::EntryType;

use super::attributes::{self, PaxRecords};
use super::mount_points::MountPoints;

/// The extended attributes that mark a directory as opaque, so that overlayfs hides its content in
/// lower layers. `user.*` is the fallback if `trusted.*` cannot be set.
pub const OPAQUE: [&str; 2] = ["trusted.overlay.opaque", "user.overlay.opaque"];

/// The maximum length of an unpacked file in bytes. The limit is needed because even a small
/// archive can contain a huge sparse file.
const FILE_LEN_MAX: u64 = 64 << 30;
/// The maximum number of parts of a sparse file.
const SPARSE_PARTS_MAX: u64 = 1 << 20;
/// Prefix of whiteouts: the entry `.wh.NAME` in a layer hides the file `NAME` of lower layers.
pub(super) const WHITEOUT: &str = ".wh.";
/// Name of the entry that marks its directory as opaque.
const OPAQUE_MARKER: &str = ".wh..wh..opq";
/// Prefix of the internal files of the AUFS storage driver, which old versions of Docker included
/// in images. These files are not unpacked.
const AUFS_PREFIX: &str = ".wh..wh.";

/// Options for unpacking an archive into a directory that may already contain files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnpackOptions {
    /// Whether to return an error if a directory would replace another kind of file, or the other
    /// way round. An existing symlink to a directory is accepted where the archive has a directory.
    pub no_overwrite_dir_non_dir: bool,
    /// User and group id of all unpacked files. `None` uses the owners in the archive.
    pub owner: Option<(u32, u32)>,
    /// Whether to leave out character and block devices.
    pub skips_devices: bool,
}

/// Unpacks entries into a directory. Symlinks in the parent path of an entry are resolved within
/// this directory.
pub(super) struct Unpacker {
    root: OwnedFd,
    root_path: PathBuf,
    pub(super) mounts: MountPoints,
    pub(super) options: UnpackOptions,
    /// Whether the archive is a layer, in which entries with the prefix `.wh.` are whiteouts.
    pub(super) is_layer: bool,
    /// Whether the archive specifies owners. Otherwise, files belong to the user of this process.
    pub(super) has_owners: bool,
    /// Whether the archive specifies modification times. Otherwise, files get the current time.
    pub(super) has_times: bool,
    /// Modification times of directories. They are set at the end, because creating a file changes
    /// the time of its directory.
    directories: Vec<(PathBuf, TimeSpec)>,
    /// The memory that `directories` uses, in bytes.
    directories_len: usize,
}

/// The maximum memory, in bytes, for directory modification times that wait to be set at the end of
/// unpacking. At the limit, the times are set early. A directory in which a file is created
/// afterwards then gets the current time.
const DIRECTORIES_LEN_MAX: usize = 64 << 20;

impl Unpacker {
    pub(super) fn new(root: &Path) -> io::Result<Self> {
        Ok(Self {
            root: File::open(root)?.into(),
            root_path: root.to_owned(),
            mounts: MountPoints::default(),
            options: UnpackOptions::default(),
            is_layer: false,
            has_owners: true,
            has_times: true,
            directories: Vec::new(),
            directories_len: 0,
        })
    }

    /// Creates the file that an entry describes. Replaces an existing file at the same path.
    pub(super) fn create<R: Read>(&mut self, entry: &mut tar::Entry<'_, R>, records: &PaxRecords) -> io::Result<()> {
        let path = self.mounts.resolve(&self.root_path, path_of(entry, records)?);
        // A path without a file name is the root directory, which exists and stays unchanged.
        let Some(name) = path.file_name() else { return Ok(()) };
        let parent = path.parent().unwrap_or_else(|| Path::new(""));
        if self.is_layer {
            if path.iter().any(|part| part != OPAQUE_MARKER && has_prefix(part, AUFS_PREFIX)) {
                return Ok(());
            }
            if has_prefix(name, WHITEOUT) {
                return self.apply_whiteout(parent, name);
            }
        }
        let kind = entry.header().entry_type();
        if self.options.skips_devices && matches!(kind, EntryType::Char | EntryType::Block) {
            return Ok(());
        }
        if self.mounts.is_read_only(parent) {
            return Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "mounted volume is marked read-only"));
        }
        let parent = self.open_parent(parent)?;
        let is_dir = kind.is_dir() || (entry.header().as_ustar().is_none() && entry.path_bytes().ends_with(b"/"));
        let was_whiteout = self.remove_conflicting(&path, &parent, name, is_dir)?;
        let mode = Mode::from_bits_truncate(entry.header().mode()? & 0o7777);
        let time = self.has_times.then(|| modification_time(entry, records)).transpose()?;
        if is_dir {
            ensure_directory(&parent, name, was_whiteout)?;
            if self.mounts.is_read_only(&path) {
                return Ok(());
            }
            // `path` may be a symlink to a directory. Following it is safe, because `open` resolves
            // links inside the destination directory.
            let directory = File::from(self.open(&path, OFlag::O_DIRECTORY)?);
            self.set_owner(&directory, OsStr::new(""), entry, AtFlags::AT_EMPTY_PATH)?;
            fchmod(&directory, mode)?;
            attributes::set(&directory, &records.attributes())?;
            return time.map_or(Ok(()), |time| self.set_time_later(path, time));
        }
        match kind {
            EntryType::Link => {
                let source = entry.link_name()?.unwrap_or_default().into_owned();
                return self.link(&source, &parent, name);
            }
            EntryType::Symlink => {
                let target = entry.link_name()?.unwrap_or_default().into_owned();
                symlinkat(&target, &parent, name)?;
            }
            EntryType::Fifo | EntryType::Char | EntryType::Block => {
                if !create_special(&parent, name, entry.header(), mode)? {
                    return Ok(());
                }
                self.set_owner(&parent, name, entry, AtFlags::AT_SYMLINK_NOFOLLOW)?;
                set_mode_of_special(&parent, name, mode)?;
            }
            _ => {
                let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
                let mut file = File::from(openat(&parent, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?);
                write(entry, records, &mut file)?;
                // Set the owner first, because changing the owner clears capabilities and the
                // set-user-ID bit.
                self.set_owner(&parent, name, entry, AtFlags::AT_SYMLINK_NOFOLLOW)?;
                fchmod(&file, mode)?;
                attributes::set(&file, &records.attributes())?;
            }
        }
        if kind == EntryType::Symlink {
            self.set_owner(&parent, name, entry, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        }
        if let Some(time) = time {
            utimensat(&parent, name, &time, &time, UtimensatFlags::NoFollowSymlink)?;
        }
        Ok(())
    }

    fn set_time_later(&mut self, directory: PathBuf, time: TimeSpec) -> io::Result<()> {
        self.directories_len += directory.capacity() + size_of::<(PathBuf, TimeSpec)>();
        self.directories.push((directory, time));
        if self.directories_len > DIRECTORIES_LEN_MAX { self.set_directory_times() } else { Ok(()) }
    }

    /// Sets the modification times of directories. Must be called after all files were created.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.set_directory_times()
    }

    fn set_directory_times(&mut self) -> io::Result<()> {
        self.directories_len = 0;
        for (path, time) in &std::mem::take(&mut self.directories) {
            // Skip a directory that a later tar entry has deleted or replaced with a file.
            match self.open(path, OFlag::O_DIRECTORY) {
                Ok(directory) => futimens(&directory, time, time)?,
                Err(Errno::ENOENT | Errno::ENOTDIR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn open(&self, path: &Path, flags: OFlag) -> Result<OwnedFd, Errno> {
        let how = OpenHow::new()
            .flags(flags | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let mounted = self.mounts.source_of(path).map(|(source, path)| (source.as_fd(), path));
        let (root, path) = mounted.unwrap_or_else(|| (self.root.as_fd(), path));
        openat2(root, if path.is_empty() { Path::new(".") } else { path }, how)
    }

    /// Opens a directory. Creates it and its parents if they are missing.
    fn open_parent(&self, path: &Path) -> io::Result<OwnedFd> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_PATH;
        match self.open(path, flags) {
            Err(Errno::ENOENT | Errno::ENOTDIR) => {}
            opened => return Ok(opened?),
        }
        let mut parent = self.open(Path::new(""), flags)?;
        let mut prefix = PathBuf::new();
        for name in path {
            prefix.push(name);
            parent = match self.open(&prefix, flags) {
                Err(Errno::ENOENT) => {
                    mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?;
                    self.open(&prefix, flags)?
                }
                Err(Errno::ENOTDIR) if self.remove_conflicting(&prefix, &parent, name, true)? => {
                    mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?;
                    set_opaque(&parent, name)?;
                    self.open(&prefix, flags)?
                }
                opened => opened?,
            };
        }
        Ok(parent)
    }

    /// Removes the existing file at `path` to make room for a new one. Keeps an existing directory
    /// if the new file is a directory too. Returns true if an overlayfs whiteout was removed.
    fn remove_conflicting(&self, path: &Path, parent: &OwnedFd, name: &OsStr, is_dir: bool) -> io::Result<bool> {
        let old = match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(Errno::ENOENT) => return Ok(false),
            found => found?,
        };
        let was_dir = is_kind(&old, SFlag::S_IFDIR);
        if was_dir && is_dir {
            return Ok(false);
        }
        if self.options.no_overwrite_dir_non_dir && was_dir != is_dir {
            if is_dir && self.open(path, OFlag::O_DIRECTORY | OFlag::O_PATH).is_ok() {
                return Ok(false);
            }
            let (new, old) = if is_dir { ("directory", "non-directory") } else { ("non-directory", "directory") };
            let text = format!("cannot overwrite {old} {:?} with {new}", name.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
        }
        self.mounts.require_deletable(path)?;
        if was_dir {
            remove_tree_at(parent.as_fd(), name)?;
        } else {
            unlinkat(parent, name, UnlinkatFlags::NoRemoveDir)?;
        }
        Ok(self.is_layer && is_whiteout(&old))
    }

    /// Applies a whiteout: hides a file of lower layers, or marks a directory as opaque. Files of
    /// this layer remain visible.
    fn apply_whiteout(&self, parent: &Path, marker: &OsStr) -> io::Result<()> {
        let parent = self.open_parent(parent)?;
        if marker == OPAQUE_MARKER {
            return set_opaque(&parent, OsStr::new("."));
        }
        let hidden = OsStr::from_bytes(&marker.as_bytes()[WHITEOUT.len()..]);
        if matches!(hidden.as_bytes(), b"" | b"." | b"..") {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("invalid whiteout {marker:?}")));
        }
        match fstatat(&parent, hidden, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(Errno::ENOENT) => Ok(mknodat(&parent, hidden, SFlag::S_IFCHR, Mode::empty(), makedev(0, 0))?),
            Ok(found) if is_kind(&found, SFlag::S_IFDIR) => set_opaque(&parent, hidden),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates a hard link to `source`, the path of an earlier file in the archive. The path may be
    /// absolute, because kaniko writes such archives.
    fn link(&self, source: &Path, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let source = relative_to_root(source).ok_or_else(|| outside_root_error(source))?;
        let source = self.mounts.resolve(&self.root_path, source);
        let source_name = source.file_name().ok_or(io::ErrorKind::InvalidData)?;
        let source_parent = self.open(source.parent().unwrap_or_else(|| Path::new("")), OFlag::O_PATH)?;
        linkat(&source_parent, source_name, parent, name, AtFlags::empty()).map_err(|error| {
            io::Error::new(io::Error::from(error).kind(), format!("hard link to {}: {error}", source.display()))
        })
    }

    fn set_owner<R: Read>(
        &self,
        parent: impl AsFd,
        name: &OsStr,
        entry: &tar::Entry<'_, R>,
        flags: AtFlags,
    ) -> io::Result<()> {
        let (uid, gid) = match self.options.owner {
            Some(owner) => owner,
            None if self.has_owners => {
                let id =
                    |id: u64| u32::try_from(id).map_err(|_| io::Error::other(format!("invalid user or group {id}")));
                (id(entry.header().uid()?)?, id(entry.header().gid()?)?)
            }
            None => return Ok(()),
        };
        Ok(fchownat(parent, name, Some(uid.into()), Some(gid.into()), flags)?)
    }
}

/// Creates a FIFO or a device. Returns false if the entry was skipped: either overlayfs would treat
/// the device as a whiteout, or this process lacks the permission to create it.
fn create_special(parent: &OwnedFd, name: &OsStr, header: &tar::Header, mode: Mode) -> io::Result<bool> {
    let device = || -> io::Result<_> {
        let numbers = (header.device_major()?.unwrap_or(0), header.device_minor()?.unwrap_or(0));
        Ok(makedev(numbers.0.into(), numbers.1.into()))
    };
    let (kind, device) = match header.entry_type() {
        EntryType::Fifo => (SFlag::S_IFIFO, 0),
        EntryType::Char => (SFlag::S_IFCHR, device()?),
        _ => (SFlag::S_IFBLK, device()?),
    };
    if kind == SFlag::S_IFCHR && device == 0 {
        // Skip the character device 0:0, which overlayfs would treat as a whiteout.
        return Ok(false);
    }
    match mknodat(parent, name, kind, mode, device) {
        // Skip the device node if creating it is forbidden, as in a user namespace.
        Err(Errno::EPERM) => Ok(false),
        created => Ok(created.map(|()| true)?),
    }
}

fn set_mode_of_special(parent: &OwnedFd, name: &OsStr, mode: Mode) -> Result<(), Errno> {
    match fchmodat(parent, name, mode, FchmodatFlags::NoFollowSymlink) {
        // On old kernels, changing a mode without following symlinks fails if /proc is not mounted.
        // In that case, keep the mode that `mknodat` set.
        Err(Errno::EOPNOTSUPP) => Ok(()),
        changed => changed,
    }
}

/// Creates a directory unless it exists. If it replaces a whiteout, it must hide lower layers too.
fn ensure_directory(parent: &OwnedFd, name: &OsStr, was_whiteout: bool) -> io::Result<()> {
    match mkdirat(parent, name, Mode::S_IRWXU) {
        Err(Errno::EEXIST) => {}
        created => created?,
    }
    if was_whiteout { set_opaque(parent, name) } else { Ok(()) }
}

/// Returns the path of an entry relative to the root, without `.` and `..`. Returns an error if the
/// path is outside the root.
pub(super) fn path_of<R: Read>(entry: &tar::Entry<'_, R>, records: &PaxRecords) -> io::Result<PathBuf> {
    let path = match records.text("GNU.sparse.name") {
        Some(name) => name.into(),
        None => entry.path()?.into_owned(),
    };
    relative_to_root(&path).ok_or_else(|| outside_root_error(&path))
}

/// Returns the length of the file that an entry describes, in bytes. Includes the holes of a sparse
/// file.
pub(super) fn len_of<R: Read>(entry: &tar::Entry<'_, R>, records: &PaxRecords) -> u64 {
    records.text("GNU.sparse.realsize").and_then(|len| len.parse().ok()).unwrap_or_else(|| entry.size())
}

/// Converts a path in an archive to a path relative to the root, without `.` and `..`. Returns
/// `None` if it is outside the root.
fn relative_to_root(path: &Path) -> Option<PathBuf> {
    let mut relative_to_root = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => relative_to_root.push(name),
            Component::ParentDir if !relative_to_root.pop() => return None,
            _ => {}
        }
    }
    Some(relative_to_root)
}

fn outside_root_error(path: &Path) -> io::Error {
    let text = format!("{} is outside of the directory that the archive is unpacked to", path.display());
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

pub(super) fn has_prefix(name: &OsStr, prefix: &str) -> bool {
    name.as_encoded_bytes().starts_with(prefix.as_bytes())
}

fn is_kind(file: &FileStat, kind: SFlag) -> bool {
    SFlag::from_bits_truncate(file.st_mode & SFlag::S_IFMT.bits()) == kind
}

fn is_whiteout(file: &FileStat) -> bool {
    is_kind(file, SFlag::S_IFCHR) && file.st_rdev == 0
}

/// Marks a directory as opaque: overlayfs then hides its content in lower layers.
fn set_opaque(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    use xattr::FileExt as _;
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let directory = File::from(openat(parent, name, flags, Mode::empty())?);
    directory.set_xattr(OPAQUE[0], b"y").or_else(|_| directory.set_xattr(OPAQUE[1], b"y"))
}

/// Returns the modification time of a file. Prefers the time in the PAX records, because the normal
/// tar header has no fractions of a second.
fn modification_time<R: Read>(entry: &tar::Entry<'_, R>, records: &PaxRecords) -> io::Result<TimeSpec> {
    if let Some(time) = records.text("mtime").and_then(|text| parse_time(&text)) {
        return Ok(time);
    }
    // GNU tar stores times before 1970 as negative numbers, but the `tar` crate returns them as
    // unsigned numbers. Cast the value back to a signed number.
    Ok(TimeSpec::new(entry.header().mtime()?.cast_signed(), 0))
}

/// Parses a time in seconds since 1970 with optional decimal places, such as `1600000000.25`.
fn parse_time(text: &str) -> Option<TimeSpec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanoseconds: i64 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    let whole: i64 = seconds.parse().ok()?;
    Some(match nanoseconds {
        0 => TimeSpec::new(whole, 0),
        _ if seconds.starts_with('-') => TimeSpec::new(whole - 1, 1_000_000_000 - nanoseconds),
        _ => TimeSpec::new(whole, nanoseconds),
    })
}

/// Writes the content of an entry to a new file.
fn write<R: Read>(entry: &mut tar::Entry<'_, R>, records: &PaxRecords, file: &mut File) -> io::Result<()> {
    let len = len_of(entry, records);
    if len > FILE_LEN_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "a file of the archive is larger than 64 GiB"));
    }
    let is_complete = match (records.text("GNU.sparse.major").as_deref(), entry.header().entry_type()) {
        (Some("1"), _) => return write_sparse(entry, len, file),
        (Some(_), _) => return Err(io::Error::other("this format of sparse files is not supported")),
        (None, EntryType::GNUSparse) => write_with_holes(entry, file)? == len,
        (None, _) => copy_content(entry, file, len)? == len,
    };
    if is_complete { file.set_len(len) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Writes `content`, which should have `len` bytes, to a file. Returns its real length.
fn copy_content(content: &mut impl Read, file: &File, len: u64) -> io::Result<u64> {
    // By itself, `io::copy` writes 8 KiB at a time.
    const BUFFER_LEN: usize = 256 << 10;
    if len < BUFFER_LEN as u64 {
        return io::copy(content, &mut &*file);
    }
    let mut writer = io::BufWriter::with_capacity(BUFFER_LEN, file);
    let copied = io::copy(content, &mut writer)?;
    io::Write::flush(&mut writer).map(|()| copied)
}

/// Writes `content` to a file, with holes for blocks of 64 KiB that contain only zeros. Returns the
/// length of `content`. If `content` ends with a block of zeros, the file is shorter than this
/// length, and the caller must extend it.
fn write_with_holes(content: &mut impl Read, file: &File) -> io::Result<u64> {
    let mut offset = 0;
    let mut block = Vec::new();
    loop {
        block.clear();
        let len = content.by_ref().take(1 << 16).read_to_end(&mut block)?;
        if len == 0 {
            return Ok(offset);
        }
        if block.iter().any(|byte| *byte != 0) {
            file.write_all_at(&block, offset)?;
        }
        offset += len as u64;
    }
}

/// Writes a sparse file from an entry in the POSIX format. The entry's data starts with a list of
/// the parts that are not holes: first the count of parts, then the offset and length of each part.
/// `len` is the length of the file including its holes.
fn write_sparse(content: &mut impl Read, len: u64, file: &mut File) -> io::Result<()> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "invalid list of a sparse file's parts");
    let mut list_len = 0_u64;
    let mut number = || -> io::Result<u64> {
        let mut digits = String::new();
        loop {
            let mut byte = [0];
            content.read_exact(&mut byte)?;
            list_len += 1;
            match byte[0] {
                b'\n' => return digits.parse().map_err(|_| invalid()),
                digit if digit.is_ascii_digit() && digits.len() < 20 => digits.push(digit.into()),
                _ => return Err(invalid()),
            }
        }
    };
    let mut parts = Vec::new();
    let count = number()?;
    if count > SPARSE_PARTS_MAX {
        return Err(invalid());
    }
    for _ in 0..count {
        parts.push((number()?, number()?));
    }
    let padding = list_len.next_multiple_of(512) - list_len;
    io::copy(&mut content.by_ref().take(padding), &mut io::sink())?;
    for (offset, part_len) in parts {
        if offset.checked_add(part_len).is_none_or(|end| end > len) {
            return Err(invalid());
        }
        file.seek(SeekFrom::Start(offset))?;
        if io::copy(&mut content.by_ref().take(part_len), file)? != part_len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    file.set_len(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_fractions_and_may_be_before_1970() {
        for (text, seconds, nanoseconds) in [
            ("5", 5, 0),
            ("1600000000.25", 1_600_000_000, 250_000_000),
            ("-1000", -1000, 0),
            ("-1.25", -2, 750_000_000),
        ] {
            assert_eq!(parse_time(text), Some(TimeSpec::new(seconds, nanoseconds)), "{text}");
        }
        assert_eq!(parse_time("soon"), None);
    }

    #[test]
    fn paths_are_relative_to_the_root() {
        for (path, expected) in
            [("./a//b", Some("a/b")), ("/a", Some("a")), ("a/../b", Some("b")), ("./", Some("")), ("a/../../b", None)]
        {
            assert_eq!(relative_to_root(Path::new(path)), expected.map(PathBuf::from), "{path}");
        }
    }

    #[test]
    fn repeated_directories_use_limited_memory() {
        let dir = tempfile::tempdir().unwrap();
        let mut unpacker = Unpacker::new(dir.path()).unwrap();
        let path = PathBuf::from("a/".repeat(2000));
        let count_max = DIRECTORIES_LEN_MAX / path.as_os_str().len();
        for _ in 0..=count_max {
            unpacker.set_time_later(path.clone(), TimeSpec::new(0, 0)).unwrap();
        }
        assert!(unpacker.directories.len() < count_max);
    }
}
