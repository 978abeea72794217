//! Creates the manifests and indexes of local images for registries and archives.

use serde::Serialize;

use crate::digest::Digest;
use crate::layer::LayerBlob;
use crate::oci::{self, Descriptor, ImageManifest, UncheckedDocument};

pub(crate) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// A manifest, index or configuration, with its digest and media type.
#[derive(Clone, Debug)]
pub struct OciDocument {
    pub digest: Digest,
    pub media_type: String,
    pub bytes: Vec<u8>,
}

impl OciDocument {
    fn new(media_type: &str, bytes: Vec<u8>) -> Self {
        Self { digest: Digest::of(&bytes), media_type: media_type.to_owned(), bytes }
    }

    /// Creates the manifest of an image. `config_digest` and `config_len` (in bytes) describe the
    /// image's configuration.
    pub(crate) fn manifest(config_digest: &Digest, config_len: usize, layers: &[LayerBlob]) -> Self {
        let config = Descriptor::new(CONFIG, config_digest, config_len as u64);
        let layers = layers.iter().map(|blob| Descriptor::new(&blob.media_type, &blob.digest, blob.size_bytes));
        Self::manifest_from_descriptors(config, layers.collect())
    }

    pub(crate) fn manifest_from_descriptors(config: Descriptor, layers: Vec<Descriptor>) -> Self {
        Self::with_header(MANIFEST, ImageManifest { config, layers })
    }

    pub(crate) fn config(content: &impl Serialize) -> Self {
        Self::new(CONFIG, oci::encode(content))
    }

    /// Returns `bytes`, the manifest with which an image was pulled or loaded, as a document.
    /// Returns `None` unless the manifest lists exactly `config_digest` and `layers`.
    pub(crate) fn original_manifest(bytes: Vec<u8>, config_digest: &Digest, layers: &[LayerBlob]) -> Option<Self> {
        // Another node would take a document with both `layers` and `manifests` for an index.
        let content = UncheckedDocument::parse(&bytes).ok().filter(|content| content.manifests.is_none())?;
        let listed = content.layers.as_ref()?.iter().map(|layer| layer.digest.as_str());
        let is_same = listed.eq(layers.iter().map(|blob| blob.digest.as_str()));
        let media_type = content.media_type.as_deref().unwrap_or(MANIFEST);
        (is_same && content.config.digest == config_digest.as_str()).then(|| Self::new(media_type, bytes))
    }

    pub(crate) fn index(manifests: Vec<Descriptor>) -> Self {
        #[derive(Serialize)]
        struct Index {
            manifests: Vec<Descriptor>,
        }
        Self::with_header(INDEX, Index { manifests })
    }

    /// Creates a manifest or index: the schema version, the media type, and the fields of `content`.
    fn with_header(media_type: &'static str, content: impl Serialize) -> Self {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Document<T> {
            schema_version: u8,
            media_type: &'static str,
            #[serde(flatten)]
            content: T,
        }
        Self::new(media_type, oci::encode(&Document { schema_version: 2, media_type, content }))
    }

    /// Returns the OCI descriptor of this document.
    #[must_use]
    pub fn descriptor(&self) -> Descriptor {
        Descriptor::new(&self.media_type, &self.digest, self.bytes.len() as u64)
    }
}

/// Returns whether this is the media type of an index, in OCI or Docker format.
pub(crate) fn is_index(media_type: &str) -> bool {
    media_type == INDEX || media_type == "application/vnd.docker.distribution.manifest.list.v2+json"
}
