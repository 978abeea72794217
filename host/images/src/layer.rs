//! Packs layer directories in the format of overlayfs into tar archives as used by registries.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_host_files::reserve::GuardedWriter;

use crate::attributes;
use crate::digest::{Digest, Sha256};
use crate::entries::{WHITEOUT, has_prefix};
use crate::unpack::is_opaque;

/// The descriptor of a layer's archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerBlob {
    pub(crate) digest: Digest,
    pub(crate) media_type: String,
    pub(crate) size_bytes: u64,
}

impl LayerBlob {
    /// Returns the descriptor of the archive at `path`.
    pub(crate) fn from_file(path: &Path) -> io::Result<Self> {
        let mut hashed = HashingWriter { inner: io::sink(), hash: Sha256::new(), len: 0 };
        io::copy(&mut File::open(path)?, &mut hashed)?;
        let media_type = media_type(path)?.to_owned();
        Ok(Self { digest: Digest::finish(hashed.hash), media_type, size_bytes: hashed.len })
    }
}

pub(crate) const TAR: &str = "application/vnd.oci.image.layer.v1.tar";
pub(crate) const TAR_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
pub(crate) const TAR_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";

/// Packs a directory into a new uncompressed archive and returns the archive's descriptor.
pub(crate) fn pack_into(archive: &Path, dir: &Path, guarded_dir: Option<&Path>) -> io::Result<LayerBlob> {
    let file = GuardedWriter { inner: File::create(archive)?, dir: guarded_dir };
    let mut hashed = HashingWriter { inner: BufWriter::new(file), hash: Sha256::new(), len: 0 };
    pack(dir, &mut hashed)?;
    hashed.inner.flush()?;
    Ok(LayerBlob { digest: Digest::finish(hashed.hash), media_type: TAR.into(), size_bytes: hashed.len })
}

/// Returns the media type of an archive, detected from its first bytes.
pub(crate) fn media_type(path: &Path) -> io::Result<&'static str> {
    let mut magic = [0; 4];
    let len = io::Read::read(&mut File::open(path)?, &mut magic)?;
    Ok(match &magic[..len] {
        [0x1f, 0x8b, ..] => TAR_GZIP,
        [0x28, 0xb5, 0x2f, 0xfd] => TAR_ZSTD,
        _ => TAR,
    })
}

/// A writer that computes the digest and length of the data passed to `inner`.
pub(crate) struct HashingWriter<W> {
    pub(crate) inner: W,
    pub(crate) hash: Sha256,
    pub(crate) len: u64,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.inner.write(bytes)?;
        self.hash.update(&bytes[..len]);
        self.len += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes a directory's content as a layer archive: entries in alphabetical order, and overlayfs
/// whiteouts as `.wh.` files.
fn pack(dir: &Path, to: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(to, true);
    packer.children(dir, Path::new(""))?;
    packer.tar.into_inner()?.flush()
}

/// A writer of one archive from several trees, such as a directory and the volumes that are mounted below it.
pub struct TreePacker<W: Write>(Packer<W>);

impl<W: Write> std::fmt::Debug for TreePacker<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TreePacker").finish_non_exhaustive()
    }
}

impl<W: Write> TreePacker<W> {
    /// `names` are the names of all trees in the archive. A tree hides what another one has under its name.
    pub fn new(to: W, names: BTreeSet<PathBuf>) -> Self {
        let mut packer = Packer::new(to, false);
        packer.hidden = names;
        packer.tar.preserve_absolute(true);
        Self(packer)
    }

    /// Adds the file or directory `path`. If `name` is empty, only adds the content of the directory.
    pub fn add(&mut self, path: &Path, name: &Path) -> io::Result<()> {
        if name.is_empty() { self.0.children(path, name) } else { self.0.entry(path, name) }
    }

    pub fn finish(self) -> io::Result<()> {
        self.0.tar.into_inner()?.flush()
    }
}

/// Writes the content of `dir`, without the directory itself, to an archive. Does not convert
/// whiteouts.
pub fn pack_children(dir: &Path, to: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(to, false);
    packer.children(dir, Path::new(""))?;
    packer.tar.into_inner()?.flush()
}

struct Packer<W: Write> {
    tar: tar::Builder<W>,
    /// The name under which each hard-linked file was first written to the archive, by device and
    /// inode. Later names of the file are written as links to this name.
    links: BTreeMap<(u64, u64), PathBuf>,
    /// Whether to convert overlayfs whiteouts to `.wh.` files.
    whiteouts: bool,
    /// The names that are left out of their directories.
    hidden: BTreeSet<PathBuf>,
}

impl<W: Write> Packer<W> {
    fn new(to: W, whiteouts: bool) -> Self {
        let mut tar = tar::Builder::new(to);
        tar.follow_symlinks(false);
        Self { tar, links: BTreeMap::new(), whiteouts, hidden: BTreeSet::new() }
    }

    fn children(&mut self, dir: &Path, name: &Path) -> io::Result<()> {
        let mut entries: Vec<_> = fs::read_dir(dir)?.collect::<Result<_, _>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let name = name.join(entry.file_name());
            if !self.hidden.contains(&name) {
                self.entry(&entry.path(), &name)?;
            }
        }
        Ok(())
    }

    fn entry(&mut self, path: &Path, name: &Path) -> io::Result<()> {
        let meta = fs::symlink_metadata(path)?;
        let kind = meta.file_type();
        if kind.is_char_device() && meta.rdev() == 0 && self.whiteouts {
            let mut marker = OsString::from(WHITEOUT);
            marker.push(name.file_name().unwrap_or_default());
            return self.marker(&name.with_file_name(marker), &meta);
        }
        if kind.is_socket() {
            return Ok(());
        }
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&meta);
        // Only regular files have content in a tar archive. Their size is set below.
        header.set_size(0);
        let inode = (meta.dev(), meta.ino());
        let linked = self.links.get(&inode).filter(|_| kind.is_file() && meta.nlink() > 1).cloned();
        self.extensions(path, name, kind.is_dir(), linked.as_deref())?;
        if kind.is_symlink() {
            header.set_entry_type(tar::EntryType::Symlink);
            // `append_link` would normalize a short target, such as `a//b`. It keeps one that does not fit into the header.
            let target = fs::read_link(path)?;
            return match header.set_link_name_literal(target.as_os_str().as_encoded_bytes()) {
                Ok(()) => self.tar.append_data(&mut header, name, io::empty()),
                Err(_) => self.tar.append_link(&mut header, name, target),
            };
        }
        if kind.is_dir() {
            header.set_entry_type(tar::EntryType::Directory);
            let mut slashed = name.as_os_str().to_owned();
            slashed.push("/");
            self.tar.append_data(&mut header, Path::new(&slashed), io::empty())?;
            if self.whiteouts && is_opaque(path) {
                self.marker(&name.join(".wh..wh..opq"), &meta)?;
            }
            return self.children(path, name);
        }
        if kind.is_fifo() || kind.is_char_device() || kind.is_block_device() {
            let device = |number: u64| u32::try_from(number).unwrap_or(0);
            header.set_device_major(device(nix::sys::stat::major(meta.rdev())))?;
            header.set_device_minor(device(nix::sys::stat::minor(meta.rdev())))?;
            return self.tar.append_data(&mut header, name, io::empty());
        }
        if let Some(first) = linked {
            header.set_entry_type(tar::EntryType::Link);
            return self.tar.append_link(&mut header, name, first);
        }
        // A file with the name of a whiteout is not unpacked, so other names cannot link to it.
        let is_unpacked = !self.whiteouts || !name.iter().any(|part| has_prefix(part, WHITEOUT));
        if meta.nlink() > 1 && is_unpacked {
            self.links.insert(inode, name.to_owned());
        }
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(meta.len());
        // The file may change while it is read. Ignore additional data, and replace missing data with
        // zeros, like GNU tar.
        let content = io::Read::chain(File::open(path)?, io::repeat(0));
        self.tar.append_data(&mut header, name, io::Read::take(content, meta.len()))
    }

    fn marker(&mut self, name: &Path, meta: &fs::Metadata) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(0);
        header.set_mode(0o600);
        header.set_mtime(u64::try_from(meta.mtime()).unwrap_or(0));
        self.tar.append_data(&mut header, name, io::empty())
    }

    /// Writes a file's PAX extended header, if the file needs one.
    ///
    /// The header holds extended attributes such as capabilities. It also holds the file's name if
    /// the name starts with `./`: the normal tar header drops this prefix, but clients that copy
    /// the content of a directory expect it.
    fn extensions(&mut self, path: &Path, name: &Path, is_dir: bool, linked: Option<&Path>) -> io::Result<()> {
        let mut pairs = attributes::to_records(path)?;
        for (key, name) in [("path", Some(name)), ("linkpath", linked)] {
            let Some(name) = name.filter(|name| name.starts_with(".") && name.as_os_str() != ".") else { continue };
            let mut bytes = name.as_os_str().as_bytes().to_vec();
            bytes.extend_from_slice(if is_dir && key == "path" { b"/" } else { b"" });
            pairs.push((key.to_owned(), bytes));
        }
        if pairs.is_empty() {
            return Ok(());
        }
        self.tar.append_pax_extensions(pairs.iter().map(|(key, value)| (key.as_str(), value.as_slice())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ImageStore;
    use crate::unpack;

    /// The capabilities CAP_DAC_OVERRIDE and CAP_FOWNER. Their encoding contains a line break.
    const CAPABILITY: [u8; 20] = [1, 0, 0, 2, b'\n', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    #[test]
    fn archive_stays_valid_if_files_are_shorter_than_expected() {
        if !skep_test_support::is_root() {
            return;
        }
        // Files in sysfs report a size of one memory page, but contain only a few bytes.
        let dir = Path::new("/sys/class/net/lo/statistics");
        let mut packed = Vec::new();
        pack_children(dir, &mut packed).unwrap();
        let unpacked = tempfile::tempdir().unwrap();
        unpack::unpack_files(packed.as_slice(), unpacked.path()).unwrap();
        assert_eq!(fs::read_dir(unpacked.path()).unwrap().count(), fs::read_dir(dir).unwrap().count());
    }

    #[test]
    fn packed_layer_unpacks_to_the_same_files() {
        if !skep_test_support::is_root() {
            return;
        }
        let top = tempfile::tempdir().unwrap();
        let store = ImageStore::open(&top.path().join("image"));
        let dir = store.create_staging_dir().unwrap();
        fs::create_dir(dir.join("sub")).unwrap();
        fs::write(dir.join("sub/file"), "text").unwrap();
        fs::hard_link(dir.join("sub/file"), dir.join("sub/same")).unwrap();
        std::os::unix::fs::symlink("sub//file", dir.join("link")).unwrap();
        // This file sorts first and gets an extended attribute, so the archive begins with a PAX
        // header.
        fs::write(dir.join("capable"), "").unwrap();
        xattr::set(dir.join("capable"), "security.capability", &CAPABILITY).unwrap();
        std::os::unix::fs::chown(dir.join("sub/file"), Some(7), Some(8)).unwrap();
        let (diff_id, _) = store.commit_layer(&dir).unwrap();
        assert!(store.has_layer(&diff_id) && !dir.exists());
        let (path, blob) = store.blob(&diff_id).unwrap();
        assert_eq!(blob.digest, diff_id);
        let again = top.path().join("again");
        fs::create_dir(&again).unwrap();
        unpack::unpack(File::open(path).unwrap(), &again, &diff_id).unwrap();
        assert_eq!(fs::read_to_string(again.join("link")).unwrap(), "text");
        assert_eq!(fs::read_link(again.join("link")).unwrap().as_os_str(), "sub//file");
        let same = fs::metadata(again.join("sub/same")).unwrap();
        assert_eq!((same.nlink(), same.uid(), same.gid()), (2, 7, 8));
        assert_eq!(xattr::get(again.join("capable"), "security.capability").unwrap().unwrap(), CAPABILITY);
    }

    #[test]
    fn layer_with_unusual_names_can_be_unpacked() {
        let (dir, again) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(dir.path().join(".wh.x"), "text").unwrap();
        fs::hard_link(dir.path().join(".wh.x"), dir.path().join("same")).unwrap();
        let deleted = std::ffi::OsStr::from_bytes(b"caf\xe9");
        let (kind, mode) = (nix::sys::stat::SFlag::S_IFCHR, nix::sys::stat::Mode::empty());
        nix::sys::stat::mknod(&dir.path().join(deleted), kind, mode, 0).unwrap();
        let mut packed = Vec::new();
        pack(dir.path(), &mut packed).unwrap();
        unpack::unpack_unchecked(packed.as_slice(), again.path()).unwrap();
        assert_eq!(fs::read_to_string(again.path().join("same")).unwrap(), "text");
        assert!(again.path().join(deleted).exists());
    }
}
