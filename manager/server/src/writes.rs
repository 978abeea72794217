//! Proposes the leader's decisions to the Raft log.

use std::time::Duration;

use skep_manager_core::control::{Command, RequestId, change};
use skep_manager_core::nodes::quorum::Quorum;
use skep_manager_core::outcome::{ControlError, ControlErrorKind, Outcome};
use skep_model::Timestamp;
use skep_model::user::Principal;
use skep_raft_store::{ProposeError, Store, Tables, Transaction, UpdateError};
use tokio::time::Instant;

/// How long a demotion waits for answers from the managers that would remain.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of tasks, services and nodes from which a command can run long enough to delay Raft's heartbeats. From
/// this size on, the runtime moves its other work to another thread first. Below it, that would take longer than the
/// command.
const LARGE_CLUSTER: usize = 200;

/// Validates a command and writes its change. Returns once the change is applied on this manager.
/// If the state changes in the meantime, the command is validated again.
pub(crate) async fn execute(
    store: &Store,
    request: RequestId,
    principal: Principal,
    command: Command,
    now: Timestamp,
) -> Result<Outcome, ControlError> {
    let checked_change = |tables: &Tables, quorum: &Quorum| {
        let work = || change(tables, quorum, request, principal, command.clone(), now);
        let size = tables.tasks.len() + tables.services.len() + tables.nodes.len();
        if size < LARGE_CLUSTER { work() } else { skep_raft_store::compute(work) }
    };
    let outcome = update_with_quorum(store, checked_change).await?;
    if let Command::RemoveNode { id, force } = command {
        tracing::info!(node = %id, force, "removed a node from the cluster");
    }
    Ok(outcome)
}

/// Writes the transaction of `plan`, which may demote a manager and must then know that the others still form a quorum.
///
/// A manager that has just stopped still looks healthy. So `plan` only sees those managers as reachable that have
/// answered the leader since this call began. If that is too few, `plan` runs again for up to [`ANSWER_TIMEOUT`].
pub(crate) async fn update_with_quorum<T>(
    store: &Store,
    plan: impl Fn(&Tables, &Quorum) -> Result<(Transaction, T), ControlError>,
) -> Result<T, ControlError> {
    let start = Instant::now();
    loop {
        let written = store.update(|tables| {
            let voters = store.voters();
            let reachable = store.reachable(start.elapsed());
            let quorum = Quorum { leader: store.raft_id(), voters, reachable, ..Quorum::default() };
            let planned = plan(tables, &quorum);

            let needs_more_answers = quorum.has_refused.into_inner();
            // Only a leader gets answers, so waiting would not help.
            if needs_more_answers && !store.leadership().borrow().is_leader {
                return Err(ControlError::not_leader());
            }
            // Write nothing, and try again.
            if needs_more_answers && start.elapsed() < ANSWER_TIMEOUT {
                return Ok((Transaction::default(), None));
            }
            planned.map(|(transaction, outcome)| (transaction, Some(outcome)))
        });
        match written.await.map_err(to_control_error)? {
            Some(outcome) => return Ok(outcome),
            None => tokio::time::sleep(ANSWER_POLL_INTERVAL).await,
        }
    }
}

/// Converts the error of a write to the error of a command.
pub(crate) fn to_control_error(error: UpdateError<ControlError>) -> ControlError {
    let error = match error {
        UpdateError::Caller(error) => return error,
        UpdateError::Propose(error) => error,
    };
    match error {
        ProposeError::Refused(rejection) => rejection.into(),
        ProposeError::NotLeader { .. } => ControlError::new(ControlErrorKind::NotLeader, error),
        ProposeError::TooLarge(_) => ControlError::invalid(error),
        // The entry may be in the log, and may still be committed.
        ProposeError::TimedOut(_) | ProposeError::Stopped(_) => ControlError::new(ControlErrorKind::Unknown, error),
    }
}

/// Writes a transaction, unless it is empty.
pub(crate) async fn propose(store: &Store, transaction: &Transaction) -> Result<(), ProposeError> {
    if transaction.is_empty() { Ok(()) } else { store.propose(transaction).await.map(drop) }
}
