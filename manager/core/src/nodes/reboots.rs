//! Reboots nodes one at a time, without costing the cluster its quorum or its services.
//!
//! Each node has its part of the series in [`Node::reboot`], so the series outlives the client and the leader. The
//! phases are listed in [`MaintenancePhase`]. `commands` starts and cancels a series, and `steps` takes it forward.
//!
//! An upgrade is a series in which only the daemons restart. Its nodes keep their tasks and their visitors:
//!
//! ```text
//! Queued ▶ Checking ▶ Running ▶ Recovering ▶ Done
//! ```

mod commands;
mod dry_run;
mod steps;
#[cfg(test)]
mod tests;

pub use commands::RebootCommand;
pub(crate) use commands::{cancel, execute};
pub use dry_run::{RebootPlan, dry_run};

use skep_model::operation::OperationResult;
use skep_model::reboot::{MaintenanceKind, MaintenancePhase, NodeMaintenance};
use skep_model::work::{Action, Work, WorkId, WorkResult};
use skep_model::{Node, NodeId, SecretBytes, Timestamp};
use skep_tables::{Key, Tables, Transaction};

pub use steps::{plan, should_hand_over};

/// Maximum number of characters that are stored of a node's error.
const MESSAGE_LEN_MAX: usize = 2000;

/// Returns the nodes of the current or the last series, in their order.
#[must_use]
pub fn series(tables: &Tables) -> Vec<(&Node, &NodeMaintenance)> {
    let nodes = tables.nodes.find(Key::Maintenance);
    let mut series: Vec<_> = nodes.filter_map(|node| Some((&**node, node.maintenance.as_deref()?))).collect();
    series.sort_by_key(|(_, reboot)| reboot.position);
    series
}

/// Returns the node whose turn it is.
#[must_use]
pub fn current(tables: &Tables) -> Option<(&Node, &NodeMaintenance)> {
    series(tables).into_iter().find(|(_, reboot)| !reboot.phase.has_ended())
}

/// Returns whether a node of the series `id` has failed.
pub(crate) fn has_failed(tables: &Tables, id: skep_model::OperationId) -> bool {
    series(tables).iter().any(|(_, reboot)| reboot.batch == id && reboot.phase == MaintenancePhase::Failed)
}

/// Returns the node with a changed reboot.
fn with_reboot(node: &Node, change: impl FnOnce(&mut NodeMaintenance)) -> Node {
    let mut node = node.clone();
    node.maintenance.as_deref_mut().map(change);
    node
}

/// Returns the node in another phase.
fn in_phase(node: &Node, phase: MaintenancePhase, message: String, now: Timestamp) -> Node {
    with_reboot(node, |reboot| {
        reboot.phase = phase;
        reboot.since = now;
        reboot.message = message;
        reboot.boot = node.description.boot;
    })
}

/// Stores a node in another phase. If the series has no other work, this also ends its operation.
fn enter(tables: &Tables, tx: &mut Transaction, node: &Node, phase: MaintenancePhase, message: String) {
    let changed = in_phase(node, phase, message, tx.at);
    let own = changed.maintenance.as_deref().expect("the node is part of the series");
    let mut parts = series(tables);
    parts.retain(|(other, _)| other.id != node.id);
    parts.push((&changed, own));

    let in_phase = |phase| parts.iter().find(|(_, part)| part.phase == phase);
    if parts.iter().all(|(_, part)| part.phase.has_ended()) {
        let result = match in_phase(MaintenancePhase::Failed) {
            Some((node, part)) => OperationResult::Failed(format!("{}: {}", node.display_name(), part.message)),
            None if in_phase(MaintenancePhase::Skipped).is_some() => OperationResult::Cancelled,
            None => OperationResult::Succeeded,
        };
        crate::operations::end(tables, tx, own.batch, result);
    }
    tx.update(changed);
}

/// Returns the work that a node has to do for its reboot now.
#[must_use]
pub fn work_of_node(tables: &Tables, node: NodeId) -> Option<Work> {
    let node = tables.nodes.get(node)?;
    let reboot = node.maintenance.as_ref()?;
    let action = match (&reboot.kind, reboot.phase) {
        // An installation can be repeated, also after a power cut.
        (MaintenanceKind::Upgrade { digest }, MaintenancePhase::Running) => {
            // Only a manager is locked after its restart, and it knows the key anyway.
            let unlock_key =
                if node.raft.is_some() { tables.cluster()?.unlock_key.clone() } else { SecretBytes::default() };
            Action::Install { digest: digest.clone(), unlock_key }
        }
        // A host that has booted since no longer knows that it has run the command.
        _ if reboot.boot != node.description.boot => return None,
        (MaintenanceKind::Reboot(options), MaintenancePhase::Running) => Action::RunOnHost(options.command.clone()),
        (MaintenanceKind::Reboot(_), MaintenancePhase::Rebooting) => Action::Reboot(reboot.boot?),
        _ => return None,
    };
    Some(Work { id: WorkId { operation: reboot.batch, step: reboot.phase as u32 }, action })
}

/// Returns the transaction that stores a result, or `None` if no reboot awaits it from this node.
#[must_use]
pub fn record_result(tables: &Tables, node: NodeId, result: &WorkResult, now: Timestamp) -> Option<Transaction> {
    let work = work_of_node(tables, node).filter(|work| work.id == result.id)?;
    let node = tables.nodes.get(node)?;
    let mut tx = Transaction::new(now);
    match (&result.outcome, work.action) {
        (Err(error), _) => {
            enter(tables, &mut tx, node, MaintenancePhase::Failed, format!("{:.MESSAGE_LEN_MAX$}", error.message));
        }
        (Ok(_), Action::RunOnHost(_)) => enter(tables, &mut tx, node, MaintenancePhase::Confirming, String::new()),
        (Ok(_), Action::Install { .. }) => enter(tables, &mut tx, node, MaintenancePhase::Recovering, String::new()),
        // The node's next description shows that it has booted.
        (Ok(_), _) => {}
    }
    Some(tx)
}

/// Returns the note for `skep status` about the nodes that need a reboot.
#[must_use]
pub fn note(tables: &Tables) -> Option<String> {
    if current(tables).is_some() {
        return None;
    }
    let due = tables.nodes.iter().filter(|node| node.description.needs_reboot).map(|node| node.display_name());
    let due = skep_model::list::shortened(due);
    match &due[..] {
        [] => None,
        [name] => Some(format!("node {name} has updates that need a reboot: run 'skep node reboot {name}'")),
        _ => Some(format!("nodes {} have updates that need a reboot: use 'skep node reboot'", due.join(", "))),
    }
}
