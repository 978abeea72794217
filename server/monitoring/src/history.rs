//! Records the events of the cluster on each manager, and merges them for `skep history`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use skep_api_types::monitoring::History;
use skep_http::caller::now;
use skep_http::query::{is_on, time};
use skep_http::{ApiError, DaemonState, node_calls};
use skep_log_archive::{LogKind, Millis, Packing, Period, Reply, Search, Selection, pack};
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager_core::problems::history::{fold, of_commit};
use skep_model::history::{EventKind, HistoryEvent};
use skep_model::{NodeRole, escape};
use skep_raft_store::{Key, Tables};
use skep_records::EventWriter;
use tokio::sync::broadcast::error::RecvError;

/// The interval at which a manager copies the events of the others, and the delay until one of them answers.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(300);
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of events in the answer of a node. It leaves out the oldest.
pub const EVENTS_MAX: usize = 10_000;
/// In a cluster with more nodes, only the managers are asked. A worker only has events if it was a manager.
const ASKED_NODES_MAX: usize = 20;

/// Adds the events of each commit to the archive, as long as this node is a manager. Never returns.
pub async fn record(state: Arc<DaemonState>, rounds: Loop) {
    let mut commits = state.swarm.events().commits();
    loop {
        let commit = match commits.recv().await {
            Ok(commit) => commit,
            // The other managers have the events that this one has missed.
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return,
        };
        let Ok(manager) = state.swarm.manager().await else { continue };
        let events = Vec::from_iter(of_commit(&manager.stale_view(), &commit));
        if !events.is_empty() {
            let state = state.clone();
            rounds.round(tokio::task::spawn_blocking(move || state.history.add(events))).await;
        }
    }
}

/// Adds the event that this node has become the leader, as soon as the store has its name.
pub async fn record_election(state: Arc<DaemonState>, manager: Manager) {
    let mut applied = manager.store().applied();
    loop {
        if let Some(node) =
            manager.stale_view().nodes.get(manager.node()).filter(|node| !node.description.hostname.is_empty())
        {
            let node = node.display_name();
            let text = format!("node {node} became the leader");
            return state.history.add([HistoryEvent { node, ..HistoryEvent::new(now(), EventKind::Node, text) }]);
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Copies the events that only other managers have: those from before this node was a manager or while it was down,
/// and the commands that they have received. Never returns.
pub async fn catch_up(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    let mut caught_up_at: Option<Instant> = None;
    loop {
        tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;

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
            let copying = tokio::task::spawn_blocking(move || add_missing(&state, &query, fold(answers.concat())));
            rounds.round(async { copying.await.map_err(ApiError::internal)? }).await;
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
#[derive(Debug)]
pub struct HistoryQuery {
    /// The name of an application. Events of the whole cluster, such as the loss of a node, are always listed.
    pub application: String,
    /// A time in RFC 3339 or in seconds since 1970, or a duration before now such as `24h`.
    pub since: String,
    /// A time like `since`.
    pub until: String,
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

/// Blocks.
pub fn read_local(state: &DaemonState, query: &HistoryQuery) -> Result<Vec<HistoryEvent>, ApiError> {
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
    application.is_empty() || event.application == application || event.concerns_all()
}

pub async fn ask_nodes(state: &DaemonState, tables: &Tables, query: &HistoryQuery) -> History {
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

/// Returns the times in which a release was the current one of an application.
pub async fn periods(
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
            "application {application} has had no release {number}: see 'skep history -p {application}'"
        )));
    }
    Ok(periods)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_of_an_application_has_only_its_own_alerts() {
        for (kind, application, is_listed) in [
            (EventKind::Alert, "shop", true),
            (EventKind::Alert, "blog", false),
            (EventKind::Alert, "", false),
            (EventKind::Node, "", true),
        ] {
            let event = HistoryEvent { kind, application: application.into(), ..HistoryEvent::default() };
            assert_eq!(concerns(&event, "shop"), is_listed, "{event:?}");
            assert!(concerns(&event, ""));
        }
    }
}
