//! Decides how the node's copies of volumes must change to match the leader's orders.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_engine::{CopyInventory, LocalVolume};
use skep_model::managed_volume::{CopyId, CopyReport, CopyState};
use skep_model::units::ByteSize;
use skep_model::work::{CopyOrder, CopyOrigin};

/// The highest number of copies in a node's description. Copies without an order are left out first.
const REPORTS_MAX: usize = 2000;

/// One step towards the state that an order demands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The existing volume gets the order's id.
    Assign,
    /// A volume is created with the order's id. It is empty, unless it only lacked its record.
    Create,
    /// A copy is created with the files of the order's image. That can take long, and is done separately.
    Seed,
    /// The volume gets the new path of the user's directory.
    SetDirectory(PathBuf),
    SetAside {
        volume: String,
        copy: CopyId,
    },
    PutInPlace,
    Delete,
    /// The leader has put a copy that a user has removed into the trash.
    RemoveTombstone,
}

/// Returns the next change for an order, or `None` if it is fulfilled. Returns an error for the
/// volume's tasks if it cannot be fulfilled without losing or inventing data.
pub(super) fn next_change(
    order: &CopyOrder,
    orders: &[CopyOrder],
    inventory: &CopyInventory,
) -> Result<Option<Change>, String> {
    let CopyOrder { id, volume: name, .. } = order;
    if let Some(visible) = inventory.volumes.iter().find(|volume| volume.copy == Some(*id)) {
        let is_in_place = order.state == CopyState::Current && visible.name == *name;
        return Ok(match (&order.origin, &visible.directory) {
            _ if !is_in_place => Some(Change::SetAside { volume: visible.name.clone(), copy: *id }),
            (CopyOrigin::Directory(new, _), Some(old)) if old != Path::new(new) => {
                Some(Change::SetDirectory(new.into()))
            }
            _ => None,
        });
    }
    let is_aside = inventory.set_aside.contains(id);
    let is_deleted = inventory.tombstones.contains(id);
    let is_new = order.is_unconfirmed && !is_aside && !is_deleted;
    let state_of = |copy| orders.iter().find(|other| other.id == copy).map(|other| other.state);
    let volume = inventory.volumes.iter().find(|volume| volume.name == *name);
    // A volume that mounts a device is no copy, but it is deleted like one.
    let is_suitable = |it: &LocalVolume| !it.has_device() || order.state == CopyState::Deleted;
    let may_assign = is_new && volume.is_some_and(|it| is_suitable(it) && it.copy.and_then(state_of).is_none());
    let is_directory = order.state == CopyState::Current && matches!(order.origin, CopyOrigin::Directory(..));
    let has_data = |&is_in_store: &bool| is_in_store != is_directory;
    let is_expected = !order.is_unconfirmed && !is_aside && !is_deleted;
    let has_lost_record = is_expected && inventory.damaged.get(name).is_some_and(has_data);
    // A user has run `volume create` before the node could repair the record.
    let has_new_record =
        is_expected && !is_directory && volume.is_some_and(|it| it.replaces_record && it.copy.is_none());
    match order.state {
        // The generation next to the data still shows whether it is the latest.
        CopyState::Current | CopyState::Outdated | CopyState::Trashed if has_lost_record => Ok(Some(Change::Create)),
        CopyState::Current | CopyState::Outdated | CopyState::Trashed if has_new_record => Ok(Some(Change::Assign)),
        CopyState::Current | CopyState::Outdated | CopyState::Trashed | CopyState::Deleted if may_assign => {
            Ok(Some(Change::Assign))
        }
        CopyState::Deleted => Ok((is_aside || !is_deleted).then_some(Change::Delete)),
        // The volume is gone. Without a tombstone, the order would hide a later volume of this name.
        CopyState::Outdated | CopyState::Trashed if is_new => Ok(Some(Change::Delete)),
        CopyState::Outdated | CopyState::Trashed | CopyState::Standby | CopyState::Incomplete => {
            Ok((is_aside && is_deleted).then_some(Change::RemoveTombstone))
        }
        CopyState::Current if is_deleted => Err(format!("volume {name} was removed on this node")),
        CopyState::Current if !is_aside && !is_new => {
            Err(format!("the data of volume {name} is missing on this node: 'skep status' shows how to go on"))
        }
        CopyState::Current => match volume.map(|volume| volume.copy) {
            None if is_aside => Ok(Some(Change::PutInPlace)),
            None if matches!(order.origin, CopyOrigin::Image(_)) => Ok(Some(Change::Seed)),
            None => Ok(Some(Change::Create)),
            Some(Some(copy)) if state_of(copy) != Some(CopyState::Current) => {
                Ok(Some(Change::SetAside { volume: name.clone(), copy }))
            }
            Some(_) => Err(format!(
                "another volume {name} is in the way on this node: remove it there with 'docker volume rm {name}' if \
                 its data is not needed"
            )),
        },
    }
}

/// Returns the reports about all copies and tombstones.
pub(super) fn reports(
    orders: &[CopyOrder],
    inventory: &CopyInventory,
    sizes: &BTreeMap<CopyId, u64>,
) -> Vec<CopyReport> {
    let deleted = inventory.tombstones.iter().map(|&id| (id, true));
    let all: BTreeMap<_, _> = deleted.chain(inventory.ids().map(|id| (id, false))).collect();
    let report = |(id, is_deleted): (CopyId, bool)| {
        let size = sizes.get(&id).filter(|_| !is_deleted).map(|size| ByteSize(size.cast_signed()));
        let generation = inventory.generations.get(&id).copied().unwrap_or_default();
        let is_removed = inventory.set_aside.contains(&id) && inventory.tombstones.contains(&id);
        CopyReport { size, is_deleted, generation, is_removed, ..CopyReport::new(id) }
    };
    let mut reports: Vec<_> = all.into_iter().map(report).collect();
    if reports.len() > REPORTS_MAX {
        reports.sort_by_cached_key(|report| !orders.iter().any(|order| order.id == report.id));
        reports.truncate(REPORTS_MAX);
    }
    reports
}

#[cfg(test)]
mod tests {
    use CopyState::{Current, Deleted, Incomplete, Outdated, Trashed};

    use super::*;

    const OWN: CopyId = CopyId::from_u128(1);
    /// A copy that the orders list as outdated.
    const LISTED: CopyId = CopyId::from_u128(2);
    const UNLISTED: CopyId = CopyId::from_u128(3);

    fn order(id: CopyId, state: CopyState, is_unconfirmed: bool) -> CopyOrder {
        let (labels, options, generation, origin, creates_subpaths) = Default::default();
        CopyOrder {
            is_being_replaced: false,
            awaits_last_transfer: false,
            id,
            volume: "data".into(),
            state,
            is_unconfirmed,
            labels,
            options,
            generation,
            origin,
            creates_subpaths,
        }
    }

    fn with_volume(copy: Option<CopyId>) -> CopyInventory {
        let volume = LocalVolume { name: "data".into(), copy, ..LocalVolume::default() };
        CopyInventory { volumes: vec![volume], ..CopyInventory::default() }
    }

    #[test]
    fn data_is_neither_overwritten_nor_replaced_by_an_empty_volume() {
        let empty = CopyInventory::default;
        let aside = |inventory| CopyInventory { set_aside: [OWN].into(), ..inventory };
        let deleted = |inventory| CopyInventory { tombstones: [OWN].into(), ..inventory };
        let set_aside = |copy| Ok(Some(Change::SetAside { volume: "data".into(), copy }));
        let mut created_again = with_volume(None);
        created_again.volumes[0].replaces_record = true;
        let cases = [
            (Current, false, created_again, Ok(Some(Change::Assign))),
            (Current, false, with_volume(Some(OWN)), Ok(None)),
            (Current, false, deleted(with_volume(Some(OWN))), Ok(None)),
            (Current, false, aside(empty()), Ok(Some(Change::PutInPlace))),
            (Current, false, aside(with_volume(Some(UNLISTED))), set_aside(UNLISTED)),
            (Current, false, aside(with_volume(None)), Err("in the way")),
            (Current, false, empty(), Err("is missing")),
            (
                Current,
                false,
                CopyInventory { damaged: [("data".into(), true)].into(), ..empty() },
                Ok(Some(Change::Create)),
            ),
            (Current, false, CopyInventory { damaged: [("data".into(), false)].into(), ..empty() }, Err("is missing")),
            (Current, false, with_volume(None), Err("is missing")),
            (Current, true, empty(), Ok(Some(Change::Create))),
            (Current, true, deleted(empty()), Err("was removed")),
            (Current, false, deleted(aside(empty())), Err("was removed")),
            (Trashed, false, deleted(aside(empty())), Ok(Some(Change::RemoveTombstone))),
            (Trashed, false, with_volume(Some(OWN)), set_aside(OWN)),
            (Trashed, false, aside(empty()), Ok(None)),
            (Trashed, true, with_volume(None), Ok(Some(Change::Assign))),
            (Current, true, with_volume(None), Ok(Some(Change::Assign))),
            (Current, true, with_volume(Some(UNLISTED)), Ok(Some(Change::Assign))),
            (Current, true, with_volume(Some(LISTED)), set_aside(LISTED)),
            (Outdated, true, with_volume(None), Ok(Some(Change::Assign))),
            (Outdated, false, with_volume(Some(OWN)), set_aside(OWN)),
            (Outdated, false, aside(empty()), Ok(None)),
            (Incomplete, true, with_volume(None), Ok(None)),
            (Deleted, true, with_volume(None), Ok(Some(Change::Assign))),
            (Deleted, true, deleted(with_volume(None)), Ok(None)),
            (Deleted, false, with_volume(None), Ok(Some(Change::Delete))),
            (Deleted, false, with_volume(Some(OWN)), set_aside(OWN)),
            (Deleted, false, deleted(aside(empty())), Ok(Some(Change::Delete))),
        ];
        for (state, is_unconfirmed, inventory, wanted) in cases {
            let orders = [order(OWN, state, is_unconfirmed), order(LISTED, Outdated, false)];
            match (next_change(&orders[0], &orders, &inventory), wanted) {
                (Ok(change), Ok(wanted)) if change == wanted => {}
                (Err(error), Err(part)) if error.contains(part) => {}
                other => panic!("{:?} with {inventory:?}: {other:?}", orders[0]),
            }
        }
    }

    #[test]
    fn copy_that_exists_is_not_reported_as_deleted() {
        let inventory = CopyInventory { tombstones: [OWN, LISTED].into(), ..with_volume(Some(OWN)) };
        let own = CopyReport { size: Some(ByteSize(5)), ..CopyReport::new(OWN) };
        let other = CopyReport { is_deleted: true, ..CopyReport::new(LISTED) };
        assert_eq!(reports(&[], &inventory, &[(OWN, 5), (LISTED, 6)].into()), [own, other]);
    }
}
