//! Chooses the node that has the files of a service's bind mounts.

use std::sync::Arc;

use skep_model::container::Mount;
use skep_model::{Node, NodeId, Service, ServiceSpec, TaskSpec};
use skep_tables::Tables;

use crate::managed_volumes::bind_mounts;

/// Sets the [`TaskSpec::files_node`] of a service. `found_on` is the node on which the client has found files that
/// the service needs. `earlier` are the service's running version, and the services that it may replace.
///
/// A service keeps the node that has its files, even if this deployment comes from another host: it would find an
/// empty directory there. Returns the node in that case.
pub(super) fn place<'a>(
    tables: &'a Tables,
    found_on: Option<NodeId>,
    spec: &mut ServiceSpec,
    earlier: &[&Arc<Service>],
) -> Option<&'a Arc<Node>> {
    let mut candidates = earlier.iter().filter(|old| has_same_files(&old.spec, spec));
    let former = candidates.find_map(|old| {
        let nodes = bind_mounts::nodes_of(tables, old);
        let ran_on = nodes.first().copied().filter(|_| found_on.is_some() && nodes.len() == 1);
        tables.nodes.get(bind_mounts::files_node(tables, &old.spec.task_template).or(ran_on)?)
    });
    let task: &mut TaskSpec = Arc::make_mut(&mut spec.task_template);
    task.files_node = None;
    // With a constraint that excludes the node, the user says that the files are elsewhere now.
    let former = former.filter(|node| bind_mounts::allows(tables, task, node));
    let has_new_constraints = earlier.iter().any(|old| {
        let before = &old.spec.task_template.placement.constraints;
        old.spec.name == spec.name && task.placement.constraints.iter().any(|constraint| !before.contains(constraint))
    });
    let former = former.filter(|_| found_on.is_some() || !has_new_constraints);
    task.files_node = former.map(|node| node.id).or(found_on);
    former.filter(|node| Some(node.id) != found_on)
}

/// Returns whether a new version of a service mounts the same path of a host, or has its data at the same target.
fn has_same_files(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let is_same = |before: &Mount, after: &Mount| {
        let has_same_target = old.name == new.name && before.target == after.target;
        let has_data = before.binds_data() && after.binds_data();
        before.binds_host_files() && after.binds_host_files() && before.source == after.source
            || has_data && has_same_target
            || before.local_device().is_some() && before.source == after.source
    };
    let mut before = old.task_template.container.mounts.iter();
    before.any(|before| new.task_template.container.mounts.iter().any(|after| is_same(before, after)))
}
