//! Derives the work of a node from the adoptions, and stores its results.

use skep_model::adoption::{AdoptionPhase, AdoptionWork, StepState};
use skep_model::work::{Action, Work, WorkId, WorkResult};
use skep_model::{Adoption, NodeId, OperationId, Timestamp};
use skep_tables::{Tables, Transaction};

/// Maximum length of a node's error message in bytes. Longer ones are truncated.
const MESSAGE_LEN_MAX: usize = 2048;

/// Returns the ID of the work that a node has to do for an adoption now, if any.
#[must_use]
pub fn work_id(adoption: &Adoption, node: NodeId) -> Option<WorkId> {
    let step = adoption.steps.get(&node).filter(|step| step.state == StepState::Ordered)?;
    Some(WorkId { operation: OperationId::from_u128(u128::from_be_bytes(adoption.id.to_bytes())), step: step.number })
}

pub fn work_of_node(tables: &Tables, node: NodeId) -> impl Iterator<Item = Work> {
    tables.adoptions.iter().filter_map(move |adoption| {
        let id = work_id(adoption, node)?;
        let needs_copies =
            matches!(adoption.phase, AdoptionPhase::Copying | AdoptionPhase::Finishing | AdoptionPhase::Checking);
        let copies = adoption.copies.iter().filter(|copy| needs_copies && copy.node == node);
        let work = AdoptionWork {
            phase: adoption.phase,
            application: adoption.application.clone(),
            others: adoption.others.clone(),
            stopped_at: adoption.stopped_at,
            host: adoption.docker.hosts.get(&node)?.clone(),
            services: adoption.docker.services.clone(),
            copies: copies.map(|copy| (copy.copy, copy.source.clone())).collect(),
        };
        Some(Work { id, action: Action::Adopt(work) })
    })
}

/// Returns the transaction that stores a result, or `None` if no adoption awaits it from this node.
#[must_use]
pub fn record_result(tables: &Tables, node: NodeId, result: &WorkResult, now: Timestamp) -> Option<Transaction> {
    let mut adoption =
        Adoption::clone(tables.adoptions.iter().find(|adoption| work_id(adoption, node) == Some(result.id))?);
    adoption.steps.get_mut(&node)?.state = match &result.outcome {
        Ok(_) => StepState::Done,
        Err(error) => {
            let message = error.message[..error.message.floor_char_boundary(MESSAGE_LEN_MAX)].to_owned();
            StepState::Failed { message, is_temporary: error.is_temporary, at: now }
        }
    };
    let mut transaction = Transaction::new(now);
    transaction.update(adoption);
    Some(transaction)
}
