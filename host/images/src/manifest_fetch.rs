//! Fetches the manifest or index of an image from a registry, selects the variant for a platform,
//! and fetches its attestations.

use crate::attestation::{Attestation, refers_to};
use crate::digest::Digest;
use crate::oci::{Descriptor, ImageManifest, ManifestContent, ManifestOrIndex, UncheckedDocument};
use crate::platform::{self, Platform};
use crate::pull_error::PullError;
use crate::registry::{RegistryClient, RegistryError};

/// The maximum total size of an image's attestations, in bytes. Attestations beyond the limit are
/// skipped. A typical SBOM has a few megabytes.
const ATTESTATIONS_LEN_MAX: usize = 64 << 20;
/// The maximum number of attestation manifests fetched per image, and of statements fetched per
/// manifest.
const ATTESTATIONS_MAX: usize = 100;

/// A manifest or an index, with the registry that it was fetched from.
pub(crate) struct FetchedManifest {
    pub(crate) manifest: ManifestOrIndex,
    /// The document exactly as the registry sent it.
    pub(crate) raw: Vec<u8>,
    pub(crate) client: RegistryClient,
}

/// The manifest and attestations of an image for the selected platform.
pub(crate) struct SelectedVariant {
    pub(crate) manifest: ImageManifest,
    /// The manifest exactly as the registry sent it.
    pub(crate) raw: Vec<u8>,
    /// Each attestation's predicate type and content.
    pub(crate) statements: Vec<(String, Vec<u8>)>,
}

impl FetchedManifest {
    pub(crate) async fn fetch(client: RegistryClient, tag_or_digest: &str) -> Result<Self, RegistryError> {
        let (manifest, raw) = fetch_and_parse(&client, tag_or_digest).await?;
        Ok(Self { manifest, raw, client })
    }

    /// Returns the manifest of the image's variant for `platform`, parsed and as the original bytes. `None` selects this host's
    /// platform.
    pub(crate) async fn manifest_for(
        &self,
        image: &str,
        platform: Option<&Platform>,
    ) -> Result<(ImageManifest, Vec<u8>), PullError> {
        let index = match &self.manifest.content {
            ManifestContent::Image(manifest) => return Ok((manifest.clone(), self.raw.clone())),
            ManifestContent::Index(index) => index,
        };
        let host = Platform::host();
        let entry = select_variant(image, platform.unwrap_or(&host), index)?;
        let fetched = fetch_and_parse(&self.client, &entry.digest).await;
        let (variant, raw) = fetched.map_err(|error| PullError::from_registry(image, &error))?;
        let ManifestContent::Image(manifest) = variant.content else {
            let reason = "its index contains another index".to_owned();
            return Err(PullError::Damaged { image: image.to_owned(), reason });
        };
        Ok((manifest, raw))
    }

    /// Like [`manifest_for`](Self::manifest_for), but also fetches the attestations of the variant.
    pub(crate) async fn select(&self, image: &str, platform: Option<&Platform>) -> Result<SelectedVariant, PullError> {
        let (manifest, raw) = self.manifest_for(image, platform).await?;
        let index = match &self.manifest.content {
            ManifestContent::Image(_) => &[][..],
            ManifestContent::Index(index) => index,
        };
        let digest = Digest::of(&raw);
        let mut statements = Vec::new();
        let mut remaining_bytes = ATTESTATIONS_LEN_MAX;
        let attestations = index.iter().filter(|&other| refers_to(other, &digest));
        for attestation in attestations.take(ATTESTATIONS_MAX) {
            match self.statements(&attestation.digest, &mut remaining_bytes).await {
                Ok(fetched) => statements.extend(fetched),
                // Continue the pull, because the image is usable without its attestations.
                Err(error) => {
                    tracing::info!(image, %error, "cannot fetch an attestation, pulling the image without it")
                }
            }
        }
        Ok(SelectedVariant { manifest, raw, statements })
    }

    /// Fetches the statements listed in an attestation manifest. Subtracts the size of each
    /// statement from `remaining_bytes`, and skips statements that are larger than the remainder.
    async fn statements(
        &self,
        digest: &Digest,
        remaining_bytes: &mut usize,
    ) -> Result<Vec<(String, Vec<u8>)>, RegistryError> {
        let raw = self.client.manifest(digest).await?;
        let layers = UncheckedDocument::parse(&raw).map_err(invalid_manifest)?.layers;
        let mut statements = Vec::new();
        let listed: Vec<_> = layers.iter().flatten().filter_map(Attestation::from_descriptor).collect();
        for one in listed.into_iter().take(ATTESTATIONS_MAX) {
            if one.size_bytes > *remaining_bytes as u64 {
                tracing::info!(digest = %one.digest, bytes = one.size_bytes, "skipped an attestation that is too large");
                continue;
            }
            let text = self.client.small_blob(&one.digest, *remaining_bytes).await?;
            *remaining_bytes -= text.len();
            statements.push((one.predicate_type, text));
        }
        Ok(statements)
    }
}

/// Downloads a manifest. Returns it parsed and as the original bytes.
async fn fetch_and_parse(
    client: &RegistryClient,
    tag_or_digest: &str,
) -> Result<(ManifestOrIndex, Vec<u8>), RegistryError> {
    let raw = client.manifest(tag_or_digest).await?;
    Ok((serde_json::from_slice(&raw).map_err(invalid_manifest)?, raw))
}

fn invalid_manifest(error: serde_json::Error) -> RegistryError {
    RegistryError::Invalid(format!("invalid manifest: {error}"))
}

/// Returns the entry of an index that fits the platform `wanted` best.
pub(crate) fn select_variant<'a>(
    image: &str,
    wanted: &Platform,
    entries: &'a [Descriptor],
) -> Result<&'a Descriptor, PullError> {
    // The platform of an entry is optional. Some tools omit it from an index with a single image.
    // If no entry has a platform, use the first entry.
    let has_platforms = entries.iter().any(|entry| entry.platform().is_some());
    if !has_platforms && let Some(entry) = entries.iter().find(|entry| entry.platform.is_none()) {
        return Ok(entry);
    }
    platform::best(wanted, entries, Descriptor::platform).ok_or_else(|| {
        let available: Vec<_> = entries.iter().filter_map(Descriptor::platform).map(|one| one.to_string()).collect();
        PullError::Platform { image: image.to_owned(), platform: wanted.to_string(), variants: available.join(", ") }
    })
}
