//! Manages the receivers of alerts, and decides which messages they get.

mod plan;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::alert::ReceiverSpec;
use skep_model::name::check_object_name;
use skep_model::{AlertReceiver, AlertReceiverId, Extensible, Meta, ObjectKey};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, Outcome};

pub use self::plan::{Message, Observations};

const RECEIVERS_MAX: usize = 20;
/// The range of a receiver's delay.
const DELAYS: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);

/// A command for the receivers of alerts.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum AlertCommand {
    Add {
        spec: ReceiverSpec,
    },
    Remove {
        id: AlertReceiverId,
    },
    /// Records that a test message has arrived.
    ClearError {
        id: AlertReceiverId,
    },
}

/// Fills the transaction for a command. `id` becomes the ID of a new receiver.
pub(crate) fn execute(
    tables: &Tables,
    tx: &mut Transaction,
    id: u128,
    command: AlertCommand,
) -> Result<Outcome, ControlError> {
    match command {
        AlertCommand::Add { spec } => {
            check_object_name("receiver", &spec.name).map_err(ControlError::invalid)?;
            if !DELAYS.contains(&spec.delay.duration()) {
                return Err(ControlError::invalid("invalid delay: must be 1 s to 24 h"));
            } else if tables.alert_receivers.len() >= RECEIVERS_MAX {
                return Err(ControlError::invalid(format!(
                    "the cluster already has {RECEIVERS_MAX} receivers of alerts"
                )));
            }
            let id = AlertReceiverId::from_u128(id);
            tx.create(AlertReceiver {
                id,
                meta: Meta::default(),
                spec,
                open: BTreeMap::new(),
                error: None,
                events: Vec::new(),
                refused_recipients: Vec::new(),
            });
        }
        AlertCommand::Remove { id } => {
            let receiver = tables.alert_receivers.get(id).ok_or_else(|| ControlError::not_found("receiver", id))?;
            tx.delete(ObjectKey::AlertReceiver(id), receiver.meta.version);
        }
        AlertCommand::ClearError { id } => {
            let receiver = tables.alert_receivers.get(id).ok_or_else(|| ControlError::not_found("receiver", id))?;
            tx.update(AlertReceiver { error: None, refused_recipients: Vec::new(), ..AlertReceiver::clone(receiver) });
        }
    }
    Ok(Outcome::Done)
}
