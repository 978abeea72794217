//! Lets operations of all kinds know of each other.
//!
//! - `applications`, `nodes` and `volumes` declare the header and the claims of each kind, from its phases.
//! - `admission` decides whether an operation may take its claims.
//! - `headers` stores the headers, with their authors and their results.
//! - `listing` describes them to users.
//!
//! A claim follows from the phase, so no step can forget to release it. A new kind needs an entry in [`running`], a call of
//! [`end`] in its last step, and an arm in `control::cancellation`.
//!
//! `docs/design/nodes.md` explains the design.

mod admission;
mod applications;
mod headers;
mod ids;
mod listing;
mod nodes;
mod volumes;

use skep_model::Operation;
use skep_tables::Tables;

pub use self::admission::holder_of;
pub(crate) use self::admission::{Admission, admit, admit_command, require_claims, require_unclaimed, take_claims};
pub(crate) use self::applications::deployment_of;
pub use self::headers::end;
pub(crate) use self::headers::{Author, end_in, end_update, record_all, record_changes, transaction_of};
pub use self::ids::{of_adoption as adoption_id, of_demotion as demotion_id, of_rotation as rotation_id};
pub(crate) use self::ids::{
    of_preparation as preparation_id, of_preview_removal as preview_removal_id, same as id_from,
};
pub(crate) use self::listing::problems;
pub use self::listing::{describe_progress, list, notes};
pub(crate) use self::nodes::of_reboot;
pub(crate) use self::volumes::{is_stranded_restore, of_volume_operation};

/// Returns the headers of all operations that have not ended, without their authors.
#[must_use]
pub fn running(tables: &Tables) -> Vec<Operation> {
    [applications::declare(tables), nodes::declare(tables), volumes::declare(tables)].concat()
}
