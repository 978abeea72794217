//! The stream of events: those of this host, and on managers also those of the swarm.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_api_types::event::{Actor, Event};
use skep_engine::EngineEvent;
use skep_http::access::EventFilter;
use skep_http::filters::Filters;
use skep_http::query::{Query, time};
use skep_http::{ApiError, State};
use skep_membership::SwarmEvent;
use skep_model::Timestamp;
use skep_raft_store::Commit;
use tokio::sync::{broadcast, mpsc};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::images::without_tag;
use super::networks::predefined_id;

const QUEUED_EVENTS_MAX: usize = 256;

#[derive(Deserialize)]
pub(super) struct EventsQuery {
    filters: Option<String>,
    since: Option<String>,
    until: Option<String>,
}

/// The supported media types. Without an `Accept` header for one of them, the response is in JSON
/// lines, but has the traditional type `application/json`.
const MEDIA_TYPES: [&str; 3] = ["application/jsonl", "application/x-ndjson", JSON_SEQUENCE];
/// A sequence of JSON texts (RFC 7464), each with a record separator before it.
const JSON_SEQUENCE: &str = "application/json-seq";

/// Returns the media type that the client prefers.
fn media_type(headers: &HeaderMap) -> &'static str {
    let accepted = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut best = ("application/json", 0.0);
    for part in accepted.flat_map(|text| text.split(',')) {
        let mut words = part.split(';').map(str::trim);
        let name = words.next().unwrap_or_default();
        let weight = words.find_map(|word| word.strip_prefix("q=")?.parse::<f32>().ok()).unwrap_or(1.0);
        let known = MEDIA_TYPES.into_iter().find(|known| known.eq_ignore_ascii_case(name));
        if let Some(known) = known.filter(|_| weight > best.1) {
            best = (known, weight);
        }
    }
    best.0
}

pub(super) async fn events(
    state: State,
    Extension(EventFilter(restrict)): Extension<EventFilter>,
    Query(query): Query<EventsQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    // Unlike for lists, dockerd ignores unknown filters here.
    let filters = Filters::parse_any(query.filters.as_deref()).map_err(ApiError::bad_request)?;
    let (since, until) = (time("since", query.since.as_deref())?, time("until", query.until.as_deref())?);
    if let (Some(since), Some(until)) = (since, until)
        && since > until
    {
        return Err(ApiError::bad_request(
            "`since` time cannot be after `until` time: swap them, or omit until to wait for new events",
        ));
    }
    // With `until` alone, all past events are requested.
    let since = since.or_else(|| until.map(|_| Timestamp::from_nanos(0)));
    let (past, local) = state.engine.events().subscribe(since);
    let mut past: Vec<_> = past.iter().map(|event| (event.at, local_event(event))).collect();
    let mut commits = None;
    let mut last_swarm_event = Timestamp::from_nanos(0);
    if let Ok(manager) = state.swarm.manager().await {
        commits = Some(manager.store().watch());
        let before = since.map(|since| state.swarm.events().since(since)).unwrap_or_default();
        last_swarm_event = before.iter().map(|event| event.at).max().unwrap_or(last_swarm_event);
        past.extend(before.iter().map(|event| (event.at, swarm_event(event))));
        past.sort_by_key(|(at, _)| *at);
    }
    let (lines, stream) = mpsc::channel::<Event>(QUEUED_EVENTS_MAX);
    let stop = state.stop.clone();
    let events = EventStream { past, local, commits, last_swarm_event, until, restrict, filters, stop };
    tokio::spawn(events.run(lines));
    let media_type = media_type(&headers);
    let separator = if media_type == JSON_SEQUENCE { "\x1e" } else { "" };
    let line = move |event| serde_json::to_string(&event).map(|text| format!("{separator}{text}\n"));
    Ok(([(header::CONTENT_TYPE, media_type)], Body::from_stream(ReceiverStream::new(stream).map(line))).into_response())
}

/// The events for one client.
struct EventStream {
    past: Vec<(Timestamp, Event)>,
    local: broadcast::Receiver<EngineEvent>,
    /// The committed changes of the cluster state, which become swarm events. `None` if this node
    /// is not a manager.
    commits: Option<broadcast::Receiver<Arc<Commit>>>,
    /// The time of the last swarm event in `past`. Events up to this time are skipped in `commits`,
    /// to avoid duplicates.
    last_swarm_event: Timestamp,
    until: Option<Timestamp>,
    restrict: fn(Event) -> Option<Event>,
    filters: Filters,
    stop: CancellationToken,
}

impl EventStream {
    async fn run(mut self, lines: mpsc::Sender<Event>) {
        let until = self.until;
        let deadline = async {
            match until.map(|until| until.since(Timestamp::from_system(std::time::SystemTime::now()))) {
                Some(left) => tokio::time::sleep(left).await,
                None => std::future::pending().await,
            }
        };
        tokio::pin!(deadline);
        let past = std::mem::take(&mut self.past).into_iter();
        let past = past.filter(|(at, _)| until.is_none_or(|until| *at <= until)).map(|(_, event)| event).collect();
        if !self.send(&lines, past).await {
            return;
        }
        loop {
            let events = tokio::select! {
                () = self.stop.cancelled() => return,
                () = lines.closed() => return,
                () = &mut deadline => return,
                event = self.local.recv() => match event {
                    Ok(event) => vec![local_event(&event)],
                    Err(broadcast::error::RecvError::Lagged(_)) => vec![],
                    Err(broadcast::error::RecvError::Closed) => return,
                },
                commit = next(&mut self.commits) => {
                    let events = commit.map(|commit| SwarmEvent::from_commit(&commit)).unwrap_or_default();
                    events.iter().filter(|event| event.at > self.last_swarm_event).map(swarm_event).collect()
                }
            };
            if !self.send(&lines, events).await {
                return;
            }
        }
    }

    /// Sends the events that match the filters. Returns false if the client has disconnected.
    async fn send(&self, lines: &mpsc::Sender<Event>, events: Vec<Event>) -> bool {
        for event in events.into_iter().filter_map(self.restrict).filter(|event| matches_filters(event, &self.filters))
        {
            if lines.send(event).await.is_err() {
                return false;
            }
        }
        true
    }
}

/// Returns the next committed change of the cluster state, or `None` if changes were missed. Never
/// completes if this node is not a manager.
async fn next(commits: &mut Option<broadcast::Receiver<Arc<Commit>>>) -> Option<Arc<Commit>> {
    match commits {
        Some(receiver) => match receiver.recv().await {
            Ok(commit) => Some(commit),
            Err(broadcast::error::RecvError::Lagged(_)) => None,
            Err(broadcast::error::RecvError::Closed) => {
                *commits = None;
                None
            }
        },
        None => std::future::pending().await,
    }
}

fn event(kind: &str, action: &str, scope: &str, actor: Actor, at: Timestamp) -> Event {
    // Older clients expect a container's image in the field `from`.
    let from = (kind == "container").then(|| actor.attributes.get("image").cloned().unwrap_or_default());
    Event {
        kind: kind.to_owned(),
        action: action.to_owned(),
        scope: scope.to_owned(),
        time: at.as_nanos() / 1_000_000_000,
        time_nano: at.as_nanos(),
        status: action.to_owned(),
        id: actor.id.clone(),
        actor,
        from,
    }
}

fn local_event(e: &EngineEvent) -> Event {
    let id = if e.kind == "network" { predefined_id(&e.id) } else { &e.id };
    let attributes = e.attributes.iter().map(|(name, value)| (name.clone(), value.clone())).collect();
    event(e.kind, &e.action, "local", Actor { id: id.to_owned(), attributes }, e.at)
}

fn swarm_event(e: &SwarmEvent) -> Event {
    let attributes = e.attributes.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    event(e.kind, e.action, "swarm", Actor { id: e.id.clone(), attributes }, e.at)
}

fn matches_filters(event: &Event, filters: &Filters) -> bool {
    let Event { kind, actor: Actor { id, attributes }, .. } = event;
    let attribute = |name: &str| attributes.get(name).map_or("", String::as_str);
    let is_wanted = |filter: &str| {
        filters.any(filter, |wanted| kind == filter && (id.starts_with(wanted) || attribute("name") == wanted))
    };
    // The `image` filter matches events of an image and of its containers.
    let of_image = filters.any("image", |wanted| {
        let own = match kind.as_str() {
            "image" => [id, attribute("name")],
            "container" => ["", attribute("image")],
            _ => return false,
        };
        let is_same = |own| without_tag(skep_images::familiar(own)) == without_tag(skep_images::familiar(wanted));
        own.into_iter().any(|own| !own.is_empty() && is_same(own))
    });
    filters.any("type", |wanted| kind == wanted)
        && filters.any("scope", |scope| event.scope == scope)
        && filters.any("event", |action| event.action.split(':').next() == Some(action))
        && filters.labels("label", attributes)
        && of_image
        && ["container", "service", "node", "secret", "config", "network", "volume", "daemon", "plugin"]
            .into_iter()
            .all(is_wanted)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[track_caller]
    fn check(accept: &[&'static str], want: &str) {
        let values = accept.iter().map(|value| (header::ACCEPT, HeaderValue::from_static(value)));
        assert_eq!(media_type(&values.collect()), want, "{accept:?}");
    }

    #[test]
    fn events_are_sent_in_the_preferred_media_type() {
        check(&[], "application/json");
        check(&["*/*"], "application/json");
        check(&["application/json-seq"], JSON_SEQUENCE);
        check(&["application/x-ndjson;q=0.5, application/jsonl"], "application/jsonl");
        check(&["text/html", "application/x-ndjson; q=0.1"], "application/x-ndjson");
    }
}
