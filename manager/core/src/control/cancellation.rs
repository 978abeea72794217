//! Cancels an operation of any kind, for a user or after its deadline.

use std::time::Duration;

use skep_model::adoption::AdoptionPhase;
use skep_model::operation::{OperationKind, OperationResult, short_id};
use skep_model::units::describe_duration;
use skep_model::{Availability, Node, Object, ObjectKey, Operation, OperationId, Timestamp, UserId};
use skep_tables::{Tables, Transaction};

use crate::applications::{adoptions, backup_tests, preparation, rollout};
use crate::nodes::reboots;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;
use crate::{managed_volumes, operations};

/// An operation ends when a phase has taken this many times its progress deadline.
const CANCELLATION_FACTOR: u32 = 7;
const DEADLINE_INTERVAL: Duration = Duration::from_secs(60);

/// Cancels an operation and its parts.
pub(super) fn execute(draft: &mut Draft<'_>, id: OperationId) -> Result<(), ControlError> {
    let tables = draft.base();
    let running = operations::running(tables);
    // The ID may stand for several operations, of which some can still be cancelled.
    let family = running.iter().filter(|header| header.id == id || header.parent == Some(id));
    let found = family.min_by_key(|header| (header.is_final, header.id != id));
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
        if header.kind == OperationKind::Release && !preparation::is_pending(draft.base(), header) {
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
        let Some(deadline) = header.progress_deadline.map(|deadline| deadline.duration() * CANCELLATION_FACTOR) else {
            continue;
        };
        wakeup.request(now.plus(DEADLINE_INTERVAL));
        if now.since(header.since) < deadline {
            continue;
        }
        // An operation that cannot be undone stays a problem.
        let mut draft = Draft::new(tables, now);
        let cause = format!("it has made no progress for {}", describe_duration(deadline));
        if cancel(&mut draft, header, &cause).is_ok() {
            let mut tx = operations::transaction_of(&draft);
            if operations::running(draft.tables()).iter().all(|other| other.id != header.id) {
                operations::end(tables, &mut tx, header.id, OperationResult::Failed(cause));
            }
            return (tx, wakeup);
        }
    }
    (recorded, wakeup)
}

fn cancel(draft: &mut Draft<'_>, header: &Operation, cause: &str) -> Result<(), ControlError> {
    let tables = draft.base();
    let refuse = |reason: &str| {
        Err(ControlError::new(ControlErrorKind::Conflict, format!("cannot cancel the {}: {reason}", header.title)))
    };
    if let Some(reason) = header.cancellation_refusal() {
        return refuse(reason);
    }

    managed_volumes::commands::cancel(draft, header.id, cause)?;
    match header.kind {
        OperationKind::Volume => {}
        OperationKind::Release if preparation::is_pending(tables, header) => preparation::cancel(draft, header, cause)?,
        OperationKind::Release => rollout::cancel(draft, header.owner, cause)?,
        OperationKind::BackupTest => backup_tests::cancel(draft, header.id, cause)?,
        OperationKind::Reboot | OperationKind::Upgrade => reboots::cancel(draft)?,
        OperationKind::Drain | OperationKind::NodeRemoval => keep_node(draft, header.subject)?,
        OperationKind::Adoption => {
            if let ObjectKey::Adoption(id) = header.subject
                && let Some(adoption) = tables.adoptions.get(id)
            {
                if adoption.phase == AdoptionPhase::Starting && adoption.is_open {
                    return refuse("clients may have written to it in Skep. 'skep adopt --undo' gives up these writes");
                }
                adoptions::undo(draft, &adoption.application)?;
            }
        }
        OperationKind::Update
        | OperationKind::GitRun
        | OperationKind::Down
        | OperationKind::Demotion
        | OperationKind::CaRotation => {
            unreachable!("these kinds have a refusal")
        }
    }
    if draft.transaction().is_empty() { refuse("it is too late, and the operation ends by itself") } else { Ok(()) }
}

/// Ends the drain or the removal of a node. The node keeps the availability that it has now.
fn keep_node(draft: &mut Draft<'_>, subject: ObjectKey) -> Result<(), ControlError> {
    let Some(Object::Node(node)) = draft.base().get(subject) else { return Ok(()) };
    if node.is_moving_tasks() && node.spec.availability == Availability::Drain {
        let name = node.display_name();
        let message = format!("the tasks of {name} would stop at once: use 'skep node activate {name}' instead");
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }
    draft.put(Node { evacuation: None, removal: None, ..Node::clone(&node) })
}
