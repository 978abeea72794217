//! Finds the nodes on which bind mounts keep services.
//!
//! The cluster cannot move the files of a bind mount, so the replica stays with them. With placement constraints, a
//! user says which nodes have the files, for example on a network share.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::constraint::Constraint;
use skep_model::container::Mount;
use skep_model::task::Slot;
use skep_model::{Node, NodeId, Owner, Service, ServiceMode, Task, TaskSpec};
use skep_tables::Tables;

use crate::error::ControlError;

/// A path on a node that a service mounts, and that the cluster neither moves nor backs up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BoundPath {
    pub service: String,
    pub source: String,
    pub node: NodeId,
    pub is_writable: bool,
    /// Whether the service cannot do without this node.
    pub is_needed: bool,
}

/// Returns [`TaskSpec::files_node`] if that node is still in the cluster.
pub fn files_node(tables: &Tables, task: &TaskSpec) -> Option<NodeId> {
    task.files_node.filter(|node| tables.nodes.contains(*node))
}

/// Returns whether a node satisfies the constraints of a task, and has its files.
pub fn allows(tables: &Tables, task: &TaskSpec, node: &Node) -> bool {
    let mut constraints = task.placement.constraints.iter().filter_map(|text| text.parse::<Constraint>().ok());
    files_node(tables, task).is_none_or(|id| id == node.id) && constraints.all(|rule| rule.is_satisfied_by(node))
}

/// Returns the last task that has run in each slot of a service, with its node, unless that was removed.
fn last_runs<'a>(tables: &'a Tables, service: &Service) -> BTreeMap<Slot, (NodeId, &'a Task)> {
    let mut tasks: Vec<_> = tables.tasks_of_service(service.id).filter(|task| task.running_since.is_some()).collect();
    tasks.sort_by_key(|task| task.meta.created_at);
    let mut runs: BTreeMap<_, _> =
        tasks.into_iter().filter_map(|task| Some((task.slot, (task.node_id?, &**task)))).collect();
    runs.retain(|_, (node, _)| tables.nodes.contains(*node));
    runs
}

/// Returns the nodes on which the replicas of a service have last run.
pub fn nodes_of(tables: &Tables, service: &Service) -> BTreeSet<NodeId> {
    last_runs(tables, service).into_values().map(|(node, _)| node).collect()
}

/// Returns whether each replica of a service stays where it has written to a bind mount. An exclusive service asks
/// for a replacement on another node, and services outside of applications behave as in Docker.
fn follows_its_writes(service: &Service) -> bool {
    let spec = &service.spec;
    service.owner != Owner::Cluster
        && matches!(spec.mode, ServiceMode::Replicated { .. })
        && spec.task_template.placement.constraints.is_empty()
        && !spec.task_template.exclusive
        && !spec.fresh_volumes
}

/// Returns the node on which a replica must stay, and the source of a bind mount that is the reason.
pub fn home<'a>(tables: &Tables, service: &'a Service, slot: Slot) -> Option<(NodeId, &'a str)> {
    let task = &service.spec.task_template;
    let mounts = &task.container.mounts;
    if let Some(node) = files_node(tables, task) {
        let bind = mounts.iter().find(|mount| mount.binds_host_files());
        return Some((node, bind.map_or("of a service next to it", |mount| &mount.source)));
    }
    if !mounts.iter().any(Mount::binds_data) || !follows_its_writes(service) {
        return None;
    }
    let (node, last) = last_runs(tables, service).remove(&slot)?;
    let was_written =
        |source: &str| last.spec.container.mounts.iter().any(|mount| mount.binds_data() && mount.source == source);
    let bind = mounts.iter().find(|mount| mount.binds_data() && was_written(&mount.source))?;
    Some((node, &bind.source))
}

/// Returns the writable bind mounts of all services, and the read-only ones that keep a service on its node.
#[must_use]
pub fn in_use(tables: &Tables) -> BTreeSet<BoundPath> {
    let mut paths = BTreeSet::new();
    for service in tables.services.iter().filter(|service| !service.removed && service.one_off.is_none()) {
        let task = &service.spec.task_template;
        let pinned = files_node(tables, task);
        let mounts = task.container.mounts.iter();
        for mount in mounts.filter(|mount| mount.binds_data() || pinned.is_some() && mount.binds_host_files()) {
            for node in pinned.map_or_else(|| nodes_of(tables, service), |node| BTreeSet::from([node])) {
                let has_other_node = tables.nodes.iter().any(|other| other.id != node && allows(tables, task, other));
                let is_only_choice = !task.placement.constraints.is_empty() && !has_other_node;
                paths.insert(BoundPath {
                    service: service.spec.name.clone(),
                    source: mount.source.clone(),
                    node,
                    is_writable: mount.binds_data(),
                    is_needed: pinned.is_some() || follows_its_writes(service) || is_only_choice,
                });
            }
        }
    }
    paths
}

/// Fails if services cannot do without the bind mounts of a node. `way_out` completes the sentence "Or use".
pub fn check_node_is_free(tables: &Tables, node: &Node, way_out: &str) -> Result<(), ControlError> {
    let needed = in_use(tables).into_iter().filter(|path| path.node == node.id && path.is_needed);
    let needed: Vec<String> = needed.map(|path| format!("{} (of {})", path.source, path.service)).collect();
    if needed.is_empty() {
        return Ok(());
    }
    Err(ControlError::invalid(format!(
        "node {} has bind mounts, which cannot be moved and have no backups: {}. Replace them with volumes, run \
         'skep up' again to upload a project's read-only files, or name other nodes with the files in deploy.placement. \
         Or use {way_out}",
        node.display_name(),
        needed.join(", ")
    )))
}
