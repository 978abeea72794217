//! Decides which cluster volumes a task can use on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::container::{Mount, MountKind};
use skep_model::csi_volume::{GROUP_PREFIX, Scope, Sharing};
use skep_model::id::CsiVolumeId;
use skep_model::node::Availability;
use skep_model::task::{TaskSpec, VolumeAttachment};
use skep_model::{CsiVolume, Node, NodeId};

/// The cluster volumes and the tasks that use them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Volumes(BTreeMap<CsiVolumeId, VolumeView>);

/// A cluster volume and its current use by tasks.
#[derive(Clone, Debug)]
struct VolumeView {
    volume: Arc<CsiVolume>,
    uses: Vec<VolumeUse>,
}

/// The use of a cluster volume by one task.
#[derive(Clone, Copy, Debug)]
struct VolumeUse {
    node: NodeId,
    is_read_only: bool,
}

/// Returns whether `spec` mounts a cluster volume.
pub(crate) fn has_mounts(spec: &TaskSpec) -> bool {
    mounts(spec).next().is_some()
}

/// Returns the mounts in `spec` that refer to cluster volumes.
fn mounts(spec: &TaskSpec) -> impl Iterator<Item = &Mount> {
    spec.container.mounts.iter().filter(|mount| mount.kind == MountKind::Cluster)
}

impl Volumes {
    pub(crate) fn set(&mut self, volume: Arc<CsiVolume>) {
        self.0.insert(volume.id, VolumeView { volume, uses: Vec::new() });
    }

    /// Records that a task on `node` uses these volumes.
    pub(crate) fn take(&mut self, node: NodeId, spec: &TaskSpec, attachments: &[VolumeAttachment]) {
        for attachment in attachments {
            let is_read_only = mounts(spec).any(|mount| mount.target == attachment.target && mount.read_only);
            if let Some(view) = self.0.get_mut(&attachment.id) {
                view.uses.push(VolumeUse { node, is_read_only });
            }
        }
    }

    /// Chooses a volume that is usable on `node` for each cluster volume mount in `spec`. Returns
    /// `None` if any mount has no suitable volume.
    pub(crate) fn choose(&self, node: &Node, spec: &TaskSpec) -> Option<Vec<VolumeAttachment>> {
        let mut chosen: Vec<VolumeAttachment> = Vec::new();
        for mount in mounts(spec) {
            let fits = |view: &&VolumeView| {
                view.volume.matches_source(&mount.source)
                    && !chosen.iter().any(|taken| taken.id == view.volume.id)
                    && view.rejection(mount.read_only).is_none()
                    && view.can_publish_to(node)
                    && self.has_capacity(view, node)
            };
            // Prefer a volume that is already published to the node.
            let here = |view: &&VolumeView| view.volume.status_on(node.id).is_some();
            let fitting = || self.0.values().filter(fits);
            let view = fitting().find(here).or_else(|| fitting().next())?;
            chosen.push(VolumeAttachment {
                id: view.volume.id,
                source: mount.source.clone(),
                target: mount.target.clone(),
            });
        }
        Some(chosen)
    }

    /// Returns whether `node` can use the volume `wanted` without exceeding the storage driver's
    /// limit of volumes per node.
    fn has_capacity(&self, wanted: &VolumeView, node: &Node) -> bool {
        let name = &wanted.volume.spec.driver.name;
        let volumes_max = node.description.csi_driver(name).map_or(0, |driver| driver.max_volumes_per_node);
        let is_here = |view: &VolumeView| {
            view.volume.status_on(node.id).is_some() || view.uses.iter().any(|used| used.node == node.id)
        };
        if volumes_max == 0 || is_here(wanted) {
            return true;
        }
        let others = self.0.values().filter(|view| view.volume.spec.driver.name == *name && is_here(view)).count();
        i64::try_from(others).is_ok_and(|others| others < volumes_max)
    }

    /// Explains why a cluster volume that `spec` mounts is unusable on every node, for example
    /// because it does not exist or is paused. Returns `None` if there is no such cluster-wide
    /// problem; individual nodes may still be unable to use the volume.
    pub(crate) fn unavailability_reason(&self, spec: &TaskSpec) -> Option<String> {
        mounts(spec).find_map(|mount| self.why_unusable(mount))
    }

    /// Returns why none of the volumes that `mount` names can be used, or `None` if one of them can.
    fn why_unusable(&self, mount: &Mount) -> Option<String> {
        let mut reasons = BTreeSet::new();
        for view in self.0.values().filter(|view| view.volume.matches_source(&mount.source)) {
            let reason = view.rejection(mount.read_only).or_else(|| view.driver_error())?;
            reasons.insert(reason);
        }
        if reasons.is_empty() {
            return Some(match mount.source.strip_prefix(GROUP_PREFIX) {
                Some(group) => format!("there is no cluster volume in group {group:?}"),
                None => format!("there is no cluster volume {}", mount.source),
            });
        }
        Some(Vec::from_iter(reasons).join("; "))
    }
}

impl VolumeView {
    /// Returns why a new task cannot mount this volume on any node, for example because the volume
    /// is paused. Returns `None` if there is no such reason.
    fn rejection(&self, read_only: bool) -> Option<String> {
        let spec = &self.volume.spec.cluster;
        let name = &self.volume.spec.name;
        if self.volume.pending_delete {
            return Some(format!("volume {name} is being removed"));
        }
        if self.volume.info.is_none() {
            let reason = self.volume.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
            return Some(format!("volume {name} is not created yet{reason}"));
        }
        match spec.availability {
            Availability::Active => {}
            Availability::Pause => return Some(format!("volume {name} is paused")),
            Availability::Drain => return Some(format!("volume {name} is drained")),
        }
        let conflict = match spec.access_mode.sharing {
            Sharing::None => !self.uses.is_empty(),
            Sharing::ReadOnly if !read_only => return Some(format!("volume {name} can only be mounted read-only")),
            Sharing::OneWriter => !read_only && self.uses.iter().any(|used| !used.is_read_only),
            Sharing::ReadOnly | Sharing::All => false,
        };
        conflict.then(|| format!("volume {name} is in use by another task"))
    }

    /// Returns a message with the error that the storage driver last reported for this volume, or
    /// `None` if there is no error.
    fn driver_error(&self) -> Option<String> {
        let CsiVolume { spec, problem, .. } = &*self.volume;
        problem.as_ref().map(|problem| format!("volume {}: {problem}", spec.name))
    }

    /// Returns whether the volume can be made available on `node`. The node must have access to the
    /// storage, and a volume that is limited to one node at a time must not be on another node.
    fn can_publish_to(&self, node: &Node) -> bool {
        let elsewhere = || {
            self.volume.publish_status.iter().any(|status| status.node != node.id)
                || self.uses.iter().any(|used| used.node != node.id)
        };
        let scope = self.volume.spec.cluster.access_mode.scope;
        self.volume.is_accessible_from(node) && !(scope == Scope::Single && elsewhere())
    }
}
