//! Starts and cancels a series of reboots.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skep_model::reboot::{NodeReboot, RebootOptions, RebootPhase};
use skep_model::{Extensible, Node, NodeId, NodeState, OperationId, Service, Timestamp};
use skep_tables::{Tables, Transaction};

use super::{current, in_phase, series};
use crate::orchestrator::readiness;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::quorum::Quorum;

/// Maximum number of nodes in a series. One transaction changes all of them, and those of the last series.
const NODES_MAX: usize = 200;
/// Maximum size of the command, in bytes.
const COMMAND_LEN_MAX: usize = 4096;

/// The time after the order for which a reboot cannot be cancelled. Another series could otherwise take a second node down.
const SHUTDOWN_TIME: Duration = Duration::from_secs(120);

/// A command about reboots.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum RebootCommand {
    /// Reboots the nodes in this order.
    Start { nodes: Vec<NodeId>, options: RebootOptions },
    /// Ends the series, or forgets one that has failed. A node that has got the order to reboot still does so.
    Cancel,
}

pub(crate) fn execute(
    tables: &Tables,
    tx: &mut Transaction,
    quorum: &Quorum,
    new: u128,
    command: RebootCommand,
) -> Result<Outcome, ControlError> {
    match command {
        RebootCommand::Start { nodes, options } => {
            start(tables, tx, quorum, OperationId::from_u128(new), &nodes, &options)
        }
        RebootCommand::Cancel => {
            for (node, reboot) in series(tables) {
                let is_going_down = reboot.phase == RebootPhase::Rebooting && tx.at.since(reboot.since) < SHUTDOWN_TIME;
                if !is_going_down && !matches!(reboot.phase, RebootPhase::Done | RebootPhase::Skipped) {
                    tx.update(in_phase(node, RebootPhase::Skipped, "cancelled".to_owned(), tx.at));
                }
            }
            Ok(Outcome::Done)
        }
    }
}

fn start(
    tables: &Tables,
    tx: &mut Transaction,
    quorum: &Quorum,
    batch: OperationId,
    ids: &[NodeId],
    options: &RebootOptions,
) -> Result<Outcome, ControlError> {
    let outcome = Outcome::Created(batch.to_string());
    // The leader may get a command twice.
    if series(tables).iter().any(|(_, reboot)| reboot.batch == batch) {
        return Ok(outcome);
    }
    let nodes = check(tables, quorum, ids, options)?;
    for (node, _) in series(tables).into_iter().filter(|(node, _)| !ids.contains(&node.id)) {
        tx.update(Node { reboot: None, ..node.clone() });
    }
    let broken: BTreeSet<_> = broken_services(tables, tx.at).map(|service| service.id).collect();
    for (node, position) in nodes.into_iter().zip(0..) {
        let reboot = NodeReboot {
            batch,
            position,
            options: options.clone(),
            broken: broken.clone(),
            phase: RebootPhase::Queued,
            since: tx.at,
            message: String::new(),
            boot: None,
        };
        tx.update(Node { reboot: Some(Box::new(reboot)), ..node.clone() });
    }
    Ok(outcome)
}

/// Returns the services that should keep running, but are not in the state that their spec asks for.
pub(super) fn broken_services(tables: &Tables, now: Timestamp) -> impl Iterator<Item = &Service> {
    let lasting =
        tables.services.iter().filter(|it| !it.removed && !it.spec.mode.is_job() && !tables.is_temporary(it.owner));
    lasting.filter(move |service| !readiness::assess(tables, service, now, 0).readiness.is_up()).map(AsRef::as_ref)
}

/// Returns the nodes of a new series, or the reason why it must not start.
pub(super) fn check<'a>(
    tables: &'a Tables,
    quorum: &Quorum,
    ids: &[NodeId],
    options: &RebootOptions,
) -> Result<Vec<&'a Node>, ControlError> {
    if let Some((node, _)) = current(tables) {
        let name = node.display_name();
        let message = format!("node {name} is being rebooted: watch that with 'skep node reboot', or add --cancel");
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }
    if ids.is_empty() || ids.len() > NODES_MAX || BTreeSet::from_iter(ids).len() < ids.len() {
        return Err(ControlError::invalid(format!("name from 1 to {NODES_MAX} nodes, each of them once")));
    }
    if options.command.len() > COMMAND_LEN_MAX || options.command.contains('\0') || options.timeout.0 < 0 {
        return Err(ControlError::invalid(format!(
            "the command must be a text of at most {COMMAND_LEN_MAX} bytes, and the timeout must not be negative"
        )));
    }
    let mut nodes = Vec::new();
    for &id in ids {
        let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
        let name = node.display_name();
        if node.status.state != NodeState::Ready {
            return Err(ControlError::invalid(format!("node {name} is down, so it cannot be told to reboot")));
        }
        if node.description.boot.is_none() {
            return Err(ControlError::invalid(format!("the Skep on node {name} is too old: run 'skep upgrade' first")));
        }
        if let Some(reason) = obstacle(tables, quorum, node, options) {
            return Err(ControlError::invalid(format!("cannot reboot {name}: {reason}")));
        }
        nodes.push(&**node);
    }
    Ok(nodes)
}

/// Returns the reason why the other nodes could not do without `node` at the moment.
pub(super) fn obstacle(tables: &Tables, quorum: &Quorum, node: &Node, options: &RebootOptions) -> Option<String> {
    let voters = quorum.voters.len();
    let answering = quorum.answering_without(node);
    let others = voters - usize::from(quorum.votes(node));
    if quorum.votes(node) && !quorum.survives_loss_of(node) && answering < others {
        quorum.has_refused.store(true, Ordering::Relaxed);
        return Some(format!("only {answering} of {voters} managers would answer without it, which is no quorum"));
    }
    if options.force {
        return None;
    }
    if quorum.votes(node) && !quorum.can_spare_a_manager() && tables.nodes.len() > 1 {
        return Some(
            "with fewer than three managers, the cluster has no quorum while it is away. Promote nodes first, or use \
             --force: the tasks on the other nodes then keep running, unless they are exclusive, but nothing replaces them"
                .to_owned(),
        );
    }
    let down = tables.nodes.iter().find(|other| other.status.state == NodeState::Down)?;
    Some(format!(
        "node {} is down, and a service may not survive without both. To go on anyway, use --force",
        down.display_name()
    ))
}
