//! Secrets and configs. Both have the same format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_model::container::Driver;
use skep_model::{Config, Secret, SecretBytes, Timestamp};

use crate::Version;

/// A secret or config.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Payload {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: PayloadSpec,
}

/// The settings and the content of a secret or config. This is also the request to create one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PayloadSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The content. Responses never contain the content of a secret.
    #[serde(skip_serializing_if = "SecretBytes::is_empty")]
    pub data: SecretBytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<Driver>,
}

impl From<&Secret> for Payload {
    fn from(Secret { id, meta, spec, .. }: &Secret) -> Self {
        Self {
            id: id.to_string(),
            version: Version { index: meta.version },
            created_at: meta.created_at,
            updated_at: meta.updated_at,
            spec: PayloadSpec {
                name: spec.name.clone(),
                labels: spec.labels.clone(),
                data: SecretBytes::default(),
                templating: spec.templating.clone(),
            },
        }
    }
}

impl From<&Config> for Payload {
    fn from(Config { id, meta, spec, .. }: &Config) -> Self {
        Self {
            id: id.to_string(),
            version: Version { index: meta.version },
            created_at: meta.created_at,
            updated_at: meta.updated_at,
            spec: PayloadSpec {
                name: spec.name.clone(),
                labels: spec.labels.clone(),
                data: spec.data.clone(),
                templating: spec.templating.clone(),
            },
        }
    }
}
