//! The disk usage of images, containers, volumes and the build cache.

use serde::{Deserialize, Serialize};

use crate::build_cache::CacheRecord;
use crate::container::ContainerSummary;
use crate::image::ImageSummary;
use crate::volume::Volume;

/// The response to `GET /system/df`. Clients of older API versions read `lists`; newer clients read
/// the `*_usage` fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DiskUsage {
    #[serde(flatten)]
    pub lists: Option<DiskUsageLists>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_usage: Option<Usage<ImageSummary>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_usage: Option<Usage<ContainerSummary>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_usage: Option<Usage<Volume>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_cache_usage: Option<Usage<CacheRecord>>,
}

/// All objects that use disk space. A list is `None` if the client has not requested this type.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsageLists {
    /// The total size of all layers. It can be less than the sum of the image sizes, because images
    /// can share layers.
    pub layers_size: u64,
    pub images: Option<Vec<ImageSummary>>,
    pub containers: Option<Vec<ContainerSummary>>,
    pub volumes: Option<Vec<Volume>>,
    pub build_cache: Option<Vec<CacheRecord>>,
    /// The space of the daemon's directories, on request. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directories: Option<DirectoryUsage>,
}

/// The disk usage of one type of objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Usage<T> {
    /// The number of objects that are in use.
    pub active_count: usize,
    pub total_count: usize,
    pub total_size: u64,
    /// The size of objects that are not in use.
    pub reclaimable: u64,
    /// The individual objects. Only present if the request has `verbose=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub items: Option<Vec<T>>,
}

/// The disk space of the parts of the data directory in bytes, as `du` counts it. The parts do not overlap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DirectoryUsage {
    /// Packed and unpacked layers, including those of the build cache.
    pub images: u64,
    /// Writable layers and log files.
    pub containers: u64,
    pub volumes: u64,
    /// Standby copies and the trash.
    pub copies: u64,
    pub logs: u64,
    pub cluster: u64,
    pub other: u64,
}
