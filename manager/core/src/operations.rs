//! Lets operations of all kinds know of each other (ADR 88).
//!
//! - `applications`, `nodes` and `volumes` declare the header and the claims of each kind, from its phases.
//! - `admission` decides whether an operation may take its claims.
//! - `headers` stores the headers, with their authors and their results.
//!
//! A claim follows from the phase, so no step can forget to release it. A new kind needs an entry in [`running`], in
//! `headers::result`, and in `control::cancellation`.

mod admission;
mod applications;
mod headers;
mod ids;
mod nodes;
mod volumes;

use skep_model::Operation;
use skep_tables::Tables;

pub(crate) use self::admission::{Admission, admit, admit_command, take_claims};
pub(crate) use self::applications::deployment_of;
pub use self::headers::{describe_progress, list, notes};
pub(crate) use self::headers::{problems, record_all, record_command};
pub(crate) use self::nodes::{of_reboot, of_removal};
pub(crate) use self::volumes::of_volume_operation;

/// Returns the headers of all operations that have not ended, without their authors.
#[must_use]
pub fn running(tables: &Tables) -> Vec<Operation> {
    [applications::declare(tables), nodes::declare(tables), volumes::declare(tables)].concat()
}
