//! Reads and sets owners, modes, times and extended attributes, which include ACLs.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use bincode::{Decode, Encode};
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use xattr::FileExt as _;

use crate::sys::{self, proc_path};

/// The highest total size of a file's extended attributes. A file with more fails the copy.
const XATTRS_LEN_MAX: usize = 512 << 10;
/// Prefixes of the extended attributes that belong to the host or the file system. They are neither
/// copied nor removed. XFS shows each ACL a second time as `trusted.SGI_ACL_*`.
const HOST_XATTRS: [&[u8]; 5] = [b"security.selinux", b"security.ima", b"security.evm", b"trusted.SGI_ACL_", b"btrfs."];
const PERMISSION_BITS: u32 = 0o7777;
/// The bit of [`Attributes::mode`] for `chattr +C`. Only Btrfs has that flag, so comparisons ignore it.
const NO_COPY_ON_WRITE: u32 = 1 << 31;

type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The attributes of a file of any type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Attributes {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// The time of the last access, as seconds and nanoseconds since 1970.
    accessed: (i64, i64),
    /// The time of the last modification, in the same form.
    pub modified: (i64, i64),
    pub xattrs: Xattrs,
}

impl Attributes {
    /// Reads the attributes of a file. A directory must be open. Other files may be opened with `O_PATH`.
    pub(crate) fn read(file: &File, meta: &Metadata) -> io::Result<Self> {
        let may_have_flag = (meta.is_dir() || meta.is_file()) && sys::is_on_btrfs(file);
        let has_flag = may_have_flag && sys::has_no_copy_on_write(&File::open(proc_path(file))?)?;
        Ok(Self {
            uid: meta.uid(),
            gid: meta.gid(),
            mode: meta.mode() & PERMISSION_BITS | if has_flag { NO_COPY_ON_WRITE } else { 0 },
            accessed: (meta.atime(), meta.atime_nsec()),
            modified: (meta.mtime(), meta.mtime_nsec()),
            xattrs: read_xattrs(file, meta)?,
        })
    }

    /// Returns whether all attributes are equal, except for the time of the last access.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        (self.uid, self.gid, self.modified) == (other.uid, other.gid, other.modified)
            && self.mode & PERMISSION_BITS == other.mode & PERMISSION_BITS
            && self.xattrs == other.xattrs
    }

    /// Returns whether the file has `chattr +C`, which keeps a database on Btrfs from fragmenting.
    pub(crate) const fn has_no_copy_on_write(&self) -> bool {
        self.mode & NO_COPY_ON_WRITE != 0
    }

    /// Gives a file these attributes. Returns whether any of them differed.
    pub(crate) fn apply(&self, file: &File) -> io::Result<bool> {
        let meta = file.metadata()?;
        let mut found = Self::read(file, &meta)?;
        // A regular file gets this flag when it is created.
        let lacks_flag =
            meta.is_dir() && self.has_no_copy_on_write() && !found.has_no_copy_on_write() && sys::is_on_btrfs(file);
        if lacks_flag {
            sys::set_no_copy_on_write(file, true)?;
        }
        if found.matches(self) && found.accessed == self.accessed {
            return Ok(lacks_flag);
        }
        let path = proc_path(file);

        // The order matters. `chown` clears capabilities and the setuid bit, and setting an ACL changes the mode. So
        // set the owner first, then the extended attributes, and then the mode.
        if (found.uid, found.gid) != (self.uid, self.gid) {
            chown(&path, Some(self.uid), Some(self.gid))?;
            found.xattrs = read_xattrs(file, &meta)?;
        }
        for name in found.xattrs.keys().filter(|name| !self.xattrs.contains_key(*name)) {
            xattr::remove_deref(&path, OsStr::from_bytes(name))?;
        }
        for (name, value) in &self.xattrs {
            if !belongs_to_host(name) && found.xattrs.get(name) != Some(value) {
                xattr::set_deref(&path, OsStr::from_bytes(name), value)?;
            }
        }
        if !meta.is_symlink() {
            fs::set_permissions(&path, Permissions::from_mode(self.mode & PERMISSION_BITS))?;
        }
        let [accessed, modified] = [self.accessed, self.modified].map(|(seconds, nanos)| TimeSpec::new(seconds, nanos));
        utimensat(AT_FDCWD, &path, &accessed, &modified, UtimensatFlags::FollowSymlink)?;
        Ok(true)
    }

    /// Returns the size of the extended attributes in bytes.
    pub(crate) fn xattrs_len(&self) -> usize {
        self.xattrs.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

/// Returns whether an extended attribute belongs to the host or the file system, and not to a volume.
#[must_use]
pub fn belongs_to_host(name: &[u8]) -> bool {
    HOST_XATTRS.iter().any(|prefix| name.starts_with(prefix))
}

fn read_xattrs(file: &File, meta: &Metadata) -> io::Result<Xattrs> {
    let names = match if meta.is_dir() { file.list_xattr() } else { xattr::list_deref(proc_path(file)) } {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return Ok(Xattrs::new()),
        names => names?,
    };
    let mut xattrs = Xattrs::new();
    let mut len = 0;
    for name in names.filter(|name| !belongs_to_host(name.as_bytes())) {
        let Some(value) = xattr::get_deref(proc_path(file), &name)? else { continue };
        len += name.len() + value.len();
        if len > XATTRS_LEN_MAX {
            return Err(io::Error::other(format!("it has more than {XATTRS_LEN_MAX} bytes of extended attributes")));
        }
        xattrs.insert(name.into_vec(), value);
    }
    Ok(xattrs)
}
