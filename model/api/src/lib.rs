//! The requests and responses of the API, for the daemon and for the client. Those in `docker_api/` are Docker's, and those
//! in `skep_api/` are Skep's own.
//!
//! The types contain the fields that Skep uses, with the names from Docker's API documentation. Use
//! [`json::read`] to deserialize them, because Docker clients and daemons may send `null` instead
//! of omitting a field.
//!
//! The generated types of `bollard-stubs` do not suit a server: nearly all their fields are optional, so a response
//! that lacks one would compile. Clients also depend on Docker's deviations from its specification, such as `null` for
//! an empty list. `api_schema.rs` in the system tests compares the responses with that specification.

// The folders sort the files by subject. They are not part of the paths.
mod docker_api;
mod skep_api;

pub use self::docker_api::{
    build_cache, container, event, exec, image, network, node, payload, progress, service, stats, swarm, system, task,
    usage, volume,
};
pub use self::skep_api::{
    adoption, application, backup, build, commands, dns, docker, git, maintenance, managed_volume, monitoring,
    operation, preview, registry, route, team, volume_operation,
};

pub mod json;

use serde::{Deserialize, Serialize, Serializer};

/// An empty JSON object. The API represents a set as a map from its elements to empty objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

/// The schema of an object that Docker's API specification describes, such as a `ServiceSpec`.
#[cfg(feature = "schema")]
type EngineApiObject = serde_json::Map<String, serde_json::Value>;

/// The response to a request that creates a container, an exec, an image or a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Created {
    pub id: String,
}

/// The response to a request that creates a secret or config.
///
/// Docker's API specification calls the field `Id`, but dockerd sends `ID`. Some clients fail if
/// the response contains both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CreatedObject {
    #[serde(rename = "ID")]
    pub id: String,
}

/// An error response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ErrorMessage {
    pub message: String,
}

/// The version of an object in the cluster state. A request to update the object must contain its
/// current version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    pub index: u64,
}

/// Serializes an empty list, map or string as `null`.
fn null_if_empty<T: Serialize + Default + PartialEq, S: Serializer>(
    value: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if is_default(value) { serializer.serialize_none() } else { value.serialize(serializer) }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
