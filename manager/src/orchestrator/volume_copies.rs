//! Remembers which copy of a local volume has the current data.
//!
//! Several nodes can have a volume of the same name. Each of them is a *copy*. Tasks show which copy
//! a replica uses, but they are deleted when a service is scaled down or removed. The orchestrator
//! therefore records each use in [`Node::volume_uses`], by the name of the service.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::constraint::Constraint;
use skep_model::node::VolumeUse;
use skep_model::task::Slot;
use skep_model::{Node, NodeId, NodeState, ServiceMode, ServiceSpec, Task};
use skep_raft_store::{Tables, Transaction};

use super::local_volumes::{FRESH_VOLUMES_LABEL, names, names_in_spec, writable_names};
use super::{ClusterSnapshot, TaskChange, one_off};

/// Updates the volume uses of all nodes to match the planned tasks.
pub(super) fn record_uses(cluster: &ClusterSnapshot<'_>, changes: &[TaskChange], transaction: &mut Transaction) {
    let mut live: BTreeMap<NodeId, BTreeMap<VolumeUse, &Task>> = BTreeMap::new();
    for task in changes.iter().filter(|change| change.is_live()).map(|change| &*change.task) {
        let Some(node) = task.node_id.and_then(|id| cluster.nodes.get(&id)) else { continue };
        // A one-off container only visits the data of its service.
        for volume in names(task).into_iter().filter(|_| !one_off::is_one_off(cluster.tables, task)) {
            if node.description.volume(&volume).is_none_or(|found| !found.has_device) {
                let (service, slot) = (task.service_name.clone(), recorded_slot(task.slot));
                let used = VolumeUse { volume, service, slot, ended: None, is_outdated: false };
                live.entry(node.id).or_default().insert(used, task);
            }
        }
    }
    // The new uses that take a slot's data to another node.
    let mut moves: BTreeMap<(&str, Slot), Vec<(&VolumeUse, NodeId)>> = BTreeMap::new();
    for (id, uses) in &live {
        let recorded = &cluster.nodes[id].volume_uses;
        for (new, task) in uses.iter().filter(|(new, _)| !recorded.contains(new)) {
            let resumes = recorded.iter().any(|old| is_same_user(old, new) && !old.is_outdated);
            if !resumes && writable_names(task).contains(&new.volume) {
                moves.entry((new.volume.as_str(), new.slot)).or_default().push((new, *id));
            }
        }
    }
    let all_uses = cluster.nodes.values().flat_map(|node| &node.volume_uses);
    let sequence = all_uses.filter_map(|used| used.ended).max().unwrap_or(0) + 1;
    for node in cluster.nodes.values() {
        let mut uses: BTreeSet<VolumeUse> = live.get(&node.id).into_iter().flat_map(BTreeMap::keys).cloned().collect();
        let started: Vec<VolumeUse> = uses.difference(&node.volume_uses).cloned().collect();
        for old in &node.volume_uses {
            let is_replaced = |new: &VolumeUse| {
                let is_known = || node.volume_uses.iter().any(|other| is_same_user(other, new));
                is_same_user(old, new)
                    || new.volume == old.volume && !is_known() && takes_over(cluster.tables, new, old)
            };
            if uses.contains(old) || node.description.volume(&old.volume).is_none() || started.iter().any(is_replaced) {
                continue;
            }
            let mut moved = moves.get(&(old.volume.as_str(), old.slot)).into_iter().flatten();
            let has_moved = moved.any(|(new, to)| *to != node.id && takes_over(cluster.tables, new, old));
            let (ended, is_outdated) = (old.ended.or(Some(sequence)), old.is_outdated || has_moved);
            uses.insert(VolumeUse { ended, is_outdated, ..old.clone() });
        }
        if uses != node.volume_uses {
            transaction.update(Node { volume_uses: uses, ..Node::clone(node) });
        }
    }
}

/// Counts the first slot of a job, which has the number 0, like the first replica of a service.
fn recorded_slot(slot: Slot) -> Slot {
    if slot == Slot::Replica(0) { Slot::Replica(1) } else { slot }
}

fn is_same_user(one: &VolumeUse, other: &VolumeUse) -> bool {
    (&one.volume, &one.service, one.slot) == (&other.volume, &other.service, other.slot)
}

/// Returns whether a new use of a volume continues one that has ended. It does not if the old use
/// belongs to another service that may need its own copy again.
fn takes_over(tables: &Tables, new: &VolumeUse, old: &VolumeUse) -> bool {
    let is_replica = matches!(new.slot, Slot::Replica(_));
    let old_service = tables.services.by_name(&old.service);
    is_replica && (new.service == old.service || old_service.is_none_or(|service| service.spec.mode.is_job()))
}

fn uses_of<'a>(node: &'a Node, volume: &'a str) -> impl Iterator<Item = &'a VolumeUse> {
    node.volume_uses.iter().filter(move |used| used.volume == volume)
}

/// Returns whether all users of the node's copy have since moved to other copies.
pub(super) fn is_outdated(node: &Node, volume: &str) -> bool {
    uses_of(node, volume).next().is_some() && uses_of(node, volume).all(|used| used.is_outdated)
}

/// Returns the node that has the very same volume as `node`, because its host has left the cluster and
/// joined again.
pub(crate) fn rejoined_host<'a>(tables: &'a Tables, node: &Node, volume: &str) -> Option<&'a Node> {
    let found = node.description.volume(volume).filter(|_| node.status.state == NodeState::Down)?;
    tables.nodes.iter().map(AsRef::as_ref).find(|other| {
        other.status.state == NodeState::Ready
            && other.description.hostname == node.description.hostname
            && other.description.volume(volume) == Some(found)
    })
}

/// Returns the services whose data is in the node's copy of a volume, including services that are
/// stopped or removed.
#[must_use]
pub fn services_of_volume(tables: &Tables, node: &Node, volume: &str) -> BTreeSet<String> {
    let current = uses_of(node, volume).filter(|used| !used.is_outdated);
    let tasks = tables.tasks_of_node(node.id).filter(|task| task.is_runnable() && names(task).contains(volume));
    let mut services: BTreeSet<String> =
        current.map(|used| used.service.clone()).chain(tasks.map(|task| task.service_name.clone())).collect();
    // A volume that was filled by hand may wait for the first task of its service.
    if tables.nodes.iter().all(|node| uses_of(node, volume).all(|used| used.is_outdated)) && !is_outdated(node, volume)
    {
        let waiting = tables.services.iter().filter(|service| names_in_spec(&service.spec).contains(volume));
        services.extend(waiting.map(|service| service.spec.name.clone()));
    }
    services
}

/// The copy of a volume that a slot must use.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CopyChoice {
    /// The slot has no data yet, so it can run anywhere.
    Any,
    /// The copy on one of these nodes.
    OneOf(Vec<NodeId>),
    /// The data may be on any of `nodes`. The user has to choose, as `reason` explains.
    Unclear { nodes: Vec<NodeId>, reason: String },
}

/// Chooses the copy of a volume for a slot that has no earlier task. `copies` are the nodes that have
/// the volume, and `taken` are those on which other slots of the service use it.
pub(crate) fn choose(
    volume: &str,
    copies: &[&Node],
    (spec, slot): (&ServiceSpec, Slot),
    taken: &BTreeSet<NodeId>,
) -> CopyChoice {
    let constraints = spec.task_template.placement.constraints.iter();
    let constraints: Vec<Constraint> = constraints.filter_map(|text| text.parse().ok()).collect();
    let is_allowed = |node: &Node| constraints.iter().all(|constraint| constraint.is_satisfied_by(node));
    let ids = |nodes: &[&Node]| nodes.iter().map(|node| node.id).collect::<Vec<_>>();
    let current = current_copies(volume, copies, spec, is_allowed);
    let is_own = |copy: &&CurrentCopy<'_>| {
        copy.slots.contains(&recorded_slot(slot)) && (copy.slots.len() > 1 || !taken.contains(&copy.node.id))
    };
    // If the slots were numbered differently, leave the copies with low numbers to their own slots.
    let other = || current.iter().max_by_key(|copy| copy.slots.first()).filter(|_| taken.is_empty());
    let never_used: Vec<&Node> = copies.iter().copied().filter(|node| uses_of(node, volume).next().is_none()).collect();
    let allowed: Vec<&Node> = never_used.iter().copied().filter(|node| is_allowed(node)).collect();
    match current.iter().find(is_own).or_else(other) {
        // Constraints can select a copy that the user has created, for example from a backup.
        Some(copy) if is_allowed(copy.node) || allowed.is_empty() => CopyChoice::OneOf(vec![copy.node.id]),
        _ if !taken.is_empty() || copies.is_empty() => CopyChoice::Any,
        _ if allowed.len() > replicas(spec) => {
            let reason = format!(
                "volume {volume:?} is on nodes {}, and it is unknown which copy has the current data: remove the \
                 others, or choose one with a constraint such as node.hostname=={}",
                list(&allowed),
                allowed[0].display_name()
            );
            CopyChoice::Unclear { nodes: ids(&allowed), reason }
        }
        _ if !allowed.is_empty() => CopyChoice::OneOf(ids(&allowed)),
        _ if !never_used.is_empty() => CopyChoice::OneOf(ids(&never_used)),
        _ => {
            let reason = format!(
                "the latest copy of volume {volume:?} is gone, and only older ones remain, on {}: remove them to \
                 start with an empty volume, or set the service's label {FRESH_VOLUMES_LABEL}=true to use one",
                list(copies)
            );
            CopyChoice::Unclear { nodes: Vec::new(), reason }
        }
    }
}

/// A copy that has the current data of some slots.
struct CurrentCopy<'a> {
    node: &'a Node,
    slots: BTreeSet<Slot>,
}

/// Returns the copies that were used last, at most one per replica. Considers the copies of other
/// services only if this service has used none.
fn current_copies<'a>(
    volume: &str,
    copies: &[&'a Node],
    spec: &ServiceSpec,
    is_allowed: impl Fn(&Node) -> bool,
) -> Vec<CurrentCopy<'a>> {
    let uses = copies.iter().flat_map(|&node| uses_of(node, volume).map(move |used| (node, used)));
    let mut uses: Vec<(&Node, &VolumeUse)> = uses.filter(|(_, used)| !used.is_outdated).collect();
    // A global service creates a copy on every node, so its uses say the least about the data.
    let rank = |&(node, used): &(&Node, &VolumeUse)| {
        let is_own = used.service == spec.name;
        (is_own, is_own || is_allowed(node), is_own || matches!(used.slot, Slot::Replica(_)))
    };
    let best = uses.iter().map(rank).max();
    uses.retain(|used| Some(rank(used)) == best);
    let created = |node: &Node| node.description.volume(volume).map(|found| found.created);
    uses.sort_by_key(|(node, used)| {
        let replica = if let Slot::Replica(number) = used.slot { Some(number) } else { None };
        (std::cmp::Reverse(used.ended.unwrap_or(u64::MAX)), replica, created(node))
    });
    let mut current: Vec<CurrentCopy<'a>> = Vec::new();
    for (node, used) in uses {
        match current.iter_mut().find(|copy| copy.node.id == node.id) {
            Some(copy) => copy.slots.extend([used.slot]),
            None => current.push(CurrentCopy { node, slots: BTreeSet::from([used.slot]) }),
        }
    }
    current.truncate(replicas(spec));
    current
}

/// Returns the number of copies that a service can use, at least one.
pub(super) fn replicas(spec: &ServiceSpec) -> usize {
    match spec.mode {
        ServiceMode::Replicated { replicas } | ServiceMode::ReplicatedJob { total_completions: replicas, .. } => {
            usize::try_from(replicas).unwrap_or(usize::MAX).max(1)
        }
        ServiceMode::Global | ServiceMode::GlobalJob => usize::MAX,
    }
}

fn list(nodes: &[&Node]) -> String {
    nodes.iter().map(|node| node.display_name()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
