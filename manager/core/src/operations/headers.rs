//! Stores the headers of operations.
//!
//! A header is stored in the transaction that starts its operation, or soon after by [`record_all`], which also keeps its
//! progress up to date. The result is always stored in the transaction that ends the operation: the last step calls [`end`].
//! If a transaction ends another operation on the way, [`record_changes`] stores that one as cancelled.

use std::collections::BTreeMap;

use skep_model::operation::{OperationResult, OperationState};
use skep_model::service::{UpdateBlocker, UpdateState};
use skep_model::{Object, ObjectKey, Operation, OperationId, Service, Timestamp};
use skep_tables::{Action, Key, Tables, Transaction};

use super::{applications, running, volumes};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// The number of ended operations that are kept, and the oldest one is forgotten. Those of current releases are kept in
/// addition, because a deployment without changes returns their IDs.
const ENDED_MAX: usize = 200;
/// The number of characters that are kept of a cause.
const CAUSE_LEN_MAX: usize = 2000;
/// The number of headers in one transaction. The others follow in the next.
const WRITES_MAX: usize = 100;

/// Adds to a declared header what only the store knows: who has started or cancelled the operation, and when.
pub(super) fn with_history(tables: &Tables, mut header: Operation, now: Timestamp) -> Operation {
    let stored = tables.operations.get(header.id);
    header.meta = stored.map(|stored| stored.meta).unwrap_or_default();

    // An ended header is that of an earlier run, such as a release that had succeeded and is now rolled back.
    let stored = stored.filter(|stored| !stored.has_ended());
    if let Some(origin) = stored.or_else(|| tables.operations.get(header.parent?)) {
        header.author.clone_from(&origin.author);
        header.cancelled_by.clone_from(&origin.cancelled_by);
    }
    if header.since == Timestamp::NEVER {
        header.since = stored.map_or(now, |stored| stored.since);
    }
    header
}

/// Returns the header with its result. An operation that fails after a user has cancelled it counts as cancelled.
fn with_result(header: Operation, result: OperationResult, now: Timestamp) -> Operation {
    let result = match result {
        OperationResult::Failed(_) if header.cancelled_by.is_some() => OperationResult::Cancelled,
        OperationResult::Failed(cause) => OperationResult::Failed(format!("{cause:.CAUSE_LEN_MAX$}")),
        OperationResult::Succeeded | OperationResult::Cancelled => result,
    };
    Operation { state: OperationState::Ended(result), since: now, claims: BTreeMap::new(), ..header }
}

/// Makes `tx` store a header, in place of any version that it stores so far. `tables` is the state without `tx`.
fn write(tables: &Tables, tx: &mut Transaction, mut header: Operation) {
    tx.actions.retain(|action| action.key() != ObjectKey::Operation(header.id));
    match tables.operations.get(header.id) {
        Some(stored) => {
            header.meta = stored.meta;
            if **stored != header {
                tx.update(header);
            }
        }
        None if volumes::is_periodic(tables, header.id) => {}
        None => tx.create(header),
    }
}

/// Returns the header of the operation `id` with its result, or `None` unless the operation is running in `tables`.
fn ended(tables: &Tables, id: OperationId, result: OperationResult, now: Timestamp) -> Option<Operation> {
    let header = running(tables).into_iter().find(|header| header.id == id)?;
    Some(with_result(with_history(tables, header, now), result, now))
}

/// Adds the result of the operation `id` to the transaction of its last step. Does nothing unless it is running in `tables`.
pub fn end(tables: &Tables, tx: &mut Transaction, id: OperationId, result: OperationResult) {
    if let Some(header) = ended(tables, id, result, tx.at) {
        write(tables, tx, header);
    }
}

/// Like [`end`], for a step that works on a draft.
pub(crate) fn end_in(draft: &mut Draft<'_>, id: OperationId, result: OperationResult) -> Result<(), ControlError> {
    if volumes::is_periodic(draft.base(), id) {
        return Ok(());
    }
    ended(draft.base(), id, result, draft.now()).map_or(Ok(()), |header| draft.put(header))
}

/// Like [`end`], for the orchestrator: stores the result if the change of a service from `before` to `after` ends its update.
pub(crate) fn end_update(tables: &Tables, tx: &mut Transaction, before: &Service, after: &Service) {
    let Some(status) = &after.update_status else { return };
    let result = match status.state {
        UpdateState::Updating | UpdateState::RollbackStarted => return,
        UpdateState::Completed if status.blocker == Some(UpdateBlocker::FailedMoves) => {
            OperationResult::Failed(status.message.clone())
        }
        UpdateState::RollbackCompleted if status.is_automatic_rollback => {
            OperationResult::Failed("too many tasks failed, so the service was rolled back".to_owned())
        }
        UpdateState::Completed | UpdateState::RollbackCompleted => OperationResult::Succeeded,
        UpdateState::Paused | UpdateState::RollbackPaused => OperationResult::Failed(status.message.clone()),
    };
    // Unlike `end`, this does not look at all other operations: one plan may end thousands of updates.
    let Some(header) = applications::of_update(before) else { return };
    let header = with_result(with_history(tables, header, tx.at), result, tx.at);
    if tables.operations.contains(header.id) { tx.update(header) } else { tx.create(header) }
}

/// The cause of a transaction.
#[derive(Clone, Copy)]
pub(crate) enum Author<'a> {
    /// A loop of the leader.
    Cluster,
    /// A command of the user `name`. `cancels` is the operation that the command is meant to cancel.
    User { name: &'a str, cancels: Option<OperationId> },
}

/// Adds the headers of the operations that `tx` starts, cancels or replaces. `after` is the state with `tx`.
pub(crate) fn record_changes(before: &Tables, after: &Tables, tx: &mut Transaction, author: Author<'_>) {
    let now = tx.at;
    let (user, cancels) = match author {
        Author::Cluster => (None, None),
        Author::User { name, cancels } => (Some(name.to_owned()), cancels),
    };
    let mut remaining = BTreeMap::from_iter(running(after).into_iter().map(|header| (header.id, header)));

    for old in running(before) {
        let new = remaining.remove(&old.id);
        let goes_on = new.is_some();
        let is_cancelled = cancels.is_some_and(|id| id == old.id || Some(id) == old.parent);
        if !is_cancelled && (goes_on || has_result(tx, old.id)) {
            continue;
        }

        let mut header = with_history(before, new.unwrap_or(old), now);
        if is_cancelled {
            header.cancelled_by.clone_from(&user);
        }
        // A cancelled operation goes on while it undoes its changes.
        write(before, tx, if goes_on { header } else { with_result(header, OperationResult::Cancelled, now) });
    }

    for started in remaining.into_values() {
        let mut header = with_history(before, started, now);
        header.author = header.author.or_else(|| user.clone());
        write(before, tx, header);
    }
}

fn has_result(tx: &Transaction, id: OperationId) -> bool {
    tx.actions.iter().any(|action| match action {
        Action::Create(Object::Operation(header)) | Action::Update(Object::Operation(header)) => {
            header.id == id && header.has_ended()
        }
        Action::Create(_) | Action::Update(_) | Action::Delete(..) => false,
    })
}

/// Returns the transaction for a step of the leader that may start or replace other operations.
pub(crate) fn transaction_of(draft: &Draft<'_>) -> Transaction {
    let mut tx = draft.transaction();
    if !tx.is_empty() {
        record_changes(draft.base(), draft.tables(), &mut tx, Author::Cluster);
    }
    tx
}

/// Returns the transaction that stores the progress of all operations, and forgets the oldest results.
pub(crate) fn record_all(tables: &Tables, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    let declared = BTreeMap::from_iter(running(tables).into_iter().map(|header| (header.id, header)));

    // This is a fault in Skep, which the simulation looks for. The header must still end, or its clients would wait for ever.
    for lost in tables.operations.find(Key::Changing).filter(|stored| !declared.contains_key(&stored.id)) {
        let result = OperationResult::Failed(Operation::LOST_RESULT.to_owned());
        tx.update(with_result(Operation { cancelled_by: None, ..Operation::clone(lost) }, result, now));
    }
    for header in declared.into_values() {
        if tx.actions.len() < WRITES_MAX {
            write(tables, &mut tx, with_history(tables, header, now));
        }
    }

    if tx.is_empty() && tables.operations.len() > ENDED_MAX {
        let ended = tables.operations.iter().filter(|header| header.has_ended());
        let mut ended = Vec::from_iter(ended.filter(|header| !applications::is_of_current_release(tables, header)));
        ended.sort_by_key(|header| std::cmp::Reverse(header.meta.version));
        for header in ended.iter().skip(ENDED_MAX) {
            tx.delete(ObjectKey::Operation(header.id), header.meta.version);
        }
    }
    tx.actions.truncate(WRITES_MAX);
    tx
}
