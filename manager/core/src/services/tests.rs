//! Tests the commands for services together with the orchestrator, in its simulated [`World`].

mod incremental_plans;
mod random_updates;
mod rebalancing;
mod service_commands;
mod single_runs;
mod site;
#[path = "../../../orchestrator/src/tests/world.rs"]
mod world;

use skep_model::Timestamp;
use skep_orchestrator::{Plan, TaskIdGenerator};
use skep_tables::Tables;

use super::Planner;
use crate::access::confinement::check as check_transaction;

pub(crate) use site::{HOST, Site};
pub(crate) use world::{World, replicated, seeds, with_update};

fn new_planner() -> Planner {
    Planner::default()
}

/// Returns the plan of a new leader.
pub(crate) fn plan(tables: &Tables, now: Timestamp, ids: TaskIdGenerator<'_>) -> Plan {
    new_planner().plan(tables, now, ids)
}
