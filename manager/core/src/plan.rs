//! The parts of every plan: its draft of the cluster state, its limits, its alerts, and the time of the next one.

pub(crate) mod alert_events;
pub(crate) mod draft;
pub mod entry_limits;
pub mod wakeup;
