//! The variants of an image, one per platform, and the index that lists them.

use serde_json::json;

use crate::attestation::AttestationManifest;
use crate::manifest::OciDocument;
use crate::platform::Platform;

/// The entry of an index for one platform.
#[derive(Clone, Debug)]
pub struct PlatformImage {
    pub manifest: OciDocument,
    pub(crate) platform: Platform,
    /// The manifest of the variant's attestations, if it has any.
    pub attestation_manifest: Option<AttestationManifest>,
}

impl OciDocument {
    /// Returns the document that a tag refers to: the manifest of a single variant without
    /// attestations, otherwise an index.
    pub(crate) fn root(variants: &[PlatformImage]) -> Self {
        if let [PlatformImage { manifest, attestation_manifest: None, .. }] = variants {
            return manifest.clone();
        }
        let entry = |variant: &PlatformImage| {
            let mut entry = variant.manifest.descriptor();
            entry["platform"] = json!(variant.platform);
            entry
        };
        let attestation_entry =
            |variant: &PlatformImage| Some(variant.attestation_manifest.as_ref()?.entry(&variant.manifest));
        Self::index(variants.iter().map(entry).chain(variants.iter().filter_map(attestation_entry)).collect())
    }
}
