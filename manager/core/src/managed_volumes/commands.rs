//! The commands for volumes and backups. Most of them check a request, and create its operations.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::backup::{Attempt, Backup, Location};
use skep_model::backup_plan::BackupPlan;
use skep_model::managed_volume::{CopyState, TrashId, TrashReason, VolumeCopy};
use skep_model::units::ByteSize;
use skep_model::volume_operation::{Phase, Request, RestoredVolume};
use skep_model::{
    CopyId, Extensible, ManagedVolume, Node, NodeId, NodeState, OperationId, SecretBytes, TaskState, Timestamp,
    VolumeOperation,
};
use skep_tables::{Tables, Transaction};

use super::catalog::{Catalog, derive_id, new_copy, older_copies, stored, target};
use super::group::only_copy;
use super::mounts::{names, names_in_spec};
use super::outcome::{all_backups, edit, end};
use super::start::{self, find, replaced_copy};
use super::steps::unfinished;
use super::{backup_plans, backup_sets, reverted, schedule, trash};
use crate::operations;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::draft::Draft;

/// Maximum number of operations that have not ended. Commands fail at this limit.
const UNFINISHED_MAX: usize = 1000;

/// A command for volumes or backups. If it creates operations, its outcome is the ID of their batch.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum VolumeCommand {
    Move {
        volume: String,
        /// Only needed if the volume has several current copies.
        from: Option<NodeId>,
        to: NodeId,
        /// The limit in bytes per second while the service runs. Zero: none.
        rate: ByteSize,
    },
    Promote {
        volume: String,
        /// `None`: the standby or outdated copy with the latest data.
        copy: Option<CopyId>,
        /// Whether to promote the copy even if the current one is on a node that is ready.
        force: bool,
    },
    /// Puts copies into the trash, also on nodes that are down. Keeps their backups. The outcome is a [`TrashId`].
    Remove {
        volumes: Vec<String>,
        copies: CopySelection,
        /// Whether to delete the copies instead.
        now: bool,
    },
    /// An empty key means the key of the present target, or a new one if there is none.
    SetTarget {
        location: Location,
        key: SecretBytes,
    },
    /// Backs up these volumes and the cluster's state. Empty: all volumes that have a schedule.
    BackUp {
        volumes: Vec<String>,
    },
    Restore {
        scope: RestoreScope,
        node: Option<NodeId>,
    },
    Prune,
    Verify,
    /// Makes copies in the trash current again. See [`recovered_copies`].
    Recover {
        volumes: Vec<String>,
        id: String,
        /// Whether a standby or outdated copy may replace a volume that works.
        force: bool,
    },
    /// Continues with the copies of these volumes whose disks have returned to an earlier state.
    Accept {
        volumes: Vec<String>,
    },
    /// Gives a volume the shorter plan for backups that its services ask for, which must be `plan`.
    ShortenPlan {
        volume: String,
        plan: BackupPlan,
    },
    /// Sets whether a worker may get standby copies.
    AllowStandbyCopies {
        node: NodeId,
        is_allowed: bool,
    },
    /// Gives a volume another name. The services that mount it restart.
    Rename {
        volume: String,
        new_name: String,
    },
    /// Makes the standby copies of several volumes current, in one batch. See [`promoted_standby_copies`].
    PromoteStandbyCopies {
        volumes: Vec<String>,
        /// Whether to include the volumes whose current copy is on a node that is ready.
        force: bool,
    },
}

/// The copies of a volume that a command deletes.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum CopySelection {
    All,
    /// The copies on the node with this host name or ID. The node may have been removed.
    On(String),
    Outdated,
    /// The copies in the trash. They are always deleted.
    Trashed,
    /// Like `Trashed`, but only on one node, as with `On`.
    TrashedOn(String),
}

/// The volumes that a command restores.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum RestoreScope {
    Volume {
        name: String,
        /// The start of a backup's ID. Empty: the latest backup of each replica.
        backup: String,
        /// The name of a new volume. Empty: the volume is replaced, with the others of its backup's set.
        new_name: String,
    },
    /// The latest backups of an application's volumes.
    Application(String),
    /// The latest backups of all volumes that have a current copy, or that a service mounts.
    All,
    /// Exactly the backups with these IDs, even if they were made at different times.
    Backups(Vec<String>),
    /// A copy on a node, which becomes a new volume. See [`Request::Duplicate`].
    Copy { name: String, copy: Option<CopyId>, new_name: String },
}

/// Returns the transaction for a command. `id` becomes the ID of the first operation.
pub(crate) fn execute(
    tables: &Tables,
    id: u128,
    command: VolumeCommand,
    now: Timestamp,
) -> Result<(Transaction, Outcome), ControlError> {
    let mut draft = Draft::new(tables, now);
    let trash_id = TrashId::from_u128(id);
    let requests = match command {
        VolumeCommand::Remove { volumes, copies, now } => {
            let catalog = Catalog::new(tables);
            let trash =
                (!now && !matches!(copies, CopySelection::Trashed | CopySelection::TrashedOn(_))).then_some(trash_id);
            volumes.iter().try_for_each(|name| remove(&mut draft, &catalog, name, &copies, trash))?;
            return Ok((draft.transaction(), trash.map_or(Outcome::Done, |id| Outcome::Created(id.to_string()))));
        }
        VolumeCommand::Accept { volumes } => {
            volumes.iter().try_for_each(|name| reverted::accept(&mut draft, trash_id, name))?;
            return Ok((draft.transaction(), Outcome::Done));
        }
        VolumeCommand::ShortenPlan { volume, plan } => {
            backup_plans::shorten(&mut draft, &volume, plan)?;
            return Ok((draft.transaction(), Outcome::Done));
        }
        VolumeCommand::AllowStandbyCopies { node, is_allowed } => {
            let node = tables.nodes.get(node).ok_or_else(|| ControlError::not_found("node", node))?;
            draft.put(Node { takes_standby_copies: is_allowed, ..Node::clone(node) })?;
            // Do not wait for the next interval.
            for volume in tables.managed_volumes.iter().filter(|volume| volume.standby_attempt.error.is_some()) {
                edit(&mut draft, &volume.name, |volume| volume.standby_attempt = Attempt::default())?;
            }
            return Ok((draft.transaction(), Outcome::Done));
        }
        VolumeCommand::Recover { volumes, id, force } => {
            let groups = recovered_entries(tables, &volumes, &id, force)?;
            let first = groups.iter().filter_map(|group| group.first());
            first.map(|entry| Request::Promote { volume: entry.volume.name.clone(), copy: entry.copy.id }).collect()
        }
        VolumeCommand::Rename { volume, new_name } => {
            super::rename::execute(&mut draft, &volume, &new_name)?;
            return Ok((draft.transaction(), Outcome::Done));
        }
        VolumeCommand::Move { volume, from, to, rate } => {
            let from = from.map_or_else(|| home(find(tables, &volume)?), Ok)?;
            vec![Request::Move { volume, from, to, rate, is_return: false }]
        }
        VolumeCommand::Promote { volume, copy, force } => {
            let copy = promoted_copy(tables, &volume, copy, force)?.id;
            vec![Request::Promote { volume, copy }]
        }
        VolumeCommand::PromoteStandbyCopies { volumes, force } => {
            let groups = promoted_standby_copies(tables, &volumes, force)?;
            let first = groups.iter().filter_map(|group| group.first());
            first.map(|entry| Request::Promote { volume: entry.volume.to_owned(), copy: entry.copy.id }).collect()
        }
        VolumeCommand::SetTarget { location, key } => {
            let known = || target(tables).map_or_else(new_key, |target| target.key.clone());
            vec![Request::SetTarget { location, key: if key.is_empty() { known() } else { key }, must_exist: false }]
        }
        VolumeCommand::BackUp { volumes } => backups(tables, &volumes)?,
        VolumeCommand::Restore { scope, node } => restores(tables, &scope, node)?,
        VolumeCommand::Prune => vec![Request::Prune { snapshots: backup_sets::expired(tables, now) }],
        VolumeCommand::Verify => vec![Request::Verify],
    };
    if let Some(batch) = repeated_batch(tables, &requests) {
        return Ok((draft.transaction(), Outcome::Created(batch.to_string())));
    }
    if unfinished(tables).count() >= UNFINISHED_MAX {
        return Err(ControlError::new(ControlErrorKind::Conflict, "too many operations are waiting: try again later"));
    }
    // One volume that is out of reach must not prevent the backups of the others.
    for request in requests.iter().filter(|request| !matches!(request, Request::BackUp { .. })) {
        start::prepare(tables, request).map_err(|error| ControlError::invalid(error.message))?;
    }
    schedule::create(&mut draft, id, requests, false)?;
    Ok((draft.transaction(), Outcome::Created(OperationId::from_u128(id).to_string())))
}

/// Returns 256 random bits in hexadecimal.
fn new_key() -> SecretBytes {
    let [high, low]: [u128; 2] = rand::random();
    SecretBytes::new(format!("{high:032x}{low:032x}").into_bytes())
}

fn home(volume: &ManagedVolume) -> Result<NodeId, ControlError> {
    let nodes: Vec<_> = volume.copies_in(CopyState::Current).map(|copy| copy.node_name.as_str()).collect();
    let name = &volume.name;
    only_copy(volume).map(|copy| copy.node).ok_or_else(|| match nodes.is_empty() {
        true => ControlError::invalid(format!("volume {name} has no current copy")),
        false => {
            ControlError::invalid(format!("volume {name} is on nodes {}: choose one with --from", nodes.join(", ")))
        }
    })
}

/// Returns the copies that [`VolumeCommand::Promote`] would make current: the chosen one, and those of the other
/// volumes of its tasks.
///
/// # Errors
///
/// - The volume does not exist.
/// - It has no standby or outdated copy, or none with the ID `id`.
/// - Its current copy is on a node that is up, and `force` is not set.
/// - A volume has several current copies, and it is unclear which of them would be replaced.
pub fn promoted_copies<'a>(
    tables: &'a Tables,
    name: &str,
    id: Option<CopyId>,
    force: bool,
) -> Result<Vec<RecoveredCopy<'a>>, ControlError> {
    let twins = start::with_twins(tables, find(tables, name)?, promoted_copy(tables, name, id, force)?);
    twins.into_iter().map(|(volume, copy)| RecoveredCopy::new(volume, copy)).collect()
}

fn promoted_copy<'a>(
    tables: &'a Tables,
    name: &str,
    id: Option<CopyId>,
    force: bool,
) -> Result<&'a VolumeCopy, ControlError> {
    let volume = find(tables, name)?;
    let is_selected = |copy: &&VolumeCopy| id.is_none_or(|id| id == copy.id);
    let older = older_copies(volume).filter(is_selected).max_by_key(|copy| copy.data_time);
    let copy = match older.or_else(|| volume.copies_in(CopyState::Trashed).find(|copy| id == Some(copy.id))) {
        Some(copy) => copy,
        None if id.is_none() && trash::entries_of(volume).next().is_some() => {
            return Err(ControlError::invalid(format!(
                "the earlier data of volume {name} is in the trash: see 'skep restore {name} --from trash'"
            )));
        }
        None => {
            let place = if id.is_some() { " with that ID" } else { "" };
            return Err(ControlError::invalid(format!(
                "volume {name} has no standby or outdated copy{place}: see 'skep restore {name}'"
            )));
        }
    };
    match working_copy(tables, volume) {
        Some(current) if !force => Err(ControlError::invalid(format!(
            "the current copy of volume {name} is on node {}, which is up: 'skep volume move' loses no data. To give \
             up the latest writes, add --discard-data",
            current.node_name
        ))),
        Some(_) | None => Ok(copy),
    }
}

/// Returns the current copy of a volume if its node is ready, and its disk has not returned to an earlier state.
fn working_copy<'a>(tables: &Tables, volume: &'a ManagedVolume) -> Option<&'a VolumeCopy> {
    only_copy(volume).filter(|copy| {
        tables.nodes.get(copy.node).is_some_and(|node| node.status.state == NodeState::Ready)
            && reverted::reverted_to(tables, copy).is_none()
    })
}

/// Returns the copies that [`VolumeCommand::PromoteStandbyCopies`] would make current, in groups that belong together.
/// Without `force`, skips the volumes whose current copy is on a node that is up.
///
/// # Errors
///
/// - A volume does not exist, or needs a standby copy and has none.
/// - All volumes were skipped.
/// - A volume has several current copies, and it is unclear which of them would be replaced.
pub fn promoted_standby_copies<'a>(
    tables: &'a Tables,
    volumes: &[String],
    force: bool,
) -> Result<Vec<Vec<RecoveredCopy<'a>>>, ControlError> {
    let mut groups: Vec<Vec<RecoveredCopy<'a>>> = Vec::new();
    for name in volumes {
        let volume = find(tables, name)?;
        let is_included = groups.iter().flatten().any(|entry| entry.volume == name);
        if is_included || !force && working_copy(tables, volume).is_some() {
            continue;
        }
        let Some(standby) = volume.copies_in(CopyState::Standby).next() else {
            return Err(ControlError::invalid(format!("volume {name} has no standby copy: see 'skep restore {name}'")));
        };
        let twins = start::with_twins(tables, volume, standby).into_iter();
        groups.push(twins.map(|(volume, copy)| RecoveredCopy::new(volume, copy)).collect::<Result<_, _>>()?);
    }
    if groups.is_empty() {
        return Err(ControlError::invalid(
            "nothing was restored, because the nodes of these volumes are up: --discard-data gives up the latest writes",
        ));
    }
    Ok(groups)
}

/// A copy that a command would make current.
#[derive(Debug)]
pub struct RecoveredCopy<'a> {
    pub volume: &'a str,
    pub copy: &'a VolumeCopy,
    pub replaced: Option<&'a VolumeCopy>,
}

impl<'a> RecoveredCopy<'a> {
    fn new(volume: &'a ManagedVolume, copy: &'a VolumeCopy) -> Result<Self, ControlError> {
        let replaced = start::promotion_replaces(volume, copy).map_err(ControlError::invalid)?;
        Ok(Self { volume: &volume.name, copy, replaced })
    }
}

/// Returns the copies that [`VolumeCommand::Recover`] would make current. `id` is the start of a [`TrashId`], or
/// empty. Without `volumes`, all copies with that ID are recovered.
///
/// # Errors
///
/// - `volumes` and `id` select nothing in the trash, or are ambiguous.
/// - They select a former standby or outdated copy of a volume that works, and `force` is not set.
/// - A volume has several current copies, and it is unclear which of them would be replaced.
pub fn recovered_copies<'a>(
    tables: &'a Tables,
    volumes: &[String],
    id: &str,
    force: bool,
) -> Result<Vec<RecoveredCopy<'a>>, ControlError> {
    let entries = recovered_entries(tables, volumes, id, force)?.into_iter().flatten();
    entries.map(|entry| RecoveredCopy::new(entry.volume, entry.copy)).collect()
}

fn recovered_entries<'a>(
    tables: &'a Tables,
    volumes: &[String],
    id: &str,
    force: bool,
) -> Result<Vec<Vec<trash::Entry<'a>>>, ControlError> {
    let groups = trash::select(tables, volumes, id)?;
    // A volume and its standby copy have the same ID in the trash. A repeated command would select the standby copy.
    let loses_writes = |entry: &&trash::Entry<'_>| {
        entry.trash.state != CopyState::Current && working_copy(tables, entry.volume).is_some()
    };
    match groups.iter().flatten().find(loses_writes) {
        Some(entry) if !force => Err(ControlError::invalid(format!(
            "this selects a standby or outdated copy, but volume {} works. To give up its later writes, add \
             --discard-data",
            entry.volume.name
        ))),
        Some(_) | None => Ok(groups),
    }
}

/// Ends the operation `id` and its parts, as far as they have not replaced a copy yet.
pub(crate) fn cancel(draft: &mut Draft<'_>, id: OperationId, cause: &str) -> Result<(), ControlError> {
    for operation in unfinished(draft.base()).filter(|operation| operation.phase != Phase::Starting) {
        if operation.id == id || operation.batch == id && !operation.is_automatic {
            end(draft, operation.clone(), Err(cause.to_owned()))?;
        }
    }
    Ok(())
}

/// Returns the unfinished batch that a command with these requests only repeats.
fn repeated_batch(tables: &Tables, requests: &[Request]) -> Option<OperationId> {
    // A backup that has begun lacks the writes since then.
    let is_as_good = |operation: &VolumeOperation| match operation.request {
        Request::BackUp { .. } | Request::BackUpCluster => operation.phase == Phase::Waiting,
        _ => operation.phase != Phase::Failed && !operations::is_stranded_restore(tables, operation),
    };
    let mut batches = unfinished(tables).filter(|operation| !operation.is_automatic).map(|operation| operation.batch);
    batches.find(|&batch| {
        let members = Vec::from_iter(tables.volume_operations.iter().filter(|operation| operation.batch == batch));
        members.len() == requests.len()
            && members.iter().all(|operation| is_as_good(operation) && requests.contains(&operation.request))
    })
}

/// Puts all copies of a volume of a removed application into the trash. Unlike [`VolumeCommand::Remove`], this also
/// deletes the volumes that mount a device. The files on the device stay.
pub(crate) fn remove_volume(draft: &mut Draft<'_>, name: &str) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    let nodes = tables.nodes.iter().filter(|node| node.description.volume(name).is_some_and(|found| found.has_device));
    let mounts =
        nodes.map(|node| VolumeCopy { is_unconfirmed: true, ..new_copy(&tables, name, node, CopyState::Deleted) });
    let owner = stored(&tables, name).and_then(|volume| volume.owner);
    let id = TrashId::from_u128(derive_id(draft.base(), format_args!("removal {owner:?}")));
    let removed = remove(draft, &Catalog::new(&tables), name, &CopySelection::All, Some(id));
    edit(draft, name, |volume| volume.copies.extend(mounts)).and(removed)
}

/// Puts copies into the trash with the ID `trash`, or else deletes them.
fn remove(
    draft: &mut Draft<'_>,
    catalog: &Catalog<'_>,
    name: &str,
    wanted: &CopySelection,
    trash: Option<TrashId>,
) -> Result<(), ControlError> {
    let tables = catalog.tables;
    let mut copies = stored(tables, name).map(|volume| volume.copies.clone()).unwrap_or_default();
    // The node deletes a volume that no service has used once it has a record, too.
    let unrecorded = catalog.unrecorded(name).into_iter().map(|node| new_copy(tables, name, node, CopyState::Current));
    let unrecorded: Vec<_> = unrecorded.map(|copy| VolumeCopy { is_unconfirmed: true, ..copy }).collect();
    let is_selected = |copy: &VolumeCopy| match wanted {
        _ if trash.is_some() && copy.state == CopyState::Trashed => false,
        CopySelection::All => true,
        CopySelection::Trashed => copy.state == CopyState::Trashed,
        CopySelection::Outdated => copy.state == CopyState::Outdated,
        CopySelection::TrashedOn(_) if copy.state != CopyState::Trashed => false,
        CopySelection::On(node) | CopySelection::TrashedOn(node) => {
            let hostname = tables.nodes.get(copy.node).map(|node| node.display_name());
            *node == hostname.unwrap_or_else(|| copy.node_name.clone()) || *node == copy.node.to_string()
        }
    };
    copies.extend(unrecorded.into_iter().filter(is_selected));
    if !copies.iter().any(is_selected) {
        let message = match wanted {
            CopySelection::All => format!("no such volume: {name}"),
            CopySelection::Trashed => format!("volume {name} has no copy in the trash"),
            CopySelection::TrashedOn(node) => format!("volume {name} has no copy in the trash of node {node}"),
            CopySelection::Outdated => format!("volume {name} has no outdated copy"),
            CopySelection::On(node) => format!("volume {name} has no copy on node {node}"),
        };
        return Err(ControlError::new(ControlErrorKind::NotFound, message));
    }
    for copy in copies.iter_mut().filter(|copy| is_selected(copy)) {
        let tasks = tables
            .tasks_of_node(copy.node)
            .filter(|task| task.is_runnable() && task.status.state >= TaskState::Assigned);
        let mut tasks =
            tasks.filter(|task| tables.services.get(task.service_id).is_some_and(|service| !service.removed));
        if let Some(task) = tasks.find(|task| copy.state == CopyState::Current && names(task).contains(name)) {
            let message = format!("volume {name} is in use by service {}: remove or stop it first", task.service_name);
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
        match trash.filter(|_| !matches!(copy.state, CopyState::Incomplete | CopyState::Deleted)) {
            Some(id) => copy.put_in_trash(id, TrashReason::Removed, draft.now()),
            None => {
                copy.set_state(CopyState::Deleted);
                copy.users = BTreeSet::new();
            }
        }
    }
    edit(draft, name, |volume| volume.copies = copies)
}

fn backups(tables: &Tables, names: &[String]) -> Result<Vec<Request>, ControlError> {
    let mut volumes = Vec::new();
    for name in names.iter().collect::<BTreeSet<_>>() {
        let volume = find(tables, name)?;
        if volume.copies_in(CopyState::Current).all(|copy| tables.nodes.get(copy.node).is_none()) {
            return Err(ControlError::invalid(format!("volume {name} has no current copy")));
        }
        volumes.push(&**volume);
    }
    if names.is_empty() {
        let all = tables.managed_volumes.iter().map(AsRef::as_ref);
        volumes.extend(all.filter(|volume| {
            backup_plans::backup_plan(volume).schedule.is_some() && !super::catalog::is_temporary(tables, volume)
        }));
    }
    let mut requests = backup_sets::requests(tables, &volumes, &[]);
    requests.push(Request::BackUpCluster);
    Ok(requests)
}

/// Returns the latest backup of each replica that can be restored.
fn latest<'a>(tables: &Tables, volume: &'a ManagedVolume) -> Vec<&'a Backup> {
    let mut replicas: BTreeSet<&String> = volume.backups.iter().map(|backup| &backup.replica).collect();
    if volume.is_shared() && volume.copies_in(CopyState::Current).count() <= 1 {
        // The other backups are of copies that a user has given up, when they joined the volume.
        let own = only_copy(volume).map_or_else(|| "1".to_owned(), VolumeCopy::replica);
        if replicas.contains(&own) {
            replicas.retain(|replica| **replica == own);
        }
    }
    let all = || tables.managed_volumes.iter().map(AsRef::as_ref);
    replicas.into_iter().filter_map(|replica| volume.backup_to_restore(replica, all())).collect()
}

fn restored(backup: &Backup) -> RestoredVolume {
    RestoredVolume { snapshot: backup.snapshot.clone(), volume: backup.volume.clone(), replica: backup.replica.clone() }
}

/// Returns the backups that a restore would read. With `only`, a volume is restored without the others of its set.
///
/// # Errors
///
/// - `NotFound` if the volume or a named backup does not exist, or if the scope has no backups.
/// - `Invalid` if an ID matches no backup of the volume or several, or if two backups are of the same copy.
/// - `Invalid` if one task writes to several volumes, and their backups are not from the same moment.
/// - Another [`ControlError`] if the name for a new volume is invalid or taken.
pub fn restored_backups<'a>(
    tables: &'a Tables,
    scope: &RestoreScope,
    only: bool,
) -> Result<Vec<&'a Backup>, ControlError> {
    let services = || tables.services.iter().filter(|service| !service.removed);
    let is_needed = |volume: &ManagedVolume| {
        volume.copies_in(CopyState::Current).next().is_some()
            || services().any(|service| names_in_spec(&service.spec).contains(&volume.name))
    };
    let of = |is_wanted: &dyn Fn(&ManagedVolume) -> bool| -> Vec<&'a Backup> {
        tables
            .managed_volumes
            .iter()
            .filter(|volume| is_wanted(volume))
            .flat_map(|volume| latest(tables, volume))
            .collect()
    };
    let (mut backups, subject) = match scope {
        RestoreScope::Volume { name, backup, new_name } => {
            let mut backups = one_volume(tables, name, backup, new_name)?;
            if only || !new_name.is_empty() {
                return require_any(backups, &format!("volume {name}"));
            }
            // A volume that the user has removed only returns if this one was removed, too.
            let is_removed = |name: &str| stored(tables, name).is_none_or(|volume| !is_needed(volume));
            backups = backups.into_iter().flat_map(|backup| backup_sets::set_of(tables, backup)).collect();
            backups.retain(|backup| is_removed(name) || !is_removed(&backup.volume));
            (backups, format!("volume {name}"))
        }
        RestoreScope::Application(name) => {
            let owner = tables.applications.by_name(name).map(|application| application.owner());
            (of(&|volume| owner.is_some() && volume.owner == owner), format!("application {name}"))
        }
        RestoreScope::Copy { .. } => return Ok(Vec::new()),
        RestoreScope::All => (of(&is_needed), "the cluster".to_owned()),
        RestoreScope::Backups(ids) => {
            let find = |id: &String| {
                let mut of_volumes = all_backups(tables).filter(|backup| !backup.volume.is_empty());
                of_volumes.find(|backup| backup.snapshot == *id).ok_or_else(|| ControlError::not_found("backup", id))
            };
            let backups: Vec<&Backup> = ids.iter().map(find).collect::<Result<_, _>>()?;
            if backups.iter().map(|backup| (&backup.volume, &backup.replica)).collect::<BTreeSet<_>>().len()
                < backups.len()
            {
                return Err(ControlError::invalid("two of the backups are of the same copy"));
            }
            return require_any(backups, "the request");
        }
    };
    if !matches!(scope, RestoreScope::Volume { .. }) {
        // The user has to choose a node for the copy that a global service had on a removed node.
        backups.retain(|backup| {
            backup.replica.parse::<u64>().is_ok() || replaced_copy(tables, &restored(backup)).is_some()
        });
    }
    backup_sets::check_consistent(tables, &backups)?;
    require_any(backups, &subject)
}

fn require_any<'a>(backups: Vec<&'a Backup>, subject: &str) -> Result<Vec<&'a Backup>, ControlError> {
    if backups.is_empty() {
        let message = format!("{subject} has no backups: see 'skep backup ls'");
        return Err(ControlError::new(ControlErrorKind::NotFound, message));
    }
    Ok(backups)
}

pub(super) fn restores(
    tables: &Tables,
    scope: &RestoreScope,
    node: Option<NodeId>,
) -> Result<Vec<Request>, ControlError> {
    if let RestoreScope::Copy { name, copy, new_name } = scope {
        let source = start::duplicated_copy(tables, name, *copy)?;
        if node.is_some_and(|node| node != source.node) {
            return Err(ControlError::invalid(format!(
                "the new volume is created on node {}, which has the copy: leave out --on, and use 'skep volume move' afterwards",
                source.node_name
            )));
        }
        start::check_new_name(tables, new_name)?;
        return Ok(vec![Request::Duplicate { volume: name.clone(), copy: *copy, new_name: new_name.clone() }]);
    }

    let mut wanted: Vec<RestoredVolume> = restored_backups(tables, scope, false)?.into_iter().map(restored).collect();
    if let RestoreScope::Volume { new_name, .. } = scope
        && !new_name.is_empty()
    {
        for volume in &mut wanted {
            volume.volume.clone_from(new_name);
            volume.replica = "1".into();
        }
    }

    // Volumes that were on one node, or that one service needs, come back on one node.
    let mut groups: BTreeMap<_, Vec<RestoredVolume>> = BTreeMap::new();
    for volume in wanted {
        let home = replaced_copy(tables, &volume).map(|copy| copy.node);
        groups.entry((home, volume.replica.clone())).or_default().push(volume);
    }
    Ok(groups.into_values().map(|volumes| Request::Restore { volumes, node }).collect())
}

fn one_volume<'a>(tables: &'a Tables, name: &str, id: &str, new_name: &str) -> Result<Vec<&'a Backup>, ControlError> {
    let volume = find(tables, name)?;
    let matching = || volume.backups.iter().filter(|backup| backup.snapshot.starts_with(id)).collect();
    let backups: Vec<&Backup> = if id.is_empty() { latest(tables, volume) } else { matching() };
    let is_of_other = |backup: &&Backup| backups.is_empty() && !id.is_empty() && backup.snapshot.starts_with(id);
    if let Some(Backup { volume: other, .. }) = all_backups(tables).find(is_of_other) {
        let owner = if other.is_empty() { "the cluster's state".to_owned() } else { format!("volume {other}") };
        return Err(ControlError::invalid(format!("backup {id} is of {owner}: see 'skep backup ls {name}'")));
    }
    if backups.len() > 1 && !(id.is_empty() && new_name.is_empty()) || backups.is_empty() && !id.is_empty() {
        let count = if backups.is_empty() { "no" } else { "more than one" };
        return Err(ControlError::invalid(format!(
            "volume {name} has {count} matching backup: give --from an ID that 'skep restore {name}' lists"
        )));
    }
    if !new_name.is_empty() {
        start::check_new_name(tables, new_name)?;
    }
    Ok(backups)
}
