//! Cancels an operation of any kind, for a user or after its deadline.

use std::time::Duration;

use skep_model::adoption::AdoptionPhase;
use skep_model::node::NodeRemoval;
use skep_model::operation::{OperationKind, short_id};
use skep_model::units::describe_duration;
use skep_model::{Availability, Node, Operation, OperationId, Timestamp, UserId};
use skep_tables::{Key, Tables, Transaction};

use crate::applications::{adoptions, backup_tests, rollout};
use crate::nodes::reboots;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;
use crate::{managed_volumes, operations};

/// An operation ends when a phase has taken this many times its patience.
const DEADLINE_FACTOR: u32 = 7;
const DEADLINE_INTERVAL: Duration = Duration::from_secs(60);

/// Cancels an operation and its parts.
pub(super) fn execute(draft: &mut Draft<'_>, id: OperationId) -> Result<(), ControlError> {
    let tables = draft.base();
    let running = operations::running(tables);
    let found = running
        .iter()
        .find(|header| header.id == id)
        .or_else(|| running.iter().find(|header| header.parent == Some(id)));
    match found {
        Some(header) => cancel(draft, &Operation { id, ..header.clone() }, "a user has cancelled it"),
        // The failure of a reboot stays a problem until a user dismisses it.
        None if reboots::has_failed(tables, id) => reboots::cancel(draft),
        None => {
            Err(ControlError::new(ControlErrorKind::Conflict, format!("operation {} has already ended", short_id(id))))
        }
    }
}

/// Ends the operations that a removed user has started. Those that cannot be undone any more end by themselves.
pub(super) fn end_operations_of(draft: &mut Draft<'_>, user: UserId) -> Result<(), ControlError> {
    let Some(name) = draft.base().users.get(user).map(|user| &user.spec.name) else { return Ok(()) };
    let cause = format!("its user {name} was removed");
    for header in operations::running(draft.base()).iter().filter(|header| header.author.as_ref() == Some(name)) {
        let mut attempt = draft.clone();
        if header.kind == OperationKind::Release {
            rollout::abandon(draft, header.owner, &cause)?;
        } else if cancel(&mut attempt, header, &cause).is_ok() {
            *draft = attempt;
        }
    }
    Ok(())
}

/// Returns the transaction that stores the headers, or that ends an operation after its deadline.
pub fn supervise_operations(tables: &Tables, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut wakeup = NextWakeup::default();
    let recorded = operations::record_all(tables, now);
    if !recorded.is_empty() {
        return (recorded, wakeup);
    }

    for header in operations::running(tables).iter().filter(|header| header.since != Timestamp::NEVER) {
        let Some(deadline) = header.patience.map(|patience| patience.duration() * DEADLINE_FACTOR) else { continue };
        wakeup.request(now.plus(DEADLINE_INTERVAL));
        if now.since(header.since) < deadline {
            continue;
        }
        // An operation that cannot be undone stays a problem.
        let mut draft = Draft::new(tables, now);
        if cancel(&mut draft, header, &format!("it has not got further for {}", describe_duration(deadline))).is_ok() {
            return (draft.transaction(), wakeup);
        }
    }
    (recorded, wakeup)
}

fn cancel(draft: &mut Draft<'_>, header: &Operation, cause: &str) -> Result<(), ControlError> {
    let tables = draft.base();
    let refuse = |reason: &str| {
        Err(ControlError::new(ControlErrorKind::Conflict, format!("cannot cancel the {}: {reason}", header.title)))
    };
    managed_volumes::commands::cancel(draft, header.id, cause)?;
    match header.kind {
        OperationKind::Volume => {}
        OperationKind::Release => rollout::cancel(draft, header.owner, cause)?,
        OperationKind::BackupTest => backup_tests::cancel(draft, header.id, cause)?,
        OperationKind::Reboot | OperationKind::Upgrade => reboots::cancel(draft)?,
        OperationKind::Drain | OperationKind::NodeRemoval => keep_node(draft, header.id)?,
        OperationKind::Adoption => {
            if let Some(adoption) =
                tables.adoptions.iter().find(|adoption| adoption.id.to_bytes() == header.id.to_bytes())
            {
                if adoption.phase == AdoptionPhase::Starting && adoption.is_open {
                    return refuse("clients may have written to it in Skep. 'skep adopt --undo' gives up these writes");
                }
                adoptions::undo(draft, &adoption.application)?;
            }
        }
        OperationKind::Update => return refuse("use 'skep service rollback'"),
        OperationKind::GitRun => return refuse("use 'skep git pause', or push another commit"),
        OperationKind::Down => return refuse("deploy it again instead"),
        OperationKind::Demotion => return refuse("use 'skep node promote'"),
        OperationKind::CaRotation => return refuse("some nodes already have new certificates"),
    }
    if draft.transaction().is_empty() { refuse("it is too late, and the operation ends by itself") } else { Ok(()) }
}

/// Ends the drain or the removal of a node. The node keeps the availability that it has now.
fn keep_node(draft: &mut Draft<'_>, id: OperationId) -> Result<(), ControlError> {
    for node in draft.base().nodes.find(Key::Leaving) {
        let is_drain = node.drain().is_some_and(|drain| drain.id == id);
        if is_drain && node.is_moving_tasks() && node.spec.availability == Availability::Drain {
            let name = node.display_name();
            let message = format!("the tasks of {name} would stop at once: use 'skep node activate {name}' instead");
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
        let is_removal = matches!(&node.removal, Some(NodeRemoval::InProgress(request)) if operations::of_removal(node, request).id == id);
        if is_drain || is_removal {
            draft.put(Node { evacuation: None, removal: None, ..Node::clone(node) })?;
        }
    }
    Ok(())
}
