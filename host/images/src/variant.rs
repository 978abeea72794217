//! The variants of an image, one per platform, and the index that lists them.

use crate::attestation::AttestationManifest;
use crate::manifest::OciDocument;
use crate::oci::{Descriptor, EntryPlatform};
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
    /// Returns the document that a tag refers to. If there is only one variant and it has no
    /// attestations, this is the variant's manifest. Otherwise, it is an index.
    pub(crate) fn root(variants: &[PlatformImage]) -> Self {
        if let [PlatformImage { manifest, attestation_manifest: None, .. }] = variants {
            return manifest.clone();
        }
        let entry = |variant: &PlatformImage| Descriptor {
            platform: Some(EntryPlatform::Image(variant.platform.clone())),
            ..variant.manifest.descriptor()
        };
        let attestation_entry =
            |variant: &PlatformImage| Some(variant.attestation_manifest.as_ref()?.entry(&variant.manifest));
        Self::index(variants.iter().map(entry).chain(variants.iter().filter_map(attestation_entry)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attestation::Attestation;
    use crate::digest::Digest;
    use crate::layer::LayerBlob;

    /// Compares the bytes of a document with `want`, from which all white space is removed.
    #[track_caller]
    fn check(document: &OciDocument, want: &str) {
        assert_eq!(std::str::from_utf8(&document.bytes).unwrap(), want.split_whitespace().collect::<String>());
    }

    /// The digests of existing images depend on these bytes, including the order of fields.
    #[test]
    fn bytes_of_manifests_and_indexes_do_not_change() {
        let layer = LayerBlob { digest: Digest::of(b"layer"), media_type: "tar".into(), size_bytes: 5 };
        let manifest = OciDocument::manifest(&Digest::of(b"config"), 6, &[layer]);
        let want = r#"
            {"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json",
            "config":{"mediaType":"application/vnd.oci.image.config.v1+json",
            "digest":"sha256:b79606fb3afea5bd1609ed40b622142f1c98125abcfe89a76a661b0e8e343910","size":6},
            "layers":[{"mediaType":"tar",
            "digest":"sha256:dac1d7cfa95021764849fd102524e141488c5e3a90f861dbb5a12d9ac8584f85","size":5}]}"#;
        check(&manifest, want);

        let statement = Attestation { predicate_type: "p".into(), digest: Digest::of(b"statement"), size_bytes: 9 };
        let attestation_manifest = AttestationManifest::new(&[statement]);
        let want = r#"
            {"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json",
            "config":{"mediaType":"application/vnd.oci.image.config.v1+json",
            "digest":"sha256:1111e61c05aec932028a62882eb4571b9575c6fbb6703d33abb65c00e23dbcb7","size":167},
            "layers":[{"mediaType":"application/vnd.in-toto+json",
            "digest":"sha256:b111c6e1d318f203063e5c16bab43c108326af0aa2f7b65760c95547a43dbe52","size":9,
            "annotations":{"in-toto.io/predicate-type":"p"}}]}"#;
        check(&attestation_manifest.as_ref().unwrap().manifest, want);

        let variant = PlatformImage { manifest, platform: "linux/arm/v7".parse().unwrap(), attestation_manifest };
        let want = r#"
            {"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json",
            "manifests":[{"mediaType":"application/vnd.oci.image.manifest.v1+json",
            "digest":"sha256:fb1458c35e1a7c5dedcd47ba5bb68e3e64101124e84a9bac57e5640f4ffc0949","size":357,
            "platform":{"os":"linux","architecture":"arm","variant":"v7"}},
            {"mediaType":"application/vnd.oci.image.manifest.v1+json",
            "digest":"sha256:9078ecd12585fdaee89b215fddfa9d7ed1745a4166b8c2a24432b0e7d65d441e","size":432,
            "platform":{"architecture":"unknown","os":"unknown"},
            "annotations":{"vnd.docker.reference.type":"attestation-manifest",
            "vnd.docker.reference.digest":"sha256:fb1458c35e1a7c5dedcd47ba5bb68e3e64101124e84a9bac57e5640f4ffc0949"}}]}"#;
        check(&OciDocument::root(&[variant]), want);
    }
}
