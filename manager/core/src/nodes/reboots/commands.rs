//! Starts and cancels a series of reboots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use skep_model::condition::ConditionKind;
use skep_model::operation::Resource;
use skep_model::reboot::{MaintenanceKind, MaintenancePhase, NodeMaintenance, RebootOptions};
use skep_model::{Extensible, Node, NodeId, NodeState, OperationId, Service, Timestamp};
use skep_tables::{Tables, Transaction};

use super::{current, in_phase, series};
use crate::nodes::quorum::Quorum;
use crate::operations;
use crate::outcome::{ControlError, Outcome};
use crate::plan::draft::Draft;
use skep_orchestrator::readiness;

/// Maximum number of nodes in a series. One transaction changes all of them, and those of the last series.
const NODES_MAX: usize = 200;
/// Maximum size of the command, in bytes.
const COMMAND_LEN_MAX: usize = 4096;

/// A command about reboots.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum RebootCommand {
    /// Reboots the nodes in this order.
    Start { nodes: Vec<NodeId>, options: RebootOptions },
    /// Installs a binary on each of these nodes, which already has it in a file. The value is its SHA-256.
    Upgrade { binaries: BTreeMap<NodeId, String> },
}

pub(crate) fn execute(
    tables: &Tables,
    tx: &mut Transaction,
    quorum: &Quorum,
    new: u128,
    command: RebootCommand,
) -> Result<Outcome, ControlError> {
    let batch = OperationId::from_u128(new);
    // The leader may get a command twice.
    if series(tables).iter().any(|(_, reboot)| reboot.batch == batch) {
        return Ok(Outcome::Created(batch.to_string()));
    }

    let wanted = match &command {
        RebootCommand::Start { nodes, options } => reboots_of(nodes, options),
        RebootCommand::Upgrade { binaries } => {
            binaries.iter().map(|(&id, digest)| (id, MaintenanceKind::Upgrade { digest: digest.clone() })).collect()
        }
    };
    if let Some(running) = repeated_series(tables, &wanted) {
        return Ok(Outcome::Created(running.to_string()));
    }

    let nodes = match &command {
        RebootCommand::Start { nodes, options } => check(tables, quorum, nodes, options)?,
        RebootCommand::Upgrade { binaries } => check_upgrade(tables, quorum, binaries)?,
    };
    start(tables, tx, batch, &nodes, &wanted);
    Ok(Outcome::Created(batch.to_string()))
}

/// Ends the series, or forgets one that has failed. A node that has got the order to reboot still does so.
pub(crate) fn cancel(draft: &mut Draft<'_>) -> Result<(), ControlError> {
    let now = draft.now();
    for (node, reboot) in series(draft.base()) {
        // The claims must stay until other commands can see that the node is away.
        let is_going_down = reboot.is_restarting() && node.status.state != NodeState::Down;
        if !is_going_down && !matches!(reboot.phase, MaintenancePhase::Done | MaintenancePhase::Skipped) {
            draft.put(in_phase(node, MaintenancePhase::Skipped, "cancelled".to_owned(), now))?;
        }
    }
    Ok(())
}

/// The work of a series, for each of its nodes.
type Series = BTreeMap<NodeId, MaintenanceKind>;

fn reboots_of(nodes: &[NodeId], options: &RebootOptions) -> Series {
    nodes.iter().map(|&id| (id, MaintenanceKind::Reboot(options.clone()))).collect()
}

/// Returns the ID of the running series if a command only repeats it.
fn repeated_series(tables: &Tables, wanted: &Series) -> Option<OperationId> {
    let (_, reboot) = current(tables)?;
    let planned = series(tables).into_iter().filter(|(_, other)| other.phase != MaintenancePhase::Skipped);
    let planned: Series = planned.map(|(node, other)| (node.id, other.kind.clone())).collect();
    (planned == *wanted).then_some(reboot.batch)
}

/// Replaces the last series with a new one.
fn start(tables: &Tables, tx: &mut Transaction, batch: OperationId, nodes: &[&Node], work: &Series) {
    for (node, _) in series(tables).into_iter().filter(|(old, _)| nodes.iter().all(|new| new.id != old.id)) {
        tx.update(Node { maintenance: None, ..node.clone() });
    }
    // Writing the cluster makes one of two series fail that start at the same time.
    tables.cluster().inspect(|cluster| tx.update(skep_model::Cluster::clone(cluster)));
    let broken: BTreeSet<_> = broken_services(tables, tx.at).map(|service| service.id).collect();
    for (node, position) in nodes.iter().copied().zip(0..) {
        let reboot = NodeMaintenance {
            batch,
            position,
            kind: work[&node.id].clone(),
            broken: broken.clone(),
            phase: MaintenancePhase::Queued,
            since: tx.at,
            message: String::new(),
            boot: None,
            blocker: None,
            had_proxy_problem: node.description.conditions.contains_key(&ConditionKind::Proxy),
        };
        tx.update(Node { maintenance: Some(Box::new(reboot)), ..node.clone() });
    }
}

/// Returns the services that should keep running, but are not in the state that their spec asks for.
pub(super) fn broken_services(tables: &Tables, now: Timestamp) -> impl Iterator<Item = &Service> {
    let lasting = tables
        .services
        .iter()
        .filter(|service| !service.removed && !service.spec.mode.is_job() && !tables.is_temporary(service.owner));
    lasting.filter(move |service| !readiness::assess(tables, service, now, 0).readiness.is_up()).map(AsRef::as_ref)
}

/// Returns the nodes of a new series, or the reason why it must not start.
pub(super) fn check<'a>(
    tables: &'a Tables,
    quorum: &Quorum,
    ids: &[NodeId],
    options: &RebootOptions,
) -> Result<Vec<&'a Node>, ControlError> {
    if repeated_series(tables, &reboots_of(ids, options)).is_some() {
        return Ok(ids.iter().filter_map(|&id| tables.nodes.get(id)).map(AsRef::as_ref).collect());
    }
    operations::require_unclaimed(tables, Resource::Maintenance, "reboot")?;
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
        if let Some(reason) = failed_precondition(tables, quorum, node, options) {
            return Err(ControlError::invalid(format!("cannot reboot {name}: {reason}")));
        }
        nodes.push(&**node);
    }
    Ok(nodes)
}

/// Returns the nodes of a new upgrade in their order, or the reason why it must not start.
fn check_upgrade<'a>(
    tables: &'a Tables,
    quorum: &Quorum,
    binaries: &BTreeMap<NodeId, String>,
) -> Result<Vec<&'a Node>, ControlError> {
    operations::require_unclaimed(tables, Resource::Maintenance, "upgrade")?;
    if binaries.len() > NODES_MAX {
        return Err(ControlError::invalid(format!(
            "an upgrade can have at most {NODES_MAX} nodes: run 'skep setup' on each host"
        )));
    }

    let mut nodes = Vec::new();
    for (&id, digest) in binaries {
        let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
        if !skep_model::id::is_container_id(digest) {
            return Err(ControlError::invalid(format!("invalid SHA-256 {digest:?}")));
        }
        if node.status.state != NodeState::Ready {
            return Err(ControlError::invalid(format!("cannot upgrade node {}, which is down", node.display_name())));
        }
        nodes.push(&**node);
    }
    // A binary that does not work should show that on the node that matters least.
    nodes.sort_by_cached_key(|node| (quorum.is_leader(node), node.raft.is_some(), node.display_name()));
    Ok(nodes)
}

/// Returns the reason why the managers that answer would have no quorum without `node`, although all managers would.
pub(super) fn missing_managers(quorum: &Quorum, node: &Node) -> Option<String> {
    let voters = quorum.voters.len();
    let answering = quorum.answering_without(node);
    if !quorum.votes(node) || quorum.survives_loss_of(node) || answering == voters - 1 {
        return None;
    }
    quorum.has_refused.store(true, Ordering::Relaxed);
    Some(format!("only {answering} of {voters} managers would answer without it, which is no quorum"))
}

/// Returns the reason why the other nodes could not do without `node` for as long as a reboot takes.
pub(super) fn failed_precondition(
    tables: &Tables,
    quorum: &Quorum,
    node: &Node,
    options: &RebootOptions,
) -> Option<String> {
    if let Some(reason) = missing_managers(quorum, node) {
        return Some(reason);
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
