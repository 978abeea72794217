//! Image archives: `save` writes them, and `load` reads them.
//!
//! A saved archive is an OCI image layout with the additional files `manifest.json` and
//! `repositories` for older programs. Both OCI layouts and archives with only a `manifest.json` can
//! be loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_errors::with_causes;
use skep_host_files::reserve::GuardedReader;
use skep_host_files::root;

use crate::attestation::{self, Attestation, AttestationManifest};
use crate::digest::Digest;
use crate::layer::LayerBlob;
use crate::manifest::{self, OciDocument};
use crate::oci::{self, Descriptor, UncheckedDocument};
use crate::platform::{self, Platform};
use crate::recipient::Recipient;
use crate::store::{ConfigBlob, Image, ImageStore};
use crate::unpack;
use crate::variant::PlatformImage;

/// The maximum number of bytes read from a JSON file in an archive.
const JSON_LEN_MAX: u64 = 16 << 20;
/// The annotation of an index entry that holds the image's full name.
const IMAGE_NAME: &str = "io.containerd.image.name";
/// The annotation of an index entry that holds the image's tag or, from some tools, its full name.
const REF_NAME: &str = "org.opencontainers.image.ref.name";

/// An image to save, with the tags to save it under. The image has one variant per platform, and
/// the variant for this host comes first.
#[derive(Clone, Debug)]
pub struct ImageToSave {
    pub variants: Vec<Image>,
    pub tags: Vec<String>,
}

/// Writes images to an archive.
pub fn save(store: &ImageStore, images: &[ImageToSave], to: impl Write) -> io::Result<()> {
    let mut writer = ArchiveWriter { tar: tar::Builder::new(to), written: BTreeSet::new() };
    let mut index = Vec::new();
    let mut legacy = Vec::new();
    let mut repositories: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for ImageToSave { variants, tags } in images {
        let written = variants.iter().map(|image| writer.image(store, image)).collect::<io::Result<Vec<_>>>()?;
        let Some(first) = variants.first() else { continue };
        let root_document = OciDocument::root(&written);
        writer.blob(&root_document.digest, &root_document.bytes, 0)?;
        let entry = root_document.descriptor();
        index.extend(if tags.is_empty() { vec![entry.clone()] } else { Vec::new() });
        for tag in tags {
            let ref_name = tag.rsplit_once(':').map_or("latest", |(_, tag)| tag);
            index.push(entry.clone().with_annotation(IMAGE_NAME, tag).with_annotation(REF_NAME, ref_name));
        }
        let tags: Vec<_> = tags.iter().map(|tag| super::familiar(tag).to_owned()).collect();
        let layers: Vec<_> = first.layers.iter().filter_map(|layer| Some(store.blob(layer)?.1.digest)).collect();
        let last = layers.last().unwrap_or(&first.id).hex();
        for (repository, tag) in tags.iter().filter_map(|name| name.rsplit_once(':')) {
            repositories.entry(repository.to_owned()).or_default().insert(tag.to_owned(), last.to_owned());
        }
        let layers: Vec<_> = layers.iter().map(blob_name).collect();
        legacy.push(LegacyEntry { config: blob_name(&first.id), repo_tags: Some(tags), layers: Some(layers) });
    }
    let files = [
        ("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec()),
        ("index.json", OciDocument::index(index).bytes),
        ("manifest.json", oci::encode(&legacy)),
    ];
    // Only very old tools read the `repositories` file. Like Docker, omit the file if no image has
    // a tag.
    let names = (!repositories.is_empty()).then(|| ("repositories", oci::encode(&repositories)));
    for (name, bytes) in files.into_iter().chain(names) {
        writer.append(name, bytes.len() as u64, bytes.as_slice(), 0)?;
    }
    writer.tar.into_inner()?.flush()
}

/// A writer for image archives that stores shared blobs only once.
struct ArchiveWriter<W: Write> {
    tar: tar::Builder<W>,
    /// Digests of the blobs written so far. Images can share blobs.
    written: BTreeSet<Digest>,
}

impl<W: Write> ArchiveWriter<W> {
    /// Writes an image's layers, configuration, manifest and attestations. Returns its index entry.
    fn image(&mut self, store: &ImageStore, image: &Image) -> io::Result<PlatformImage> {
        let variant = store.variant(image)?;
        for (path, blob) in image.layers.iter().filter_map(|diff_id| store.blob(diff_id)) {
            if self.written.insert(blob.digest.clone()) {
                self.append(&blob_name(&blob.digest), fs::metadata(&path)?.len(), File::open(&path)?, 0)?;
            }
        }
        let created = u64::try_from(image.created.as_nanos() / 1_000_000_000).unwrap_or(0);
        self.blob(&image.id, &store.config_blob(&image.id)?, created)?;
        self.blob(&variant.manifest.digest, &variant.manifest.bytes, created)?;
        if let Some(AttestationManifest { manifest, config: (digest, config) }) = &variant.attestation_manifest {
            for one in &image.attestations {
                self.blob(&one.digest, &store.statement(one)?, created)?;
            }
            self.blob(digest, config, created)?;
            self.blob(&manifest.digest, &manifest.bytes, created)?;
        }
        Ok(variant)
    }

    fn blob(&mut self, digest: &Digest, bytes: &[u8], seconds: u64) -> io::Result<()> {
        if self.written.insert(digest.clone()) {
            self.append(&blob_name(digest), bytes.len() as u64, bytes, seconds)?;
        }
        Ok(())
    }

    fn append(&mut self, name: &str, len: u64, data: impl Read, seconds: u64) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(len);
        header.set_mode(0o644);
        header.set_mtime(seconds);
        self.tar.append_data(&mut header, name, data)
    }
}

fn blob_name(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Returns the digest in the descriptor of a manifest or an index.
fn digest_of(descriptor: &Descriptor<String>) -> io::Result<Digest> {
    descriptor.digest.parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// An entry of `manifest.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LegacyEntry {
    config: String,
    repo_tags: Option<Vec<String>>,
    /// The paths of the layer archives. Optional, because Go encodes an empty list as null.
    layers: Option<Vec<String>>,
}

/// An image in an archive, with its names and its variants.
struct ArchivedImage {
    names: Vec<String>,
    variants: Vec<VariantFiles>,
}

/// The files of one platform variant of an image in an archive.
///
/// `config` and `layers` are paths within the archive. `manifest` is the manifest's content, or
/// empty if the variant was read from `manifest.json`. `statements` has the predicate type and path
/// of each attestation.
#[derive(Default)]
struct VariantFiles {
    config: String,
    layers: Vec<String>,
    manifest: Vec<u8>,
    statements: Vec<(String, String)>,
}

/// Loads the images of an archive into the store. If `platforms` is not empty, loads only the
/// variants for these platforms. Returns the images with the names they have in the archive.
/// For a recipient without the host's tags, each name ends with the image's digest.
pub fn load(
    store: &ImageStore,
    archive: impl Read,
    platforms: &[Platform],
    recipient: Recipient,
) -> io::Result<Vec<(Image, Vec<String>)>> {
    let dir = store.create_staging_dir()?;
    let loaded = unpack::decompress(archive).and_then(|decompressed| {
        let progress = unpack::ReadState::default();
        let decompressed = GuardedReader { inner: decompressed, dir: store.guarded_dir(recipient) };
        let mut tar = tar::Archive::new(unpack::PaddingReader::new(decompressed, &progress));
        for entry in tar.entries()? {
            let mut entry = entry?;
            // `unpack_in` rejects paths outside the directory, and skips special files.
            if !entry.unpack_in(&dir)? {
                return Err(invalid("the archive has an entry with a path outside of it"));
            }
        }
        load_from(store, &dir, platforms, recipient)
    });
    let removed = skep_host_files::removal::remove_tree(&dir);
    let loaded = loaded?;
    removed.map(|()| loaded)
}

fn load_from(
    store: &ImageStore,
    dir: &Path,
    platforms: &[Platform],
    recipient: Recipient,
) -> io::Result<Vec<(Image, Vec<String>)>> {
    let found = match read_json::<Vec<LegacyEntry>>(dir, "manifest.json") {
        // `manifest.json` lists only one variant per image. For a multi-platform archive, read the
        // OCI layout instead.
        Ok(entries) if !has_variants(dir) => entries.into_iter().map(ArchivedImage::from).collect(),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => read_oci_layout(dir)?,
    };
    let mut loaded = Vec::new();
    let mut available = BTreeSet::new();
    for ArchivedImage { names, variants } in found {
        let variants = variants.into_iter().map(|files| {
            let raw = read_file(dir, &files.config)?;
            Ok((serde_json::from_slice::<ConfigBlob>(&raw)?, raw, files))
        });
        let variants = variants.collect::<io::Result<Vec<_>>>()?;
        // The images get their names after all variants are stored.
        let _leases: Vec<_> = variants.iter().map(|(_, raw, _)| store.lease(&Digest::of(raw))).collect();
        available.extend(variants.iter().map(|(config, ..)| config.platform().to_string()));
        let best = |wanted| platform::best(wanted, &variants, |(config, ..)| Some(config.platform()));
        let is_wanted = |raw: &Vec<u8>| {
            platforms.is_empty() || platforms.iter().any(|wanted| best(wanted).is_some_and(|(_, best, _)| best == raw))
        };
        let images = variants.iter().filter(|(_, raw, _)| is_wanted(raw));
        let images = images.map(|(config, raw, files)| load_image(store, recipient, dir, config, raw, files));
        let images = images.collect::<io::Result<Vec<_>>>()?;
        let names = assign_names(store, recipient, &images, names)?;
        loaded.extend(images.into_iter().map(|image| (image, names.clone())));
    }
    if loaded.is_empty() && !platforms.is_empty() {
        let wanted: Vec<_> = platforms.iter().map(Platform::to_string).collect();
        let available: Vec<_> = available.into_iter().collect();
        return Err(invalid(&format!(
            "the archive has no image for {}, only for {}",
            wanted.join(" or "),
            available.join(", ")
        )));
    }
    Ok(loaded)
}

/// Gives the variants of an image the names that they have in an archive, and returns the names to report.
fn assign_names(
    store: &ImageStore,
    recipient: Recipient,
    images: &[Image],
    mut names: Vec<String>,
) -> io::Result<Vec<String>> {
    let mut tags = BTreeSet::new();
    for name in names.iter_mut().filter(|_| !images.is_empty()) {
        if recipient.uses_host_tags() && !name.contains('@') {
            tags.extend(super::normalize(name));
            continue;
        }
        // The store computes the digest itself, so an archive cannot claim another image's digest.
        let bare = name.split_once('@').map_or(name.as_str(), |(bare, _)| bare);
        super::normalize(bare).ok_or_else(|| invalid(&format!("invalid image name {name:?}")))?;
        let digest = store.assign_digest(images, &super::repository(bare))?;
        if !recipient.uses_host_tags() {
            let kept = if name.contains('@') {
                super::repository(bare)
            } else {
                skep_image_spec::name::with_default_tag(bare)
            };
            *name = format!("{kept}@{digest}");
        }
    }
    match images {
        _ if tags.is_empty() => {}
        [one] => tags.into_iter().try_for_each(|tag| store.tag_for(recipient, &one.id, tag))?,
        several => store.combine_variants(several, &tags)?,
    }
    Ok(names)
}

fn load_image(
    store: &ImageStore,
    recipient: Recipient,
    dir: &Path,
    config: &ConfigBlob,
    raw: &[u8],
    files: &VariantFiles,
) -> io::Result<Image> {
    config
        .check_layers(files.layers.len())
        .map_err(|reason| invalid(&format!("an image in the archive has {reason}")))?;
    for (path, diff_id) in files.layers.iter().zip(&config.rootfs.diff_ids) {
        // A deployer has to show the content of each layer: the stored one may be another owner's.
        if !recipient.uses_host_tags() || !store.has_layer(diff_id) {
            load_layer(store, recipient, dir, path, diff_id)?;
        }
    }
    let image = store.insert_for(recipient, raw, BTreeSet::new(), BTreeSet::new())?;
    if !files.manifest.is_empty() {
        store.save_manifest(&image.id, &files.manifest)?;
    }
    let mut statements = Vec::new();
    for (kind, path) in &files.statements {
        match read_file(dir, path) {
            Ok(statement) => statements.push((kind.clone(), statement)),
            // Only warn, because the image is usable without its attestations.
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "loading an image without one of its attestations")
            }
        }
    }
    if !statements.is_empty() && recipient.uses_host_tags() {
        store.set_attestations(&image.id, statements)?;
    }
    Ok(image)
}

fn load_layer(store: &ImageStore, recipient: Recipient, dir: &Path, path: &str, diff_id: &Digest) -> io::Result<()> {
    let into = store.create_staging_dir()?;
    let archive = into.with_extension("archive");
    let stored = (|| {
        let guarded = |inner| GuardedReader { inner, dir: store.guarded_dir(recipient) };
        io::copy(&mut guarded(root::open_in_root(dir, Path::new(path))?), &mut File::create(&archive)?)?;
        unpack::unpack(guarded(File::open(&archive)?), &into, diff_id).map_err(io::Error::other)?;
        store.insert_layer(&into, &archive, &LayerBlob::from_file(&archive)?, diff_id)
    })();
    if stored.is_err() {
        // Ignore cleanup errors, so that the caller sees the original error.
        let _ = skep_host_files::removal::remove_tree(&into);
        let _ = fs::remove_file(&archive);
    }
    stored
}

impl From<LegacyEntry> for ArchivedImage {
    fn from(entry: LegacyEntry) -> Self {
        let files =
            VariantFiles { config: entry.config, layers: entry.layers.unwrap_or_default(), ..VariantFiles::default() };
        Self { names: entry.repo_tags.unwrap_or_default(), variants: vec![files] }
    }
}

/// Returns whether an archive is an OCI layout with a multi-platform image.
fn has_variants(dir: &Path) -> bool {
    let index = read_document(dir, "index.json").unwrap_or_default();
    index.manifests.iter().flatten().any(|entry| manifest::is_index(&entry.media_type))
}

/// Returns the images of an OCI layout, with all variants that the archive contains.
fn read_oci_layout(dir: &Path) -> io::Result<Vec<ArchivedImage>> {
    let index = read_document(dir, "index.json")?;
    let mut by_manifest: BTreeMap<Digest, Vec<String>> = BTreeMap::new();
    for entry in index.manifests.iter().flatten() {
        let name = entry.annotation(IMAGE_NAME).or_else(|| entry.annotation(REF_NAME));
        by_manifest.entry(digest_of(entry)?).or_default().extend(name.map(str::to_owned));
    }
    let found = by_manifest.into_iter().map(|(digest, names)| {
        let Some(entries) = read_document(dir, &blob_name(&digest))?.manifests else {
            return Ok(ArchivedImage { names, variants: vec![variant_files(dir, &digest, &[])?] });
        };
        // An image index may list platforms whose manifests are not in the archive. Such entries
        // are filtered out below.
        let listed = entries.iter().map(|entry| Ok((entry, digest_of(entry)?))).collect::<io::Result<Vec<_>>>()?;
        let present: Vec<(&Descriptor<String>, Digest)> =
            listed.into_iter().filter(|(_, digest)| dir.join(blob_name(digest)).exists()).collect();
        let images = present.iter().filter(|(entry, _)| !entry.is_attestation());
        let variants = images.map(|(_, digest)| variant_files(dir, digest, &present)).collect::<io::Result<_>>()?;
        Ok(ArchivedImage { names, variants })
    });
    found.collect()
}

/// Returns the files of the variant whose manifest has the digest `digest`.
///
/// `index` holds the entries of the image's index, and is searched for the variant's attestations.
/// It is empty if the image has no index.
fn variant_files(dir: &Path, digest: &Digest, index: &[(&Descriptor<String>, Digest)]) -> io::Result<VariantFiles> {
    let raw = read_file(dir, &blob_name(digest))?;
    let manifest = UncheckedDocument::parse(&raw)?;
    let name_of = |descriptor: &Descriptor<String>| digest_of(descriptor).map(|digest| blob_name(&digest));
    let layers = manifest.layers.iter().flatten().map(name_of).collect::<io::Result<_>>()?;
    let config = name_of(&manifest.config)?;
    let mut statements = Vec::new();
    for (_, attestation) in index.iter().filter(|(entry, _)| attestation::refers_to(entry, digest)) {
        let attestation = read_document(dir, &blob_name(attestation))?;
        let listed = attestation.layers.iter().flatten().filter_map(Attestation::from_descriptor);
        statements.extend(listed.map(|one| (one.predicate_type, blob_name(&one.digest))));
    }
    Ok(VariantFiles { config, layers, manifest: raw, statements })
}

fn read_document(dir: &Path, path: &str) -> io::Result<UncheckedDocument> {
    Ok(UncheckedDocument::parse(&read_file(dir, path)?)?)
}

fn read_json<T: serde::de::DeserializeOwned>(dir: &Path, path: &str) -> io::Result<T> {
    Ok(serde_json::from_slice(&read_file(dir, path)?)?)
}

fn read_file(dir: &Path, path: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = root::open_in_root(dir, &PathBuf::from(path))
        .map_err(|error| io::Error::new(error.kind(), format!("cannot open {path} in the archive: {error}")))?;
    file.take(JSON_LEN_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > JSON_LEN_MAX {
        return Err(invalid(&format!("{path} in the archive is larger than {} MiB", JSON_LEN_MAX >> 20)));
    }
    if path.starts_with("blobs/sha256/") && blob_name(&Digest::of(&bytes)) != path {
        return Err(invalid(&format!("{path} in the archive does not match its digest")));
    }
    Ok(bytes)
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Creates an image with one layer from the archive of a root file system.
pub fn import(
    store: &ImageStore,
    archive: impl Read,
    mut config: ConfigBlob,
    tags: BTreeSet<String>,
) -> io::Result<Image> {
    let dir = store.create_staging_dir()?;
    let committed = (|| {
        unpack::unpack_unchecked(archive, &dir).map_err(io::Error::other)?;
        store.commit_layer(&dir)
    })();
    if committed.is_err() {
        // Ignore cleanup errors, so that the caller sees the original error.
        let _ = skep_host_files::removal::remove_tree(&dir);
    }
    config.rootfs.kind = "layers".into();
    config.rootfs.diff_ids = vec![committed?.0];
    store.insert_image(&serde_json::to_vec(&config)?, tags, BTreeSet::new())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pack(files: &[(String, Vec<u8>)]) -> Vec<u8> {
        let mut writer = ArchiveWriter { tar: tar::Builder::new(Vec::new()), written: BTreeSet::new() };
        files.iter().for_each(|(name, bytes)| writer.append(name, bytes.len() as u64, bytes.as_slice(), 0).unwrap());
        writer.tar.into_inner().unwrap()
    }

    /// Returns an archive with only a `manifest.json`, and an image with one layer.
    fn legacy(config: &Value, layer: &[u8]) -> Vec<u8> {
        let entry = json!([{"Config": "config.json", "RepoTags": ["hostile:1"], "Layers": ["layer.tar"]}]);
        let json = |name: &str, value: &Value| (name.to_owned(), value.to_string().into_bytes());
        pack(&[json("config.json", config), json("manifest.json", &entry), ("layer.tar".into(), layer.to_vec())])
    }

    /// Returns an OCI layout with an image of one layer. `change` can modify the manifest and the
    /// index.
    fn oci(config: &Value, layer: &[u8], change: impl Fn(&str, &mut Value)) -> Vec<u8> {
        let mut files = vec![(blob_name(&Digest::of(layer)), layer.to_vec())];
        let mut add = |value: &Value| {
            let bytes = value.to_string().into_bytes();
            let digest = Digest::of(&bytes);
            files.push((blob_name(&digest), bytes));
            json!({"digest": digest})
        };
        let mut manifest = json!({"config": add(config), "layers": [{"digest": Digest::of(layer)}]});
        change("manifest", &mut manifest);
        let mut index = json!({"manifests": [add(&manifest)]});
        change("index", &mut index);
        files.push(("index.json".into(), index.to_string().into_bytes()));
        pack(&files)
    }

    fn config(diff_id: &str) -> Value {
        json!({"os": "linux", "architecture": "amd64", "rootfs": {"type": "layers", "diff_ids": [diff_id]}})
    }

    #[test]
    fn deployer_has_to_send_each_layer_and_moves_no_tag_of_the_host() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(dir.path());
        let layer = pack(&[]);
        let mut config = config(&Digest::of(&layer));
        load(&store, legacy(&config, &layer).as_slice(), &[], Recipient::Host).unwrap();
        let genuine = store.find("hostile:1").unwrap();

        config["comment"] = "changed".into();
        assert!(load(&store, legacy(&config, b"unknown").as_slice(), &[], Recipient::Deployer).is_err());
        let loaded = load(&store, legacy(&config, &layer).as_slice(), &[], Recipient::Deployer).unwrap();
        assert!(store.find(&loaded[0].1[0]).unwrap().is_for_applications);
        assert_eq!(store.find("hostile:1"), Some(genuine));
    }

    #[test]
    fn invalid_digests_in_an_archive_are_refused() {
        let top = tempfile::tempdir().unwrap();
        let outside = top.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("secret"), "").unwrap();
        // With this descriptor file, the directory outside the store looks like a stored layer.
        let description = LayerBlob { digest: Digest::of(b""), media_type: crate::layer::TAR.into(), size_bytes: 0 };
        fs::write(top.path().join("outside.json"), serde_json::to_vec(&description).unwrap()).unwrap();
        let store = ImageStore::open(&top.path().join("data/image"));
        let layer = tar::Builder::new(Vec::new()).into_inner().unwrap();
        let good = config(&Digest::of(&layer));
        let mut hostile = Vec::new();
        for path in ["../../../outside", "sha256:../../../outside", "sha256:", "", "/etc"] {
            hostile.push(legacy(&config(path), &layer));
            hostile.push(oci(&config(path), &layer, |_, _| ()));
            let set = |wanted: &'static str, pointer: &'static str| {
                move |name: &str, value: &mut Value| {
                    if name == wanted {
                        *value.pointer_mut(pointer).unwrap() = path.into();
                    }
                }
            };
            hostile.push(oci(&good, &layer, set("manifest", "/config/digest")));
            hostile.push(oci(&good, &layer, set("manifest", "/layers/0/digest")));
            hostile.push(oci(&good, &layer, set("index", "/manifests/0/digest")));
        }
        for archive in hostile {
            let error = load(&store, archive.as_slice(), &[], Recipient::Host).unwrap_err().to_string();
            assert!(error.contains("invalid digest"), "{error}");
            assert!(store.list().is_empty());
        }
        assert!(outside.join("secret").exists());
        for archive in [legacy(&good, &layer), oci(&good, &layer, |_, _| ())] {
            assert_eq!(load(&store, archive.as_slice(), &[], Recipient::Host).unwrap().len(), 1);
        }
    }

    #[test]
    fn changed_configuration_in_an_archive_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let layer = tar::Builder::new(Vec::new()).into_inner().unwrap();
        let mut archive = oci(&config(&Digest::of(&layer)), &layer, |_, _| ());
        let at = archive.windows(5).position(|bytes| bytes == b"amd64").unwrap();
        archive[at..at + 5].copy_from_slice(b"arm64");
        let error = load(&ImageStore::open(dir.path()), archive.as_slice(), &[], Recipient::Host).unwrap_err();
        assert!(error.to_string().contains("does not match its digest"), "{error}");
    }
}
