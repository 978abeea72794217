//! The parts of every plan: its alerts, and from the orchestrator its draft, its limits and the time of the next one.

pub(crate) mod alert_events;

pub(crate) use skep_orchestrator::draft;
pub use skep_orchestrator::{entry_limits, wakeup};
