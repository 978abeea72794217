//! Decides whether the old and the new task of a slot may run at the same time.

use skep_model::container::Mount;
use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::{Owner, Service};

use super::{ClusterSnapshot, colocation};

/// Returns the service's update configuration, or its rollback configuration if `rolling_back`.
///
/// Forces the order stop-first if the tasks write to a local volume, unless the service allows
/// fresh volumes. With start-first, the old and the new task would write to the same files, which
/// corrupts a database.
///
/// Services that share a network namespace are also updated stop-first. Two tasks in one namespace
/// cannot listen on the same port, and a new namespace is empty until the other tasks have moved. Nor can two tasks use one
/// fixed address.
pub(super) fn effective(cluster: &ClusterSnapshot<'_>, service: &Service, rolling_back: bool) -> UpdateConfig {
    let config = if rolling_back { &service.spec.rollback_config } else { &service.spec.update_config };
    let mut config = config.clone().unwrap_or(UpdateConfig::ABSENT);
    let mut moved_from =
        service.moving.iter().filter_map(|&id| cluster.tables.nodes.get(cluster.tables.tasks.get(id)?.node_id?));
    if overlaps_on_reboot(service) && moved_from.any(|node| node.is_rebooting()) {
        config.order = UpdateOrder::StartFirst;
    }
    let writes_to_volume = |mount: &Mount| !mount.read_only && mount.local_volume().is_some();
    if service.spec.task_template.container.mounts.iter().any(writes_to_volume) && !service.spec.fresh_volumes {
        config.order = UpdateOrder::StopFirst;
    }
    if service.spec.task_template.exclusive
        || service.spec.gives_address_to_task()
        || colocation::shares_network(cluster, service)
    {
        config.order = UpdateOrder::StopFirst;
    }
    config
}

/// Returns whether a reboot starts the replacement of a task before it stops the task. Stop-first is Docker's default,
/// so it says nothing about a plain service. In an application, the user or a writable mount has asked for it.
pub(crate) fn overlaps_on_reboot(service: &Service) -> bool {
    let is_chosen = service.spec.update_config.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst);
    let mut mounts = service.spec.task_template.container.mounts.iter();
    let may_overlap = is_chosen || service.owner == Owner::Cluster && !mounts.any(Mount::binds_data);
    may_overlap && !service.spec.task_template.exclusive && !service.spec.gives_address_to_task()
}
