//! The requests that the proxies have answered: the endpoint behind `skep route logs`.

use axum::response::Response;
use serde::Deserialize;
use skep_api_types::route::{LoggedRequest, RouteLogLine};
use skep_log_archive::{LogKind, Selection};
use skep_manager_core::routes;
use skep_model::route::Route;
use skep_model::units::Nanos;

use super::params::{SearchParams, validated};
use super::recorder::StoredRequest;
use super::search::{ClusterSearch, Found, respond};
use crate::query::Query;
use crate::{ApiError, State};

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HostParams {
    /// The host name whose requests are wanted, or a wildcard. Default: all.
    #[serde(default)]
    host: String,
}

pub(crate) async fn logs(
    state: State,
    Query(HostParams { host }): Query<HostParams>,
    Query(params): Query<SearchParams>,
) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    let mut query = params.query(Selection { kind: LogKind::Requests, ..Selection::default() })?;
    // The state need not be current. This way, the log also works while there is no leader.
    if query.tail == Some(0)
        && routes::served(&manager.stale_view()).next().is_none()
        && routes::served(&*manager.read().await?).next().is_none()
    {
        return Err(ApiError::not_found("the cluster has no routes: add one with x-routes or --route"));
    }
    if !host.is_empty() {
        // A quote in the text of a client is escaped, so only the real key matches.
        let host = regex::escape(&Route::at(&host).host).replacen(r"\*", r#"[^".]+"#, 1);
        query.patterns.push(format!(r#","host":"{host}""#));
    }

    let found = ClusterSearch { daemon: state.0, manager, query: validated(query)? }.start(|_| false);
    Ok(respond(found, |found| match found {
        Found::Line(node, line) => {
            let StoredRequest { id, client, method, host, path, status, ms, service } =
                serde_json::from_str(&line.text).ok()?;
            let time = line.time.timestamp();
            let latency = Nanos((ms * 1e6).round() as i64);
            let node = node.to_string();
            Some(RouteLogLine::Request(LoggedRequest {
                time,
                node,
                client,
                method,
                host,
                path,
                status,
                latency,
                service,
                id,
            }))
        }
        Found::Warning(text) => Some(RouteLogLine::Warning(text)),
        Found::Counts(_) => None,
    }))
}
