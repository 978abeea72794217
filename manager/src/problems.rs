//! Explains what is wrong with a cluster, and why (ADR 54).
//!
//! [`find`] is a pure function of the store. `skep status`, `skep why`, `skep up`, the dashboard and
//! alerts all show its texts.

mod failures;
mod nodes;
mod placement;
mod ports;
pub(crate) mod releases;
mod runs;
mod services;
mod sockets;
#[cfg(test)]
mod tests;
mod undecided;

use std::collections::{BTreeMap, BTreeSet};

use skep_model::Timestamp;
use skep_model::problem::Problem;
use skep_raft_store::Tables;

use crate::{certificates, named_volumes, routes};

pub use failures::interruption_note;
pub use nodes::{network_problems, single_point_of_failure};
pub use services::{TaskCounts, of_service, task_counts, waiting_reason};
pub use sockets::socket_warning;
pub(crate) use undecided::Undecided;

/// Maximum number of nodes or other items that one problem lists.
const ITEMS_MAX: usize = 10;

/// Returns all problems, those of nodes first. `reachable` has the Raft IDs of the managers that answer
/// the leader.
#[must_use]
pub fn find(tables: &Tables, reachable: &BTreeSet<u64>, now: Timestamp) -> Vec<Problem> {
    let mut problems = lasting(tables, reachable, now);
    problems.extend(releases::late_rollbacks(tables, now));
    problems
}

/// Like [`find`], but without rollbacks, about which receivers of alerts have heard at once.
pub(crate) fn lasting(tables: &Tables, reachable: &BTreeSet<u64>, now: Timestamp) -> Vec<Problem> {
    let mut problems = nodes::find(tables, reachable);
    let mut all: Vec<_> = tables.services.iter().filter(|it| !it.removed && it.one_off.is_none()).collect();
    all.sort_by_key(|service| &service.spec.name);
    let refusals = placement::Refusals::default();
    problems.extend(all.into_iter().flat_map(|service| services::find(tables, service, &refusals, now)));
    problems.extend(named_volumes::problems(tables, now));
    problems.extend(of_certificates(tables, now));
    for receiver in tables.alert_receivers.iter().filter(|receiver| !receiver.error.is_empty()) {
        let name = &receiver.spec.name;
        let problem = Problem::new(receiver_key(name), format!("cannot send alerts to {name}: {}", receiver.error));
        problems.push(problem.with_remedy(format!("Check the receiver with 'skep alert test {name}'.")));
    }
    problems
}

/// Returns the key of the problem that a receiver of alerts cannot be reached.
pub(crate) fn receiver_key(name: &str) -> String {
    format!("alerts/{name}")
}

fn of_certificates(tables: &Tables, now: Timestamp) -> impl Iterator<Item = Problem> {
    let mut by_host: BTreeMap<&str, Problem> = BTreeMap::new();
    for (service, route) in routes::all(tables) {
        let (host, reason) = (route.host.as_str(), certificates::status(tables, route, now).problem);
        if !reason.is_empty() {
            let new = || Problem::new(format!("certificate/{host}"), format!("certificate of {host}: {reason}"));
            by_host.entry(host).or_insert_with(new).services.push(service.spec.name.clone());
        }
    }
    by_host.into_values()
}

/// Sorts lines, and replaces those beyond [`ITEMS_MAX`] by their number.
pub fn shortened(lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    let rest = lines.split_off(lines.len().min(ITEMS_MAX)).len();
    lines.extend((rest > 0).then(|| format!("and {rest} more")));
    lines
}
