//! Tests how users learn what happens: logs, the dashboard, problems and alerts.

mod dashboard;
mod log_archive;
mod logs;
mod true_reports;
pub(crate) mod why;
