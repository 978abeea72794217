//! Checks that managers stop a running task only if a user's change requires it, and that updates
//! stop no more tasks at a time than their settings allow.
//!
//! The check is only valid while no container fails and no node is away for long.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::task::Slot;
use skep_model::{Availability, Service, ServiceId, ServiceMode, Task, TaskId, TaskState};
use skep_raft_store::Tables;

/// Compares each cluster state with the previous one.
#[derive(Default)]
pub(crate) struct AvailabilityChecker(BTreeMap<ServiceId, ServiceHistory>);

#[derive(Default)]
struct ServiceHistory {
    reasons: BTreeMap<TaskId, StopReasons>,
    /// The tasks that were up in the previous state.
    up: Vec<(Slot, TaskId)>,
    /// Slots whose task an update has stopped, until their next task runs.
    updating: BTreeSet<Slot>,
}

/// The reasons to stop a task that have existed at any time. A reason stays valid after a user has
/// reverted the change, because the leader may already have planned to stop the task.
#[derive(Clone, Copy)]
struct StopReasons {
    was_drained: bool,
    was_outdated: bool,
    /// The lowest number of replicas that the service had.
    replicas_min: u64,
}

impl AvailabilityChecker {
    pub(crate) fn check(&mut self, tables: &Tables) -> Result<(), String> {
        for service in tables.services.iter() {
            let history = self.0.entry(service.id).or_default();
            history.record_reasons(tables, service);
            history
                .check(tables, service)
                .map_err(|violation| format!("service {}: {violation}", service.spec.name))?;
        }
        Ok(())
    }
}

impl ServiceHistory {
    fn record_reasons(&mut self, tables: &Tables, service: &Service) {
        let ServiceMode::Replicated { replicas } = service.spec.mode else { return };
        for task in tables.tasks_of_service(service.id) {
            let none = StopReasons { was_drained: false, was_outdated: false, replicas_min: replicas };
            let reasons = self.reasons.entry(task.id).or_insert(none);
            let node = task.node_id.and_then(|node| tables.nodes.get(node));
            reasons.was_drained |= node.is_some_and(|node| node.spec.availability == Availability::Drain);
            reasons.was_outdated |= task.spec.container.image != service.spec.task_template.container.image;
            reasons.was_outdated |= service.moving.contains(&task.id);
            reasons.replicas_min = reasons.replicas_min.min(replicas);
        }
    }

    fn check(&mut self, tables: &Tables, service: &Service) -> Result<(), String> {
        let tasks = || tables.tasks_of_service(service.id);
        let up = tasks().filter(|task| is_up(task)).map(|task| (task.slot, task.id)).collect();
        let before = std::mem::replace(&mut self.up, up);
        let up: BTreeSet<Slot> = self.up.iter().map(|&(slot, _)| slot).collect();
        let wanted: BTreeSet<Slot> = tasks().filter(|task| task.is_runnable()).map(|task| task.slot).collect();
        // Update settings do not limit how many tasks a drain stops.
        let drained: BTreeSet<Slot> =
            before.iter().filter(|(_, id)| self.reasons[id].was_drained).map(|&(slot, _)| slot).collect();
        let mut replicas_required = 0;
        for (slot, id) in before.iter().filter(|(slot, _)| !up.contains(slot) && !drained.contains(slot)) {
            if tables.tasks.get(*id).is_none_or(|task| task.desired_state == TaskState::Remove) {
                replicas_required = replicas_required.max(self.reasons[id].replicas_min);
            } else if self.reasons[id].was_outdated {
                self.updating.insert(*slot);
            } else {
                return Err(format!("task {id} in slot {slot:?} was stopped, although no change required it"));
            }
        }
        self.updating.retain(|slot| wanted.contains(slot) && !up.contains(slot));
        let config = service.spec.update_config.as_ref().unwrap_or(&UpdateConfig::ABSENT);
        let allowed = match config.order {
            UpdateOrder::StopFirst => config.parallelism,
            UpdateOrder::StartFirst => 0,
        };
        if self.updating.len() as u64 > allowed {
            return Err(format!("an update may stop {allowed} slots at a time, but has stopped {:?}", self.updating));
        }
        if ((up.len() + self.updating.len()) as u64) < replicas_required {
            return Err(format!("scaling to {replicas_required} replicas removed a running task and left only {up:?}"));
        }
        Ok(())
    }
}

/// Returns whether a task serves requests: it is running, and the managers want it to continue.
fn is_up(task: &Task) -> bool {
    task.is_runnable() && task.status.state == TaskState::Running
}
