//! Decompresses and unpacks tar archives: layers, build contexts and other files. The module
//! `entries` creates the individual files.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Chain, Cursor, Read};
use std::path::{Path, PathBuf};

use crate::attributes::{PaxRecordParser, PaxRecords};
use crate::digest::{Digest, Sha256};
pub use crate::entries::UnpackOptions;
use crate::entries::{self, OPAQUE, Unpacker};
use crate::mount_points::MountPoints;

/// The maximum length of a layer's uncompressed archive, in bytes. Prevents a small malicious
/// archive from filling the disk.
const LAYER_LEN_MAX: u64 = 64 << 30;

/// The reason why a layer could not be unpacked.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error("cannot unpack layer {0}")]
    Io(String, #[source] io::Error),
    #[error("digest mismatch for layer {want}: its content has the digest {got}")]
    Digest { want: Digest, got: Digest },
}

/// Unpacks a layer into `dir`. `archive` may be compressed. Returns the length of the uncompressed
/// archive in bytes, or an error if its digest is not `diff_id`.
pub(crate) fn unpack(archive: impl Read, dir: &Path, diff_id: &Digest) -> Result<u64, UnpackError> {
    let (len, got) = unpack_and_hash(archive, dir, diff_id)?;
    if got == *diff_id { Ok(len) } else { Err(UnpackError::Digest { want: diff_id.clone(), got }) }
}

/// Unpacks a layer whose digest is not known. Returns the length of the uncompressed archive.
pub(crate) fn unpack_unchecked(archive: impl Read, dir: &Path) -> Result<u64, UnpackError> {
    unpack_and_hash(archive, dir, "of the archive").map(|(len, _)| len)
}

/// Unpacks an archive that is not a layer: names with the prefix `.wh.` have no special meaning.
/// Returns an error if a directory would replace another kind of file, or the other way round.
pub fn unpack_files(archive: impl Read, dir: &Path) -> io::Result<()> {
    unpack_into(archive, dir, UnpackOptions { no_overwrite_dir_non_dir: true, ..UnpackOptions::default() })
}

/// Unpacks an archive that is not a layer into a directory that may already contain files.
pub fn unpack_into(archive: impl Read, dir: &Path, options: UnpackOptions) -> io::Result<()> {
    unpack_into_container(archive, dir, options, MountPoints::default())
}

/// Like [`unpack_into`], for a directory of a container that has `mounts` below it.
pub fn unpack_into_container(
    archive: impl Read,
    dir: &Path,
    options: UnpackOptions,
    mounts: MountPoints,
) -> io::Result<()> {
    let mut unpacker = Unpacker::new(dir)?;
    unpacker.options = options;
    unpacker.mounts = mounts;
    unpack_entries(decompress(archive)?, unpacker)
}

fn unpack_entries(archive: impl Read, mut unpacker: Unpacker) -> io::Result<()> {
    let progress = ReadState::default();
    let mut tar = open(archive, &progress, &mut unpacker)?;
    for entry in tar.entries()? {
        let mut entry = entry?;
        // A global PAX header, such as the commit ID that `git archive` adds, is not a file.
        if entry.header().entry_type().is_pax_global_extensions() {
            continue;
        }
        let records = progress.records();
        let created = unpacker.create(&mut entry, &records).and_then(|()| skip_content(&mut entry));
        // After other errors, the rest of the entry has not been read yet.
        if created.as_ref().err().is_none_or(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            progress.require_complete(&entry)?;
        }
        created.map_err(|error| {
            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            io::Error::new(error.kind(), format!("{path}: {error}"))
        })?;
    }
    unpacker.finish()
}

/// Reads the content of a file that was not created, such as that of a whiteout.
fn skip_content(entry: &mut tar::Entry<'_, impl Read>) -> io::Result<()> {
    if entry.header().entry_type().is_file() { io::copy(entry, &mut io::sink()).map(drop) } else { Ok(()) }
}

fn unpack_and_hash(archive: impl Read, dir: &Path, diff_id: &str) -> Result<(u64, Digest), UnpackError> {
    let io_error = |cause| UnpackError::Io(diff_id.to_owned(), cause);
    let mut decompressed = HashingReader { inner: decompress(archive).map_err(io_error)?, hash: Sha256::new(), len: 0 };
    let mut unpacker = Unpacker::new(dir).map_err(io_error)?;
    unpacker.is_layer = true;
    unpack_entries(&mut decompressed, unpacker).map_err(io_error)?;
    // Read to the end, because the layer's digest also covers data after the tar end marker.
    io::copy(&mut decompressed, &mut io::sink()).map_err(io_error)?;
    Ok((decompressed.len, Digest::finish(decompressed.hash)))
}

/// Compares a layer's directory with its archive. Returns the digest of the uncompressed archive,
/// and the path of a file that is missing or has a different content, if there is one. After a power
/// cut, a file can be too short, or have the right length but contain zeros.
pub(crate) fn compare(archive: impl Read, dir: &Path) -> io::Result<(Digest, Option<PathBuf>)> {
    let mut decompressed = HashingReader { inner: decompress(archive)?, hash: Sha256::new(), len: 0 };
    // `None` if the path is not a regular file. If an archive contains a path twice, the last entry
    // wins.
    let mut files: BTreeMap<PathBuf, Option<ExpectedFile>> = BTreeMap::new();
    let mut non_directories = BTreeSet::new();
    let progress = ReadState::default();
    for entry in open(&mut decompressed, &progress, &mut Unpacker::new(dir)?)?.entries()? {
        let mut entry = entry?;
        let records = progress.records();
        let path = entries::path_of(&entry, &records)?;
        let kind = entry.header().entry_type();
        if path.iter().any(|part| part.as_encoded_bytes().starts_with(b".wh.")) {
            continue;
        }
        if !kind.is_dir() {
            non_directories.insert(path.clone());
        }
        if kind.is_file() || kind.is_dir() || kind.is_symlink() || kind.is_hard_link() {
            files.insert(path, kind.is_file().then(|| ExpectedFile::read(&mut entry, &records)).transpose()?);
        } else {
            files.remove(&path);
        }
    }
    io::copy(&mut decompressed, &mut io::sink())?;
    // If the archive replaces a directory or writes through a symlink, its entries do not show which
    // files should exist. Do not report such a layer as damaged.
    let mut paths = files.keys().chain(&non_directories);
    if paths.any(|path| path.ancestors().skip(1).any(|parent| non_directories.contains(parent))) {
        files.clear();
    }
    let is_same = |path: &Path, expected: Option<&ExpectedFile>| {
        let actual = std::fs::symlink_metadata(path);
        actual.is_ok_and(|actual| !actual.is_file() || expected.is_none_or(|file| file.matches(path, actual.len())))
    };
    let difference = files.into_iter().find(|(path, expected)| !is_same(&dir.join(path), expected.as_ref()));
    Ok((Digest::finish(decompressed.hash), difference.map(|(path, _)| path)))
}

/// A regular file as an archive describes it.
struct ExpectedFile {
    len: u64,
    /// `None` for a sparse file, whose entry does not contain the file's bytes as they are.
    digest: Option<Digest>,
}

impl ExpectedFile {
    fn read(entry: &mut tar::Entry<'_, impl Read>, records: &PaxRecords) -> io::Result<Self> {
        let len = entries::len_of(entry, records);
        let is_sparse = records.text("GNU.sparse.major").is_some();
        Ok(Self { len, digest: (!is_sparse).then(|| digest_of(entry)).transpose()? })
    }

    fn matches(&self, path: &Path, len: u64) -> bool {
        let has_digest = |expected: &Digest| File::open(path).and_then(digest_of).is_ok_and(|found| found == *expected);
        len == self.len && self.digest.as_ref().is_none_or(has_digest)
    }
}

fn digest_of(content: impl Read) -> io::Result<Digest> {
    let mut reader = HashingReader { inner: content, hash: Sha256::new(), len: 0 };
    io::copy(&mut reader, &mut io::sink())?;
    Ok(Digest::finish(reader.hash))
}

/// An archive whose first headers were already read into memory.
type PeekedArchive<'a, R> = tar::Archive<PaddingReader<'a, Chain<Cursor<Vec<u8>>, R>>>;

/// Opens an archive, and records in `unpacker` whether the archive's headers contain file owners
/// and modification times.
///
/// Some programs leave these fields empty in all entries, so it is sufficient to check the first
/// file. Files without these fields get the user of this process and the current time.
fn open<'a, R: Read>(
    mut archive: R,
    progress: &'a ReadState,
    unpacker: &mut Unpacker,
) -> io::Result<PeekedArchive<'a, R>> {
    let (first, at) = read_to_first_file(&mut archive)?;
    if let Some(first) = first[at..].first_chunk::<HEADER_LEN>() {
        let old = tar::Header::from_byte_slice(first).as_old();
        unpacker.has_owners = !is_blank(&old.uid) && !is_blank(&old.gid);
        unpacker.has_times = !is_blank(&old.mtime);
    }
    Ok(tar::Archive::new(PaddingReader::new(Cursor::new(first).chain(archive), progress)))
}

/// Reads an archive up to the end of its first file's header. Returns the data, and the offset of
/// this header.
fn read_to_first_file(archive: &mut impl Read) -> io::Result<(Vec<u8>, usize)> {
    let mut read = Vec::with_capacity(HEADER_LEN);
    loop {
        let at = read.len();
        archive.by_ref().take(HEADER_LEN as u64).read_to_end(&mut read)?;
        let Some(header) = read[at..].first_chunk::<HEADER_LEN>() else { return Ok((read, at)) };
        let header = tar::Header::from_byte_slice(header);
        let len = header.entry_size().unwrap_or(0).checked_next_multiple_of(BLOCK_LEN).unwrap_or(u64::MAX);
        let describes_next = matches!(
            header.entry_type(),
            tar::EntryType::XHeader
                | tar::EntryType::XGlobalHeader
                | tar::EntryType::GNULongName
                | tar::EntryType::GNULongLink
        );
        if !describes_next || len > EXTENDED_HEADER_LEN_MAX {
            return Ok((read, at));
        }
        archive.by_ref().take(len).read_to_end(&mut read)?;
    }
}

/// Returns whether a file is a tar archive, compressed or not.
pub fn is_archive(path: &Path) -> io::Result<bool> {
    // Check the file type first, because opening a FIFO would block.
    if !std::fs::metadata(path)?.is_file() {
        return Ok(false);
    }
    let Ok(decompressed) = decompress(File::open(path)?) else { return Ok(false) };
    let progress = ReadState::default();
    let mut archive = tar::Archive::new(PaddingReader::new(decompressed, &progress));
    let Ok(mut entries) = archive.entries() else { return Ok(false) };
    Ok(matches!(entries.next(), Some(Ok(_))))
}

/// The maximum length of an extended header that precedes the first file's header, in bytes.
const EXTENDED_HEADER_LEN_MAX: u64 = 1 << 20;
const HEADER_LEN: usize = 512;
/// The length of a tar archive is a multiple of this block length, in bytes.
const BLOCK_LEN: u64 = HEADER_LEN as u64;

/// A reader that adds missing zeros at the end of an archive's last block. Some programs, such as
/// umoci, omit these zeros, and Docker accepts such archives.
///
/// Reading fails if an extended header exceeds 1 MiB, because the `tar` crate would load the whole
/// header into memory.
pub(crate) struct PaddingReader<'a, R> {
    inner: R,
    progress: &'a ReadState,
    padding_len: u64,
}

/// The number of bytes read from an archive, and the extended header of the current entry.
#[derive(Default)]
pub(crate) struct ReadState {
    /// The number of bytes read, without the zeros added by [`PaddingReader`].
    len: Cell<u64>,
    attributes: RefCell<PaxRecordParser>,
}

impl ReadState {
    /// Returns the PAX records of the current entry.
    fn records(&self) -> PaxRecords {
        self.attributes.borrow().records()
    }

    /// Returns an error if the archive ended within the entry's data.
    fn require_complete<R: Read>(&self, entry: &tar::Entry<'_, R>) -> io::Result<()> {
        let end = entry.raw_file_position() + entry.header().entry_size()?;
        if end > self.len.get() && entry.header().entry_type().is_file() {
            let path = entry.path()?.display().to_string();
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, format!("the archive ends within {path}")));
        }
        Ok(())
    }
}

impl<'a, R> PaddingReader<'a, R> {
    pub(crate) const fn new(inner: R, progress: &'a ReadState) -> Self {
        Self { inner, progress, padding_len: 0 }
    }
}

impl<R: Read> Read for PaddingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        if len > 0 {
            self.progress.len.set(self.progress.len.get() + len as u64);
            let mut attributes = self.progress.attributes.borrow_mut();
            attributes.read(&buffer[..len]);
            if attributes.has_long_header() {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the archive has a header of more than 1 MiB"));
            }
            return Ok(len);
        }
        let end = self.progress.len.get() + self.padding_len;
        let missing = end.next_multiple_of(BLOCK_LEN) - end;
        let zeros = io::repeat(0).take(missing).read(buffer)?;
        self.padding_len += zeros as u64;
        Ok(zeros)
    }
}

fn is_blank(field: &[u8]) -> bool {
    field.iter().all(|byte| matches!(byte, 0 | b' '))
}

/// Returns whether a directory of a layer is opaque: overlayfs hides its content in lower layers.
pub fn is_opaque(dir: &Path) -> bool {
    OPAQUE.iter().any(|name| matches!(xattr::get(dir, name), Ok(Some(value)) if value == b"y"))
}

/// The maximum memory for decompressing xz data, in KiB. The highest standard level needs 65 MiB.
const XZ_MEMORY_MAX_KIB: u32 = 128 << 10;
/// The number of bytes that are needed to detect the compression format.
const MAGIC_LEN: u64 = 6;

/// Returns a reader for the uncompressed data of an archive. Detects gzip, zstd, bzip2 and xz, and
/// returns other data unchanged.
///
/// Does not run external programs such as `xz`: if this process uses a container's root directory,
/// the program could be a malicious one from the image.
pub fn decompress<'a>(mut archive: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    archive.by_ref().take(MAGIC_LEN).read_to_end(&mut magic)?;
    let whole = Cursor::new(magic.clone()).chain(archive);
    let archive = BufReader::with_capacity(1 << 18, whole);
    Ok(match magic.as_slice() {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(archive)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(archive)?),
        [b'B', b'Z', b'h', ..] => Box::new(bzip2::bufread::MultiBzDecoder::new(archive)),
        [0xfd, b'7', b'z', b'X', b'Z', 0] => {
            Box::new(lzma_rust2::XzReader::new_mem_limit(archive, true, XZ_MEMORY_MAX_KIB))
        }
        _ => Box::new(archive),
    })
}

/// A reader that computes the digest and length of the data read from `inner`. It returns an error
/// after [`LAYER_LEN_MAX`] bytes.
struct HashingReader<R> {
    inner: R,
    hash: Sha256,
    len: u64,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.hash.update(&buffer[..len]);
        self.len += len as u64;
        if self.len > LAYER_LEN_MAX {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the layer unpacks to more than 64 GiB"));
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Write as _;

    use super::*;

    fn archive(entries: &[(&str, tar::EntryType, &str)]) -> (Vec<u8>, Digest) {
        let mut tar = tar::Builder::new(Vec::new());
        for (path, kind, content) in entries {
            let mut header = tar::Header::new_gnu();
            // Write the name directly, because `set_path` rejects names such as `../evil`.
            header.as_gnu_mut().unwrap().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            if kind.is_file() {
                header.set_size(content.len() as u64);
                header.set_cksum();
                tar.append(&header, content.as_bytes()).unwrap();
            } else {
                header.as_gnu_mut().unwrap().linkname[..content.len()].copy_from_slice(content.as_bytes());
                header.set_size(0);
                header.set_cksum();
                tar.append(&header, io::empty()).unwrap();
            }
        }
        let bytes = tar.into_inner().unwrap();
        let digest = Digest::of(&bytes);
        (bytes, digest)
    }

    #[test]
    fn all_compression_formats_are_detected() {
        let bzip2 = "425a6839314159265359d3696e59000000c1800010120008002000219a68334d13338bb9229c284869b4b72c80";
        let xz = "fd377a585a000004e6d6b4460200210116000000742fe5a3010004626565730a0000000084343ad20b59957b00011d05b82d80af\
                  1fb6f37d010000000004595a";
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(b"bees\n").unwrap();
        let zstd = zstd::encode_all(b"bees\n".as_slice(), 0).unwrap();
        let hex = |text| hex::decode(text).unwrap();
        for packed in [b"bees\n".to_vec(), gzip.finish().unwrap(), zstd, hex(bzip2), hex(xz)] {
            let mut text = String::new();
            decompress(packed.as_slice()).unwrap().read_to_string(&mut text).unwrap();
            assert_eq!(text, "bees\n", "{packed:x?}");
        }
        let mut nothing = String::new();
        assert_eq!(decompress(io::empty()).unwrap().read_to_string(&mut nothing).unwrap(), 0);
    }

    #[test]
    fn hard_links_may_name_the_file_by_its_path_in_the_container() {
        if !skep_test_support::is_root() {
            return;
        }
        use tar::EntryType::{Link, Regular};
        let entries = [("usr/a", Regular, "a"), ("b", Regular, "b"), ("b", Link, "/usr/a"), ("c", Link, "usr/a")];
        let (bytes, digest) = archive(&entries);
        let dir = tempfile::tempdir().unwrap();
        unpack(bytes.as_slice(), dir.path(), &digest).unwrap();
        for name in ["b", "c"] {
            assert_eq!(std::fs::read_to_string(dir.path().join(name)).unwrap(), "a");
        }
    }

    #[test]
    fn directories_do_not_change_the_target_of_a_link_to_the_host() {
        if !skep_test_support::is_root() {
            return;
        }
        use std::os::unix::fs::PermissionsExt as _;

        use tar::EntryType::{Directory, Symlink};
        let outside = tempfile::tempdir().unwrap();
        std::fs::set_permissions(outside.path(), std::fs::Permissions::from_mode(0o711)).unwrap();
        let (bytes, _) = archive(&[("a", Symlink, outside.path().to_str().unwrap()), ("a", Directory, "")]);
        let dir = tempfile::tempdir().unwrap();
        assert!(unpack_files(bytes.as_slice(), dir.path()).is_err());
        assert_eq!(outside.path().metadata().unwrap().permissions().mode() & 0o777, 0o711);
        // A directory entry may have the path of a symlink to a directory within the archive.
        let (bytes, _) = archive(&[("b", Directory, ""), ("c", Symlink, "/b"), ("c", Directory, "")]);
        unpack_files(bytes.as_slice(), dir.path()).unwrap();
        assert!(dir.path().join("c").is_symlink());
    }

    #[test]
    fn long_headers_are_rejected_before_they_are_read() {
        for kind in [tar::EntryType::GNULongName, tar::EntryType::XHeader, tar::EntryType::XGlobalHeader] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(8 << 30);
            header.set_cksum();
            let archive = header.as_bytes().chain(io::repeat(b'x').take(8 << 30));
            let dir = tempfile::tempdir().unwrap();
            let error = unpack_files(archive, dir.path()).unwrap_err();
            assert!(error.to_string().contains("more than 1 MiB"), "{error}");
        }
    }

    #[test]
    fn endless_header_of_a_sparse_file_is_rejected() {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNUSparse);
        header.set_size(0);
        header.as_gnu_mut().unwrap().set_is_extended(true);
        header.set_cksum();
        let mut extension = tar::GnuExtSparseHeader::new();
        extension.set_is_extended(true);
        let archive = [header.as_bytes().to_vec(), extension.as_bytes().repeat(4096)].concat();
        let error = unpack_files(archive.as_slice(), tempfile::tempdir().unwrap().path()).unwrap_err();
        assert!(error.to_string().contains("more than 1 MiB"), "{error}");
    }

    #[test]
    fn blank_owners_and_times_are_root_and_now() {
        let mut header = tar::Header::new_gnu();
        header.set_path("file").unwrap();
        header.set_mode(0o640);
        header.set_size(1);
        header.set_cksum();
        let mut tar = tar::Builder::new(Vec::new());
        tar.append(&header, b"x".as_slice()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        unpack_files(tar.into_inner().unwrap().as_slice(), dir.path()).unwrap();
        assert_eq!(std::fs::read(dir.path().join("file")).unwrap(), b"x");
    }

    #[test]
    fn missing_padding_is_accepted_but_truncated_data_is_not() {
        if !skep_test_support::is_root() {
            return;
        }
        let (bytes, _) =
            archive(&[("first", tar::EntryType::Regular, "1"), ("last", tar::EntryType::Regular, "hello")]);
        let last = 3 * HEADER_LEN;
        let unpacked = |len| {
            let dir = tempfile::tempdir().unwrap();
            let unpacked = unpack_files(&bytes[..len], dir.path());
            unpacked.map(|()| std::fs::read_to_string(dir.path().join("last")).unwrap())
        };
        for len in [last + 5, last + 6, last + HEADER_LEN] {
            assert_eq!(unpacked(len).unwrap(), "hello", "{len}");
        }
        assert!(unpacked(last + 4).unwrap_err().to_string().contains("ends within last"));
        assert!(unpacked(last - 1).is_err());
    }

    #[test]
    fn entries_cannot_escape_the_layer() {
        use tar::EntryType::{Link, Regular, Symlink};
        let attacks: [&[(&str, tar::EntryType, &str)]; 5] = [
            &[("../evil", Regular, "x")],
            &[("out", Symlink, "../.."), ("out/evil", Regular, "x")],
            &[("abs", Symlink, "/tmp"), ("abs/evil-skep", Regular, "x")],
            &[("hard", Link, "../../../etc/passwd")],
            &[("out", Symlink, "../.."), ("out/.wh.evil", Regular, "")],
        ];
        for attack in attacks {
            let top = tempfile::tempdir().unwrap();
            let dir = top.path().join("a/layer");
            std::fs::create_dir_all(&dir).unwrap();
            let (bytes, digest) = archive(attack);
            // An attack through a symlink need not return an error: the link is resolved inside the
            // layer directory, which makes it harmless.
            let has_links = attack.iter().any(|(_, kind, _)| kind.is_symlink());
            assert!(unpack(bytes.as_slice(), &dir, &digest).is_err() || has_links, "{attack:?}");
            let outside: Vec<_> = std::fs::read_dir(top.path()).unwrap().flatten().map(|e| e.file_name()).collect();
            assert_eq!(outside, ["a"], "{attack:?}");
        }
        assert!(!Path::new("/tmp/evil-skep").exists());
    }

    #[test]
    fn layer_must_match_its_digest() {
        if !skep_test_support::is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let (bytes, digest) = archive(&[("etc/motd", tar::EntryType::Regular, "hello")]);
        let other = Digest::of(b"other");
        assert_matches!(unpack(bytes.as_slice(), dir.path(), &other), Err(UnpackError::Digest { .. }));
        let gz = {
            let mut encoder = flate2::read::GzEncoder::new(bytes.as_slice(), flate2::Compression::fast());
            let mut out = Vec::new();
            encoder.read_to_end(&mut out).unwrap();
            out
        };
        let dir = tempfile::tempdir().unwrap();
        unpack(gz.as_slice(), dir.path(), &digest).unwrap();
        assert_eq!(std::fs::read_to_string(dir.path().join("etc/motd")).unwrap(), "hello");
    }

    #[test]
    fn whiteouts_may_have_content() {
        if !skep_test_support::is_root() {
            return;
        }
        use std::os::unix::fs::FileTypeExt as _;

        use tar::EntryType::Regular;
        let names = [".wh.x", "d/.wh..wh..opq", ".wh..wh.plnk/1", "last"];
        let (bytes, digest) = archive(&names.map(|name| (name, Regular, "content")));
        let dir = tempfile::tempdir().unwrap();
        unpack(bytes.as_slice(), dir.path(), &digest).unwrap();
        assert!(dir.path().join("x").metadata().unwrap().file_type().is_char_device());
        assert!(dir.path().join("last").is_file());
    }

    #[test]
    fn global_pax_header_creates_no_file() {
        if !skep_test_support::is_root() {
            return;
        }
        let (bytes, _) =
            archive(&[("pax_global_header", tar::EntryType::XGlobalHeader, ""), ("a", tar::EntryType::Regular, "a")]);
        let dir = tempfile::tempdir().unwrap();
        unpack_files(bytes.as_slice(), dir.path()).unwrap();
        assert!(dir.path().join("a").exists() && !dir.path().join("pax_global_header").exists());
    }
}
