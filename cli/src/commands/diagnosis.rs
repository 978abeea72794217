//! Commands that show logs, events and problems.

pub(crate) mod alert;
pub(crate) mod bug_report;
pub(crate) mod check;
pub(crate) mod history;
pub(crate) mod logs;
pub(crate) mod operation;
pub(crate) mod why;
