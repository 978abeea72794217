//! Keeps the copies that were removed or replaced for a week, and finds them again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_model::condition::ConditionKind;
use skep_model::managed_volume::{CopyState, TRASH_PERIOD, Trash, TrashId, TrashReason, VolumeCopy};
use skep_model::units::ByteSize;
use skep_model::volume_operation::Request;
use skep_model::{ManagedVolume, NodeId, Timestamp, VolumeOperation};
use skep_tables::{Key, Tables, Transaction};

use super::catalog::{derive_id, edit, rejoined_host};
use super::{failed_restore, reverted};
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;

/// The number of characters of a [`TrashId`] that people see.
pub const TRASH_ID_LEN: usize = 12;

/// If the leader notices an expiry later than this, its clock may have jumped.
const LATENESS_MAX: Duration = Duration::from_secs(60);
/// The copy then stays for this time, in which the clock is corrected, or the other nodes report that it is wrong.
const CLOCK_DOUBT_TIME: Duration = Duration::from_secs(3600);

/// A copy in the trash.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) volume: &'a ManagedVolume,
    pub(super) copy: &'a VolumeCopy,
    pub(super) trash: &'a Trash,
}

pub(super) fn entries_of(volume: &ManagedVolume) -> impl Iterator<Item = Entry<'_>> {
    volume.copies.iter().filter_map(move |copy| Some(Entry { volume, copy, trash: copy.trash.as_ref()? }))
}

fn entries(tables: &Tables) -> impl Iterator<Item = Entry<'_>> {
    tables.managed_volumes.iter().flat_map(|volume| entries_of(volume))
}

/// Returns the volumes that have copies in the trash of a node, each with the size of these copies.
pub(crate) fn on_node(tables: &Tables, node: NodeId) -> BTreeMap<&str, ByteSize> {
    let mut sizes: BTreeMap<&str, ByteSize> = BTreeMap::new();
    for entry in tables.managed_volumes.find(Key::Node(node)).flat_map(|volume| entries_of(volume)) {
        if entry.copy.node == node {
            let size = sizes.entry(&entry.volume.name).or_default();
            size.0 = size.0.saturating_add(entry.copy.size.0);
        }
    }
    sizes
}

/// Returns the volumes that a user has removed, and whose data is in the trash of a node.
pub(crate) fn removed_volumes(tables: &Tables, node: NodeId) -> Vec<&str> {
    let is_removed_here = |Entry { copy, trash, .. }: Entry<'_>| {
        copy.node == node
            && trash.state == CopyState::Current
            && trash.reason == TrashReason::Removed
            && rejoined_host(tables, copy).is_none()
    };
    let volumes = tables.managed_volumes.find(Key::Node(node));
    volumes.filter(|volume| entries_of(volume).any(is_removed_here)).map(|volume| volume.name.as_str()).collect()
}

/// Puts the volumes that a user has removed on their node into the trash, and deletes the copies that have expired.
pub(super) fn plan(tables: &Tables, now: Timestamp, wakeup: &mut NextWakeup) -> Result<Transaction, ControlError> {
    let mut draft = Draft::new(tables, now);
    for volume in tables.managed_volumes.iter() {
        for copy in volume.copies_in(CopyState::Current) {
            if reverted::report(tables, copy).is_some_and(|report| report.is_removed) {
                let id = TrashId::from_u128(derive_id(tables, format_args!("removed {}", copy.id)));
                edit(&mut draft, &volume.name, |volume| put_removed_in_trash(volume, copy, id, now))?;
            }
        }
        for Entry { copy, trash, .. } in entries_of(volume) {
            // A time in the future means that the clock was set back.
            let end = trash.since.plus(TRASH_PERIOD);
            let is_overdue = now > end.plus(LATENESS_MAX);
            let overdue_since = is_overdue.then(|| trash.overdue_since.unwrap_or(now).min(now));
            let end = overdue_since.map_or(end, |since| since.plus(CLOCK_DOUBT_TIME));
            if overdue_since != trash.overdue_since {
                edit(&mut draft, &volume.name, |volume| {
                    volume
                        .copy_mut(copy.id)
                        .into_iter()
                        .for_each(|copy| copy.trash = Some(Trash { overdue_since, ..trash.clone() }));
                })?;
            } else if now < end {
                wakeup.request(end);
            } else if !may_be_needed(tables, volume) && !is_clock_disputed(tables) {
                edit(&mut draft, &volume.name, |volume| {
                    volume.copy_mut(copy.id).into_iter().for_each(|copy| copy.set_state(CopyState::Deleted));
                })?;
            }
        }
    }
    Ok(draft.transaction())
}

/// Returns whether at least half of the nodes disagree with the leader's clock.
fn is_clock_disputed(tables: &Tables) -> bool {
    let disagreeing =
        tables.nodes.iter().filter(|node| node.description.conditions.contains_key(&ConditionKind::Clock));
    2 * disagreeing.count() >= tables.nodes.len()
}

/// Puts a current copy into the trash, with the standby copy. That would keep the volume from starting empty.
fn put_removed_in_trash(volume: &mut ManagedVolume, removed: &VolumeCopy, id: TrashId, now: Timestamp) {
    for copy in volume.copies.iter_mut().filter(|copy| copy.id == removed.id || copy.state == CopyState::Standby) {
        copy.put_in_trash(id, TrashReason::Removed, now);
    }
}

/// Returns whether the trash may have the only good data of a volume, or is being used.
fn may_be_needed(tables: &Tables, volume: &ManagedVolume) -> bool {
    let is_in_doubt =
        |copy: &VolumeCopy| !reverted::is_up(tables, copy) || failed_restore::of_copy(tables, copy.id).is_some();
    let uses_it = |operation: &VolumeOperation| {
        matches!(operation.request, Request::Promote { .. } | Request::Duplicate { .. })
            && !operation.phase.has_ended()
            && operation.volumes().contains(volume.name.as_str())
    };
    volume.copies_in(CopyState::Current).any(is_in_doubt)
        || tables.volume_operations.iter().any(|operation| uses_it(operation))
}

/// Returns a copy of the trash, and those that must return with it because one task has used them.
pub(super) fn with_twins<'a>(tables: &'a Tables, first: Entry<'a>) -> Vec<Entry<'a>> {
    let mut candidates: Vec<Entry<'_>> = entries(tables).collect();
    candidates.retain(|other| {
        other.volume.name != first.volume.name
            && other.copy.node == first.copy.node
            && other.trash.id == first.trash.id
            && other.trash.state == first.trash.state
    });
    // Only current copies have users.
    let belongs_to = |one: &Entry<'_>, other: &Entry<'_>| match one.trash.state {
        CopyState::Current => !one.trash.users.is_disjoint(&other.trash.users),
        _ => one.copy.was_made_with(other.copy),
    };
    let mut twins = vec![first];
    while let Some(index) = candidates.iter().position(|other| twins.iter().any(|twin| belongs_to(twin, other))) {
        let twin = candidates.remove(index);
        candidates.retain(|other| other.volume.name != twin.volume.name);
        twins.push(twin);
    }
    twins
}

/// Returns the copies that a recovery makes current, in groups that belong together. `id` is the start of a
/// [`TrashId`] or of a copy's ID, or empty. Without `names`, all volumes with that ID are recovered.
pub(super) fn select<'a>(tables: &'a Tables, names: &[String], id: &str) -> Result<Vec<Vec<Entry<'a>>>, ControlError> {
    let has_id =
        |entry: &Entry<'_>| entry.trash.id.to_string().starts_with(id) || entry.copy.id.to_string().starts_with(id);
    let matching: Vec<Entry<'_>> = entries(tables).filter(has_id).collect();
    let with_id = if id.is_empty() { String::new() } else { format!(" with the ID {id}") };
    let missing = |what: String| {
        ControlError::new(ControlErrorKind::NotFound, format!("the trash has {what}{with_id}: see 'skep volume trash'"))
    };
    let mut names: BTreeSet<&String> = names.iter().collect();
    if names.is_empty() {
        if id.is_empty() {
            return Err(ControlError::invalid("name a volume or an ID from 'skep volume trash'"));
        }
        check_one_id(&matching, "more than one entry has that ID")?;
        names.extend(matching.iter().map(|entry| &entry.volume.name));
        if names.is_empty() {
            return Err(missing("nothing".to_owned()));
        }
    }

    let mut groups: Vec<Vec<Entry<'_>>> = Vec::new();
    for name in names {
        let mut own: Vec<Entry<'_>> = matching.iter().copied().filter(|entry| entry.volume.name == *name).collect();
        // A standby copy is only the second choice, unless the data with the same ID is on a node that is down.
        let standby = own.iter().filter(|entry| entry.trash.state == CopyState::Standby);
        let standby = Vec::from_iter(standby.filter(|entry| reverted::is_up(tables, entry.copy)).copied());
        if own.iter().any(|entry| entry.trash.state == CopyState::Current) {
            own.retain(|entry| entry.trash.state == CopyState::Current);
        }
        check_one_id(&own, &format!("volume {name} is in the trash more than once"))?;
        if let [only] = &mut own[..]
            && !reverted::is_up(tables, only.copy)
            && let Some(substitute) = standby.iter().find(|entry| entry.trash.id == only.trash.id)
        {
            *only = *substitute;
        }
        let latest = own.iter().max_by_key(|entry| entry.copy.data_time).copied();
        let latest = latest.ok_or_else(|| missing(format!("no copy of volume {name}")))?;
        // The user may only be repeating the command, and would get the data that it has replaced.
        if id.is_empty() && latest.trash.reason == TrashReason::Recovered {
            return Err(ControlError::invalid(format!(
                "volume {name} has already been restored from the trash. To undo that, run {}",
                recovery_command(latest)
            )));
        }
        own.retain(|entry| entry.trash.state == CopyState::Current || entry.copy.id == latest.copy.id);
        for entry in own {
            if groups.iter().flatten().all(|chosen| chosen.copy.id != entry.copy.id) {
                groups.push(with_twins(tables, entry));
            }
        }
    }
    Ok(groups)
}

/// Fails if the user has to choose. After two restores, for example, the newer entry is not the one that was good.
fn check_one_id(entries: &[Entry<'_>], problem: &str) -> Result<(), ControlError> {
    let all: BTreeMap<TrashId, &Trash> = entries.iter().map(|entry| (entry.trash.id, entry.trash)).collect();
    if all.len() <= 1 {
        return Ok(());
    }
    let mut all: Vec<&Trash> = all.into_values().collect();
    all.sort_by_key(|trash| trash.since);
    let describe = |Trash { id, reason, since, .. }: &Trash| {
        format!("{:.TRASH_ID_LEN$} ({}, {})", id.to_string(), reason.as_str(), super::choice::minute(*since))
    };
    let list = all.into_iter().map(describe).collect::<Vec<_>>().join(", ");
    Err(ControlError::invalid(format!("{problem}: choose one with --from: {list}")))
}

/// Returns the command that brings a copy back.
pub(super) fn recovery_command(entry: Entry<'_>) -> String {
    format!("'skep restore {} --from {:.TRASH_ID_LEN$}'", entry.volume.name, entry.trash.id.to_string())
}
