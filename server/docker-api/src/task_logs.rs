//! The logs of tasks and services in Docker's API, which a manager collects from the containers.
//!
//! They do not come from the archive: Docker's CLI looks up the task of each line, and fails if that is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::extract::Path;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use parking_lot::Mutex;
use skep_engine::log_attributes;
use skep_http::query::Query;
use skep_http::state::DaemonState;
use skep_http::{ApiError, State, node_calls, stream};
use skep_log_drivers::reader::LogReadOptions;
use skep_log_drivers::{LogLine, Stream as LogSource};
use skep_manager::Manager;
use skep_model::{NodeId, ServiceId, Task, TaskId, TaskState, Timestamp, escape};
use skep_raft_store::Tables;
use skep_worker::TASK_ID_LABEL;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::logs::{LogParams, QUEUED_FRAMES_MAX, response};

/// The delay before a node is asked again doubles from the first value up to the second.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// The delay before the log of a container that has exited is read again.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may be unreachable before a client that follows its logs gets a warning.
const WARNING_DELAY: Duration = Duration::from_secs(5);
/// The time in which a client gets only one warning about an unreachable node, not one per task.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Streams the log of a task's container on this node, with one [`LogLine`] in JSON per line.
#[expect(clippy::unused_async, reason = "axum only takes asynchronous handlers")]
pub async fn read_local(
    state: State,
    Path(task): Path<String>,
    Query(params): Query<LogParams>,
) -> Result<Response, ApiError> {
    let is_of_task = |labels: &BTreeMap<_, _>| labels.get(TASK_ID_LABEL) == Some(&task);
    let container = state.engine.containers().list().into_iter().find(|container| is_of_task(&container.config.labels));
    let container = container.ok_or_else(|| ApiError::not_found("the container was removed"))?;
    let lines = ReceiverStream::new(state.engine.containers().logs(&container.id, params.options()?)?);
    Ok(Body::from_stream(lines.map(|line| stream::json_line(&line))).into_response())
}

/// Streams the logs of tasks from all nodes. If a node is unreachable, a warning is written to
/// standard error, and the logs of the other nodes are still complete. `more` selects a service
/// whose future tasks are added.
pub(crate) fn collect(
    daemon: &Arc<DaemonState>,
    manager: Manager,
    tasks: Vec<Arc<Task>>,
    params: &LogParams,
    more: Option<ServiceId>,
) -> Result<Response, ApiError> {
    // If all tasks have terminals, stdout and stderr are merged, so the output needs no frame
    // headers.
    let raw = !tasks.is_empty() && tasks.iter().all(|task| task.spec.container.tty);
    let (lines, stream) = mpsc::channel(QUEUED_FRAMES_MAX);
    let relay = TaskLogRelay {
        daemon: daemon.clone(),
        manager,
        options: params.options()?,
        lines,
        warned: Arc::default(),
        shares: Arc::default(),
    };
    let mut known = BTreeSet::new();
    for task in tasks.into_iter().filter(|task| task.status.state >= TaskState::Preparing) {
        known.insert(task.id);
        relay.spawn(task);
    }
    if let Some(id) = more {
        tokio::spawn(relay.follow(known, move |tables| {
            let exists = tables.services.get(id).is_some_and(|service| !service.removed);
            exists.then(|| tables.tasks_of_service(id).cloned().collect())
        }));
    }
    let params = params.clone().raw(raw);
    Ok(response(ReceiverStream::new(stream).map(move |relayed| params.frame(&relayed.line, &relayed.details)), raw))
}

/// A line on its way to the client.
struct RelayedLine {
    details: Arc<str>,
    line: LogLine,
}

/// The position of the last line that was read from a task's log. It includes a count, because lines
/// that a process writes at once have the same timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LogPosition {
    time: Timestamp,
    /// The number of lines with this time that were read.
    count: usize,
}

impl LogPosition {
    fn after(before: Option<Self>, time: Timestamp) -> Self {
        Self { time, count: before.filter(|before| before.time == time).map_or(1, |before| before.count + 1) }
    }

    /// Returns the position after all lines with this time.
    fn after_time(time: Timestamp) -> Self {
        Self { time: time.plus(Duration::from_nanos(1)), count: 0 }
    }
}

/// Divides the log of a container among the tasks that have had it, so that a client gets each line once.
///
/// A reader may only notice the end of its task when the next one has already written lines.
#[derive(Default)]
struct LogShares {
    /// The time of the last line that each task's reader has forwarded.
    forwarded: BTreeMap<TaskId, Timestamp>,
    /// The time after which the lines of a task's container belong to a later task.
    ends: BTreeMap<TaskId, Timestamp>,
}

impl LogShares {
    /// Returns whether the reader of `task` forwards a line with this time.
    fn claim(&mut self, task: TaskId, time: Timestamp) -> bool {
        if self.ends.get(&task).is_some_and(|end| time > *end) {
            return false;
        }
        self.forwarded.insert(task, time);
        true
    }

    /// Passes a container's log to its next task. `earlier` has the end time of each earlier task. Returns the time
    /// after which the lines belong to the next task.
    fn hand_over(&mut self, earlier: &BTreeMap<TaskId, Timestamp>) -> Option<Timestamp> {
        let forwarded = earlier.keys().filter_map(|task| self.forwarded.get(task));
        let end = *earlier.values().chain(forwarded).max()?;
        for task in earlier.keys() {
            self.ends.entry(*task).or_insert(end);
        }
        Some(end)
    }
}

/// Forwards the logs of tasks to one client.
#[derive(Clone)]
struct TaskLogRelay {
    daemon: Arc<DaemonState>,
    manager: Manager,
    options: LogReadOptions,
    lines: mpsc::Sender<RelayedLine>,
    /// The time of the last warning about each unreachable node.
    warned: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    shares: Arc<Mutex<LogShares>>,
}

impl TaskLogRelay {
    /// Forwards the log of a task until it ends or the client disconnects.
    fn spawn(&self, task: Arc<Task>) {
        if let Some(reader) = self.reader(task) {
            reader.spawn();
        }
    }

    /// Returns a reader for the log of a task, or `None` if the task has no node.
    fn reader(&self, task: Arc<Task>) -> Option<TaskLogReader> {
        let node = task.node_id?;
        let options = task.log_driver().map(|driver| &driver.options).cloned().unwrap_or_default();
        let mut details = log_attributes(&options, &task.spec.container.labels, &task.spec.container.env);
        details.insert("com.docker.swarm.node.id".into(), node.to_string());
        details.insert("com.docker.swarm.service.id".into(), task.service_id.to_string());
        details.insert("com.docker.swarm.task.id".into(), task.id.to_string());
        let details = details.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",");
        let relay = self.clone();
        let tail = self.options.tail;
        Some(TaskLogReader { relay, task, node, details: details.into(), tail, position: None, failing_since: None })
    }

    async fn send(&self, line: RelayedLine) {
        // If the client has disconnected, the caller is about to be stopped.
        drop(self.lines.send(line).await);
    }

    /// Adds the logs of each new task that `select` returns, until it returns `None` or the client
    /// disconnects.
    async fn follow(mut self, mut known: BTreeSet<TaskId>, select: impl Fn(&Tables) -> Option<Vec<Arc<Task>>>) {
        // All lines of a new task are new.
        self.options.tail = None;
        let mut applied = self.manager.store().applied();
        loop {
            let Some(tasks) = select(&self.manager.stale_view()) else { return };
            let started = tasks.iter().filter(|task| task.status.state >= TaskState::Running || task.has_process());
            for task in started.filter(|task| known.insert(task.id)) {
                let Some(mut reader) = self.reader(task.clone()) else { continue };
                reader.position =
                    self.shares.lock().hand_over(&earlier_tasks(task, &tasks)).map(LogPosition::after_time);
                reader.spawn();
            }
            tokio::select! {
                () = self.lines.closed() => return,
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Returns the tasks from which `task` has inherited its container, with the times at which they have ended.
fn earlier_tasks(task: &Task, tasks: &[Arc<Task>]) -> BTreeMap<TaskId, Timestamp> {
    let Some(inherited) = &task.inherited else { return BTreeMap::new() };
    let had_container = |other: &&Arc<Task>| {
        other.meta.created_at < task.meta.created_at
            && other.status.container_status.as_ref().is_some_and(|own| own.container_id == inherited.id)
    };
    tasks.iter().filter(had_container).map(|other| (other.id, other.status.timestamp)).collect()
}

/// Reads the log of one task from its node.
struct TaskLogReader {
    relay: TaskLogRelay,
    task: Arc<Task>,
    node: NodeId,
    details: Arc<str>,
    /// The number of past lines to read. `None` for all, and once they were read.
    tail: Option<usize>,
    position: Option<LogPosition>,
    /// When the node stopped answering.
    failing_since: Option<Instant>,
}

impl TaskLogReader {
    fn spawn(self) {
        let lines = self.relay.lines.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = self.run() => {}
                () = lines.closed() => {}
            }
        });
    }

    /// Reads the log. If the client follows it, continues at the same line after an interruption.
    async fn run(mut self) {
        let mut delay = RETRY_DELAYS.0;
        let mut warned_about = None;
        let mut was_interrupted = false;
        loop {
            let state = self.relay.manager.stale_view().tasks.get(self.task.id).map(|task| task.status.state);
            let Err(error) = self.read_rest().await else {
                // The log of a container ends with each run, but its node may start it again.
                if !self.relay.options.follow || state.is_none_or(TaskState::is_terminal) || self.has_passed_end() {
                    return;
                }
                tokio::time::sleep(RESTART_POLL_INTERVAL).await;
                continue;
            };
            let may_retry = self.relay.options.follow && state.is_some();
            if error.is_unavailable() && may_retry {
                was_interrupted = true;
                if self.failing_since.is_none() {
                    delay = RETRY_DELAYS.0;
                }
                let since = *self.failing_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= WARNING_DELAY && warned_about.replace(since) != Some(since) {
                    self.warn_about_node(
                        "log stream interrupted",
                        &format!("{error}; it continues when the node returns"),
                    )
                    .await;
                }
            } else if error.is_unavailable() {
                return self.warn_about_node("incomplete log stream", &error.to_string()).await;
            } else if !error.is_not_found() || was_interrupted && self.position.is_some() {
                let name = self.task.slot_name();
                return self.warn(&format!("incomplete log stream: task {name} on node {}: {error}", self.node)).await;
            } else if !may_retry || state >= Some(TaskState::Running) {
                // The task has no container, and will not get one.
                return;
            }
            tokio::time::sleep(delay).await;
            delay = (2 * delay).min(RETRY_DELAYS.1);
        }
    }

    /// Returns whether the time is past the last one for which the client wants lines.
    fn has_passed_end(&self) -> bool {
        self.relay.options.until.is_some_and(|until| until <= Timestamp::from_system(SystemTime::now()))
    }

    async fn read_rest(&mut self) -> Result<(), ApiError> {
        let follow = self.relay.options.follow;
        if follow && self.position.is_none() && self.tail.is_some() {
            // The tail may begin among lines of the same time, which would make their count wrong.
            // So read it separately, and go on after its time.
            self.read(false).await?;
            self.position = self.position.map(|last| LogPosition::after_time(last.time));
            self.tail = None;
        }
        self.read(follow).await
    }

    /// Makes one call to the node, and forwards the lines after [`Self::position`].
    async fn read(&mut self, follow: bool) -> Result<(), ApiError> {
        let options = &self.relay.options;
        let start = self.position;
        let tail = self.tail.filter(|_| start.is_none());
        let time = |time: Option<Timestamp>| time.map(|time| escape(&time.to_string())).unwrap_or_default();
        let path = format!(
            "/skep/v1/tasks/{}/container-log?stdout={}&stderr={}&follow={follow}&since={}&until={}&tail={}",
            self.task.id,
            options.stdout,
            options.stderr,
            time(start.map(|start| start.time).or(options.since)),
            time(options.until),
            // Even without a tail, the last line tells where the log ends.
            tail.map(|lines| lines.max(1).to_string()).unwrap_or_default(),
        );
        let node = self.relay.manager.stale_view().nodes.get(self.node).cloned();
        let node = node.ok_or_else(|| ApiError::conflict("the node left the cluster"))?;
        let body = node_calls::call(&self.relay.daemon, &node, Method::GET, &path, Body::empty()).await?;
        self.failing_since = None;
        let mut lines = node_calls::json_lines::<LogLine>(body);
        let mut read = None;
        while let Some(line) = lines.next().await.transpose()? {
            let position = LogPosition::after(read, line.time);
            read = Some(position);
            if start.is_some_and(|start| position.time == start.time && position.count <= start.count) {
                continue;
            }
            self.position = Some(position);
            let is_own = self.relay.shares.lock().claim(self.task.id, line.time);
            if is_own && tail != Some(0) {
                self.send(line).await;
            }
        }
        Ok(())
    }

    async fn send(&self, line: LogLine) {
        self.relay.send(RelayedLine { details: self.details.clone(), line }).await;
    }

    /// Sends a warning that applies to all tasks of the node, unless another task has just sent one.
    async fn warn_about_node(&self, problem: &str, reason: &str) {
        {
            let mut warned = self.relay.warned.lock();
            if warned.get(&self.node).is_some_and(|time| time.elapsed() < WARNING_INTERVAL) {
                return;
            }
            warned.insert(self.node, Instant::now());
        }
        self.warn(&format!("{problem}: tasks on node {}: {reason}", self.node)).await;
    }

    async fn warn(&self, problem: &str) {
        let text = format!("warning: {problem}\n");
        self.send(LogLine { text, stream: LogSource::Stderr, time: Timestamp::NEVER }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_that_two_readers_of_a_container_get_is_forwarded_once() {
        let [old, new] = [1, 2].map(TaskId::from_u128);
        let at = Timestamp::from_nanos;
        let ended = BTreeMap::from([(old, at(20))]);

        // The old reader gets the new task's line at 30 before the new reader starts.
        let mut shares = LogShares::default();
        assert!(shares.claim(old, at(10)) && shares.claim(old, at(30)));
        assert_eq!(shares.hand_over(&ended), Some(at(30)));

        // It gets that line afterwards, and is also late with its own.
        let mut shares = LogShares::default();
        assert_eq!(shares.hand_over(&ended), Some(at(20)));
        assert!(shares.claim(new, at(30)));
        assert!(shares.claim(old, at(10)) && !shares.claim(old, at(30)));
    }
}
