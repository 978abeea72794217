//! The logs of several tasks in order of time (`skep logs`).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use serde::Deserialize;
use skep_api_types::commands::TaskLogLine;
use skep_model::task::Slot;
use skep_model::{Service, Task, TaskState, Timestamp};
use skep_raft_store::Tables;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{LogPosition, RelayedLine, TaskLogRelay};
use crate::logs::{LogParams, QUEUED_FRAMES_MAX};
use crate::names::split_replica;
use crate::query::{Query, is_on};
use crate::stream::json_line;
use crate::{ApiError, State};

/// Number of lines of each task that are read ahead of the merge.
const READ_AHEAD_MAX: usize = 16;

/// The tasks whose logs a client wants: those of an application, or of some services.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub(crate) struct Selection {
    application: String,
    /// Full names of services or replicas, separated by commas.
    services: String,
    /// If set, only the task with this ID is selected.
    task: String,
    details: String,
}

impl Selection {
    /// Returns the selected tasks, or `None` if no selected service exists.
    fn tasks(&self, tables: &Tables) -> Option<Vec<Arc<Task>>> {
        let is_own = |service: &&Arc<Service>| {
            !service.removed && tables.application_name(service.owner) == Some(&self.application)
        };
        let own = tables.services.iter().filter(is_own).map(|service| (service.id, None));
        let named = self.services.split(',').map(split_replica);
        let named = named.filter_map(|(name, replica)| Some((tables.services.by_name(name)?.id, replica)));
        let mut selected = own.filter(|_| !self.application.is_empty()).chain(named).peekable();
        selected.peek()?;
        let tasks = selected.flat_map(|(service, replica): (_, Option<u64>)| {
            let tasks = tables.tasks_of_service(service);
            tasks.filter(move |task| replica.is_none_or(|number| task.slot == Slot::Replica(number)))
        });
        let mut tasks: Vec<_> =
            tasks.filter(|task| self.task.is_empty() || task.id.to_string() == self.task).cloned().collect();
        tasks.sort_by_key(|task| task.id);
        tasks.dedup_by_key(|task| task.id);
        Some(tasks)
    }
}

/// Streams the logs with one [`TaskLogLine`] in JSON per line. Past lines are in order of time, and
/// `tail` counts them across all tasks. New lines follow as they arrive.
pub(crate) async fn logs(
    state: State,
    Query(selection): Query<Selection>,
    Query(params): Query<LogParams>,
) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    let Some(mut tasks) = selection.tasks(&manager.stale_view()) else {
        return Err(ApiError::not_found(match selection.application.as_str() {
            "" => format!("service {} not found", selection.services),
            name => format!("application {name} is not deployed: run 'skep up' first"),
        }));
    };
    tasks.retain(|task| task.status.state >= TaskState::Preparing);
    let (lines, stream) = mpsc::channel(QUEUED_FRAMES_MAX);
    let relay = TaskLogRelay {
        daemon: state.0,
        manager: manager.clone(),
        options: params.options()?,
        lines,
        warned: Arc::default(),
    };
    let has_details = is_on(&selection.details);
    tokio::spawn(async move {
        let positions = tokio::select! {
            positions = send_past_lines(&relay, &tasks) => positions,
            () = relay.lines.closed() => return,
        };
        if !relay.options.follow {
            return;
        }
        for (task, position) in tasks.iter().zip(positions) {
            if let Some(mut reader) = relay.reader(task.clone()) {
                reader.position = position;
                reader.tail = reader.tail.filter(|_| position.is_none());
                reader.spawn();
            }
        }
        relay.follow(tasks.iter().map(|task| task.id).collect(), |tables| selection.tasks(tables)).await;
    });
    let lines =
        ReceiverStream::new(stream).map(move |line| json_line(&describe(&manager.stale_view(), line, has_details)));
    Ok(Body::from_stream(lines).into_response())
}

/// Merges the lines that the tasks have written so far. Returns where each task's log continues.
async fn send_past_lines(relay: &TaskLogRelay, tasks: &[Arc<Task>]) -> Vec<Option<LogPosition>> {
    let read = |task: &Arc<Task>| {
        let (lines, source) = mpsc::channel(READ_AHEAD_MAX);
        let mut past = TaskLogRelay { lines, ..relay.clone() };
        // Even without a tail, the last line tells where the log ends.
        (past.options.follow, past.options.tail) = (false, past.options.tail.map(|count| count.max(1)));
        if let Some(reader) = past.reader(task.clone()) {
            reader.spawn();
        }
        source
    };
    let mut merge = Merge::new(tasks.iter().map(read).collect(), |line: &RelayedLine| line.line.time).await;
    let mut positions = vec![None; tasks.len()];
    let mut last_lines = VecDeque::new();
    while let Some((source, line)) = merge.next().await {
        let is_warning = line.is_warning();
        if !is_warning {
            positions[source] = Some(LogPosition::after_time(line.line.time));
        }
        match relay.options.tail {
            Some(count) if !is_warning => {
                last_lines.push_back(line);
                last_lines.drain(..last_lines.len().saturating_sub(count));
            }
            Some(_) | None => relay.send(line).await,
        }
    }
    for line in last_lines {
        relay.send(line).await;
    }
    positions
}

/// Merges sources that are each in order of time. Only holds one item of each.
struct Merge<T> {
    /// Each source with its next item.
    sources: Vec<(mpsc::Receiver<T>, Option<T>)>,
    /// The time of each next item, with the index of its source.
    order: BinaryHeap<Reverse<(Timestamp, usize)>>,
    time_of: fn(&T) -> Timestamp,
}

impl<T> Merge<T> {
    async fn new(sources: Vec<mpsc::Receiver<T>>, time_of: fn(&T) -> Timestamp) -> Self {
        let sources = sources.into_iter().map(|source| (source, None)).collect();
        let mut merge = Self { sources, order: BinaryHeap::new(), time_of };
        for index in 0..merge.sources.len() {
            merge.advance(index).await;
        }
        merge
    }

    /// Returns the earliest item, with the index of its source.
    async fn next(&mut self) -> Option<(usize, T)> {
        let Reverse((_, index)) = self.order.pop()?;
        Some((index, self.advance(index).await?))
    }

    /// Receives another item from a source, and returns the one before it.
    async fn advance(&mut self, index: usize) -> Option<T> {
        let (source, next) = &mut self.sources[index];
        let item = source.recv().await;
        self.order.extend(item.as_ref().map(|item| Reverse(((self.time_of)(item), index))));
        std::mem::replace(next, item)
    }
}

fn describe(tables: &Tables, relayed: RelayedLine, has_details: bool) -> TaskLogLine {
    let is_warning = relayed.is_warning();
    let RelayedLine { task, details, line } = relayed;
    let node = task.node_id.and_then(|node| tables.nodes.get(node));
    TaskLogLine {
        service: task.service_name.clone(),
        replica: match task.slot {
            Slot::Replica(number) => Some(number),
            Slot::Node(_) => None,
        },
        node: node.map(|node| node.description.hostname.clone()).unwrap_or_default(),
        time: line.time,
        details: if has_details { details.to_string() } else { String::new() },
        text: line.text,
        is_warning,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sources_are_merged_in_order_of_time() {
        let source = |times: &[i64]| {
            let (sender, source) = mpsc::channel(READ_AHEAD_MAX);
            times.iter().for_each(|&time| sender.try_send(time).unwrap());
            source
        };
        let sources = vec![source(&[2, 2, 9]), source(&[]), source(&[1, 2, 3])];
        let (mut merge, mut merged) = (Merge::new(sources, |time| Timestamp::from_nanos(*time)).await, Vec::new());
        while let Some(item) = merge.next().await {
            merged.push(item);
        }
        assert_eq!(merged, [(2, 1), (0, 2), (0, 2), (2, 2), (2, 3), (0, 9)]);
    }
}
