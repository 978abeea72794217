//! Attestations: in-toto statements about how an image was built, such as provenance and SBOM.
//!
//! Like BuildKit, Skep stores the attestations of an image in a manifest next to it in its index.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::digest::Digest;
use crate::manifest::OciDocument;

/// Media type of an in-toto statement.
const STATEMENT: &str = "application/vnd.in-toto+json";
/// The annotation that holds the predicate type of an in-toto statement.
const PREDICATE_TYPE: &str = "in-toto.io/predicate-type";
const REFERENCE_TYPE: &str = "vnd.docker.reference.type";
const REFERENCE_DIGEST: &str = "vnd.docker.reference.digest";
const ATTESTATION: &str = "attestation-manifest";

/// An in-toto statement about an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attestation {
    /// The type of the statement's predicate, such as `https://slsa.dev/provenance/v0.2`.
    pub predicate_type: String,
    /// The digest of the statement.
    pub digest: Digest,
    pub size_bytes: u64,
}

impl Attestation {
    /// Returns the descriptor of the statement in an attestation manifest.
    #[must_use]
    pub fn descriptor(&self) -> Value {
        json!({"mediaType": STATEMENT, "digest": self.digest, "size": self.size_bytes,
            "annotations": {PREDICATE_TYPE: self.predicate_type}})
    }

    /// Parses a descriptor in an attestation manifest. Returns `None` if it is not an in-toto
    /// statement.
    pub(crate) fn from_descriptor(layer: &Value) -> Option<Self> {
        (layer["mediaType"] == STATEMENT).then_some(())?;
        let text = |value: &Value| value.as_str().map(str::to_owned);
        Some(Self {
            predicate_type: text(&layer["annotations"][PREDICATE_TYPE]).unwrap_or_default(),
            digest: layer["digest"].as_str()?.parse().ok()?,
            size_bytes: layer["size"].as_u64()?,
        })
    }
}

/// The manifest that lists all attestations of one image.
#[derive(Clone, Debug)]
pub struct AttestationManifest {
    pub manifest: OciDocument,
    /// The digest and content of the manifest's configuration, which OCI requires.
    pub(crate) config: (Digest, Vec<u8>),
}

impl AttestationManifest {
    /// Creates the manifest that lists `statements`. Returns `None` if there are no statements.
    pub(crate) fn new(statements: &[Attestation]) -> Option<Self> {
        let digests: Vec<_> = statements.iter().map(|one| &one.digest).collect();
        let config = json!({"architecture": "unknown", "os": "unknown", "config": {},
            "rootfs": {"type": "layers", "diff_ids": digests}});
        let config = OciDocument::config(&config);
        let layers = statements.iter().map(Attestation::descriptor).collect::<Vec<_>>();
        (!layers.is_empty()).then(|| Self {
            manifest: OciDocument::manifest_from_descriptors(&config.descriptor(), &layers),
            config: (config.digest, config.bytes),
        })
    }

    /// Returns the index entry of this manifest. `image` is the manifest of the image that the
    /// attestations refer to.
    pub(crate) fn entry(&self, image: &OciDocument) -> Value {
        let mut entry = self.manifest.descriptor();
        entry["platform"] = json!({"architecture": "unknown", "os": "unknown"});
        entry["annotations"] = json!({REFERENCE_TYPE: ATTESTATION, REFERENCE_DIGEST: image.digest});
        entry
    }
}

/// Returns whether `annotations` mark an index entry as the attestations of the given image
/// manifest.
pub(crate) fn refers_to(annotations: Option<&BTreeMap<String, String>>, manifest_digest: &str) -> bool {
    let has = |name: &str, value: &str| annotations.and_then(|all| all.get(name)).is_some_and(|actual| actual == value);
    has(REFERENCE_TYPE, ATTESTATION) && has(REFERENCE_DIGEST, manifest_digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attestation_manifest_can_be_parsed_and_assigned_to_its_image() {
        assert!(AttestationManifest::new(&[]).is_none());
        let statement =
            Attestation { predicate_type: "https://example/p".into(), digest: Digest::of(b"1"), size_bytes: 7 };
        let attestation_manifest = AttestationManifest::new(std::slice::from_ref(&statement)).unwrap();
        let manifest: Value = serde_json::from_slice(&attestation_manifest.manifest.bytes).unwrap();
        assert_eq!(Attestation::from_descriptor(&manifest["layers"][0]).as_ref(), Some(&statement));
        assert_eq!(manifest["config"]["digest"], attestation_manifest.config.0.as_str());
        let image = OciDocument::manifest(&Digest::of(b"2"), 5, &[]);
        let entry = attestation_manifest.entry(&image);
        let annotations: BTreeMap<String, String> = serde_json::from_value(entry["annotations"].clone()).unwrap();
        assert!(refers_to(Some(&annotations), &image.digest) && !refers_to(Some(&annotations), "sha256:3"));
    }
}
