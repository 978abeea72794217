//! Configs: files for tasks whose content is not secret.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::SecretBytes;
use crate::container::Driver;
use crate::id::ConfigId;
use crate::meta::Meta;
use crate::owner::{Author, Owner};
use crate::secret::{PayloadError, check_payload};

/// Maximum size of a config in bytes. As in Swarm, it must be less than 1000 KiB.
pub const CONFIG_LEN_MAX: usize = 1000 * 1024 - 1;

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub data: SecretBytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<Driver>,
}

#[derive(Clone, Debug, PartialEq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Config {
    #[serde(rename = "ID")]
    pub id: ConfigId,
    #[serde(flatten)]
    pub meta: Meta,
    #[serde(skip)]
    pub owner: Owner,
    /// The name that all versions of the config have had when they were created. Only the newest keeps it.
    #[serde(skip)]
    pub series: String,
    #[serde(skip)]
    pub author: Author,
    /// Whether a user has created the config for the application, and not as a part of its Compose file or stack.
    /// It then has no label of the stack, and stays when the application is removed.
    #[serde(skip)]
    pub is_external: bool,
    pub spec: ConfigSpec,
}

impl ConfigSpec {
    pub fn validate(&self) -> Result<(), PayloadError> {
        check_payload("config", &self.name, &self.data, CONFIG_LEN_MAX, self.templating.as_ref())
    }
}

impl Config {
    /// Returns a config that begins a series, or continues the one with its name.
    #[must_use]
    pub fn new(id: ConfigId, owner: Owner, author: Author, spec: ConfigSpec) -> Self {
        Self { id, meta: Meta::default(), owner, series: spec.name.clone(), author, is_external: false, spec }
    }
}
