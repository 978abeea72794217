//! The inputs of builds through `POST /skep/v1/build`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The directory of the archive that has the build context.
pub const CONTEXT_DIR: &str = "context";
/// The directory of the archive that has the file `Dockerfile`.
pub const DOCKERFILE_DIR: &str = "dockerfile";

/// The inputs of a build that Docker's `POST /build` has no place for.
///
/// `POST /skep/v1/build` takes them as JSON in the query parameter `inputs`, next to Docker's
/// parameters. Its body is a tar archive with [`CONTEXT_DIR`], [`DOCKERFILE_DIR`], and the
/// directories of additional contexts. The first two may be missing if the context is remote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BuildInputs {
    /// The additional contexts, by the names that the Dockerfile uses.
    pub contexts: BTreeMap<String, AdditionalContext>,
    /// The keys of [`AgentConnection`]s, by the IDs that `RUN --mount=type=ssh` uses.
    pub agents: BTreeMap<String, String>,
    /// The application for which the image is. Such a build follows the [`BuildSettings`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub application: String,
}

/// The nodes and the limits for the builds of applications.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct BuildSettings {
    /// The names or IDs of the nodes that build. If empty, the manager that receives a build runs it.
    pub nodes: Vec<String>,
    /// The most memory that one build can use, in bytes. 0: it depends on the free memory of the node.
    pub memory: i64,
    /// The number of builds that a node runs at once. 0 selects the default, which is 1.
    pub parallel: u32,
}

/// The source of an additional build context.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdditionalContext {
    /// The name of a directory at the top of the archive.
    Directory(String),
    Image(String),
    /// The URL of an archive or a Git repository.
    Url(String),
}

/// The request of `POST /skep/v1/build/agents`, which offers an SSH agent to a build.
///
/// The connection is upgraded. The daemon then sends requests of the SSH agent protocol, one at a
/// time, and the client answers them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AgentConnection {
    /// A unique text that the client chooses, and repeats in [`BuildInputs::agents`].
    pub key: String,
}

/// Maximum length of a message of the SSH agent protocol in bytes, as in OpenSSH.
pub const AGENT_MESSAGE_LEN_MAX: u32 = 256 << 10;
