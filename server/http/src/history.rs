//! Records the events of the cluster on each manager, and merges them for `skep history` (ADR 74).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_api_types::monitoring::History;
use skep_log_archive::{LogKind, Millis, Packing, Period, Reply, Search, Selection, pack};
use skep_manager_core::history::{fold, of_commit};
use skep_model::history::{EventKind, HistoryEvent};
use skep_model::suggestion::suggest;
use skep_model::user::Role;
use skep_model::{NodeRole, Timestamp, escape};
use skep_monitoring::EventWriter;
use skep_raft_store::{Key, Tables};
use tokio::sync::broadcast::error::RecvError;

use crate::caller::{Caller, now};
use crate::events::time;
use crate::query::{Query, is_on};
use crate::stream::json_line;
use crate::{ApiError, DaemonState, State, node_calls};

/// The interval at which a manager looks whether it has become the leader.
const LEADER_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a manager copies the events of the others, and the delay until one of them answers.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(300);
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of events in the answer of a node. It leaves out the oldest.
const EVENTS_MAX: usize = 10_000;
/// In a cluster with more nodes, only the managers are asked. A worker only has events if it was a manager.
const ASKED_NODES_MAX: usize = 20;

/// Adds the events of each commit to the archive, as long as this node is a manager. Never returns.
pub(crate) async fn record(state: Arc<DaemonState>) {
    let mut commits = state.swarm.events().commits();
    let mut led_term = None;
    loop {
        let commit = match tokio::time::timeout(LEADER_INTERVAL, commits.recv()).await {
            Ok(Ok(commit)) => Some(commit),
            // The other managers have the events that this one has missed.
            Ok(Err(RecvError::Lagged(_))) | Err(_) => None,
            Ok(Err(RecvError::Closed)) => return,
        };
        let Ok(manager) = state.swarm.manager().await else { continue };
        let tables = manager.stale_view();
        let mut events = commit.map(|commit| of_commit(&tables, &commit)).unwrap_or_default();

        let term = manager.store().leadership().borrow().term;
        if manager.is_leader()
            && let Some(node) = tables.nodes.get(manager.node()).filter(|node| !node.description.hostname.is_empty())
            && led_term.replace(term) != Some(term)
        {
            let node = node.display_name();
            let text = format!("node {node} became the leader");
            events.push(HistoryEvent { node, ..HistoryEvent::new(now(), EventKind::Node, text) });
        }
        state.history.add(events);
    }
}

/// Copies the events that only other managers have: those from before this node was a manager or while it was down,
/// and the commands that they have received. Never returns.
pub(crate) async fn catch_up(state: Arc<DaemonState>) {
    let mut caught_up_at: Option<Instant> = None;
    loop {
        tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
        let Ok(manager) = state.swarm.manager().await else {
            caught_up_at = None;
            continue;
        };
        if caught_up_at.is_some_and(|time| time.elapsed() < CATCH_UP_INTERVAL) {
            continue;
        }
        let tables = manager.stale_view();
        let others = tables.nodes.find(Key::Manager).filter(|node| node.id != manager.node()).cloned().collect();
        let query = HistoryQuery {
            since: if caught_up_at.is_some() { "24h" } else { "" }.to_owned(),
            ..HistoryQuery::default()
        };
        let answers = node_calls::ask_all(&state, others, &query.local_path(), EVENTS_MAX).await;
        let answers: Vec<Vec<HistoryEvent>> = answers.into_iter().filter_map(|(_, events)| events).collect();
        if !answers.is_empty() {
            caught_up_at = Some(Instant::now());
            let state = state.clone();
            let copied = tokio::task::spawn_blocking(move || add_missing(&state, &query, fold(answers.concat()))).await;
            if let Ok(Err(error)) = copied {
                tracing::warn!(reason = error.to_string(), "cannot copy the history from other managers");
            }
        }
    }
}

/// Blocks.
fn add_missing(state: &DaemonState, query: &HistoryQuery, events: Vec<HistoryEvent>) -> Result<(), ApiError> {
    let own: BTreeSet<_> = read_local(state, query)?.into_iter().map(|event| (event.time, event.text)).collect();
    let writer = EventWriter::new(&state.logs);
    for event in events.into_iter().filter(|event| !own.contains(&(event.time, event.text.clone()))) {
        writer.add([event]);
        // Each hour of events becomes a segment, and a writer only leaves a few of them unpacked.
        pack(&state.logs, Packing::Superseded).map_err(ApiError::internal)?;
    }
    Ok(())
}

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(crate) struct HistoryQuery {
    /// The name of an application. Events of the whole cluster, such as the loss of a node, are always listed.
    application: String,
    /// A time in RFC 3339 or in seconds since 1970, or a duration before now such as `24h`.
    since: String,
    /// A time like `since`.
    until: String,
    /// Whether to list only the changes of the current release.
    switches: String,
}

impl HistoryQuery {
    fn local_path(&self) -> String {
        let [application, since, until, switches] =
            [&self.application, &self.since, &self.until, &self.switches].map(|text| escape(text));
        format!("/skep/v1/history/local?application={application}&since={since}&until={until}&switches={switches}")
    }
}

/// Streams the events that this node has recorded, one in each line.
pub(crate) async fn local(state: State, Query(query): Query<HistoryQuery>) -> Result<Response, ApiError> {
    let mut events =
        tokio::task::spawn_blocking(move || read_local(&state, &query)).await.map_err(ApiError::internal)??;
    events.drain(..events.len().saturating_sub(EVENTS_MAX));
    Ok(Body::from_stream(futures::stream::iter(events.into_iter().map(|event| json_line(&event)))).into_response())
}

/// Blocks.
fn read_local(state: &DaemonState, query: &HistoryQuery) -> Result<Vec<HistoryEvent>, ApiError> {
    let search = Search::new(skep_log_archive::Query {
        selection: Selection { kind: LogKind::History, ..Selection::default() },
        since: time("since", Some(&query.since))?.map(Millis::from).unwrap_or_default(),
        until: time("until", Some(&query.until))?.map(Millis::from),
        patterns: is_on(&query.switches).then(|| r#","Switch":"#.to_owned()).into_iter().collect(),
        ..Default::default()
    });
    let replies = search.map_err(ApiError::bad_request)?.collect(&state.logs).map_err(ApiError::internal)?;
    let parse = |reply| if let Reply::Line(line) = reply { serde_json::from_str(&line.text).ok() } else { None };
    Ok(fold(replies.into_iter().filter_map(parse).filter(|event| concerns(event, &query.application)).collect()))
}

fn concerns(event: &HistoryEvent, application: &str) -> bool {
    let is_of_cluster = event.application.is_empty() && event.service.is_empty() && event.kind != EventKind::Command;
    application.is_empty() || event.application == application || is_of_cluster
}

async fn ask_nodes(state: &DaemonState, tables: &Tables, query: &HistoryQuery) -> History {
    let path = query.local_path();
    let nodes =
        tables.nodes.iter().filter(|node| tables.nodes.len() <= ASKED_NODES_MAX || node.role() == NodeRole::Manager);
    let mut history = History::default();
    for (node, events) in node_calls::ask_all(state, nodes.cloned().collect(), &path, EVENTS_MAX).await {
        match events {
            Some(events) if events.len() == EVENTS_MAX => {
                history.warnings.push(format!("only the last {EVENTS_MAX} events are listed"));
                history.events.extend(events);
            }
            Some(events) => history.events.extend(events),
            None if node.role() == NodeRole::Manager => history.warnings.push(format!(
                "manager {} does not answer: events that only it has seen are missing",
                node.display_name()
            )),
            None => {}
        }
    }
    history.warnings.dedup();
    History { events: fold(history.events), ..history }
}

/// Returns the events of the last day, including those that only admins may see.
pub async fn recent_events(state: &DaemonState, tables: &Tables) -> Vec<HistoryEvent> {
    ask_nodes(state, tables, &HistoryQuery { since: "24h".to_owned(), ..HistoryQuery::default() }).await.events
}

pub(crate) async fn merged(
    state: State,
    caller: Caller,
    Query(query): Query<HistoryQuery>,
) -> Result<Json<History>, ApiError> {
    let since = time("since", Some(&query.since))?.unwrap_or(Timestamp::NEVER);
    let until = time("until", Some(&query.until))?;
    if until.is_some_and(|until| until < since) {
        return Err(ApiError::bad_request("--since is later than --until: for yesterday, use --since 2d --until 1d"));
    }
    // The state need not be current. This way, the history also works while there is no leader.
    let tables = state.swarm.manager().await?.stale_view();
    let mut history = ask_nodes(&state, &tables, &query).await;
    let name = &query.application;
    if !name.is_empty()
        && tables.applications.by_name(name).is_none()
        && history.events.iter().all(|it| it.application != *name)
    {
        let hint = suggest(name, tables.applications.iter().map(|it| it.name.as_str()));
        return Err(ApiError::not_found(format!(
            "application {name} is not deployed, and has no events in this time{hint}"
        )));
    }

    // Commands can have arguments, so they are only for those who may read the audit log.
    history.events.retain(|event| event.kind != EventKind::Command || caller.role() == Role::Admin);
    Ok(Json(history))
}

/// Returns the times in which a release was the current one of an application.
pub(crate) async fn periods(
    state: &DaemonState,
    tables: &Tables,
    application: &str,
    number: u64,
) -> Result<Vec<Period>, ApiError> {
    let query =
        HistoryQuery { application: application.to_owned(), switches: "1".to_owned(), ..HistoryQuery::default() };
    let events = ask_nodes(state, tables, &query).await.events;
    let current = tables.applications.by_name(application).map_or(0, |it| it.current);
    let first = events.iter().find_map(|event| event.switch.as_ref()).map_or(current, |switch| switch.from);
    // The release may have begun before the oldest event.
    let mut periods = Vec::from_iter((first == number).then(Period::default));
    for (time, switch) in events.into_iter().filter_map(|event| Some((Millis::from(event.time), event.switch?))) {
        if let Some(period) = periods.last_mut().filter(|period| period.end.is_none()) {
            period.end = Some(time);
            period.replaced_at_end.clone_from(&switch.replaced);
        }
        if switch.to == number {
            // The numbers begin again when an application was removed.
            if switch.is_new {
                periods.clear();
            }
            periods.push(Period { start: time, replaced_at_start: switch.replaced, ..Period::default() });
        }
    }
    if periods.is_empty() || number == 0 {
        return Err(ApiError::not_found(format!(
            "application {application} has had no release {number}: see 'skep history {application}'"
        )));
    }
    Ok(periods)
}
