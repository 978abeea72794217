//! The limits and the node for the build of an application, and the endpoints of `skep settings`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_builder::{BuildOptions, BuildRights, ConfinedClient, RootRights};
use skep_engine::Engine;
use skep_http::{ApiError, State};
use skep_images::Recipient;
use skep_images::store::BaseImage;
use skep_manager_core::access::{preview_limits, registry_logins};
use skep_manager_core::applications::git;
use skep_manager_core::nodes::builds;
use skep_model::Node;
use skep_model::budget::Budget;
use skep_model::user::Principal;

use crate::image_scope::{ImageNames, ImageScope};

/// The least memory that a build gets by default, in bytes.
const MEMORY_MIN: i64 = 256 << 20;
/// The lowest weight for CPUs, in the unit of `--cpu-shares`.
const CPU_SHARES_MIN: u64 = 2;

/// The number of processes and threads in a step of a preview's build.
const PREVIEW_PROCESSES_MAX: i64 = 4096;

/// The terms on which a node runs the build of an application.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct BuildOrder {
    /// The name that the builds see which wait for this one.
    pub(super) application: String,
    pub(super) parallel: usize,
    memory_bytes: Option<i64>,
    #[serde(default)]
    pub(super) is_preview: bool,
    /// Present for the build of a deployer or of a preview.
    confinement: Option<Confinement>,
    /// See [`BuildOptions::deployed_bases`].
    #[serde(default)]
    pub(super) deployed_bases: Vec<BaseImage>,
}

/// What a confined build may use. The node that builds knows neither users nor applications.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Confinement {
    /// The ID of its cache.
    cache: String,
    images: ImageNames,
    budget: Option<Budget>,
    /// See [`ConfinedClient::is_patch`].
    #[serde(default)]
    is_patch: bool,
}

/// Returns the terms for a build, or `None` if it is an admin's build for no application.
pub(super) fn order(scope: &ImageScope, application: &str) -> Option<BuildOrder> {
    if scope.recipient == Recipient::Host {
        return None;
    }
    let settings = scope.tables.cluster().map(|cluster| cluster.builds.clone()).unwrap_or_default();
    let owner = scope.application().ok();
    let is_preview = scope.recipient == Recipient::Preview;
    let confinement = scope.is_confined().then(|| {
        // A branch gets neither the caches nor the rights of the person who builds it.
        let user = scope.deployer.as_ref().map_or_else(|| "admin".to_owned(), |user| user.id.to_string());
        let mut cache = match owner.map(|owner| (owner.id, owner.original())) {
            Some((_, Some(original))) => format!("{user} for previews of {original}"),
            Some((id, None)) => format!("{user} for {id}"),
            None => user,
        };
        // A private base image in the cache must not outlast the login that has pulled it.
        for login in owner.iter().flat_map(|owner| registry_logins::of_owner(&scope.tables, owner.owner())) {
            cache = format!("{cache}, {} at {}", login.username, login.registry);
        }
        let budget = owner.and_then(|owner| preview_limits::budget(&scope.tables, owner.owner()));
        // A build that is too large must not stop the version that runs.
        let budget = budget.map(|budget| Budget { group: format!("builds of {}", budget.group), ..budget });
        let is_patch = owner
            .zip(scope.deployer.as_ref())
            .is_some_and(|(owner, user)| git::rebuild_by(&scope.tables, owner.id, Principal::User(user.id)).is_some());
        Confinement { cache, images: scope.names(), budget, is_patch }
    });
    Some(BuildOrder {
        is_preview,
        confinement,
        deployed_bases: scope.deployed_bases(),
        application: format!("{:.64}", owner.map_or(application, |owner| &owner.name)),
        parallel: settings.parallel.map_or(1, |count| count.get() as usize),
        memory_bytes: settings.memory.map(|size| size.0),
    })
}

/// Returns the node that builds for an application, unless that is this one.
pub(super) async fn other_node(state: &State, application: &str) -> Result<Option<Arc<Node>>, ApiError> {
    let Ok(manager) = state.swarm.manager().await else { return Ok(None) };
    let tables = manager.read().await?;
    Ok(builds::choose_node(&tables, manager.node(), application).map_err(ApiError::unavailable)?.cloned())
}

impl BuildOrder {
    pub(super) fn rights(&self, engine: &Arc<Engine>) -> BuildRights {
        let Some(Confinement { cache, images, budget, is_patch }) = self.confinement.clone() else {
            return BuildRights::Root(RootRights);
        };
        let engine = engine.clone();
        let find_image = Arc::new(move |name: &str| images.find(engine.images(), name));
        BuildRights::Confined(ConfinedClient { id: cache, find_image, budget, is_patch })
    }

    /// Makes a build give way to the services of this host. Call it when its turn has come.
    pub(super) fn limit(&self, options: &mut BuildOptions) {
        let default = || default_memory(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default(), self.parallel);
        let allowed = self.memory_bytes.unwrap_or_else(default);
        let wanted = options.limits.memory_bytes;

        options.is_background = true;
        if self.is_preview {
            options.limits.pids = PREVIEW_PROCESSES_MAX;
        }
        // If systemd manages the cgroup, it only keeps a weight that it was given at the start.
        options.limits.cgroup.cpu_shares = CPU_SHARES_MIN;
        options.limits.memory_bytes = if wanted > 0 { wanted.min(allowed) } else { allowed };
        // Swapping would keep the disk busy.
        options.limits.memory_swap_bytes = options.limits.memory_bytes;
    }
}

/// Returns the memory for each of `parallel` builds, in bytes. Together, they get half of the host's memory, but
/// at most three quarters of what is available. The rest stays for the services and their page cache.
fn default_memory(meminfo: &str, parallel: usize) -> i64 {
    let bytes = |key: &str| {
        let kibibytes =
            meminfo.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok());
        kibibytes.unwrap_or(0_i64) << 10
    };
    let all = (bytes("MemTotal:") / 2).min(bytes("MemAvailable:") / 4 * 3);
    (all / i64::try_from(parallel.max(1)).unwrap_or(1)).max(MEMORY_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_leave_memory_for_the_services() {
        let mebibytes = |available: u32, parallel| {
            let meminfo = format!("MemTotal: {} kB\nMemAvailable: {} kB\n", 4096 << 10, available << 10);
            default_memory(&meminfo, parallel) >> 20
        };
        assert_eq!(
            [mebibytes(3500, 1), mebibytes(1000, 1), mebibytes(1000, 2), mebibytes(10, 1)],
            [2048, 750, 375, 256]
        );
    }
}
