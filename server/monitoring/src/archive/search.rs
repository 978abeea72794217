//! Sends a query to all nodes, and merges their answers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use serde::Serialize;
use skep_http::caller::now;
use skep_http::{ApiError, DaemonState, node_calls};
use skep_log_archive::{Gap, GapReason, LINE_LEN_MAX, Line, LogKind, LogName, Millis, Query, Reply, decode_reply};
use skep_manager::Manager;
use skep_model::units::describe_duration;
use skep_model::{Node, NodeId, NodeState, escape};
use skep_raft_store::Tables;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::limits_of;

/// The number of lines that wait for a slow client, and for the merge from each node.
const QUEUED_LINES_MAX: usize = 64;
/// JSON needs up to six bytes for one.
const REPLY_LEN_MAX: usize = 7 * LINE_LEN_MAX;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a node may be unreachable before a client that follows its logs gets a warning.
const WARNING_DELAY: Duration = Duration::from_secs(5);
/// After an interruption, a node repeats this much before its last line: tasks do not write in order of time.
const OVERLAP: Duration = Duration::from_secs(1);
/// The time for which the last lines of a removed service may still arrive.
const LAST_LINES_DELAY: Duration = Duration::from_millis(500);

/// A part of the merged answer.
#[derive(Debug)]
pub enum Found {
    /// A line, with the name of the node that has written it.
    Line(Arc<str>, Line),
    /// The histogram of one node.
    Counts(Vec<u64>),
    /// A sentence that says which lines are missing.
    Warning(String),
}

impl Found {
    fn time(&self) -> Millis {
        if let Self::Line(_, line) = self { line.time } else { Millis(0) }
    }

    const fn is_match(&self) -> bool {
        matches!(self, Self::Line(_, line) if !line.is_context)
    }
}

/// A search of the whole cluster.
#[derive(Clone, Debug)]
pub struct ClusterSearch {
    pub daemon: Arc<DaemonState>,
    pub manager: Manager,
    pub query: Query,
}

impl ClusterSearch {
    /// Returns the past lines in order of time. New lines follow as they arrive, until the search `is_over`.
    pub fn start(self, is_over: impl Fn(&Tables) -> bool + Send + Sync + 'static) -> mpsc::Receiver<Found> {
        let (found, receiver) = mpsc::channel(QUEUED_LINES_MAX);
        tokio::spawn(async move {
            tokio::select! {
                _ = self.run(&found, is_over) => {}
                () = found.closed() => {}
                () = self.daemon.stop.cancelled() => {
                    drop(found.try_send(Found::Warning("the log has ended, because the manager has stopped".to_owned())));
                }
            }
        });
        receiver
    }

    async fn run(&self, out: &mpsc::Sender<Found>, is_over: impl Fn(&Tables) -> bool) -> Option<()> {
        let began = now().into();
        let mut applied = self.manager.store().applied();
        let tables = self.manager.stale_view();
        for warning in self.lost_logs(&tables) {
            out.send(Found::Warning(warning)).await.ok()?;
        }

        let (live, mut new_lines) = mpsc::channel(QUEUED_LINES_MAX);
        let mut readers = JoinSet::new();
        let mut known = BTreeSet::new();
        let mut sources = Vec::new();
        for node in Self::nodes(&tables) {
            let (past, source) = mpsc::channel(QUEUED_LINES_MAX);
            known.insert(node.id);
            readers.spawn(NodeReader::new(self.clone(), node, Some(past), live.clone()).run());
            sources.push(source);
        }
        merge(sources, self.query.tail, out).await?;
        if !self.query.follow {
            return Some(());
        }

        let mut deadline =
            self.query.until.map(|until| Instant::now() + until.timestamp().since(now()) + LAST_LINES_DELAY);
        applied.mark_changed();
        loop {
            tokio::select! {
                Some(found) = new_lines.recv() => out.send(found).await.ok()?,
                () = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => break,
                changed = applied.changed() => {
                    changed.ok()?;
                    let tables = self.manager.stale_view();
                    if is_over(&tables) {
                        let soon = Instant::now() + LAST_LINES_DELAY;
                        deadline = Some(deadline.map_or(soon, |deadline| deadline.min(soon)));
                    }
                    for node in Self::nodes(&tables).filter(|node| known.insert(node.id)) {
                        let search = Self { query: Query { since: began, tail: None, ..self.query.clone() }, ..self.clone() };
                        readers.spawn(NodeReader::new(search, node, None, live.clone()).run());
                    }
                }
            }
        }
        Some(())
    }

    /// Returns the nodes that may have lines. One that has never connected has none.
    fn nodes(tables: &Tables) -> impl Iterator<Item = &Arc<Node>> {
        tables.nodes.iter().filter(|node| !node.description.hostname.is_empty())
    }

    /// Describes the nodes that were removed with logs from the wanted time.
    fn lost_logs(&self, tables: &Tables) -> Vec<String> {
        let Some(cluster) = tables.cluster().filter(|_| self.query.tail != Some(0)) else { return Vec::new() };
        let since = self.query.since.max(Millis::from(now()).minus(limits_of(&cluster.spec.orchestration).retention));
        let lost = cluster.lost_logs.iter().filter(|(_, removed_at)| Millis::from(*removed_at) >= since);
        lost.map(|(name, at)| {
            format!("the lines of node {name} are missing: it was removed without them at {}", utc((*at).into()))
        })
        .collect()
    }
}

/// Merges sources that are each in order of time, and sends all lines or the last `tail` matches with their context.
async fn merge(mut sources: Vec<mpsc::Receiver<Found>>, tail: Option<usize>, out: &mpsc::Sender<Found>) -> Option<()> {
    let mut heads = Vec::new();
    let mut order = BinaryHeap::new();
    for (index, source) in sources.iter_mut().enumerate() {
        let head = source.recv().await;
        order.extend(head.as_ref().map(|found| Reverse((found.time(), index))));
        heads.push(head);
    }

    let mut warnings = BTreeSet::new();
    let mut last_lines = VecDeque::new();
    let mut matches = 0;
    while let Some(Reverse((_, index))) = order.pop() {
        match (heads[index].take()?, tail) {
            (Found::Warning(text), _) if !warnings.insert(text.clone()) => {}
            (line @ Found::Line(..), Some(count)) => {
                matches += usize::from(line.is_match());
                last_lines.push_back(line);
                while matches > count {
                    matches -= usize::from(last_lines.pop_front()?.is_match());
                }
            }
            (found, _) => out.send(found).await.ok()?,
        }
        heads[index] = sources[index].recv().await;
        order.extend(heads[index].as_ref().map(|found| Reverse((found.time(), index))));
    }
    for line in last_lines {
        out.send(line).await.ok()?;
    }
    Some(())
}

/// Reads the answer of one node. If the client follows the logs, it continues after an interruption.
struct NodeReader {
    search: ClusterSearch,
    node: NodeId,
    name: Arc<str>,
    /// Takes the past lines. Dropping it lets the merge go on without this node.
    past: Option<mpsc::Sender<Found>>,
    live: mpsc::Sender<Found>,
    /// For each writer, the time of its last line, and the number of its lines with that time.
    positions: BTreeMap<u64, (Millis, usize)>,
    /// When the node stopped answering, and whether the client knows.
    outage: Option<(Instant, bool)>,
}

impl NodeReader {
    fn new(search: ClusterSearch, node: &Node, past: Option<mpsc::Sender<Found>>, live: mpsc::Sender<Found>) -> Self {
        let name = node.display_name().into();
        Self { search, node: node.id, name, past, live, positions: BTreeMap::new(), outage: None }
    }

    async fn run(mut self) {
        while let Some(node) = self.search.manager.stale_view().nodes.get(self.node).cloned() {
            let Err(error) = self.read(&node).await else { return };
            let follows = self.search.query.follow;
            let (since, has_warned) = self.outage.get_or_insert_with(|| (Instant::now(), false));
            if (self.past.is_some() || since.elapsed() >= WARNING_DELAY) && !std::mem::replace(has_warned, true) {
                let outlook = if follows { ". They follow when it returns" } else { "" };
                self.send(Found::Warning(format!("the lines of node {} are missing: {error}{outlook}", self.name)))
                    .await;
            }
            self.past = None;
            if !follows {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Makes one call to the node, and passes on the lines that are new.
    async fn read(&mut self, node: &Node) -> Result<(), ApiError> {
        if node.status.state == NodeState::Down {
            return Err(ApiError::unavailable("it is down"));
        }
        let query = serde_json::to_string(&self.search.query).map_err(ApiError::internal)?;
        let path = format!("/skep/v1/logs/local?query={}", escape(&query));
        let body = node_calls::call(&self.search.daemon, node, Method::GET, &path, Body::empty()).await?;
        self.outage = None;

        let mut replies = node_calls::lines(body, REPLY_LEN_MAX);
        let mut received = BTreeMap::new();
        let mut is_live = false;
        while let Some(reply) = replies.next().await.transpose()? {
            match decode_reply(&reply).map_err(|error| ApiError::internal(format!("invalid response: {error}")))? {
                Reply::Line(line) => {
                    let position = received.entry(line.author.writer).or_insert((line.time, 0));
                    *position = (line.time, if position.0 == line.time { position.1 + 1 } else { 1 });
                    // A search that is repeated begins with lines that the client has.
                    if self.positions.get(&line.author.writer).is_some_and(|known| !is_live && *position <= *known) {
                        continue;
                    }
                    self.positions.insert(line.author.writer, *position);
                    let query = &mut self.search.query;
                    query.since = query.since.max(line.time.minus(OVERLAP));
                    if let Some(writer) = self.writer_of(&line.author.log) {
                        self.send(Found::Line(writer, line)).await;
                    }
                }
                Reply::Gap(log, gap) => {
                    if let Some(writer) = self.writer_of(&log) {
                        self.send(Found::Warning(self.describe(&log, gap, &writer))).await;
                    }
                }
                Reply::Counts(counts) => self.send(Found::Counts(counts)).await,
                Reply::CaughtUp(_) if !self.search.query.follow => return Ok(()),
                Reply::CaughtUp(time) => {
                    is_live = true;
                    self.past = None;
                    self.search.query.tail = None;
                    self.search.query.since = self.search.query.since.max(time);
                }
            }
        }
        Err(ApiError::unavailable("its daemon has stopped"))
    }

    /// Returns the name of the node that has written a log. Returns `None` for the copy of a log whose node is
    /// still in the cluster: it answers for itself, and no other node may speak for it.
    fn writer_of(&self, log: &LogName) -> Option<Arc<str>> {
        let Some(former) = &log.former_node else { return Some(self.name.clone()) };
        let is_member = self.search.manager.stale_view().nodes.contains(former.id.parse().ok()?);
        (!is_member).then(|| former.name.as_str().into())
    }

    fn describe(&self, log: &LogName, Gap { first, last, reason }: Gap, node: &str) -> String {
        let config = self.search.manager.stale_view().cluster().map(|cluster| cluster.spec.orchestration.clone());
        let limits = limits_of(&config.unwrap_or_default());
        let subject = match (log.kind, log.service.as_str()) {
            (LogKind::Requests, "") => format!("requests on {node}"),
            (LogKind::Requests, service) => format!("requests to {service} on {node}"),
            (LogKind::Git, _) => format!("lines of deployments from Git on {node}"),
            (LogKind::Output | LogKind::History, service) => format!("lines of {service} on {node}"),
        };
        let cause = match reason {
            GapReason::Age => {
                let age = describe_duration(limits.retention);
                return format!("lines older than {age} were deleted: see 'skep settings --log-retention'");
            }
            GapReason::Space => {
                return format!(
                    "{subject} before {} were deleted, because logs may only use {} % of a disk: see 'skep settings \
                     --log-disk-share'",
                    utc(last),
                    limits.disk_percent
                );
            }
            GapReason::Unwritten => "the disk was full or failed",
            GapReason::Backlog => "the daemon was down or too busy",
            GapReason::Damaged => "their file is damaged",
        };
        format!("{subject} from {} to {} are missing: {cause}", utc(first), utc(last))
    }

    async fn send(&self, found: Found) {
        // If the client has disconnected, this reader is about to be stopped.
        drop(self.past.as_ref().unwrap_or(&self.live).send(found).await);
    }
}

fn utc(time: Millis) -> String {
    format!("{:.19} UTC", time.timestamp().to_string().replace('T', " "))
}

/// Returns a response with one line of JSON for each part of an answer that `describe` accepts.
pub fn respond<T: Serialize>(
    found: mpsc::Receiver<Found>,
    describe: impl Fn(Found) -> Option<T> + Send + 'static,
) -> Response {
    let encode = move |batch: Vec<Found>| {
        let mut bytes = Vec::new();
        for line in batch.into_iter().filter_map(&describe) {
            serde_json::to_writer(&mut bytes, &line)?;
            bytes.push(b'\n');
        }
        Ok::<_, serde_json::Error>(bytes)
    };
    let body = Body::from_stream(ReceiverStream::new(found).ready_chunks(QUEUED_LINES_MAX).map(encode));
    ([(axum::http::header::CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}
