//! The variants of an image, one per platform, and the index that lists them.

use serde_json::json;

use crate::attestation::AttestationManifest;
use crate::manifest::Document;
use crate::platform::Platform;

/// The entry of an index for one platform.
#[derive(Clone, Debug)]
pub struct Variant {
    pub manifest: Document,
    pub(crate) platform: Platform,
    /// The manifest of the variant's attestations, if it has any.
    pub attestation_manifest: Option<AttestationManifest>,
}

impl Document {
    /// Returns the document that a tag refers to: the manifest of a single variant without
    /// attestations, otherwise an index.
    pub(crate) fn root(variants: &[Variant]) -> Self {
        if let [Variant { manifest, attestation_manifest: None, .. }] = variants {
            return manifest.clone();
        }
        let entry = |variant: &Variant| {
            let mut entry = variant.manifest.descriptor();
            entry["platform"] = json!(variant.platform);
            entry
        };
        let attestation_entry =
            |variant: &Variant| Some(variant.attestation_manifest.as_ref()?.entry(&variant.manifest));
        Self::index(variants.iter().map(entry).chain(variants.iter().filter_map(attestation_entry)).collect())
    }
}
