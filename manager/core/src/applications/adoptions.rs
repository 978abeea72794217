//! Moves applications from Docker to this cluster, and back.
//!
//! ```text
//! Copying ▶ Stopping ▶ Finishing ▶ Starting ▶ Adopted ▶ Checking
//!    │         │           │          │          ▲─────────┤
//!    │         │           │          └────▶ Removing ◀────┘
//!    │         └───────────┴──────▶ Returning ◀──┘
//!    └────────────────────────────▶ Returned
//! ```
//!
//! Invariant: the cluster only deploys after every node has confirmed that Docker's containers have stopped, and Docker
//! only starts them after every node has confirmed that the cluster's tasks have stopped.
//!
//! An adoption has one or more applications. All stop together, and a failure goes back with all, until clients are let in.
//!
//! - `commands` starts and undoes an adoption. `takeover` has the changes that make the application the cluster's.
//! - `steps` takes an adoption from phase to phase, and `orders` tells the nodes their part.

mod commands;
mod orders;
mod steps;
mod takeover;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use skep_model::{Adoption, Application};
use skep_tables::Tables;

pub use commands::{AdoptionPlan, dry_run};
pub(crate) use commands::{start, undo};
pub use orders::{record_result, work_id, work_of_node};
pub use steps::plan;
pub use takeover::AdoptionRequest;

/// Returns those applications of an adoption that exist.
pub fn applications_of<'a>(tables: &'a Tables, adoption: &'a Adoption) -> impl Iterator<Item = &'a Arc<Application>> {
    adoption.applications().filter_map(|name| tables.applications.by_name(name))
}
