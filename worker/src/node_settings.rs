//! Looks up the things of this node that a task's spec only names: a runtime, block devices, CPUs, and the containers of
//! other services.

use std::collections::BTreeSet;

use skep_engine::{BlockIoLimitKind, ContainerConfig, Engine, NamespaceMode, block_device, has_cgroups_v2};
use skep_model::Task;
use skep_model::container::options::parse_cpuset;

use crate::network_provider;

/// The advice for a task that asks for something that its node lacks.
const HOW_TO_PLACE: &str = "if only some nodes have it, add a placement constraint";

/// Completes the configuration of the container of `task`. Waits until the services whose namespaces it joins run on
/// this node.
///
/// Fails if the node lacks something, because the container must not run without one of its restrictions.
pub(crate) async fn resolve(engine: &Engine, task: &Task, config: &mut ContainerConfig) -> Result<(), String> {
    let runtime = &task.spec.container.extra.runtime;
    let unknown = |_| format!("this node has no runtime {runtime:?}: {HOW_TO_PLACE}");
    config.runtime = engine.containers().runtime(runtime).map_err(unknown)?;

    let limits = &mut config.limits.cgroup;
    for limit in &mut limits.block {
        // The built-in runtime would ignore it.
        if limit.kind == BlockIoLimitKind::Weight && config.runtime.is_none() && !has_cgroups_v2() {
            return Err(format!("cannot set a weight for device {} without cgroup v2: {HOW_TO_PLACE}", limit.path));
        }
        let failed = |error| format!("cannot limit device {}: {error}: {HOW_TO_PLACE}", limit.path);
        (limit.major, limit.minor) = block_device(&limit.path).map_err(failed)?;
    }
    if let Some(requested) = parse_cpuset(&limits.cpuset_cpus)
        && let Some(available) = online_cpus()
        && let Some(missing) = requested.difference(&available).next()
    {
        return Err(format!("this node has no CPU {missing} for the cpuset: {HOW_TO_PLACE}"));
    }

    for mode in config.options.shareable_namespaces_mut() {
        if let NamespaceMode::Container(service) = mode {
            let id = network_provider::wait_until_running(engine, service, task).await;
            *mode = NamespaceMode::Container(id);
        }
    }
    // Such a container has the name of its host, or of the other container.
    if config.options.uts_mode != NamespaceMode::Private {
        config.hostname.clear();
    }
    Ok(())
}

/// Returns the numbers of the host's CPUs, or `None` if they are unknown.
fn online_cpus() -> Option<BTreeSet<u32>> {
    parse_cpuset(std::fs::read_to_string("/sys/devices/system/cpu/online").ok()?.trim())
}
