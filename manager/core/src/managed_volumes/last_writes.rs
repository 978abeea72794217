//! Keeps a failover from losing writes that it need not lose.
//!
//! A node that shuts down sends its last writes to the standby copy. If those are missing there, a failover waits for a node
//! that is likely to return.

use std::time::Duration;

use skep_model::managed_volume::CopyState;
use skep_model::volume_operation::Request;
use skep_model::{ManagedVolume, Node, NodeState, TaskState, Timestamp};
use skep_tables::Tables;

use super::group::{Group, only_copy, standby_policy, tasks_of};

/// The longest time for which a failover waits for a node that is likely to return.
pub(super) const RETURN_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns the time since which no task can write to a volume, if its node shuts down and has stopped these tasks.
fn end_of_writes(tables: &Tables, volume: &ManagedVolume) -> Option<Timestamp> {
    let copy = only_copy(volume)?;
    tables.nodes.get(copy.node).filter(|node| node.description.is_shutting_down)?;

    let group = Group::of(tables, &volume.name, copy);
    let tasks = tasks_of(tables, &group.users).filter(|task| task.node_id == Some(copy.node));
    let mut end = Timestamp::NEVER;
    for task in tasks.filter(|task| task.status.state >= TaskState::Starting) {
        // The orchestrator changes an ended task once more, which would make the transfer look outdated.
        let is_settled = task.status.state.is_terminal() && (!task.desired_state.is_wanted() || task.is_done());
        if !is_settled {
            return None;
        }
        end = end.max(task.meta.updated_at);
    }
    Some(end)
}

/// Returns whether it is time for the last update of a standby copy before a shutdown. There is only one attempt.
pub(super) fn is_transfer_due(tables: &Tables, volume: &ManagedVolume) -> bool {
    end_of_writes(tables, volume).is_some_and(|end| volume.standby_attempt.at < end)
}

/// Returns whether the node of a volume with a standby policy has to delay its shutdown.
pub(super) fn is_transfer_awaited(tables: &Tables, volume: &ManagedVolume) -> bool {
    let mut standby_nodes = volume.copies_in(CopyState::Standby).filter_map(|copy| tables.nodes.get(copy.node));
    let has_receiver =
        standby_nodes.any(|node| node.status.state == NodeState::Ready && !node.description.is_shutting_down);
    let request = Request::UpdateStandby { volume: volume.name.clone() };
    has_receiver
        && standby_policy(tables, volume).is_some()
        && (end_of_writes(tables, volume).is_none()
            || is_transfer_due(tables, volume)
            || tables
                .volume_operations
                .iter()
                .any(|operation| operation.request == request && !operation.phase.has_ended()))
}

/// Returns whether a standby copy with the data of `time` has got the last writes before a shutdown.
pub(super) fn has_all_writes(tables: &Tables, volume: &ManagedVolume, time: Timestamp) -> bool {
    end_of_writes(tables, volume).is_some_and(|end| end <= time)
}

/// Returns why the failover of a volume waits for its `node`, which is down. `standby_time` is the time of the standby's data.
pub(super) fn reason_to_wait(
    tables: &Tables,
    volume: &ManagedVolume,
    node: &Node,
    standby_time: Timestamp,
    now: Timestamp,
) -> Option<String> {
    let loses_nothing = has_all_writes(tables, volume, standby_time);
    let has_broken_disk = node.description.conditions.keys().any(|kind| kind.is_disk_fault());
    if loses_nothing || has_broken_disk || now.end_of_wait(node.status.since, RETURN_TIMEOUT).is_none() {
        return None;
    }

    let mut witnesses = tables.nodes.iter().filter(|other| other.status.state == NodeState::Ready);
    let sign = if node.description.is_shutting_down {
        "was shut down cleanly"
    } else if witnesses.any(|other| other.description.answering_down_nodes.contains(&node.id)) {
        "still answers through its tunnels"
    } else {
        return None;
    };
    Some(format!("node {} has newer data and {sign}, so it gets three minutes to return", node.display_name()))
}
