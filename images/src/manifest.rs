//! Creates the manifests and indexes of local images for registries and archives.

use serde_json::{Value, json};

use crate::digest::Digest;
use crate::layer::LayerBlob;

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

    /// Creates the manifest of an image from its configuration's digest and length in bytes, and
    /// its layers.
    pub(crate) fn manifest(config_digest: &Digest, config_len: usize, layers: &[LayerBlob]) -> Self {
        let layer =
            |blob: &LayerBlob| json!({"mediaType": blob.media_type, "digest": blob.digest, "size": blob.size_bytes});
        let config = json!({"mediaType": CONFIG, "digest": config_digest, "size": config_len});
        Self::manifest_from_descriptors(&config, &layers.iter().map(layer).collect::<Vec<_>>())
    }

    pub(crate) fn manifest_from_descriptors(config: &Value, layers: &[Value]) -> Self {
        let content = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers});
        Self::new(MANIFEST, content.to_string().into_bytes())
    }

    pub(crate) fn config(content: &Value) -> Self {
        Self::new(CONFIG, content.to_string().into_bytes())
    }

    /// Returns the original manifest of an image, if it refers to this configuration and these
    /// layers.
    pub(crate) fn original_manifest(bytes: Vec<u8>, config_digest: &Digest, layers: &[LayerBlob]) -> Option<Self> {
        let content: Value = serde_json::from_slice(&bytes).ok()?;
        let listed = content["layers"].as_array()?.iter().map(|layer| layer["digest"].as_str());
        let is_same = listed.eq(layers.iter().map(|blob| Some(blob.digest.as_str())));
        let media_type = content["mediaType"].as_str().unwrap_or(MANIFEST);
        (is_same && content["config"]["digest"] == config_digest.as_str()).then(|| Self::new(media_type, bytes))
    }

    pub(crate) fn index(entries: Vec<Value>) -> Self {
        let content = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        Self::new(INDEX, content.to_string().into_bytes())
    }

    /// Returns the OCI descriptor of this document.
    #[must_use]
    pub fn descriptor(&self) -> Value {
        json!({"mediaType": self.media_type, "digest": self.digest, "size": self.bytes.len()})
    }
}

/// Returns whether this is the media type of an index, in OCI or Docker format.
pub(crate) fn is_index(media_type: &str) -> bool {
    media_type == INDEX || media_type == "application/vnd.docker.distribution.manifest.list.v2+json"
}
