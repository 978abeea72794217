//! Manifests, indexes and attestations of stored images.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use skep_host_files::disk;

use super::{Image, ImageStore, read_verified};
use crate::attestation::{Attestation, AttestationManifest};
use crate::digest::Digest;
use crate::manifest::OciDocument;
use crate::repository;
use crate::variant::PlatformImage;

/// The index, manifests and configurations that another node needs to fetch an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManifestsAndConfigs {
    /// The index or manifest with the image's digest, followed by the manifest and configuration of
    /// each stored variant. Empty if the image is not stored. If the node has a layer in another compression,
    /// a second pair follows, whose manifest lists the archives that the node can send.
    pub documents: Vec<Vec<u8>>,
    /// Whether no registry is known to have the image.
    pub is_unpublished: bool,
}

impl ImageStore {
    /// Stores the original manifest of an image, so that a push reproduces it exactly.
    pub(crate) fn save_manifest(&self, id: &Digest, raw: &[u8]) -> io::Result<()> {
        disk::write_whole(&self.manifest_path(id), raw)
    }

    /// Replaces the attestations of an image. Each item of `statements` is the predicate type and
    /// the content of one attestation.
    pub fn set_attestations(&self, id: &Digest, statements: Vec<(String, Vec<u8>)>) -> io::Result<()> {
        let stored = statements.into_iter().map(|(predicate_type, text)| {
            let digest = Digest::of(&text);
            disk::write_whole(&self.manifest_path(&digest), &text)?;
            Ok(Attestation { predicate_type, digest, size_bytes: text.len() as u64 })
        });
        let stored = stored.collect::<io::Result<Vec<_>>>()?;
        let mut images = self.lock();
        let image = images.get_mut(id).ok_or(io::ErrorKind::NotFound)?;
        if image.attestations == stored {
            return Ok(());
        }
        let attested = Image { attestations: stored, ..image.clone() };
        self.write(&attested)?;
        *image = attested;
        Ok(())
    }

    pub fn statement(&self, attestation: &Attestation) -> io::Result<Vec<u8>> {
        read_verified(&self.manifest_path(&attestation.digest), &attestation.digest)
    }

    /// Returns the index entry of an image.
    pub fn variant(&self, image: &Image) -> io::Result<PlatformImage> {
        let manifest = self.manifest(image)?;
        let attestation_manifest = AttestationManifest::new(&image.attestations);
        Ok(PlatformImage { manifest, platform: image.platform(), attestation_manifest })
    }

    /// Returns the original manifest of an image, or a new one if the original is missing or no
    /// longer matches the stored archives.
    pub fn manifest(&self, image: &Image) -> io::Result<OciDocument> {
        let missing = || {
            let reason =
                format!("stored files of image {} are missing or damaged: pull, load or import it again", image.id);
            io::Error::new(io::ErrorKind::NotFound, reason)
        };
        let config_len = self.config_blob(&image.id).map_err(|_| missing())?.len();
        let blobs = image.layers.iter().map(|layer| self.blob(layer).map(|(_, blob)| blob));
        let blobs = blobs.collect::<Option<Vec<_>>>().ok_or_else(missing)?;
        let original = fs::read(self.manifest_path(&image.id)).ok();
        let original = original.and_then(|raw| OciDocument::original_manifest(raw, &image.id, &blobs));
        Ok(original.unwrap_or_else(|| OciDocument::manifest(&image.id, config_len, &blobs)))
    }

    /// Combines images for several platforms into one multi-platform image with these tags.
    pub fn combine_variants(&self, images: &[Image], tags: &BTreeSet<String>) -> io::Result<()> {
        let variants = images.iter().map(|image| self.variant(image)).collect::<io::Result<Vec<_>>>()?;
        let digest = OciDocument::root(&variants).digest;
        for image in images {
            let mut image = self.find(&image.id).ok_or(io::ErrorKind::NotFound)?;
            let names = tags.iter().map(|tag| format!("{}@{digest}", repository(tag)));
            image.digests.extend(names.clone());
            image.unpublished.extend(names);
            image.tags.extend(tags.iter().cloned());
            image.tagged_at = skep_units::Timestamp::from_system(std::time::SystemTime::now());
            self.save_record(image)?;
        }
        Ok(())
    }

    /// Stores the document that an image's digest refers to: its index, or its manifest if it has
    /// no index. Other nodes need it to fetch the image.
    pub(crate) fn save_root_document(&self, raw: &[u8]) -> io::Result<()> {
        disk::write_whole(&self.manifest_path(&Digest::of(raw)), raw)
    }

    /// Returns the index or manifest with this digest, if it is stored.
    pub fn root(&self, digest: &Digest) -> Option<Vec<u8>> {
        read_verified(&self.manifest_path(digest), digest).ok()
    }

    /// Makes a local image available to other nodes as `REPOSITORY@DIGEST`, and returns the digest.
    ///
    /// `images` holds one variant of the image per platform. This stores their manifests and, if
    /// needed, an index, and adds the reference to each variant. The manifests contain the digests
    /// of the layer archives, so the archives must not change afterwards.
    pub fn assign_digest(&self, images: &[Image], repository: &str) -> io::Result<Digest> {
        let variants = images.iter().map(|image| self.variant(image)).collect::<io::Result<Vec<_>>>()?;
        let root = OciDocument::root(&variants);
        self.save_root_document(&root.bytes)?;
        let name = format!("{repository}@{}", root.digest);
        for (image, variant) in images.iter().zip(&variants) {
            self.save_manifest(&image.id, &variant.manifest.bytes)?;
            let mut image = self.find(&image.id).ok_or(io::ErrorKind::NotFound)?;
            if image.digests.insert(name.clone()) {
                image.unpublished.insert(name.clone());
                self.save_record(image)?;
            }
        }
        Ok(root.digest)
    }

    /// Returns the documents that describe the image with this digest.
    pub fn documents(&self, digest: &Digest) -> ManifestsAndConfigs {
        let Some(root) = self.root(digest) else { return ManifestsAndConfigs::default() };
        let is_named = |name: &String| name.ends_with(digest.as_str());
        let images: Vec<Image> = self.list().into_iter().filter(|image| image.digests.iter().any(is_named)).collect();
        let mut variant_documents = Vec::new();
        for image in &images {
            let Ok(original) = fs::read(self.manifest_path(&image.id)) else { continue };
            let Ok(config) = self.config_blob(&image.id) else { continue };
            let own = self.manifest(image).ok().filter(|own| own.bytes != original);
            variant_documents.extend([original, config.clone()]);
            if let Some(own) = own {
                variant_documents.extend([own.bytes, config]);
            }
        }
        if variant_documents.is_empty() {
            return ManifestsAndConfigs::default();
        }
        ManifestsAndConfigs {
            documents: std::iter::once(root).chain(variant_documents).collect(),
            is_unpublished: images.iter().flat_map(|image| &image.unpublished).any(is_named),
        }
    }

    /// Deletes the index or manifest of each removed `REPOSITORY@DIGEST` name in `names`. Keeps a
    /// document if one of the remaining `images` still has a name with its digest.
    pub(super) fn remove_roots(&self, images: &BTreeMap<Digest, Image>, names: &[String]) {
        for digest in names.iter().filter_map(|name| name.split_once('@')?.1.parse::<Digest>().ok()) {
            let has_digest = |name: &String| name.ends_with(digest.as_str());
            if !images.values().flat_map(|image| &image.digests).any(has_digest) {
                // Ignore errors: not every name has a stored document.
                let _ = fs::remove_file(self.manifest_path(&digest));
            }
        }
    }
}
