//! Selects the services and tasks that drains, reboots and upgrades move and wait for: all except those of previews and rehearsals.
//!
//! Anybody with a branch chooses what a preview runs, and must not be able to hold up an update of the hosts. The tasks of
//! a preview stay on their node until it stops them. The orchestrator then replaces them as after any failure.

use std::sync::Arc;

use skep_model::{Node, Service, Task};
use skep_tables::Tables;

use skep_orchestrator::rebalance::{self, Move};

pub(super) fn services(tables: &Tables) -> impl Iterator<Item = &Arc<Service>> {
    tables.services.iter().filter(|service| !tables.gives_way(service.owner))
}

pub(super) fn tasks<'a>(tables: &'a Tables, node: &Node) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
    tables.tasks_of_node(node.id).filter(|task| !tables.gives_way(task.owner))
}

/// Returns the moves that empty a node.
pub(super) fn moves_off(tables: &Tables, node: &Node) -> Vec<Move> {
    let mut moves = rebalance::moves_off(tables, node);
    moves.retain(|planned| !tables.gives_way(planned.task.owner));
    moves
}
