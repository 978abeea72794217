//! Answers the question whether services work.
//!
//! Releases, previews, adoptions, tests of backups, drains, moves and restores all wait for this answer. They only differ
//! in their services and their time limits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::task::Slot;
use skep_model::{Service, ServiceId, Task, Timestamp, VolumeOperation};
use skep_tables::Tables;

use super::NextWakeup;
use super::readiness::{self, Readiness, ServiceProgress};
use crate::listening::{Novelty, PortNeed};

/// The state of a group of services.
#[derive(Debug)]
pub enum Verdict {
    /// A service does not work yet, but still has time.
    Starting,
    /// All services answer, but a task is so new that it may still crash.
    Monitoring,
    Working,
    /// A service will not work without a change.
    Failed(Fault),
    /// A service has not started within the time limit.
    TimedOut(Fault),
}

/// A service that does not work.
#[derive(Debug)]
pub struct Fault {
    pub service: Arc<Service>,
    /// The error, or what the service waits for.
    pub detail: String,
    /// The task whose log may explain the fault.
    pub task: Option<Arc<Task>>,
}

/// Decides whether services work. If several do not, names the first one. `is_overdue` says that the time limit has passed.
pub fn verdict(
    tables: &Tables,
    services: &[(Arc<Service>, ServiceProgress)],
    is_overdue: bool,
    wakeup: &mut NextWakeup,
) -> Verdict {
    if let Some((service, progress)) = services.iter().find(|(_, progress)| progress.readiness == Readiness::Failed) {
        let task = progress.failed.last().cloned();
        return Verdict::Failed(Fault { service: service.clone(), detail: progress.detail.clone(), task });
    }

    for (service, progress) in services {
        let (detail, task) = match &progress.closed_port {
            // A task runs, but does not listen on a port that it must serve.
            Some((closed, task)) if closed.need == PortNeed::Required => (closed.to_string(), Some(task)),
            _ if !progress.readiness.is_up() => {
                let newest = tables.tasks_of_service(service.id).max_by_key(|task| task.meta.spec_version);
                (progress.detail.clone(), progress.failed.last().or(newest))
            }
            // The service may not need this port, so it is only a reason to wait.
            Some((closed, _)) if !is_overdue => {
                if let PortNeed::Possible(until) = closed.need {
                    wakeup.request(until);
                }
                return Verdict::Starting;
            }
            Some(_) | None => continue,
        };
        let fault = Fault { service: service.clone(), detail, task: task.cloned() };
        return if is_overdue { Verdict::TimedOut(fault) } else { Verdict::Starting };
    }

    // All services are up. Wait until the newest task has run for its monitor period.
    match services.iter().filter_map(|(_, progress)| progress.stable_at).max() {
        Some(stable_at) => {
            wakeup.request(stable_at);
            Verdict::Monitoring
        }
        None => Verdict::Working,
    }
}

/// Decides whether replicas work as they did before they were replaced. Failures count after the log index `since`.
pub fn of_replicas(
    tables: &Tables,
    replicas: impl Iterator<Item = (ServiceId, Slot)>,
    since: u64,
    is_overdue: bool,
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> Verdict {
    let mut slots: BTreeMap<ServiceId, BTreeSet<Slot>> = BTreeMap::new();
    for (service, slot) in replicas {
        slots.entry(service).or_default().insert(slot);
    }
    let mut services = Vec::new();
    for (id, slots) in slots {
        let service = tables.services.get(id).filter(|service| !service.removed && !service.spec.mode.is_job());
        let Some(service) = service else { continue };
        let progress = readiness::assess_slots(tables, service, Some(&slots), Novelty::Data, now, since);
        // Skip a service whose restart policy had already given up before `since`. It will not start on any node.
        if !progress.has_given_up || !progress.failed.is_empty() {
            services.push((service.clone(), progress));
        }
    }
    verdict(tables, &services, is_overdue, wakeup)
}

/// How long the replicas of a move or a restore may take to work on their new copies.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);

/// Decides whether the replicas of a move or a restore work on their new copies. Returns `None` until that is known.
pub fn of_operation(
    tables: &Tables,
    operation: &VolumeOperation,
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> Option<Result<(), String>> {
    let users = operation.users.iter().filter(|user| matches!(user.slot, Slot::Replica(_)));
    let replicas = users.filter_map(|user| Some((tables.services.by_name(&user.service)?.id, user.slot)));
    let is_overdue = wakeup.has_passed(operation.since, OPERATION_TIMEOUT, now);
    let node = operation.node.and_then(|id| tables.nodes.get(id));
    let is_node_up = node.is_some_and(|node| node.status.state == skep_model::NodeState::Ready);
    match of_replicas(tables, replicas, operation.meta.version, is_overdue, now, wakeup) {
        Verdict::Starting | Verdict::Monitoring => None,
        Verdict::Working if is_node_up => Some(Ok(())),
        Verdict::Working => is_overdue.then(|| Err("its node is down".to_owned())),
        Verdict::Failed(fault) => Some(Err(fault.detail)),
        Verdict::TimedOut(fault) => Some(Err(format!("it has timed out ({})", fault.detail))),
    }
}
