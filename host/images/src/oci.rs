//! The fields of manifests and indexes that Skep reads and writes, in OCI or Docker format.
//!
//! Do not reorder fields: the digests of the documents that Skep writes depend on the order of the
//! fields.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
pub use skep_image_spec::config::EmptyObject;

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
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ImageManifest {
    pub(crate) config: Descriptor,
    pub(crate) layers: Vec<Descriptor>,
}

/// A reference to a blob or a manifest.
///
/// Only the digest is required. Other fields count as missing if they have the wrong type. In a
/// `Descriptor<String>`, the digest has not been validated yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor<D = Digest> {
    #[serde(default, deserialize_with = "lenient")]
    pub media_type: String,
    pub digest: D,
    /// The size in bytes. Some tools write 0 or -1 if they do not know it; -1 becomes `None`.
    #[serde(default, deserialize_with = "lenient")]
    pub size: Option<u64>,
    #[serde(default, deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) platform: Option<EntryPlatform>,
    /// Names and values, in the order in which they are written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(serialize_with = "serialize_annotations", deserialize_with = "deserialize_annotations")]
    pub annotations: Vec<(String, String)>,
}

impl Descriptor {
    pub(crate) fn new(media_type: &str, digest: &Digest, size_bytes: u64) -> Self {
        let media_type = media_type.to_owned();
        let digest = digest.clone();
        Self { media_type, digest, size: Some(size_bytes), platform: None, annotations: Vec::new() }
    }

    pub(crate) fn with_annotation(mut self, name: &str, value: &str) -> Self {
        self.annotations.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns the platform of an index entry, or `None` for an attestation.
    pub(crate) fn platform(&self) -> Option<Platform> {
        match &self.platform {
            Some(EntryPlatform::Image(platform)) if !self.is_attestation() => Some(platform.clone()),
            _ => None,
        }
    }
}

impl<D> Descriptor<D> {
    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns whether the platform of an index entry marks it as an attestation manifest.
    pub(crate) fn is_attestation(&self) -> bool {
        self.platform.as_ref().is_some_and(|platform| match platform {
            EntryPlatform::Image(Platform { os, .. }) | EntryPlatform::Other { os, .. } => os == UNKNOWN,
        })
    }
}

/// The placeholder that attestation manifests use as their operating system and architecture.
pub(crate) const UNKNOWN: &str = "unknown";

/// The platform of an index entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum EntryPlatform {
    Image(Platform),
    /// The placeholder platform of an attestation manifest, or a malformed platform. Entries with
    /// it are never selected as the image to run.
    ///
    /// Attestations cannot use [`Platform`], because they need `architecture` before `os` in JSON.
    Other {
        #[serde(default, deserialize_with = "lenient")]
        architecture: String,
        os: String,
    },
}

/// The fields of both manifests and indexes, for parsing a document that may be either. An untagged
/// enum is not used, because its parse errors have no details.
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

/// A manifest or index that is parsed without validation, so that callers can skip a malformed
/// entry and still use the others.
///
/// Fields count as missing if they have the wrong type. A malformed descriptor has an empty digest.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct UncheckedDocument {
    #[serde(deserialize_with = "lenient")]
    pub(crate) media_type: Option<String>,
    #[serde(deserialize_with = "lenient")]
    pub(crate) config: Descriptor<String>,
    #[serde(deserialize_with = "lenient_list")]
    pub(crate) layers: Option<Vec<Descriptor<String>>>,
    #[serde(deserialize_with = "lenient_list")]
    pub(crate) manifests: Option<Vec<Descriptor<String>>>,
}

impl UncheckedDocument {
    /// Parses a document. Fails only if `bytes` are not JSON.
    pub(crate) fn parse(bytes: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice::<Value>(bytes).map(parse_or_default)
    }
}

/// The layers in the configuration of an image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RootFs {
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The digests of the uncompressed layers. May be null in JSON, because Go encodes an empty
    /// list as null.
    #[serde(default, deserialize_with = "or_empty")]
    pub diff_ids: Vec<Digest>,
}

fn or_empty<'de, D: Deserializer<'de>>(reader: D) -> Result<Vec<Digest>, D::Error> {
    Ok(Option::deserialize(reader)?.unwrap_or_default())
}

/// Encodes a document as compact JSON.
pub(crate) fn encode(document: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(document).expect("the keys of all maps in a document are strings")
}

fn parse_or_default<T: DeserializeOwned + Default>(value: Value) -> T {
    serde_json::from_value(value).unwrap_or_default()
}

/// Deserializes a field. Returns the default value if the field has the wrong type.
fn lenient<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(reader: D) -> Result<T, D::Error> {
    Value::deserialize(reader).map(parse_or_default)
}

/// Deserializes a list of descriptors. A malformed descriptor does not affect the others.
fn lenient_list<'de, D: Deserializer<'de>>(reader: D) -> Result<Option<Vec<Descriptor<String>>>, D::Error> {
    let items: Option<Vec<Value>> = lenient(reader)?;
    Ok(items.map(|items| items.into_iter().map(parse_or_default::<Descriptor<String>>).collect()))
}

/// Deserializes annotations. Skips those whose value is not a string.
fn deserialize_annotations<'de, D: Deserializer<'de>>(reader: D) -> Result<Vec<(String, String)>, D::Error> {
    let members: Map<String, Value> = lenient(reader)?;
    Ok(members.into_iter().filter_map(|(name, value)| Some((name, value.as_str()?.to_owned()))).collect())
}

fn serialize_annotations<S: Serializer>(annotations: &[(String, String)], writer: S) -> Result<S::Ok, S::Error> {
    writer.collect_map(annotations.iter().cloned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_fields_do_not_affect_the_rest_of_an_unchecked_document() {
        let text = br#"{"config": 1, "layers": null, "manifests": [null, {"digest": "sha512:1", "size": -1,
            "mediaType": null, "platform": {"os": "unknown", "variant": null}, "annotations": {"a": 1, "b": "2"}}]}"#;
        let entries = UncheckedDocument::parse(text).unwrap().manifests.unwrap();
        assert_eq!((entries[0].digest.as_str(), entries[1].digest.as_str()), ("", "sha512:1"));
        assert!(entries[1].is_attestation());
        assert_eq!((entries[1].size, entries[1].annotation("b")), (None, Some("2")));
    }
}
