//! Attestations: in-toto statements about how an image was built, such as provenance and SBOM.
//!
//! Like BuildKit, Skep lists the attestations of an image in a separate manifest. The image's index
//! refers to both that manifest and the image's own manifest.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::digest::Digest;
use crate::manifest::OciDocument;
use crate::oci::{self, Descriptor, EmptyObject, EntryPlatform, RootFs, UNKNOWN};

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
    pub fn descriptor(&self) -> Descriptor {
        Descriptor::new(STATEMENT, &self.digest, self.size_bytes).with_annotation(PREDICATE_TYPE, &self.predicate_type)
    }

    /// Parses a descriptor in an attestation manifest. Returns `None` if it is not an in-toto
    /// statement.
    pub(crate) fn from_descriptor(layer: &Descriptor<String>) -> Option<Self> {
        (layer.media_type == STATEMENT).then_some(())?;
        Some(Self {
            predicate_type: layer.annotation(PREDICATE_TYPE).unwrap_or_default().to_owned(),
            digest: layer.digest.parse().ok()?,
            size_bytes: layer.size?,
        })
    }
}

/// Encodes an in-toto statement about an image. `manifest` is the digest of the image's manifest,
/// and `urls` are the image's names as package URLs (purl). The format of `predicate` depends on
/// `predicate_type`.
#[must_use]
pub fn encode_statement(manifest: &Digest, urls: &[String], predicate_type: &str, predicate: &Value) -> Vec<u8> {
    let digest = DigestSet { sha256: manifest.hex() };
    let subject = urls.iter().map(|url| Subject { name: url.as_str(), digest }).collect();
    oci::encode(&Statement { kind: "https://in-toto.io/Statement/v0.1", predicate_type, subject, predicate })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Statement<'a> {
    #[serde(rename = "_type")]
    kind: &'a str,
    predicate_type: &'a str,
    subject: Vec<Subject<'a>>,
    predicate: &'a Value,
}

#[derive(Serialize)]
struct Subject<'a> {
    name: &'a str,
    digest: DigestSet<'a>,
}

#[derive(Clone, Copy, Serialize)]
struct DigestSet<'a> {
    sha256: &'a str,
}

/// The manifest that lists all attestations of one image.
#[derive(Clone, Debug)]
pub struct AttestationManifest {
    pub manifest: OciDocument,
    /// The digest and content of a placeholder configuration. OCI requires a configuration in every
    /// manifest.
    pub(crate) config: (Digest, Vec<u8>),
}

impl AttestationManifest {
    /// Creates the manifest that lists `statements`. Returns `None` if there are no statements.
    pub(crate) fn new(statements: &[Attestation]) -> Option<Self> {
        let diff_ids = statements.iter().map(|one| one.digest.clone()).collect();
        let rootfs = RootFs { kind: "layers".into(), diff_ids };
        let config = AttestationConfig { architecture: UNKNOWN, os: UNKNOWN, config: EmptyObject {}, rootfs };
        let config = OciDocument::config(&config);
        let layers = statements.iter().map(Attestation::descriptor).collect::<Vec<_>>();
        (!layers.is_empty()).then(|| Self {
            manifest: OciDocument::manifest_from_descriptors(config.descriptor(), layers),
            config: (config.digest, config.bytes),
        })
    }

    /// Returns the index entry of this manifest. `image` is the manifest of the image that the
    /// attestations refer to.
    pub(crate) fn entry(&self, image: &OciDocument) -> Descriptor {
        let platform = Some(EntryPlatform::Other { architecture: UNKNOWN.into(), os: UNKNOWN.into() });
        let entry = Descriptor { platform, ..self.manifest.descriptor() };
        entry.with_annotation(REFERENCE_TYPE, ATTESTATION).with_annotation(REFERENCE_DIGEST, &image.digest)
    }
}

/// The configuration of an attestation manifest.
#[derive(Serialize)]
struct AttestationConfig {
    architecture: &'static str,
    os: &'static str,
    config: EmptyObject,
    rootfs: RootFs,
}

/// Returns whether an index entry holds the attestations of the given image manifest.
pub(crate) fn refers_to<D>(entry: &Descriptor<D>, manifest_digest: &str) -> bool {
    entry.annotation(REFERENCE_TYPE) == Some(ATTESTATION) && entry.annotation(REFERENCE_DIGEST) == Some(manifest_digest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::UncheckedDocument;

    #[test]
    fn attestation_manifest_can_be_parsed_and_assigned_to_its_image() {
        assert!(AttestationManifest::new(&[]).is_none());
        let statement =
            Attestation { predicate_type: "https://example/p".into(), digest: Digest::of(b"1"), size_bytes: 7 };
        let attestation_manifest = AttestationManifest::new(std::slice::from_ref(&statement)).unwrap();
        let manifest = UncheckedDocument::parse(&attestation_manifest.manifest.bytes).unwrap();
        assert_eq!(manifest.config.digest, attestation_manifest.config.0.as_str());
        assert_eq!(Attestation::from_descriptor(&manifest.layers.unwrap()[0]).as_ref(), Some(&statement));
        let image = OciDocument::manifest(&Digest::of(b"2"), 5, &[]);
        let entry: Descriptor = serde_json::from_slice(&oci::encode(&attestation_manifest.entry(&image))).unwrap();
        assert!(refers_to(&entry, &image.digest) && !refers_to(&entry, "sha256:3"));
    }
}
