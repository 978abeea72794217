//! Builds the warnings that a user sees before a restore.

use std::collections::BTreeMap;

use skep_model::units::ByteSize;
use skep_model::volume_operation::Request;
use skep_model::{Node, NodeId};
use skep_tables::Tables;

use super::catalog::stored;
use super::commands::{RestoreScope, restored_backups, restores};
use super::group::Group;
use super::joint_pause::skew_warnings;
use super::start::{duplicated_copy, prepare, silent_home};
use crate::outcome::ControlError;

/// A disk is nearly full if less than a tenth of it is free, and less than this.
const FREE_BYTES_MIN: i64 = 5 << 30;

/// Returns the warnings for a restore: if its backups are from different times, if data comes back on another node or
/// on one that does not suit its services, or if a disk would get full.
///
/// # Errors
///
/// Fails if [`restored_backups`] fails for the scope. If the scope is a copy, fails if that copy does not exist or is
/// not on `node`, or if the new name is invalid or taken.
pub fn restore_warnings(
    tables: &Tables,
    scope: &RestoreScope,
    node: Option<NodeId>,
) -> Result<Vec<String>, ControlError> {
    let backups = restored_backups(tables, scope, false)?;
    let owner = |name: &str| stored(tables, name).and_then(|volume| volume.owner);
    let mut warnings = skew_warnings(backups.iter().map(|&backup| (owner(&backup.volume), backup)));

    let mut sizes: BTreeMap<NodeId, i64> = BTreeMap::new();
    for request in restores(tables, scope, node)? {
        let size = match &request {
            Request::Duplicate { volume, copy, .. } => duplicated_copy(tables, volume, *copy)?.size.0,
            Request::Restore { volumes, .. } => {
                let read = backups.iter().filter(|backup| volumes.iter().any(|own| own.snapshot == backup.snapshot));
                read.fold(0, |sum, backup| backup.size.0.saturating_add(sum))
            }
            _ => 0,
        };
        // The command itself explains why it cannot start.
        let Ok(start) = prepare(tables, &request) else { continue };
        if let Some((home, new)) = silent_home(tables, &start.parts).zip(tables.nodes.get(start.node)) {
            let [home, new] = [home, new].map(|node| node.display_name());
            warnings.push(format!("node {home} is down, so the data and its services go to node {new}"));
        }
        let group = Group { users: start.users, ..Group::default() };
        if let Some(node) = tables.nodes.get(start.node).filter(|_| !group.users.is_empty())
            && let Err(reason) = group.check_node(tables, node)
        {
            warnings.push(format!(
                "the data goes to node {}, where its services cannot start: {reason}. --on chooses another node",
                node.display_name()
            ));
        }
        let total = sizes.entry(start.node).or_default();
        *total = total.saturating_add(size);
    }
    warnings.extend(sizes.into_iter().filter_map(|(id, size)| disk_warning(tables.nodes.get(id)?, ByteSize(size))));
    Ok(warnings)
}

/// Returns a warning if the disk of a node would be nearly full after a restore of this size.
#[must_use]
pub fn disk_warning(node: &Node, size: ByteSize) -> Option<String> {
    let disk = node.description.disk;
    let total = disk.used.0.saturating_add(disk.free.0);
    let left = disk.free.0.saturating_sub(size.0);
    (total > 0 && left < FREE_BYTES_MIN.min(total / 10)).then(|| {
        let effect = if left < 0 { "probably does not fit on" } else { "nearly fills" };
        format!(
            "the restore {effect} the disk of node {}: it needs {size}, and {} are free",
            node.display_name(),
            disk.free
        )
    })
}
