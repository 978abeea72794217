//! The requests that the proxies have answered: the endpoint behind `skep route logs`.

use axum::response::Response;
use serde::Deserialize;
use skep_api_types::route::{LoggedRequest, RouteLogLine};
use skep_http::query::Query;
use skep_http::{ApiError, State};
use skep_log_archive::{LogKind, Selection};
use skep_manager_core::routes;
use skep_model::route::Route;
use skep_model::units::Nanos;
use skep_monitoring::archive::recorder::StoredRequest;
use skep_monitoring::archive::search::{ClusterSearch, Found, respond};

use super::params::{SearchParams, validated};

const KEYS: [&str; 8] = ["id", "client", "method", "host", "path", "status", "ms", "service"];

#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub(crate) struct HostParams {
    /// The host name whose requests are wanted, or a wildcard. A path may follow. Default: all.
    #[serde(default)]
    host: String,
}

/// Refuses a condition that no request could meet.
fn check_condition(condition: &str) -> Result<(), ApiError> {
    let is_operator = |char: char| "!<=>".contains(char);
    let (key, value) = condition.split_once(is_operator).unwrap_or((condition, ""));
    let reason = match key.trim() {
        key if !KEYS.contains(&key) => format!("requests have the keys {}", KEYS.join(", ")),
        "status" | "ms" if value.trim_start_matches(is_operator).trim().parse::<f64>().is_err() => {
            "the value must be a number, as in 'status>=500'".to_owned()
        }
        _ => return Ok(()),
    };
    Err(ApiError::bad_request(format!("invalid condition {condition:?}: {reason}")))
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
    query.conditions.iter().try_for_each(|condition| check_condition(condition))?;
    if !host.is_empty() {
        let route = Route::at(host.split_once("://").map_or(&host, |(_, address)| address));
        let host = regex::escape(&route.host).replacen(r"\*", r#"[^".]+"#, 1);
        // A quote in the text of a client is escaped, so only the real keys match.
        query.patterns.push(format!(r#","host":"{host}","path":"{}"#, regex::escape(route.path.trim_end_matches('/'))));
    }

    let found = ClusterSearch { daemon: state.0, manager, query: validated(query)? }.start(|_| false);
    Ok(respond(found, |found| match found {
        Found::Line(node, line) => {
            let StoredRequest { id, client, method, host, path, status, ms, service, .. } =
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
