//! Keeps a service on the node that has the files of its bind mounts.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use skep_model::container::{Mount, MountKind};
use skep_model::{Extensible, Node, NodeId, ServiceSpec, TaskSpec};
use skep_tables::Tables;

/// The start of the constraint that keeps a service on the node with its files.
const NODE_CONSTRAINT: &str = "node.id==";

/// The host on which the client has read the Compose files.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct HostFiles {
    /// `None` if the client does not run on a node.
    pub node: Option<NodeId>,
    /// The sources of old and new bind mounts that are directories with files on that node.
    pub filled_directories: BTreeSet<String>,
}

/// Constrains a service to the node with its files. A service that needs the files of one node keeps them, even
/// if this deployment comes from another host or checkout: it would find an empty directory there. Returns the
/// node in that case. `before` is the running version of the service.
pub(super) fn place<'a>(
    tables: &'a Tables,
    host: &HostFiles,
    needs_files: bool,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
    orphans: &[&ServiceSpec],
) -> Option<&'a Arc<Node>> {
    let task = Arc::make_mut(&mut spec.task_template);
    let own = task.placement.constraints.clone();
    let constraint = host.node.filter(|_| needs_files).map(|node| format!("{NODE_CONSTRAINT}{node}"));
    task.placement.constraints.extend(constraint.filter(|constraint| !own.contains(constraint)));
    // A renamed service is recognized by its data directory.
    let before = before.or_else(|| orphans.iter().copied().find(|old| shares_data(&old.task_template, task)))?;
    keep_files(tables, task, own, &before.task_template, host)
}

/// Returns whether two tasks write to bind mounts with the same target and the same directory name.
fn shares_data(one: &TaskSpec, other: &TaskSpec) -> bool {
    let keys = |task: &TaskSpec| -> Vec<_> {
        let writable = task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Bind && !mount.read_only);
        writable
            .map(|mount| (mount.target.clone(), Path::new(&mount.source).file_name().map(OsStr::to_owned)))
            .collect()
    };
    keys(one).iter().any(|key| keys(other).contains(key))
}

/// Gives `task` the node and the bind sources of the running version `before`, if its own would
/// differ. `own` are the constraints in the Compose file. Returns the node if anything has changed.
fn keep_files<'a>(
    tables: &'a Tables,
    task: &mut TaskSpec,
    own: Vec<String>,
    before: &TaskSpec,
    host: &HostFiles,
) -> Option<&'a Arc<Node>> {
    let mut pins = before.placement.constraints.iter().filter(|constraint| !own.contains(constraint));
    let pinned = pins.find_map(|constraint| constraint.strip_prefix(NODE_CONSTRAINT))?;
    let node = tables.nodes.get(pinned.parse().ok()?)?;
    let is_bind = |mount: &&Mount| mount.kind == MountKind::Bind;
    let is_moved = own.iter().any(|constraint| !before.placement.constraints.contains(constraint));
    if is_moved || ![&*task, before].iter().all(|spec| spec.container.mounts.iter().any(|mount| is_bind(&mount))) {
        return None;
    }
    let is_local = host.node == Some(node.id);
    let has_files = |dir: &str| host.filled_directories.contains(dir);
    let mut has_changed = !is_local;
    let targets: Vec<String> = task.container.mounts.iter().map(|mount| mount.target.clone()).collect();
    for mount in task.container.mounts.iter_mut().filter(|mount| mount.kind == MountKind::Bind) {
        // The same directory of another checkout has the same last component.
        let has_same_name = |old: &&Mount| Path::new(&old.source).file_name() == Path::new(&mount.source).file_name();
        let candidates: Vec<&Mount> = before.container.mounts.iter().filter(is_bind).filter(has_same_name).collect();
        let old = match candidates[..] {
            // The target may have changed, but a further mount is another directory.
            [only] if !targets.contains(&only.target) => Some(only),
            _ => candidates.into_iter().find(|old| old.target == mount.target),
        };
        if let Some(old) = old.filter(|old| !is_local || (has_files(&old.source) && !has_files(&mount.source))) {
            mount.source.clone_from(&old.source);
            has_changed = true;
        }
    }
    if !is_local {
        task.placement.constraints = [own, vec![format!("{NODE_CONSTRAINT}{pinned}")]].concat();
    }
    has_changed.then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::orchestrator::tests::{World, replicated};

    #[test]
    fn service_keeps_its_data_directory_when_deployed_from_elsewhere() {
        let tables = World::new(2, replicated(0)).tables;
        let nodes: Vec<NodeId> = tables.nodes.iter().map(|node| node.id).collect();
        let spec = |node: Option<NodeId>, source: &str, target: &str| {
            let mut task = TaskSpec::default();
            task.placement.constraints.extend(node.map(|node| format!("{NODE_CONSTRAINT}{node}")));
            let (source, target) = (source.into(), target.into());
            task.container.mounts.push(Mount { kind: MountKind::Bind, source, target, ..Mount::default() });
            ServiceSpec { task_template: Arc::new(task), ..ServiceSpec::default() }
        };
        let old = spec(Some(nodes[0]), "/first/data", "/v");
        // Columns: the client's node, the new source and target, whether the service is renamed, the expected source.
        for (node, source, target, is_renamed, expected) in [
            (1, "/second/data", "/v", false, "/first/data"),
            (1, "/second/data", "/w", false, "/first/data"),
            (1, "/second/data", "/v", true, "/first/data"),
            (0, "/second/data", "/v", false, "/first/data"),
            (0, "/other", "/v", false, "/other"),
        ] {
            let host = HostFiles { node: Some(nodes[node]), filled_directories: ["/first/data".into()].into() };
            let mut new = spec(None, source, target);
            place(&tables, &host, true, &mut new, Some(&old).filter(|_| !is_renamed), &[&old]);
            assert_eq!(new, spec(Some(nodes[0]), expected, target), "from {node}: {source}:{target}");
        }
    }
}
