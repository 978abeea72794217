//! Queues events, such as an automatic rollback, for the receivers of alerts.
//!
//! An event is over before any delay of a receiver. The transaction that causes it therefore also adds it
//! to each receiver, so that neither a new leader nor the next release can lose it.

use skep_model::AlertReceiver;
use skep_model::alert::AlertFormat;
use skep_model::problem::Problem;
use skep_tables::{Tables, Transaction};

use super::draft::Draft;
use crate::outcome::ControlError;

/// Maximum number of events that wait for one receiver. A further one replaces the oldest.
const EVENTS_MAX: usize = 20;

/// Adds an event to all receivers.
pub(crate) fn queue(tables: &Tables, tx: &mut Transaction, event: &Problem) {
    if tables.is_drill() {
        return;
    }
    for receiver in tables.alert_receivers.iter().filter(|receiver| receiver.spec.format != AlertFormat::Heartbeat) {
        let mut receiver = AlertReceiver::clone(receiver);
        if receiver.events.len() >= EVENTS_MAX {
            receiver.events.remove(0);
        }
        receiver.events.push(event.clone());
        tx.update(receiver);
    }
}

/// Like [`queue`], for a step that works on a draft.
pub(crate) fn add(draft: &mut Draft<'_>, event: &Problem) -> Result<(), ControlError> {
    draft.change(|tables, tx| {
        queue(tables, tx, event);
        Ok(())
    })
}
