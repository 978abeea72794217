//! Records the events of the cluster on each manager, and merges them for `skep history` (ADR 74).

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_api_types::monitoring::History;
use skep_api_types::team::AuditEntry;
use skep_log_archive::{Destination, LogKind, LogName, Millis, Period, Reply, Search, Selection, Source, Writer};
use skep_manager_core::history::{fold, of_commit};
use skep_model::history::{EventKind, HistoryEvent};
use skep_model::suggestion::suggest;
use skep_model::user::Role;
use skep_model::{NodeRole, Timestamp, escape};
use skep_raft_store::Tables;
use tokio::sync::broadcast::error::RecvError;

use crate::caller::{Caller, now};
use crate::events::time;
use crate::query::{Query, is_on};
use crate::stream::json_line;
use crate::{ApiError, DaemonState, State, node_calls};

/// The interval at which a manager looks whether it has become the leader.
const LEADER_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of events in the answer of a node. It leaves out the oldest.
const EVENTS_MAX: usize = 10_000;
/// In a cluster with more nodes, only the managers are asked. A worker only has events if it was a manager.
const ASKED_NODES_MAX: usize = 20;

/// Adds the events of each commit to the archive, as long as this node is a manager. Never returns.
pub(crate) async fn record(state: Arc<DaemonState>) {
    let mut commits = state.swarm.events().commits();
    let log = LogName { kind: LogKind::History, ..LogName::default() };
    let mut writer = Writer::new(Destination { dir: state.logs.dir().to_owned(), log, source: Source::default() });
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
            events.push(HistoryEvent { node, ..single(now(), EventKind::Node, text) });
        }
        if !events.is_empty() {
            for event in events {
                writer.add(false, &json_line(&event).unwrap_or_default(), event.time.into());
            }
            writer.flush();
        }
    }
}

fn single(time: Timestamp, kind: EventKind, text: String) -> HistoryEvent {
    HistoryEvent { time, last_time: time, count: 1, kind, text, ..HistoryEvent::default() }
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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

/// Streams the events that this node has recorded, one in each line.
pub(crate) async fn local(state: State, Query(query): Query<HistoryQuery>) -> Result<Response, ApiError> {
    let search = Search::new(skep_log_archive::Query {
        selection: Selection { kind: LogKind::History, ..Selection::default() },
        since: time("since", Some(&query.since))?.map(Millis::from).unwrap_or_default(),
        until: time("until", Some(&query.until))?.map(Millis::from),
        patterns: is_on(&query.switches).then(|| r#","Switch":"#.to_owned()).into_iter().collect(),
        ..Default::default()
    });
    let search = search.map_err(ApiError::bad_request)?;
    let read = move || {
        let parse = |reply| if let Reply::Line(line) = reply { serde_json::from_str(&line.text).ok() } else { None };
        let events = search.collect(&state.logs)?.into_iter().filter_map(parse);
        let mut events = fold(events.filter(|event| concerns(event, &query.application)).collect());
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        Ok::<_, std::io::Error>(events)
    };
    let events = tokio::task::spawn_blocking(read).await.map_err(ApiError::internal)?.map_err(ApiError::internal)?;
    Ok(Body::from_stream(futures::stream::iter(events.into_iter().map(|event| json_line(&event)))).into_response())
}

fn concerns(event: &HistoryEvent, application: &str) -> bool {
    let is_of_cluster = event.application.is_empty() && event.service.is_empty();
    application.is_empty() || event.application == application || is_of_cluster
}

async fn ask_nodes(state: &DaemonState, tables: &Tables, query: &HistoryQuery) -> History {
    let HistoryQuery { application, since, until, switches } = query;
    let [application, since, until, switches] = [application, since, until, switches].map(|text| escape(text));
    let path =
        format!("/skep/v1/history/local?application={application}&since={since}&until={until}&switches={switches}");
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
                "manager {} does not answer: the commands that it has received may be missing",
                node.display_name()
            )),
            None => {}
        }
    }
    history.warnings.dedup();
    History { events: fold(history.events), ..history }
}

/// Returns the events of the last day, without the commands of users.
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

    if caller.role() == Role::Admin {
        let is_listed = |entry: &AuditEntry| {
            entry.is_notable
                && entry.result() == "done"
                && (name.is_empty() || entry.application == *name)
                && until.is_none_or(|until| entry.time <= until)
        };
        for entry in crate::access::audit::since(&state, since).await?.into_iter().filter(is_listed) {
            let text = format!("{}: {}", entry.user, entry.action);
            history
                .events
                .push(HistoryEvent { application: entry.application, ..single(entry.time, EventKind::Command, text) });
        }
        history.events.sort_by_key(|event| event.time);
    }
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
