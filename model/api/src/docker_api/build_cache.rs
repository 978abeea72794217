//! The build cache.

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;

use crate::null_if_empty;

/// An entry of the build cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CacheRecord {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "Type")]
    pub kind: String,
    pub description: String,
    pub in_use: bool,
    pub shared: bool,
    pub size: u64,
    pub created_at: Timestamp,
    pub last_used_at: Timestamp,
}

/// The response to a request that removes unused build cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub caches_deleted: Vec<String>,
    pub space_reclaimed: u64,
}
