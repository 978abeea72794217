//! Moves the volumes that have an automatic failover off a node whose disk still works. Unlike a failover, a move loses no write.

use std::collections::BTreeSet;

use skep_model::managed_volume::CopyState;
use skep_model::units::ByteSize;
use skep_model::volume_operation::{Phase, Request};
use skep_model::{NodeId, OperationId, TaskId, Timestamp, VolumeOperation};
use skep_tables::Tables;

use super::catalog::derive_id;
use super::group::standby_policy;
use super::schedule::standby_owner;
use super::{mounts, start};

/// A move that has failed this often will not work, for example because a firewall blocks its port, too.
const FAILURES_MAX: u32 = 2;

/// The next step in moving the volumes of a node.
pub(crate) enum Rescue {
    Start(Box<VolumeOperation>),
    Wait,
    /// Each volume has moved, or cannot move.
    Done,
}

/// Tries each volume once after the time `since`. The volumes of the tasks in `kept` stay.
pub(crate) fn next_step(
    tables: &Tables,
    node: NodeId,
    kept: &BTreeSet<TaskId>,
    since: Timestamp,
    now: Timestamp,
) -> Rescue {
    let mut tried = BTreeSet::new();
    for operation in tables.volume_operations.iter() {
        let is_hopeless = operation.phase == Phase::Copying && operation.retries >= FAILURES_MAX;
        match &operation.request {
            Request::Move { from, .. } if *from == node && !operation.phase.has_ended() => {
                return if is_hopeless { Rescue::Done } else { Rescue::Wait };
            }
            Request::Move { volume, .. } if operation.meta.created_at >= since => drop(tried.insert(volume)),
            _ => {}
        }
    }

    let leaving = tables.tasks_of_node(node).filter(|task| task.is_runnable() && !kept.contains(&task.id));
    for name in leaving.flat_map(|task| mounts::names(task)) {
        let Some(volume) = standby_owner(tables, &name).filter(|volume| !tried.contains(&volume.name)) else {
            continue;
        };
        let Some(standby) = volume.copies_in(CopyState::Standby).next() else { continue };
        let has_failover = standby_policy(tables, volume).is_some_and(|policy| policy.failover_max_loss.is_some());
        let request = Request::Move {
            volume: volume.name.clone(),
            from: node,
            to: standby.node,
            rate: ByteSize(0),
            is_return: false,
        };
        if has_failover && start::prepare(tables, &request).is_ok() {
            let id = OperationId::from_u128(derive_id(tables, format_args!("rescue {name}")));
            return Rescue::Start(Box::new(VolumeOperation {
                batch: id,
                is_automatic: true,
                ..VolumeOperation::new(id, request, now)
            }));
        }
    }
    Rescue::Done
}
