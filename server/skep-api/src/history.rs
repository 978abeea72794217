//! Endpoints for `skep history`.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use skep_api_types::monitoring::History;
use skep_http::caller::Caller;
use skep_http::query::{Query, time};
use skep_http::stream::json_line;
use skep_http::{ApiError, State};
use skep_model::Timestamp;
use skep_model::history::EventKind;
use skep_model::suggestion::suggest;
use skep_model::user::Role;
use skep_monitoring::history::{EVENTS_MAX, HistoryQuery, ask_nodes, read_local};

/// Streams the events that this node has recorded, one in each line.
pub(crate) async fn local(state: State, Query(query): Query<HistoryQuery>) -> Result<Response, ApiError> {
    let mut events =
        tokio::task::spawn_blocking(move || read_local(&state, &query)).await.map_err(ApiError::internal)??;
    events.drain(..events.len().saturating_sub(EVENTS_MAX));
    Ok(Body::from_stream(futures::stream::iter(events.into_iter().map(|event| json_line(&event)))).into_response())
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
