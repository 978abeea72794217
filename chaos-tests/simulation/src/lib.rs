//! Simulates a whole control plane: managers, workers, clients and faults.
//!
//! The managers are the real ones, with their store, scheduler and dispatcher. Disk, network,
//! clock, containers and randomness are simulated, and depend only on a seed. A run of 30 simulated
//! seconds takes a fraction of a second, and a failed run can be repeated exactly:
//! `cargo run -p skep-simulation -- --seed N`.
//!
//! Read [`run`] first, then [`faults`] and [`checks`].

mod alerts;
mod allocations;
mod applications;
mod availability;
mod certificates;
mod checks;
mod clients;
mod cluster;
mod containers;
mod data;
mod disk;
mod distance;
mod fake_ca;
mod fake_dns;
mod faults;
mod git;
mod host;
mod images;
mod leases;
mod network;
mod planned_work;
mod reboots;
mod rehearsals;
mod removal;
mod results;
mod scenario;
mod schedule;
mod services;
mod storage;
mod team;
mod thread;
mod worker;

use std::fmt;

pub use self::scenario::Scenario;

/// The result of a run. Two runs with the same seed have the same summary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub scenarios: Vec<Scenario>,
    /// Number of writes that were acknowledged to a client.
    pub acknowledged: u64,
    /// Number of reads.
    pub reads: u64,
    pub faults: u64,
    /// Index of the last log entry.
    pub entries: u64,
    /// Duration of the run in simulated time.
    pub milliseconds: u64,
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub seed: u64,
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, description } = self;
        write!(f, "seed {seed}: {description}")
    }
}

/// Simulates one cluster: creates it, causes faults while clients use it, and waits until it has
/// recovered. The seed chooses the scenarios, unless `only` names some.
///
/// To repeat a run exactly, start a new process for it: some libraries initialize global state with
/// random numbers when it is first used.
///
/// # Errors
///
/// Fails if an invariant did not hold at some moment, or if the cluster did not recover.
pub fn run(seed: u64, only: &[Scenario]) -> Result<Summary, Violation> {
    thread::simulate(seed, || async { scenario::run(only).await })
        .map_err(|description| Violation { seed, description })
}
