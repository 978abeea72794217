//! Images.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_model::Timestamp;
use skep_model::container::HealthConfig;

use crate::{Empty, is_default, null_if_empty};

/// All details of an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Image {
    pub id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    pub parent: String,
    pub comment: String,
    pub created: Timestamp,
    pub author: String,
    pub architecture: String,
    pub os: String,
    pub variant: String,
    pub size: u64,
    pub virtual_size: u64,
    pub docker_version: String,
    pub config: ImageConfig,
    #[serde(rename = "RootFS")]
    pub root_fs: RootFs,
    pub graph_driver: GraphDriver,
    pub metadata: ImageMetadata,
    /// The manifests of all platform variants. Only present if the request has `manifests=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifests: Option<Vec<ManifestSummary>>,
}

/// The default settings for containers that use an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageConfig {
    pub user: String,
    pub env: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub entrypoint: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub cmd: Vec<String>,
    pub working_dir: String,
    #[serde(serialize_with = "null_if_empty")]
    pub labels: BTreeMap<String, String>,
    pub volumes: BTreeMap<String, Empty>,
    pub exposed_ports: BTreeMap<String, Empty>,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthConfig>,
    #[serde(serialize_with = "null_if_empty")]
    pub on_build: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub shell: Vec<String>,
}

/// The digests of an image's layers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RootFs {
    #[serde(rename = "Type")]
    pub kind: String,
    pub layers: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageMetadata {
    pub last_tag_time: Timestamp,
}

/// An image's entry in a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageSummary {
    pub id: String,
    pub parent_id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    /// The time of creation, in seconds since 1970.
    pub created: i64,
    pub size: u64,
    /// The size of the layers that the image shares with other images. -1 if it was not calculated.
    pub shared_size: i64,
    pub virtual_size: u64,
    pub labels: BTreeMap<String, String>,
    /// The number of containers that use the image.
    pub containers: u64,
    /// The manifests of all platform variants. Only present if the request has `manifests=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifests: Option<Vec<ManifestSummary>>,
}

/// The platform of an image. The variant may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    pub architecture: String,
    pub os: String,
    #[serde(skip_serializing_if = "is_default")]
    pub variant: String,
}

/// The directories of a container's or image's root file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GraphDriver {
    pub name: String,
    pub data: BTreeMap<String, String>,
}

/// The descriptor of an OCI document: its media type, digest and size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Descriptor {
    pub media_type: String,
    pub digest: String,
    pub size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
}

/// The manifest of an image for one platform, or of its attestations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManifestSummary {
    #[serde(rename = "ID")]
    pub id: String,
    pub descriptor: Descriptor,
    pub available: bool,
    /// `image` or `attestation`.
    pub kind: String,
    pub size: ManifestSize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_data: Option<ImageData>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attestation_data: Option<AttestationData>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManifestSize {
    /// The size of the compressed layers and the configuration.
    pub content: u64,
    /// The sum of `content` and the size of the unpacked layers, in bytes.
    pub total: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageData {
    pub platform: Platform,
    /// The IDs of containers that use the image.
    pub containers: Vec<String>,
    pub size: UnpackedSize,
    pub unpacked_size: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnpackedSize {
    pub unpacked: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttestationData {
    /// The digest of the image manifest that the attestation describes.
    #[serde(rename = "For")]
    pub image: String,
}

/// A statement about an image, such as its provenance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attestation {
    pub descriptor: Descriptor,
    pub predicate_type: String,
    /// The in-toto statement, if the request asks for it. Its format depends on the type of the
    /// predicate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub statement: Option<Value>,
}

/// A step of an image's history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryItem {
    pub id: String,
    /// The time of creation, in seconds since 1970.
    pub created: i64,
    pub created_by: String,
    #[serde(serialize_with = "null_if_empty")]
    pub tags: Vec<String>,
    pub size: u64,
    pub comment: String,
}

/// One result of removing an image: a name that was untagged, or an ID that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeletedItem {
    Untagged(String),
    Deleted(String),
}

impl std::fmt::Display for DeletedItem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Untagged(name) => write!(f, "Untagged: {name}"),
            Self::Deleted(id) => write!(f, "Deleted: {id}"),
        }
    }
}

/// The response to a request that removes unused images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub images_deleted: Vec<DeletedItem>,
    pub space_reclaimed: u64,
}

/// Information about an image from its registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Distribution {
    pub descriptor: Descriptor,
    pub platforms: Vec<Platform>,
    /// Present if the digest is that of a local image, which may differ from the registry's. Not
    /// part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// When the daemon resolves a tag with its own image instead of the registry's. It is the query
/// parameter `local` of `GET /distribution/{name}/json`, which is not part of Docker's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LocalImageUse {
    /// Only if the registry does not provide the image.
    Fallback,
    /// Also if the image was built, loaded or tagged on the host.
    Unpublished,
    /// Whenever the host has the image.
    Any,
}

impl LocalImageUse {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fallback => "fallback",
            Self::Unpublished => "unpublished",
            Self::Any => "any",
        }
    }
}
