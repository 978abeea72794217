//! The options of a build.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_dockerfile::sources::{ContextSources, context_name};
use skep_engine::{NetworkMode, ResourceLimits};
use skep_images::Platform;
use skep_images::store::{BaseImage, Image};
use skep_model::container::Ulimit;

use crate::cache::BuildRecord;
use crate::session::BuildClient;

/// The options of a build.
#[derive(Clone, Debug, Default)]
pub struct BuildOptions {
    /// The Dockerfile's path in the context.
    pub dockerfile: String,
    pub tags: Vec<String>,
    /// Build arguments by name. `None` unsets an argument.
    pub build_args: BTreeMap<String, Option<String>>,
    pub labels: BTreeMap<String, String>,
    /// The stage to build. If empty, the last stage.
    pub target: String,
    pub no_cache: bool,
    /// The names of stages that do not use the cache.
    pub no_cache_stages: Vec<String>,
    /// If not empty, only layers of these images are used as cache.
    pub cache_from: Vec<String>,
    /// Images with an exported build cache (`--cache-from`). It is used in addition to this host's
    /// cache.
    pub caches: Vec<String>,
    /// The shared record to which the build adds each step's result, for `--cache-to`.
    pub steps: BuildRecord,
    /// Whether to include the build cache in the image (`--cache-to type=inline`).
    pub embeds_cache: bool,
    /// Whether to pull base images even if they exist locally.
    pub pull: bool,
    /// The bases of the images that the application runs.
    pub deployed_bases: Vec<BaseImage>,
    /// The target platform. By default, the platform of this host.
    pub platform: Option<Platform>,
    pub network: NetworkMode,
    /// Whether steps may use the host's network (the `network.host` entitlement).
    pub allows_host_network: bool,
    /// Additional lines for `/etc/hosts`, in the form `IP name…`.
    pub hosts: Vec<String>,
    pub limits: ResourceLimits,
    /// Whether the build gives way to all other containers: its steps run one at a time, get the CPUs and
    /// disks that nothing else needs, and are killed first if the host runs out of memory.
    pub is_background: bool,
    /// Whether the image ends with the releases that use it.
    pub is_for_application: bool,
    pub shm_size_bytes: i64,
    pub cgroup_parent: String,
    pub ulimits: Vec<Ulimit>,
    /// The directory of the Dockerfile, if it is not in the context.
    pub dockerfile_dir: Option<PathBuf>,
    /// The parts of its contexts that the client has sent. `None` if it has sent all files.
    pub sent_sources: Option<ContextSources>,
    /// Named contexts (`--build-context`). They take precedence over stages and images with the
    /// same name.
    pub contexts: BTreeMap<String, NamedContext>,
    pub client: BuildClient,
    /// Whether the output of parallel stages is sent immediately. Otherwise, it is sent in the
    /// order of the Dockerfile.
    pub interleaves_output: bool,
}

impl BuildOptions {
    /// Returns whether the application runs on a base called `name`, but not on `local`.
    pub(super) fn has_deployed_other_base(&self, name: &str, local: &Image) -> bool {
        let tag = skep_images::with_default_tag(name);
        let mut deployed = self.deployed_bases.iter().filter(|base| base.tag == tag).peekable();
        deployed.peek().is_some() && deployed.all(|base| base.id != local.id)
    }

    /// Returns the context that replaces a stage or an image.
    pub(super) fn context(&self, name: &str) -> Option<&NamedContext> {
        self.contexts.iter().find(|(key, _)| context_name(key) == context_name(name)).map(|(_, context)| context)
    }
}

/// An additional build context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamedContext {
    /// A directory of files.
    Files(PathBuf),
    /// An image's name.
    Image(String),
}

/// Build arguments that commands can use without an ARG instruction, in upper and lower case.
/// Unless an ARG instruction declares them, they are neither recorded in the history nor part of
/// the cache key.
pub(super) const PROXY_ARGS: [&str; 5] = ["http_proxy", "https_proxy", "ftp_proxy", "no_proxy", "all_proxy"];
