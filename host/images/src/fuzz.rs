//! Fuzz tests for untrusted images: manifests, configurations, layers and archives.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::digest::Digest;
use crate::manifest::OciDocument;
use crate::oci::{ManifestContent, ManifestOrIndex};
use crate::platform::Platform;
use crate::store::{ConfigBlob, Image, ImageStore};
use crate::{archive, manifest_fetch, unpack};

/// The maximum length of a fuzzed archive, in bytes. The fuzzer's default of 4 KiB is too small for
/// a complete image.
const ARCHIVE_LEN_MAX: usize = 16 << 10;

/// Asserts that a value does not change when it is encoded as JSON and decoded again.
fn check_encoding<T: Serialize + DeserializeOwned>(value: &T) {
    let written = serde_json::to_vec(value).unwrap();
    let again: T = serde_json::from_slice(&written).unwrap();
    assert_eq!(String::from_utf8(serde_json::to_vec(&again).unwrap()), String::from_utf8(written));
}

#[test]
fn fuzz_image_documents() {
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        if let Ok(config) = serde_json::from_slice::<ConfigBlob>(bytes) {
            check_encoding(&config);
            let platform = config.platform();
            assert!(platform.os.is_empty() || platform.accepts(&platform.normalized()), "{platform:?}");
        }
        if let Ok(image) = serde_json::from_slice::<Image>(bytes) {
            check_encoding(&image);
        }
        if let Ok(ManifestOrIndex { content: ManifestContent::Index(index), .. }) = serde_json::from_slice(bytes)
            && let Ok(chosen) = manifest_fetch::select_variant("image", &Platform::host(), &index)
        {
            assert!(!chosen.is_attestation());
            assert!(chosen.platform().iter().all(|platform| Platform::host().accepts(platform)));
        }
        if let Some(document) = OciDocument::original_manifest(bytes.to_vec(), &Digest::of(b""), &[]) {
            assert_eq!(document.digest, Digest::of(bytes));
        }
    });
}

/// Creates a temporary directory, in memory if possible, because the tests write thousands of
/// files.
fn scratch() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// A sentinel directory outside the unpack destination, used to detect archives that escape the
/// destination.
struct SentinelDir {
    top: TempDir,
    before: Vec<String>,
}

impl SentinelDir {
    fn new() -> Self {
        let top = scratch();
        fs::create_dir(top.path().join("outside")).unwrap();
        fs::write(top.path().join("outside/file"), "secret").unwrap();
        let before = Self::describe(top.path());
        Self { top, before }
    }

    /// Returns the names, attributes and content of the files that no archive may change.
    fn describe(top: &Path) -> Vec<String> {
        let described = ["outside", "outside/file"].map(|name| {
            let (path, meta) = (top.join(name), fs::symlink_metadata(top.join(name)).unwrap());
            let attributes: Vec<_> = xattr::list(&path).unwrap().collect();
            let owner = (meta.uid(), meta.gid());
            format!("{name} {:o} {owner:?} {} {} {attributes:?}", meta.mode(), meta.mtime(), meta.nlink())
        });
        let names = fs::read_dir(top.join("outside")).unwrap().map(|entry| format!("{:?}", entry.unwrap().file_name()));
        let content = fs::read_to_string(top.join("outside/file")).unwrap();
        described.into_iter().chain(names).chain([content]).collect()
    }

    fn check(&self) {
        assert_eq!(Self::describe(self.top.path()), self.before);
    }
}

/// Corrects the checksums in an archive's headers. Otherwise, most random changes to an archive
/// would only test the rejection of wrong checksums.
fn with_checksums(archive: &[u8]) -> Vec<u8> {
    const BLOCK_LEN: usize = 512;
    let mut archive = archive.to_vec();
    let is_compressed = [&b"\x1f\x8b"[..], b"\x28\xb5\x2f\xfd", b"BZh", b"\xfd7zXZ\0"];
    if is_compressed.iter().any(|magic| archive.starts_with(magic)) {
        return archive;
    }
    let mut at = 0;
    while let Some(block) = archive.get_mut(at..).and_then(|rest| rest.get_mut(..BLOCK_LEN)) {
        let mut header = tar::Header::new_old();
        header.as_mut_bytes().copy_from_slice(block);
        if block.iter().any(|&byte| byte != 0) {
            header.set_cksum();
            block.copy_from_slice(header.as_bytes());
        }
        let len = header.entry_size().ok().and_then(|len| usize::try_from(len).ok()).unwrap_or(0);
        at = at.saturating_add(BLOCK_LEN).saturating_add(len.div_ceil(BLOCK_LEN).saturating_mul(BLOCK_LEN));
    }
    archive
}

#[test]
fn fuzz_layers() {
    bolero::check!().with_iterations(200).with_max_len(ARCHIVE_LEN_MAX).for_each(|bytes: &[u8]| {
        let outside = SentinelDir::new();
        let archive = with_checksums(bytes);
        let [layer, context] = ["layer", "context"].map(|name| outside.top.path().join(name));
        fs::create_dir(&layer).unwrap();
        if unpack::unpack_unchecked(archive.as_slice(), &layer).is_ok() {
            let (_, difference) = unpack::compare(archive.as_slice(), &layer).unwrap();
            assert_eq!(difference, None, "a layer that was just unpacked counts as damaged");
        }
        fs::create_dir(&context).unwrap();
        // The archive may be valid or not, but it must not change anything outside `context`.
        let _ = unpack::unpack_files(archive.as_slice(), &context);
        outside.check();
    });
}

#[test]
fn fuzz_image_archives() {
    bolero::check!().with_iterations(50).with_max_len(ARCHIVE_LEN_MAX).for_each(|bytes: &[u8]| {
        let outside = SentinelDir::new();
        let open = |name: &str| ImageStore::open(&outside.top.path().join(name));
        let store = open("image");
        let loaded = archive::load(&store, with_checksums(bytes).as_slice(), &[], crate::Recipient::Host);
        outside.check();
        let Ok(loaded) = loaded else { return };
        let ids =
            |loaded: &[(Image, Vec<String>)]| loaded.iter().map(|(image, _)| image.id.clone()).collect::<BTreeSet<_>>();
        let saved =
            loaded.iter().map(|(image, _)| archive::ImageToSave { variants: vec![image.clone()], tags: Vec::new() });
        let mut written = Vec::new();
        archive::save(&store, &saved.collect::<Vec<_>>(), &mut written).unwrap();
        let again = archive::load(&open("again"), written.as_slice(), &[], crate::Recipient::Host).unwrap();
        assert_eq!(ids(&again), ids(&loaded));
    });
}
