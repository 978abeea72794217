//! The resources and the platform of a node, and those that a task needs.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::generic_resource::GenericResource;
use crate::units::{ByteSize, NanoCpus};

/// The resources of a node, or those that a task reserves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    #[serde(rename = "NanoCPUs", skip_serializing_if = "NanoCpus::is_zero")]
    pub nano_cpus: NanoCpus,
    #[serde(rename = "MemoryBytes", skip_serializing_if = "ByteSize::is_zero")]
    pub memory_bytes: ByteSize,
    #[serde(rename = "GenericResources", skip_serializing_if = "Vec::is_empty")]
    pub generic: Vec<GenericResource>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    #[serde(rename = "Architecture", skip_serializing_if = "String::is_empty")]
    pub architecture: String,
    #[serde(rename = "OS", skip_serializing_if = "String::is_empty")]
    pub os: String,
}

impl Platform {
    /// Returns whether a node can run images for this platform. `x86_64` and `amd64` are
    /// equivalent.
    #[must_use]
    pub fn runs_on(&self, node: &Self) -> bool {
        let architecture = |text: &str| match text {
            "x86_64" => "amd64".to_owned(),
            "aarch64" => "arm64".to_owned(),
            other => other.to_owned(),
        };
        (self.os.is_empty() || self.os == node.os)
            && (self.architecture.is_empty() || architecture(&self.architecture) == architecture(&node.architecture))
    }
}
