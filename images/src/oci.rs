//! The fields of manifests and indexes that Skep reads, in OCI or Docker format.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::digest::Digest;
use crate::platform::Platform;

/// The document that a tag refers to.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "RawManifestOrIndex")]
pub struct ManifestOrIndex {
    pub(crate) media_type: Option<String>,
    pub(crate) content: ManifestContent,
}

#[derive(Clone, Debug)]
pub(crate) enum ManifestContent {
    Image(ImageManifest),
    /// One manifest per platform, and the manifests of attestations.
    Index(Vec<Descriptor>),
}

/// The configuration and layers of an image for one platform.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ImageManifest {
    pub(crate) config: Descriptor,
    pub(crate) layers: Vec<Descriptor>,
}

/// A reference to a blob or a manifest.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Descriptor {
    pub(crate) digest: Digest,
    /// The size in bytes. Some tools write 0 or -1 if they do not know it.
    #[serde(default)]
    pub(crate) size: i64,
    pub(crate) platform: Option<Platform>,
    pub(crate) annotations: Option<BTreeMap<String, String>>,
}

impl Descriptor {
    /// Returns the platform of an index entry, or `None` for an attestation.
    pub(crate) fn platform(&self) -> Option<Platform> {
        self.platform.clone().filter(|platform| platform.os != "unknown")
    }
}

/// The fields of both manifests and indexes. With an untagged enum, parse errors would have no
/// details.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawManifestOrIndex {
    media_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

impl TryFrom<RawManifestOrIndex> for ManifestOrIndex {
    type Error = &'static str;

    fn try_from(
        RawManifestOrIndex { media_type, config, layers, manifests }: RawManifestOrIndex,
    ) -> Result<Self, Self::Error> {
        let content = match (config, manifests) {
            (Some(config), None) => {
                ManifestContent::Image(ImageManifest { config, layers: layers.unwrap_or_default() })
            }
            (None, Some(manifests)) => ManifestContent::Index(manifests),
            _ => return Err("must have either \"config\" or \"manifests\" (schema version 1 is not supported)"),
        };
        Ok(Self { media_type, content })
    }
}
