//! Decides whether an operation starts, waits, or ends another one.

use skep_model::operation::{OperationState, Priority, Resource, short_id};
use skep_model::{ObjectKey, Operation};
use skep_tables::{Tables, Transaction};

use super::running;
use crate::outcome::{ControlError, ControlErrorKind};

/// The decision about an operation that asks for its claims.
pub(crate) enum Admission<'a> {
    Start,
    /// This operation holds one of the claims. A kind without a queue is refused instead.
    WaitFor(&'a Operation),
    /// This operation holds one of the claims, and has to end first.
    Preempt(&'a Operation),
}

/// Compares the claims of `new` with those of the other operations.
pub(crate) fn admit<'a>(new: &Operation, others: &'a [Operation]) -> Admission<'a> {
    let mut admission = Admission::Start;
    for holder in others {
        if holder.id == new.id || holder.state != OperationState::Running || !holder.conflicts_with(new) {
            continue;
        }

        if holder.family() == new.family() {
            // Parts of the same kind take turns. A move may use the node that its own reboot holds.
            if holder.kind == new.kind {
                return Admission::WaitFor(holder);
            }
        } else if holder.yields_to.is_some_and(|lowest| new.priority >= lowest) {
            // Keep looking: a backup should go on if the restore has to wait anyway.
            admission = Admission::Preempt(holder);
        } else if new.priority != Priority::Emergency {
            return Admission::WaitFor(holder);
        }
    }
    admission
}

/// Adds a write of each claimed object to the transaction that starts an operation. If a conflicting operation starts at
/// the same moment, the store then rejects one of the two transactions.
pub(crate) fn take_claims(tables: &Tables, tx: &mut Transaction, operation: &Operation) {
    for resource in operation.claims.keys() {
        let key = match *resource {
            Resource::Application(id) | Resource::NextBackupTest(id) => Some(ObjectKey::Application(id)),
            Resource::Volume(id) => Some(ObjectKey::ManagedVolume(id)),
            Resource::Node(id) | Resource::Destination(id) => Some(ObjectKey::Node(id)),
            Resource::Quorum | Resource::Maintenance | Resource::UnlockKey | Resource::ClusterVersion => {
                tables.cluster().map(|cluster| ObjectKey::Cluster(cluster.id))
            }
            // Only the orchestrator takes these, and it writes one transaction at a time.
            Resource::BackupTarget | Resource::BackupList | Resource::NextBackup(_) => None,
        };
        if let Some(object) = key.and_then(|key| tables.get(key))
            && tx.actions.iter().all(|action| action.key() != object.key())
        {
            tx.update(object);
        }
    }
}

/// Takes the claims of the operations that a command has started, or refuses the command. `before` and `after` are the
/// unfinished operations without and with its transaction.
pub(crate) fn admit_command(
    tables: &Tables,
    tx: &mut Transaction,
    before: &[Operation],
    after: &[Operation],
) -> Result<(), ControlError> {
    for new in after.iter().filter(|new| new.state == OperationState::Running && !new.claims.is_empty()) {
        if before
            .iter()
            .any(|old| old.id == new.id && new.claims.keys().all(|resource| old.claims.contains_key(resource)))
        {
            continue;
        }
        if let Admission::WaitFor(holder) = admit(new, after) {
            return Err(refusal(&new.title, holder));
        }
        take_claims(tables, tx, new);
    }
    Ok(())
}

/// Fails if `new` would have to wait. This is for a command that replaces the holder, so that [`admit_command`] does not see it.
pub(crate) fn require_claims(tables: &Tables, new: &Operation) -> Result<(), ControlError> {
    match admit(new, &running(tables)) {
        Admission::WaitFor(holder) => Err(refusal(&new.title, holder)),
        Admission::Start | Admission::Preempt(_) => Ok(()),
    }
}

/// Returns an operation that holds a resource, or is queued for it.
#[must_use]
pub fn holder_of(tables: &Tables, resource: Resource) -> Option<Operation> {
    running(tables).into_iter().find(|header| header.claims.contains_key(&resource))
}

/// Fails if an operation holds a resource, or is queued for it. `title` names the change that needs the resource.
pub(crate) fn require_unclaimed(tables: &Tables, resource: Resource, title: &str) -> Result<(), ControlError> {
    holder_of(tables, resource).map_or(Ok(()), |holder| Err(refusal(title, &holder)))
}

fn refusal(title: &str, holder: &Operation) -> ControlError {
    let id = short_id(holder.id);
    let author = holder.author.as_ref().map(|name| format!(" by {name}")).unwrap_or_default();
    let message =
        format!("the {title} cannot start during the {}{author}: wait with 'skep operation watch {id}'", holder.title);
    let message = match holder.cancellation_refusal() {
        None => format!("{message}, or run 'skep operation cancel {id}'"),
        Some(_) => message,
    };
    ControlError::new(ControlErrorKind::Unavailable, message)
}
