//! The timeline of a cluster (ADR 74).
//!
//! Each manager turns each commit into the same events, and keeps them outside of Raft. [`fold`] joins their
//! lists, and [`preceding_change`] finds the change that may have caused a problem.

mod events;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::history::{EventKind, HistoryEvent};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::units::describe_duration;
use skep_model::{Service, TaskState, Timestamp};
use skep_tables::Tables;

pub use events::of_commit;

/// The longest time between two crashes of one series, and between a change and the problem that it may have caused.
const SERIES_GAP_MAX: Duration = Duration::from_secs(600);
/// The longest time between two backups of one series. Backups are often hourly.
const BACKUP_GAP_MAX: Duration = Duration::from_secs(90 * 60);

/// Sorts events by time, drops duplicates, and turns each series of equal events into one.
///
/// The events may have been folded before. A change of an application ends its series.
#[must_use]
pub fn fold(mut events: Vec<HistoryEvent>) -> Vec<HistoryEvent> {
    events.sort_by_key(|event| (event.time, event.kind));
    let mut folded: Vec<HistoryEvent> = Vec::new();
    let mut latest: BTreeMap<(String, EventKind, String), usize> = BTreeMap::new();
    for event in events {
        let gap = match event.kind {
            EventKind::Crash | EventKind::Restart | EventKind::Failure => SERIES_GAP_MAX,
            EventKind::Backup => BACKUP_GAP_MAX,
            _ => Duration::ZERO,
        };
        let key = (event.application.clone(), event.kind, event.text.clone());
        let series = latest.get(&key).map(|&index| &mut folded[index]);
        if let Some(series) = series.filter(|series| event.time <= series.last_time.plus(gap)) {
            let is_same_series = event.time <= series.last_time;
            series.count =
                if is_same_series { series.count.max(event.count) } else { series.count.saturating_add(event.count) };
            if event.last_time > series.last_time {
                *series = HistoryEvent { time: series.time, count: series.count, ..event };
            }
            continue;
        }
        if matches!(event.kind, EventKind::Release | EventKind::Change) {
            latest.retain(|(application, ..), &mut index| {
                *application != event.application || folded[index].last_time >= event.time
            });
        }
        latest.insert(key, folded.len());
        folded.push(event);
    }
    folded
}

/// Returns a sentence about the last change before a problem of a service began, if there was one shortly before.
///
/// `events` are the result of [`fold`].
#[must_use]
pub fn preceding_change(tables: &Tables, events: &[HistoryEvent], problem: &Problem) -> Option<String> {
    let ProblemSubject::Service(id) = problem.key.subject else { return None };
    let service = tables.services.get(id)?;
    // No change of the application explains a dead node.
    let mut nodes = tables.nodes.find(skep_tables::Key::Hostname(problem.node.clone()));
    if !problem.node.is_empty() && nodes.any(|node| node.status.state == skep_model::NodeState::Down) {
        return None;
    }
    let began = match &problem.key.kind {
        ProblemKind::RouteErrors(address) => service.failing_routes.get(address)?.since,
        ProblemKind::Tasks | ProblemKind::Update | ProblemKind::Runs => start_of_trouble(tables, events, service)?,
        _ => return None,
    };
    // Any service of an application may break another one.
    let is_related = |event: &HistoryEvent| match tables.application_name(service.owner) {
        Some(name) => event.application == name,
        None => event.service == service.spec.name,
    };
    let change = events.iter().rfind(|event| event.kind.is_change() && event.time <= began && is_related(event))?;
    let delay = began.since(change.time);
    let when = if delay.as_secs() == 0 { "with".to_owned() } else { format!("{} after", describe_duration(delay)) };
    (delay <= SERIES_GAP_MAX).then(|| format!("it began {when} this change: {}", change.text))
}

/// Returns the time of the first crash in the service's current series, or else that of its oldest waiting task.
fn start_of_trouble(tables: &Tables, events: &[HistoryEvent], service: &Service) -> Option<Timestamp> {
    let tasks = || tables.tasks_of_service(service.id);
    let waiting = tasks().filter(|task| task.is_runnable() && task.status.state < TaskState::Running);
    let last_end = tasks().filter(|task| task.status.state.is_terminal()).map(|task| task.status.timestamp).max();
    let mut began = waiting.map(|task| task.meta.created_at).min().or(last_end)?;
    for event in
        events.iter().rev().filter(|event| event.kind == EventKind::Crash && event.service == service.spec.name)
    {
        if began <= event.last_time.plus(SERIES_GAP_MAX) {
            began = began.min(event.time);
        }
    }
    Some(began)
}
