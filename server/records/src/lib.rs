//! Keeps the measurements of one node outside of Raft.
//!
//! - `collector` measures the node, its services and its routes. `history` keeps the values on disk.
//! - `request_tally` decides which requests have failed, for charts, problems and releases.
//! - `audit` keeps the requests that have changed something, and `events` the lines of `skep history`.

mod audit;
mod collector;
mod events;
mod history;
mod request_tally;

pub use audit::AuditFile;
pub use collector::{Collector, ServiceTotals};
pub use events::EventWriter;
pub use history::{History, INTERVAL, empty_series};
pub use request_tally::{RequestTally, RouteFailures};
