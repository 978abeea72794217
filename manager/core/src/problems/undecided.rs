//! Finds the problems that cannot be observed at the moment, so that their alerts stay open.
//!
//! [`find`](super::find) only reports what it sees. A node that is down reports no full disk, and a task
//! that has just started has not crashed yet. The absence of such a problem is therefore no good news.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_model::managed_volume::CopyState;
use skep_model::problem::{ProblemKey, ProblemKind, ProblemSubject};
use skep_model::task::Slot;
use skep_model::volume_operation::Request;
use skep_model::{ManagedVolumeId, Node, NodeId, NodeState, Service, Task, TaskState, Timestamp};
use skep_tables::Tables;

use super::failures::{failed_with, has_failed};
use super::services::{current_run, task_counts};
use crate::managed_volumes::unfinished;
use skep_orchestrator::listening::START_TIME;

/// The time that a node needs after its return to report its tasks, ports and peers.
const SETTLE_TIME: Duration = Duration::from_secs(20);
/// A node that is down may be restarting for this long.
const RESTART_TIME: Duration = Duration::from_secs(600);
/// A task that has failed after a longer run than this says nothing about its successor.
const FAILED_RUN_MAX: Duration = Duration::from_secs(600);

/// The problems that may go on although they are not reported. Without a kind, an entry stands for all
/// problems of its subject.
#[derive(Debug, Default)]
pub struct Undecided(pub(crate) BTreeSet<(ProblemSubject, Option<ProblemKind>)>);

impl Undecided {
    pub fn find(tables: &Tables, now: Timestamp) -> Self {
        let mut keys = BTreeSet::new();

        // Nodes only complain about peers that are up.
        let is_restarting = |node: &Node| !is_settled(node, now) && now.since(node.status.since) < RESTART_TIME;
        let lacks_peer = tables.nodes.iter().any(|node| is_restarting(node));
        for node in tables.nodes.iter() {
            if !is_settled(node, now) {
                keys.insert((ProblemSubject::Node(node.id), None));
            } else if lacks_peer {
                keys.insert((ProblemSubject::Node(node.id), Some(ProblemKind::Network)));
            }
        }

        for service in tables.services.iter().filter(|service| !service.removed && !service.stopped) {
            let kinds = of_service(tables, service, now).into_iter();
            keys.extend(kinds.map(|kind| (ProblemSubject::Service(service.id), kind)));
        }

        // Updates of standby copies may follow each other without a pause.
        let operations =
            unfinished(tables).filter(|operation| !matches!(operation.request, Request::UpdateStandby { .. }));
        keys.extend(
            operations
                .flat_map(|operation| operation.volumes())
                .map(|name| (ProblemSubject::Volume(ManagedVolumeId::of(name)), None)),
        );
        for volume in tables.managed_volumes.iter() {
            if volume.copies_in(CopyState::Current).any(|copy| is_unsettled(tables, copy.node, now)) {
                keys.insert((ProblemSubject::Volume(volume.id), None));
            }
        }
        Self(keys)
    }

    pub(crate) fn contains(&self, key: &ProblemKey) -> bool {
        [None, Some(key.kind.clone())].into_iter().any(|kind| self.0.contains(&(key.subject.clone(), kind)))
    }
}

/// Returns whether a node's reports are complete and current.
fn is_settled(node: &Node, now: Timestamp) -> bool {
    let is_up = node.status.state == NodeState::Ready && !node.description.is_shutting_down;
    is_up && now.end_of_wait(node.status.since, SETTLE_TIME).is_none()
}

fn is_unsettled(tables: &Tables, node: NodeId, now: Timestamp) -> bool {
    tables.nodes.get(node).is_some_and(|node| !is_settled(node, now))
}

/// Returns the undecided kinds of a service's problems. `None` stands for all.
fn of_service(tables: &Tables, service: &Service, now: Timestamp) -> Vec<Option<ProblemKind>> {
    let tasks = current_run(tables, service);
    let live: Vec<&Task> = tasks.iter().copied().filter(|task| task.is_runnable()).collect();
    if service.spec.mode.is_job() {
        return if live.is_empty() { Vec::new() } else { vec![Some(ProblemKind::Tasks)] };
    }

    // A global service does not miss the task of a node that is down.
    let counts = task_counts(tables, service);
    let failed_global = tasks.iter().filter(|task| matches!(task.slot, Slot::Node(_)) && has_failed(task));
    let mut nodes = live.iter().chain(failed_global).filter_map(|task| task.node_id);
    let is_starting = counts.running < counts.desired && live.iter().any(|task| task.status.state < TaskState::Running);
    if is_starting || nodes.any(|node| is_unsettled(tables, node, now)) {
        return vec![None];
    }

    let age = |task: &Task| task.running_since.map_or(Duration::ZERO, |since| now.since(since));
    let mut kinds = Vec::new();
    if live.iter().any(|task| task.status.listening_ports.is_empty() && age(task) <= START_TIME) {
        kinds.push(Some(ProblemKind::Ports));
    }
    if live.iter().any(|task| age(task) < required_uptime(task, &tasks)) {
        kinds.push(Some(ProblemKind::Tasks));
    }
    kinds
}

/// Returns how long a task must run to show that it does not crash like those before it: twice as long
/// as the last of them.
fn required_uptime(task: &Task, tasks: &[&Task]) -> Duration {
    let mut crashed = failed_with(&task.spec, tasks);
    crashed.retain(|other| other.slot == task.slot && other.status.interruption.is_none());
    let [_, .., last] = &crashed[..] else { return Duration::ZERO };
    let run = last.running_since.map_or(Duration::ZERO, |since| last.status.timestamp.since(since));
    if run > FAILED_RUN_MAX { Duration::ZERO } else { run * 2 }
}
