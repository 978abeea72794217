//! Plans how an application of Docker becomes one of Skep, for `skep adopt`. This crate does no I/O.
//!
//! 1. [`Fleet`] has what Docker runs on all nodes, and groups it into [`Workload`]s.
//! 2. `containers` and `swarm` describe each part of a workload as a service.
//! 3. [`Plan`] has these services, their data, and whatever stands in the way. A [`Switch`] has all that moves with them.
//! 4. [`differences`] compares them with Compose files, and `file` makes a new file of them.
//! 5. [`traefik`] turns labels into routes.

mod containers;
mod cron_labels;
mod differences;
mod file;
mod fleet;
mod neighbours;
mod plan;
mod swarm;
mod switch;
#[cfg(test)]
mod tests;
pub mod traefik;

pub use differences::differences;
pub use file::compose_file;
pub use fleet::{Fleet, Host, Kind, Member, Replica, Workload};
pub use plan::{Plan, PlannedService, SecretSource};
pub use switch::{Switch, connected};

/// The warnings and blocking problems of a planned adoption.
#[derive(Clone, Debug, Default)]
pub struct Remarks {
    /// The reasons why it cannot begin.
    pub blockers: Vec<String>,
    /// The things that will differ.
    pub warnings: Vec<String>,
}

impl Remarks {
    pub fn block(&mut self, text: String) {
        if !self.blockers.contains(&text) {
            self.blockers.push(text);
        }
    }

    pub fn warn(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            self.warnings.push(text);
        }
    }
}
