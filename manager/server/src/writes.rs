//! Writes the leader's decisions to the store.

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
/// The number of tasks, services and nodes from which a command may take long enough to delay Raft's heartbeats. In a
/// smaller cluster, handing the thread's other work to another thread takes longer than most commands.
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

/// Writes the transaction of `plan`, which may demote a manager.
///
/// A manager that has just stopped still looks healthy. Therefore, only managers count that answer
/// the leader after this call. It waits for them if `plan` needs their answers.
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
            match quorum.has_refused.into_inner() {
                true if !store.leadership().borrow().is_leader => Err(ControlError::not_leader()),
                true if start.elapsed() < ANSWER_TIMEOUT => Ok((Transaction::default(), None)),
                _ => planned.map(|(transaction, outcome)| (transaction, Some(outcome))),
            }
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
        ProposeError::TimedOut(_) | ProposeError::Stopped(_) => ControlError::new(ControlErrorKind::Unknown, error),
    }
}

/// Writes a transaction, unless it is empty.
pub(crate) async fn propose(store: &Store, transaction: &Transaction) -> Result<(), ProposeError> {
    if transaction.is_empty() { Ok(()) } else { store.propose(transaction).await.map(drop) }
}
