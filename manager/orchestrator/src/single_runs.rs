//! Keeps the cluster from repeating the run of a task whose restart policy forbids restarts.
//!
//! A node that is down may still run its containers. Such a task therefore keeps its slot, and is *lost* until its node
//! returns, or until a command or a schedule orders a new run.

use skep_model::schedule::RunState;
use skep_model::{Service, Task, TaskState, Timestamp};
use skep_tables::Tables;

/// Returns whether a task has ended without an order of the cluster.
pub fn has_ended_unasked(task: &Task) -> bool {
    match task.status.state {
        TaskState::Complete | TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => true,
        // The end of a lease stops a task.
        _ => task.status.interruption.is_some(),
    }
}

/// Returns whether a task must not be repeated, and may have started on a node that is now lost.
pub fn is_lost(tables: &Tables, task: &Task, now: Timestamp) -> bool {
    let may_have_started = task.desired_state > TaskState::Ready && task.status.state >= TaskState::Assigned;
    if !task.spec.forbids_restart() || task.is_one_off || !task.is_runnable() || !may_have_started {
        return false;
    }
    // A drain orders a new run.
    let node = task.node_id.and_then(|id| tables.nodes.get(id)).filter(|node| !node.is_drained());
    node.is_some_and(|node| node.is_down_for(task.id) && node.status.end_of_grace(now).is_none())
}

/// Returns whether a service has a lost task.
pub fn is_any_lost(tables: &Tables, service: &Service, now: Timestamp) -> bool {
    tables.tasks_of_service(service.id).any(|task| is_lost(tables, task, now))
}

/// Returns the command that orders a new run.
pub fn command_to_repeat(service: &Service) -> String {
    let name = &service.spec.name;
    match service.spec.schedule {
        Some(_) => format!("skep service trigger {name}"),
        None => format!("skep restart {name}"),
    }
}

/// Returns why a task keeps its slot, or `None` if it is not lost.
pub(super) fn reason_to_keep(tables: &Tables, service: &Service, task: &Task, now: Timestamp) -> Option<String> {
    if !is_lost(tables, task, now) {
        return None;
    }
    let node = tables.nodes.get(task.node_id?)?.display_name();
    Some(format!("node {node} is down, and may still run it: '{}' starts another run", command_to_repeat(service)))
}

/// Ends the runs of a scheduled job that only wait for lost tasks, so that the next run can begin.
pub fn give_up_lost_runs(tables: &Tables, service: &mut Service, now: Timestamp) {
    for run in service.schedule_status.runs.iter_mut().filter(|run| run.state == RunState::Active) {
        let tasks = tables.tasks_of_service(service.id).filter(|task| task.job_iteration == Some(run.number));
        let mut live = tasks.filter(|task| task.is_runnable()).peekable();
        if live.peek().is_some() && live.all(|task| is_lost(tables, task, now)) {
            run.state = RunState::Failed;
            run.is_lost = true;
            run.ended_at = Some(now);
        }
    }
}
