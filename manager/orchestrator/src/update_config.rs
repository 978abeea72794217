//! Decides whether the old and the new task of a slot may run at the same time.

use skep_model::container::Mount;
use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::task::StartSign;
use skep_model::{Owner, Service, Task, TaskState};

use super::service_plan::is_dirty;
use super::{ClusterSnapshot, colocation, containers};
use crate::owners::follows_compose;

/// Returns the service's update configuration, or its rollback configuration if `rolling_back`. The order may differ
/// from the configured one.
pub(super) fn effective(cluster: &ClusterSnapshot<'_>, service: &Service, rolling_back: bool) -> UpdateConfig {
    let config = if rolling_back { &service.spec.rollback_config } else { &service.spec.update_config };
    let mut config = config.clone().unwrap_or(UpdateConfig::ABSENT);
    // `stop_first_if_full` says that the cluster has chosen start-first, and not the user.
    if must_stop_first(cluster, service) || config.stop_first_if_full && has_no_clients(cluster, service) {
        config.order = UpdateOrder::StopFirst;
    } else if overlaps_on_reboot(service) && is_leaving_rebooting_node(cluster, service) {
        config.order = UpdateOrder::StartFirst;
    }
    config
}

/// Returns whether the old and the new task of a slot must never run at the same time.
fn must_stop_first(cluster: &ClusterSnapshot<'_>, service: &Service) -> bool {
    let spec = &service.spec;
    // Both tasks would write to the same files, which corrupts a database.
    let writes_to_volume = |mount: &Mount| !mount.read_only && mount.local_volume().is_some();
    if !spec.fresh_volumes && spec.task_template.container.mounts.iter().any(writes_to_volume) {
        return true;
    }
    // The user has forbidden an overlap, or both tasks would have the same fixed address.
    if spec.task_template.exclusive || spec.gives_address_to_task() {
        return true;
    }
    if containers::is_restarting(cluster.tables, service) {
        return true;
    }
    // Two tasks in one network namespace cannot listen on the same port. And a new namespace is useless until the
    // tasks of the other services have moved into it.
    colocation::shares_network(cluster, service)
}

/// Returns whether a service of `skep up` listens on no port. An overlap then keeps no request from failing, and a
/// program such as a scheduler would do its work twice.
fn has_no_clients(cluster: &ClusterSnapshot<'_>, service: &Service) -> bool {
    if !follows_compose(cluster.tables, service.owner) || service.spec.mesh_ports().next().is_some() {
        return false;
    }
    // Only the old tasks count. A new one may not have opened its ports yet.
    let tasks = cluster.tables.tasks_of_service(service.id);
    let mut old = tasks.filter(|task| task.status.state == TaskState::Running && is_dirty(service, task)).peekable();
    old.peek().is_some() && old.all(|task| listens_on_no_port(task))
}

fn listens_on_no_port(task: &Task) -> bool {
    let status = &task.status;
    let may_open_port = status.start_sign == Some(StartSign::ExposedPort) || !task.mesh_ports.is_empty();
    let has_port = !status.listening_ports.is_empty() || status.has_other_ports;
    !has_port && !may_open_port && task.usual_ports.as_ref().is_none_or(Vec::is_empty)
}

/// Returns whether a task of the service is being moved away from a node that is about to reboot.
fn is_leaving_rebooting_node(cluster: &ClusterSnapshot<'_>, service: &Service) -> bool {
    let tasks = service.moving.iter().filter_map(|&id| cluster.tables.tasks.get(id));
    let mut nodes = tasks.filter_map(|task| cluster.tables.nodes.get(task.node_id?));
    nodes.any(|node| node.is_rebooting())
}

/// Returns whether a reboot starts the replacement of a task before it stops the task.
pub fn overlaps_on_reboot(service: &Service) -> bool {
    let spec = &service.spec;
    if spec.task_template.exclusive || spec.gives_address_to_task() {
        return false;
    }
    if spec.update_config.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst) {
        return true;
    }
    // In an application, the order is only stop-first if the user or a writable mount has asked for that. For a plain
    // service, stop-first is merely Docker's default, so its tasks may overlap unless they have data in a bind mount.
    service.owner == Owner::Cluster && !spec.task_template.container.mounts.iter().any(Mount::binds_data)
}
