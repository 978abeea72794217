//! Empties a node for `skep node drain` and `skep node rm`.
//!
//! A drain first moves the node's volumes, if it was asked to. Rolling updates then replace the tasks that can run on
//! other nodes. Only when those work does the node get the availability `drain`, which stops its remaining tasks. If an
//! earlier phase fails, the node therefore keeps its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::node::{Drain, DrainOptions, DrainPhase, Evacuation, NodeRemoval, RemovalRequest};
use skep_model::operation::OperationResult;
use skep_model::task::Slot;
use skep_model::units::describe_duration;
use skep_model::volume_operation::Phase;
use skep_model::{
    Availability, Node, NodeId, NodeState, OperationId, Service, ServiceId, Task, TaskState, Timestamp, VolumeOperation,
};
use skep_tables::{Key, Tables, Transaction};

use crate::managed_volumes::{derive_id, evacuation};
use crate::nodes::awaited;
use crate::operations;
use crate::outcome::{ControlError, Outcome};
use crate::plan::wakeup::NextWakeup;
use crate::services::forecast;
use skep_orchestrator::readiness;
use skep_orchestrator::rebalance::{self, Move};
use skep_orchestrator::verdict::{self, Verdict};

/// Checks a request for a drain, and stores it. `new` is its ID, unless the node is being drained already.
pub(crate) fn start(
    tables: &Tables,
    tx: &mut Transaction,
    new: u128,
    id: NodeId,
    options: DrainOptions,
    removal: Option<RemovalRequest>,
) -> Result<Outcome, ControlError> {
    let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
    evacuation::check_drain(tables, node, options)?;
    let node = begin(tables, node, new, options, removal, tx.at);
    let id = node.drain().expect("`begin` stores a drain").id;
    tx.update(node);
    Ok(Outcome::Created(id.to_string()))
}

/// Returns the node in the first phase of a drain. A drain that is in progress continues with the new options.
pub(super) fn begin(
    tables: &Tables,
    node: &Node,
    new: u128,
    options: DrainOptions,
    removal: Option<RemovalRequest>,
    now: Timestamp,
) -> Node {
    let earlier = node.drain().cloned();
    let mut drain = earlier.unwrap_or_else(|| Drain {
        id: OperationId::from_u128(new),
        options,
        removal: None,
        phase: DrainPhase::MovingVolumes,
        since: now,
        start_index: tables.index,
        replicas: BTreeSet::new(),
    });
    drain.options = options;
    drain.removal = removal.or(drain.removal);

    let mut node = Node { removal: None, ..node.clone() };
    // Docker's client sets `drain` in advance. If this drain failed, that availability would stop all tasks.
    if !options.force && node.is_moving_tasks() && node.spec.availability == Availability::Drain {
        node.spec.availability = Availability::Active;
    }
    let phase = if options.move_volumes { DrainPhase::MovingVolumes } else { DrainPhase::MovingTasks };
    in_phase(tables, &node, drain, phase, now)
}

fn in_phase(tables: &Tables, node: &Node, mut drain: Drain, phase: DrainPhase, now: Timestamp) -> Node {
    let mut node = node.clone();
    match phase {
        DrainPhase::MovingVolumes => {}
        DrainPhase::MovingTasks => drain.replicas.extend(replaceable(tables, &node, now)),
        DrainPhase::StoppingTasks => node.spec.availability = Availability::Drain,
    }
    node.evacuation = Some(Evacuation::InProgress(Box::new(Drain { phase, since: now, ..drain })));
    node
}

/// Returns the next step of one drain, and when to look again even if the store does not change.
pub fn plan(tables: &Tables, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut tx = Transaction::new(now);
    let mut wakeup = NextWakeup::default();
    for node in tables.nodes.find(Key::Leaving) {
        let Some(drain) = node.drain() else { continue };
        Step { tables, node, drain, now }.take(&mut tx, &mut wakeup);
        if !tx.is_empty() {
            break;
        }
    }
    (tx, wakeup)
}

/// The result of a phase, or `None` while it is in progress.
type PhaseResult = Option<Result<(), String>>;

struct Step<'a> {
    tables: &'a Tables,
    node: &'a Node,
    drain: &'a Drain,
    now: Timestamp,
}

impl Step<'_> {
    fn take(&self, tx: &mut Transaction, wakeup: &mut NextWakeup) {
        let next = |phase| in_phase(self.tables, self.node, self.drain.clone(), phase, self.now);
        let node = match self.drain.phase {
            DrainPhase::MovingVolumes => match self.move_volumes(tx) {
                None => return,
                Some(Ok(())) => next(DrainPhase::MovingTasks),
                Some(Err(reason)) => self.fail(tx, reason),
            },
            DrainPhase::MovingTasks => match self.move_tasks(tx, wakeup) {
                None => return,
                Some(Err(reason)) if !self.drain.options.force => {
                    self.fail(tx, format!("{reason}. With --force, the node's tasks stop anyway"))
                }
                Some(_) => next(DrainPhase::StoppingTasks),
            },
            DrainPhase::StoppingTasks => match self.await_empty_node(wakeup) {
                None => return,
                Some(Err(reason)) if !self.drain.removal.as_ref().is_some_and(|removal| removal.force) => {
                    self.fail(tx, reason)
                }
                Some(_) => self.finish(tx),
            },
        };
        tx.update(node);
    }

    /// Returns the node after its drain. If the drain is the first part of a removal, the same operation goes on with that.
    fn finish(&self, tx: &mut Transaction) -> Node {
        let operation = self.drain.id;
        let removal =
            self.drain.removal.clone().map(|request| RemovalRequest { operation, started: self.now, ..request });
        if removal.is_none() {
            operations::end(self.tables, tx, operation, OperationResult::Succeeded);
        }
        Node { evacuation: None, removal: removal.map(NodeRemoval::InProgress), ..self.node.clone() }
    }

    fn fail(&self, tx: &mut Transaction, reason: String) -> Node {
        let name = self.node.display_name();
        let cause = match self.node.spec.availability {
            Availability::Drain => {
                format!(
                    "node {name} takes no more tasks, but {reason}. To use it again, run 'skep node activate {name}'"
                )
            }
            Availability::Active | Availability::Pause => {
                format!("node {name} was not drained, and keeps its remaining tasks: {reason}")
            }
        };
        operations::end(self.tables, tx, self.drain.id, OperationResult::Failed(cause));

        let removal = self.drain.removal.as_ref().map(|_| NodeRemoval::Failed(reason.clone()));
        Node { evacuation: Some(Evacuation::Failed(reason)), removal, ..self.node.clone() }
    }

    /// Moves one group of volumes at a time.
    fn move_volumes(&self, tx: &mut Transaction) -> PhaseResult {
        let batch = self.drain.id;
        let moves = || self.tables.volume_operations.iter().filter(|operation| operation.batch == batch);
        if moves().any(|operation| !operation.phase.has_ended()) {
            return None;
        }
        if let Some(failed) = moves().find(|operation| operation.phase == Phase::Failed) {
            return Some(Err(failed.message.clone()));
        }
        match evacuation::next_move(self.tables, self.node) {
            Ok(Some(request)) => {
                let id = OperationId::from_u128(derive_id(self.tables, format_args!("drain {batch}")));
                tx.create(VolumeOperation { batch, ..VolumeOperation::new(id, request, self.now) });
                None
            }
            Ok(None) => Some(Ok(())),
            Err(error) => Some(Err(error.message)),
        }
    }

    /// Replaces the tasks that can run on other nodes, in the order of their services' updates.
    fn move_tasks(&self, tx: &mut Transaction, wakeup: &mut NextWakeup) -> PhaseResult {
        let services = awaited::services(self.tables);
        let blocked = BTreeMap::from_iter(services.filter_map(|service| Some((service.id, self.blocker(service)?))));
        // A forced drain gives these services up, and still moves the others.
        if let Some(reason) = blocked.values().next().filter(|_| !self.drain.options.force) {
            return Some(Err(reason.clone()));
        }

        let mut moves = moves(self.tables, self.node);
        moves.retain(|planned| !blocked.contains_key(&planned.task.service_id));
        let replicas = || self.drain.replicas.iter().copied().filter(|(service, _)| !blocked.contains_key(service));
        let mut services = replicas().filter_map(|(id, _)| self.tables.services.get(id));
        let unfinished = services.find(|service| rebalance::is_moving(service)).map(|service| &service.spec.name);
        let Some(name) = moves.first().map(|planned| &planned.task.service_name).or(unfinished) else {
            return self.await_replacements(replicas(), wakeup);
        };
        if self.is_overdue(wakeup) {
            let timeout = self.describe_timeout();
            return Some(Err(format!("the tasks of {name} have not moved within {timeout}: see 'skep why {name}'")));
        }
        rebalance::write_possible(self.tables, tx, moves);
        None
    }

    /// Returns why the tasks of a service cannot be replaced by working ones.
    fn blocker(&self, service: &Service) -> Option<String> {
        if readiness::is_paused(service) && self.drain.replicas.iter().any(|&(id, _)| id == service.id) {
            let name = &service.spec.name;
            return Some(format!(
                "the update of {name} is paused, so new tasks would get the version that has failed: run 'skep service \
                 rollback {name}', or update the service"
            ));
        }
        // The time alone would also match the failure of an earlier drain, if the clock was set back.
        rebalance::failed_move(self.tables, service, self.drain.since)
            .filter(|_| service.meta.version > self.drain.start_index)
    }

    /// Waits until the node's tasks have ended, and their replacements work. A node that is down reports nothing.
    fn await_empty_node(&self, wakeup: &mut NextWakeup) -> PhaseResult {
        let may_run = |task: &&Arc<Task>| task.status.state >= TaskState::Assigned && !task.status.state.is_terminal();
        let count = awaited::tasks(self.tables, self.node).filter(may_run).count();
        if count == 0 || self.node.status.state == NodeState::Down {
            return self.await_replacements(self.drain.replicas.iter().copied(), wakeup);
        }
        let name = self.node.display_name();
        self.is_overdue(wakeup).then(|| Err(format!("{count} tasks still run on {name}: see 'skep node ps {name}'")))
    }

    fn await_replacements(
        &self,
        replicas: impl Iterator<Item = (ServiceId, Slot)>,
        wakeup: &mut NextWakeup,
    ) -> PhaseResult {
        let is_overdue = self.is_overdue(wakeup);
        match verdict::of_replicas(self.tables, replicas, self.drain.start_index, is_overdue, self.now, wakeup) {
            Verdict::Starting | Verdict::Monitoring => None,
            Verdict::Working => Some(Ok(())),
            Verdict::Failed(fault) => {
                Some(Err(format!("{} fails on the other nodes: {}", fault.service.spec.name, fault.detail)))
            }
            Verdict::TimedOut(fault) => Some(Err(format!(
                "{} does not work on the other nodes after {}: {}",
                fault.service.spec.name,
                self.describe_timeout(),
                fault.detail
            ))),
        }
    }

    fn is_overdue(&self, wakeup: &mut NextWakeup) -> bool {
        wakeup.has_passed(self.drain.since, self.drain.options.timeout.duration(), self.now)
    }

    fn describe_timeout(&self) -> String {
        describe_duration(self.drain.options.timeout.duration())
    }
}

/// Returns the moves for the running tasks of a node. A task that does not run serves nobody, so it need not wait.
pub(super) fn moves(tables: &Tables, node: &Node) -> Vec<Move> {
    let mut moves = awaited::moves_off(tables, node);
    moves.retain(|planned| runs(&planned.task));
    moves
}

fn runs(task: &Task) -> bool {
    task.is_runnable() && task.status.state == TaskState::Running
}

/// Returns the running tasks of a node, except those of global services, which never move.
fn running_replicas<'a>(tables: &'a Tables, node: &Node) -> impl Iterator<Item = (&'a Service, &'a Task)> {
    let tasks = awaited::tasks(tables, node).filter(|task| runs(task) && matches!(task.slot, Slot::Replica(_)));
    tasks.filter_map(|task| Some((&**tables.services.get(task.service_id)?, &**task)))
}

/// Returns why the replacement of a task gets no node in the forecast `after`, or `None` if it gets one.
fn reason_to_wait<'a>(after: &'a Tables, task: &Task) -> Option<&'a str> {
    let mut slot = after.tasks_of_service(task.service_id).filter(|other| other.slot == task.slot);
    let waiting = slot.find(|other| other.is_runnable() && other.status.state < TaskState::Assigned)?;
    Some(&waiting.status.error)
}

fn runs_to_completion(service: &Service) -> bool {
    service.spec.mode.is_job() || service.one_off.is_some()
}

/// Returns the replicas that run on a node, and for which another node is suitable.
fn replaceable(tables: &Tables, node: &Node, now: Timestamp) -> Vec<(ServiceId, Slot)> {
    let after = forecast::after_drain(tables, node, now);
    running_replicas(tables, node)
        .filter(|(service, task)| !runs_to_completion(service) && reason_to_wait(&after, task).is_none())
        .map(|(service, task)| (service.id, task.slot))
        .collect()
}

/// Returns a sentence for each service that a drain will pause, or cannot move.
#[must_use]
pub fn effects(tables: &Tables, node: &Node, moves_volumes: bool, now: Timestamp) -> Vec<String> {
    let after = forecast::after_drain(tables, node, now);
    let moves = moves(tables, node);
    let with_volumes = if moves_volumes { evacuation::moving_services(tables, node) } else { BTreeSet::new() };
    let mut by_service: BTreeMap<&str, (&Service, Vec<&Task>)> = BTreeMap::new();
    for (service, task) in running_replicas(tables, node) {
        by_service.entry(&service.spec.name).or_insert_with(|| (service, Vec::new())).1.push(task);
    }

    let mut effects = Vec::new();
    for (name, (service, tasks)) in by_service {
        let all = || tables.tasks_of_service(service.id).filter(|task| runs(task));
        let serves_elsewhere = all().any(|task| task.node_id != Some(node.id) && task.is_serving());
        let own_move = moves.iter().find(|planned| planned.task.service_id == service.id);
        let reasons = Vec::from_iter(tasks.iter().filter_map(|task| reason_to_wait(&after, task)));
        effects.push(match reasons.first() {
            _ if runs_to_completion(service) => format!("{name} is interrupted, if it still runs at the end"),
            _ if with_volumes.contains(&service.id) && serves_elsewhere => continue,
            _ if with_volumes.contains(&service.id) => format!("{name} pauses while its volumes move"),
            Some(reason) if reasons.len() == all().count() => format!("{name} cannot move, and stops: {reason}"),
            Some(reason) => {
                let count = all().count();
                format!(
                    "{name} keeps {} of {count} tasks, because the others cannot move: {reason}",
                    count - reasons.len()
                )
            }
            None if serves_elsewhere || own_move.is_some_and(|planned| !planned.interrupts) => continue,
            None => format!("{name} pauses, because its task stops before the new one starts"),
        });
    }
    effects
}

#[cfg(test)]
mod tests;
