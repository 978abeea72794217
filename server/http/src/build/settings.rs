//! The limits and the node for the build of an application, and the endpoints of `skep builder settings` (ADR 75).

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;

use axum::Json;
use serde::{Deserialize, Serialize};
use skep_api_types::build as api;
use skep_builder::{BuildOptions, BuildRights, ConfinedClient};
use skep_image_spec::name::repository;
use skep_manager_core::access::{may_use_image, preview_image_prefix};
use skep_manager_core::builds;
use skep_manager_core::control::Command;
use skep_model::Node;
use skep_model::build_settings::BuildSettings;
use skep_model::units::ByteSize;
use skep_model::user::Role;
use skep_raft_store::Tables;

use crate::json::{JsonBody, parse};
use crate::{ApiError, Caller, Identity, State, access, lookup};

/// The least memory that a build gets by default, in bytes.
const MEMORY_MIN: i64 = 256 << 20;
/// The lowest weight for processors, in the unit of `--cpu-shares`.
const CPU_SHARES_MIN: u64 = 2;

/// The terms on which a node runs the build of an application.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct BuildOrder {
    /// The name that the builds see which wait for this one.
    pub(super) application: String,
    pub(super) parallel: usize,
    memory_bytes: Option<i64>,
    /// Whether a manager has passed the build on, and is going to fetch the image.
    pub(super) is_forwarded: bool,
    #[serde(default)]
    pub(super) is_preview: bool,
    /// For a preview's build, and a deployer's that was passed on: the ID of its cache, and the result of
    /// [`foreign_images`].
    confinement: Option<(String, BTreeSet<String>)>,
}

/// Returns the terms for a build, or `None` if it is an admin's build for no application.
pub(super) async fn order(state: &State, rights: &BuildRights, application: &str) -> Option<BuildOrder> {
    if application.is_empty() && matches!(rights, BuildRights::Root(_)) {
        return None;
    }
    let tables = state.swarm.manager().await.ok().map(|manager| manager.stale_view());
    let settings = tables.as_ref().and_then(|tables| Some(tables.cluster()?.builds.clone())).unwrap_or_default();

    // A branch gets neither the caches nor the rights of the person who builds it.
    let confinement = tables.as_ref().and_then(|tables| {
        let preview = tables.applications.by_name(application).filter(|found| found.preview.is_some())?;
        let user = if let BuildRights::Confined(client) = rights { client.id.as_str() } else { "admin" };
        let foreign = foreign_images(tables, |name| may_use_image(tables, &[preview.owner()], name));
        Some((format!("{user} for previews of {}", preview.copy_of?), foreign))
    });
    Some(BuildOrder {
        is_preview: confinement.is_some(),
        confinement,
        application: if application.is_empty() { "a deployer".to_owned() } else { format!("{application:.64}") },
        parallel: settings.parallel.map_or(1, |count| count.get() as usize),
        memory_bytes: settings.memory.map(|size| size.0),
        is_forwarded: false,
    })
}

/// Returns the repositories that applications have built and that `may_use` refuses. An entry that ends with a hyphen
/// stands for all that start with it.
fn foreign_images(tables: &Tables, may_use: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let built = tables.applications.iter().flat_map(|application| application.grants.images.keys());
    let prefixes = tables.applications.iter().filter_map(|application| preview_image_prefix(application));
    let of_previews = prefixes.filter(|prefix| !may_use(&format!("{prefix}0")));
    built.filter(|name| !may_use(name)).cloned().chain(of_previews).collect()
}

/// Returns the node that builds for an application, unless that is this one.
pub(super) async fn other_node(state: &State, application: &str) -> Result<Option<Arc<Node>>, ApiError> {
    let Ok(manager) = state.swarm.manager().await else { return Ok(None) };
    let tables = manager.read().await?;
    Ok(builds::choose_node(&tables, manager.node(), application).map_err(ApiError::unavailable)?.cloned())
}

impl BuildOrder {
    /// Returns the order for another node, which knows neither users nor applications.
    pub(super) async fn forwarded(&self, state: &State, caller: &Caller) -> Result<Self, ApiError> {
        let mut order = Self { is_forwarded: true, ..self.clone() };
        if let Identity::User(user) = &caller.identity
            && user.spec.role != Role::Admin
        {
            let tables = state.swarm.manager().await?.read().await?;
            let foreign = foreign_images(&tables, |name| access::may_use_image(&tables, user, name));
            order.confinement.get_or_insert_with(|| (user.id.to_string(), BTreeSet::new())).1.extend(foreign);
        }
        Ok(order)
    }

    /// Restricts `own`, the rights of the request's sender, as this order demands.
    pub(super) fn rights(&self, own: BuildRights) -> BuildRights {
        let Some((id, foreign)) = self.confinement.clone() else { return own };
        let may_read = move |image: &str| {
            let name = repository(image.split('@').next().unwrap_or(image));
            let is_foreign = foreign.iter().any(|it| *it == name || it.ends_with('-') && name.starts_with(it));
            !is_foreign && if let BuildRights::Confined(client) = &own { (client.may_read)(image) } else { true }
        };
        BuildRights::Confined(ConfinedClient { id, may_read: Arc::new(may_read) })
    }

    /// Makes a build give way to the services of this host. Call it when its turn has come.
    pub(super) fn limit(&self, options: &mut BuildOptions) {
        let default = || default_memory(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default(), self.parallel);
        let allowed = self.memory_bytes.unwrap_or_else(default);
        let wanted = options.limits.memory_bytes;

        options.is_background = true;
        // If systemd manages the cgroup, it only keeps a weight that it was given at the start.
        options.limits.cpu_shares = CPU_SHARES_MIN;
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

pub(crate) async fn show(state: State) -> Result<Json<api::BuildSettings>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let BuildSettings { nodes, memory, parallel } = tables.cluster().map(|it| it.builds.clone()).unwrap_or_default();
    Ok(Json(api::BuildSettings {
        nodes: nodes.iter().filter_map(|id| Some(tables.nodes.get(*id)?.display_name())).collect(),
        memory: memory.map_or(0, |size| size.0),
        parallel: parallel.map_or(1, NonZeroU32::get),
    }))
}

pub(crate) async fn update(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let api::BuildSettings { nodes, memory, parallel } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let settings = BuildSettings {
        nodes: nodes.iter().map(|name| Ok(lookup::find_node(&tables, name)?.id)).collect::<Result<_, ApiError>>()?,
        memory: (memory != 0).then_some(ByteSize(memory)),
        parallel: NonZeroU32::new(parallel),
    };
    manager.execute(caller.principal(), Command::UpdateBuildSettings { settings }).await?;
    Ok(())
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
