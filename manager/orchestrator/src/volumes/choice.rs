//! Chooses the copy of a volume for a replica.
//!
//! Invariant: a task never starts on an empty or outdated copy of a volume that has data, unless
//! the user has said so. A user says so by adding replicas, by removing the volume, by forcing the
//! removal of the only node with the data, or with `ServiceSpec::fresh_volumes`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use skep_model::cluster::describe_volume;
use skep_model::constraint::Constraint;
use skep_model::managed_volume::{CopyState, VolumeCopy, VolumeUser};
use skep_model::remedy::Remedy;
use skep_model::task::Slot;
use skep_model::{ManagedVolume, Node, NodeId, NodeState, ServiceMode, ServiceSpec, Timestamp};
use skep_tables::Tables;

use super::catalog::{Catalog, is_recoverable, older_copies, rejoined_host};

/// The nodes on which a replica may use a volume.
#[derive(Debug, PartialEq, Eq)]
pub enum CopyChoice {
    /// The replica has no data, so it can run anywhere.
    Any {
        /// Nodes with a copy that no other replica uses.
        preferred: Vec<NodeId>,
        /// Nodes on which the replica would share the copy of another one.
        taken: BTreeSet<NodeId>,
        /// Whether the replica had a copy to itself, which is lost. It must not share one now.
        had_own_copy: bool,
    },
    /// The data is on one of these nodes.
    OneOf(Vec<NodeId>),
    /// The user has to act, as `reason` explains. The data may be on any of `nodes`.
    Unclear { nodes: Vec<NodeId>, reason: String },
}

/// Returns the first of a service's constraints that excludes a node.
pub fn violated_constraint<'a>(spec: &'a ServiceSpec, node: &Node) -> Option<&'a String> {
    let mut constraints = spec.task_template.placement.constraints.iter();
    constraints.find(|text| text.parse::<Constraint>().is_ok_and(|constraint| !constraint.is_satisfied_by(node)))
}

/// Chooses the copy of the volume `name` for a replica of the service `spec`.
pub fn choose(catalog: &Catalog<'_>, name: &str, spec: &ServiceSpec, user: &VolumeUser) -> CopyChoice {
    let tables = catalog.tables;
    let empty = ManagedVolume::new(name);
    let volume = catalog.get(name).unwrap_or(&empty);
    let exists = |copy: &VolumeCopy| tables.nodes.get(copy.node).is_some();
    let counts = |copy: &&VolumeCopy| exists(copy) || is_recoverable(volume, copy);
    let require = |copy: &VolumeCopy| match exists(copy) {
        true => CopyChoice::OneOf(vec![copy.node]),
        false => CopyChoice::Unclear { nodes: Vec::new(), reason: explain_loss(tables, volume, copy) },
    };
    let own = volume.copy_of(user);
    if let Some(copy) = own.filter(counts) {
        return require(copy);
    }
    // All replicas use one copy of a shared volume. A global service has further copies.
    let is_shared = |copy: &&VolumeCopy| {
        let is_adopted = volume.adopted.as_ref().is_some_and(|adopted| adopted.copy == copy.id);
        (copy.users.iter().any(|user| is_replica(&user.slot)), copy.users.is_empty() || is_adopted)
    };
    let shared = volume.copies_in(CopyState::Current).filter(counts).max_by_key(is_shared);
    if let Some(copy) = shared.filter(|_| volume.is_shared()) {
        return require(copy);
    }
    let is_sibling = |other: &VolumeUser| other.service == user.service && other.slot != user.slot;
    let current = volume.copies_in(CopyState::Current).filter(counts);
    let (taken, free): (Vec<_>, Vec<_>) = current.partition(|copy| copy.users.iter().any(is_sibling));
    let is_allowed =
        |copy: &VolumeCopy| tables.nodes.get(copy.node).is_none_or(|node| violated_constraint(spec, node).is_none());
    let has_slot = |copy: &VolumeCopy| copy.users.iter().any(|other| other.slot == user.slot);
    // A global service creates a copy on every node, so its copies say the least about the data.
    let first_replica =
        |copy: &VolumeCopy| copy.users.iter().map(|user| user.slot).min().filter(is_replica).map(Reverse);
    let best = free.iter().rev().max_by_key(|copy| (is_allowed(copy), has_slot(copy), first_replica(copy)));
    let unrecorded = catalog.unrecorded(name);
    let allowed: Vec<&Node> =
        unrecorded.iter().copied().filter(|node| violated_constraint(spec, node).is_none()).collect();
    // A replica that starts empty next to its data in the trash is in no other replica's way when that returns.
    let trashed =
        volume.copies.iter().filter(|copy| copy.trash.as_ref().is_some_and(|trash| trash.users.contains(user)));
    let trashed = || trashed.clone().map(|copy| copy.node).filter(|&node| volume.current_on(node).is_none());
    let unused = || free.iter().filter(|copy| exists(copy)).map(|copy| copy.node);
    let any = || CopyChoice::Any {
        preferred: unused().chain(ids(&unrecorded)).chain(trashed()).collect(),
        taken: taken.iter().map(|copy| copy.node).collect(),
        had_own_copy: own.is_some_and(|copy| !copy.users.iter().any(is_sibling)),
    };
    let usable_copies = if volume.is_shared() { 1 } else { replicas(spec) };
    match best {
        Some(copy) if !taken.is_empty() && is_allowed(copy) && has_slot(copy) => require(copy),
        _ if !taken.is_empty() => any(),
        // Constraints can select a volume that the user has created on another node.
        Some(copy) if is_allowed(copy) || allowed.is_empty() => require(copy),
        _ if allowed.len() > usable_copies => {
            let names: Vec<_> = allowed.iter().map(|node| node.display_name()).collect();
            let reason = format!(
                "volume {name:?} is on nodes {}, and it is unknown which copy has the current data: remove the \
                 others, or choose one with a constraint such as node.hostname=={}",
                names.join(", "),
                names[0]
            );
            CopyChoice::Unclear { nodes: ids(&allowed).collect(), reason }
        }
        _ if !allowed.is_empty() => CopyChoice::OneOf(ids(&allowed).collect()),
        _ if !unrecorded.is_empty() => CopyChoice::OneOf(ids(&unrecorded).collect()),
        _ => without_current_copy(tables, volume).unwrap_or_else(any),
    }
}

/// Returns the choice for a volume that is on a network file system, or only has older copies.
fn without_current_copy(tables: &Tables, volume: &ManagedVolume) -> Option<CopyChoice> {
    let name = &volume.name;
    if older_copies(volume).next().is_some() {
        let remedy = remedy(tables, volume, None).unwrap_or_default();
        let reason = format!(
            "the current copy of volume {name:?} is gone: {remedy}, or start empty after 'skep volume rm {name}'"
        );
        return Some(CopyChoice::Unclear { nodes: Vec::new(), reason });
    }
    let mounting =
        tables.nodes.iter().filter(|node| node.description.volume(name).is_some_and(|volume| volume.has_device));
    Some(mounting.map(|node| node.id).collect::<Vec<_>>()).filter(|nodes| !nodes.is_empty()).map(CopyChoice::OneOf)
}

/// Returns the command that recovers the most data: from a backup, or from an older copy.
fn recovery(tables: &Tables, volume: &ManagedVolume, lost: Option<&VolumeCopy>) -> Option<Remedy> {
    let name = &volume.name;
    let is_single = has_one_replica(volume);
    let backup = volume.backups.iter().rfind(|backup| lost.is_none_or(|copy| copy.replica() == backup.replica));
    let copy = older_copies(volume).max_by_key(|copy| copy.data_time).filter(|_| is_single);
    if let Some(copy) = copy.filter(|copy| backup.is_none_or(|backup| backup.time <= copy.data_time)) {
        let condition = if is_on_ready_node(tables, copy) { "" } else { " (once that is up)" };
        let text = format!("Use the copy on node {}{condition}", copy.node_name);
        let source = source_argument(copy);
        return Some(if lost.is_some_and(|lost| is_on_ready_node(tables, lost)) {
            Remedy::run(text, format!("skep restore {name} --from {source} --discard-data"))
        } else {
            Remedy::run(text, format!("skep restore {name} --from {source}"))
        });
    }
    // Without an ID, the command would also replace the data of the other replicas.
    let backup = backup?;
    let source = if is_single { "backup" } else { backup.short_id() };
    let time = minute(backup.time);
    Some(Remedy::run(format!("Restore the backup from {time}"), format!("skep restore {name} --from {source}")))
}

/// Returns [`recovery`] as a part of a sentence.
pub fn remedy(tables: &Tables, volume: &ManagedVolume, lost: Option<&VolumeCopy>) -> Option<String> {
    recovery(tables, volume, lost).as_ref().map(Remedy::as_clause)
}

/// Returns the value of `skep restore --from` that selects a standby or outdated copy.
pub fn source_argument(copy: &VolumeCopy) -> String {
    if copy.state == CopyState::Standby { "standby".to_owned() } else { format!("{:.12}", copy.id.to_string()) }
}

fn has_one_replica(volume: &ManagedVolume) -> bool {
    volume.copies_in(CopyState::Current).count() <= 1
}

fn is_on_ready_node(tables: &Tables, copy: &VolumeCopy) -> bool {
    tables.nodes.get(copy.node).is_some_and(|node| node.status.state == NodeState::Ready)
}

/// Lists the ways to go on without the data of a copy: recover it, or start empty.
pub fn ways_out(tables: &Tables, volume: &ManagedVolume, lost: &VolumeCopy) -> Remedy {
    let name = &volume.name;
    let node = &lost.node_name;

    // As long as an older copy exists, no task starts on an empty volume.
    let removes_all = has_one_replica(volume) && older_copies(volume).next().is_some();
    let remove = |before: Remedy| match removes_all {
        true => before.then(format!("skep volume rm {name}")),
        false => before.then(format!("skep volume rm --on {node} {name}")),
    };

    // A copy cannot be removed while its node has tasks for it.
    let mut users = lost.services();
    users.retain(|name| {
        is_on_ready_node(tables, lost) && tables.services.by_name(name).is_some_and(|service| !service.stopped)
    });
    let start_empty = match Vec::from_iter(users).join(" ").as_str() {
        "" => remove(Remedy::say("Start empty")),
        users => remove(Remedy::run("Start empty", format!("skep stop {users}"))).then(format!("skep start {users}")),
    };
    recovery(tables, volume, Some(lost)).unwrap_or_default().or(start_empty)
}

/// Formats a time for messages: `2026-12-28 03:41 UTC`.
pub fn minute(time: Timestamp) -> String {
    let text = time.to_string();
    format!("{} UTC", text.get(..16).unwrap_or(&text).replace('T', " "))
}

/// Explains how to recover the data of a lost copy.
fn explain_loss(tables: &Tables, volume: &ManagedVolume, lost: &VolumeCopy) -> String {
    let name = &volume.name;
    let node = &lost.node_name;
    let ways = ways_out(tables, volume, lost).as_clause();
    format!("volume {name:?} was on node {node}, which is no longer in the cluster: {ways}")
}

/// Describes what becomes of each volume of a node if the node is removed by force.
pub fn removal_consequences(catalog: &Catalog<'_>, node: &Node) -> Vec<String> {
    let describe = |(name, services): (String, BTreeSet<String>)| {
        let volume = catalog.get(&name).filter(|_| catalog.is_recoverable(&name, node.id));
        let remedy = volume.and_then(|volume| remedy(catalog.tables, volume, volume.current_on(node.id)));
        let has_siblings = catalog.get(&name).is_some_and(|volume| !has_one_replica(volume));
        let volume = describe_volume(&name, &services);
        match remedy {
            Some(remedy) if has_siblings => format!(
                "volume {volume} then waits until you {remedy}, or, if its service copies the data from the other replicas, \
                 until you run 'skep volume rm --on {} {name}'",
                node.display_name()
            ),
            None if has_siblings => format!("volume {volume} has no backup, so the data of this replica would be lost"),
            Some(remedy) => format!("volume {volume} then waits until you {remedy}"),
            None => format!("volume {volume} has no backup and no other copy, so its data would be lost"),
        }
    };
    catalog.data_on(node).into_iter().map(describe).collect()
}

/// Returns a sentence to append to the message that a volume's node is down. May be empty.
pub(crate) fn outage_hint(tables: &Tables, name: &str, node: NodeId) -> String {
    let Some(volume) = super::catalog::stored(tables, name) else { return String::new() };
    if volume.current_on(node).is_some_and(|copy| rejoined_host(tables, copy).is_some()) {
        return format!(". The host has joined again: remove its old entry with 'skep node rm {node}'");
    }
    let is_down =
        tables.nodes.get(node).is_some_and(|node| node.status.state == NodeState::Down && !node.is_rebooting());
    let remedy = remedy(tables, volume, volume.current_on(node)).filter(|_| is_down);
    remedy.map(|remedy| format!(". If the node is lost, {remedy}")).unwrap_or_default()
}

/// Returns the number of copies that a service can use, at least one.
pub fn replicas(spec: &ServiceSpec) -> usize {
    match spec.mode {
        ServiceMode::Replicated { replicas } | ServiceMode::ReplicatedJob { total_completions: replicas, .. } => {
            usize::try_from(replicas).unwrap_or(usize::MAX).max(1)
        }
        ServiceMode::Global | ServiceMode::GlobalJob => usize::MAX,
    }
}

pub const fn is_replica(slot: &Slot) -> bool {
    matches!(slot, Slot::Replica(_))
}

fn ids<'a>(nodes: &'a [&Node]) -> impl Iterator<Item = NodeId> + 'a {
    nodes.iter().map(|node| node.id)
}
