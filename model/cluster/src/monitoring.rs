//! Problems, alerts and the history of events.

pub mod alert;
pub mod history;
pub mod problem;
pub mod survival;
