//! Describes requests for the audit log, and merges the logs of all nodes.
//!
//! Each node records the requests of its own clients, so that recording works without a leader.

use axum::Json;
use axum::body::Body;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use serde_json::Value;
use skep_api_types::team::{AuditEntry, AuditLog};
use skep_model::{ObjectKey, ServiceId, Timestamp, escape, with_causes};

use super::Call;
use crate::json::convert;
use crate::query::Query;
use crate::stream::json_line;
use crate::{ApiError, DaemonState, State, node_calls};

/// The ends of the paths that change nothing although they use POST, or that belong to a recorded request.
const UNRECORDED: [&str; 10] = [
    "/resize",
    "/wait",
    "/plan",
    "/restore-plan",
    "/restore-warnings",
    "/v1/connection",
    "/redemption",
    "/v1/cleanup",
    "/session",
    "/agents",
];
/// The ends of the paths that give access to credentials or to a container although they use GET.
const RECORDED_READS: [&str; 5] = ["/archive", "/attach/ws", "/export", "/backups/key", "/unlockkey"];
/// The starts of the routes that `skep history` leaves out: they prepare a release, which has its own event, or
/// change nothing in the cluster.
const MINOR: [&str; 11] = [
    "/applications/{name}/deploy",
    "/applications/{name}/images",
    "/applications/{name}/rehearse",
    "/applications/{name}/rollback",
    "/applications/{name}/seal",
    "/build",
    "/containers/{id}/attach",
    "/dashboard/",
    "/grpc",
    "/images/",
    "/one-offs/",
];
const ACTION_LEN_MAX: usize = 1000;
const COUNT_DEFAULT: usize = 100;
const COUNT_MAX: usize = 10_000;

/// The fields of a request's body that name its subject.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Subject {
    name: String,
}

/// The command of a one-off container.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CommandLine {
    entrypoint: Vec<String>,
    args: Vec<String>,
}

/// Returns a text such as `service update shop_web`, or `None` if the request is not recorded.
pub(super) async fn describe(state: &DaemonState, call: &Call) -> Option<String> {
    let method = &call.head.method;
    let path = call.head.uri.path();
    let ends_with = |ends: &[&str]| ends.iter().any(|end| path.ends_with(end));
    // Only the first segments of these paths can be chosen to look like another route.
    let is_plain = method == Method::POST && !call.route.contains("{*rest}");
    let is_start_of_exec = path.rsplit('/').nth(2) == Some("exec") && path.ends_with("/start");
    let is_recorded = match *method {
        Method::GET => ends_with(&RECORDED_READS),
        _ => !method.is_safe() && !(is_plain && (ends_with(&UNRECORDED) || is_start_of_exec)),
    };
    if !is_recorded || call.route.is_empty() {
        return None;
    }
    let fixed =
        call.route.trim_start_matches("/skep/v1").split('/').filter(|part| !part.is_empty() && !part.starts_with('{'));
    let mut words: Vec<String> = fixed.map(str::to_owned).collect();
    words.first_mut().into_iter().for_each(|noun| {
        if noun != "dns" {
            *noun = noun.trim_start_matches("all-").replace("ies", "y").trim_end_matches('s').to_owned()
        }
    });
    words.extend(match *method {
        Method::DELETE => Some("remove".to_owned()),
        Method::GET => Some("read".to_owned()),
        _ => {
            (words.len() == 1 && call.route.ends_with('s') && !path.ends_with("removals")).then(|| "create".to_owned())
        }
    });
    for param in &call.params {
        words.push(name_of(state, param).await);
    }
    words.extend(call.body().and_then(|body| subject(path, body)));
    let pairs = call.head.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let named =
        pairs.filter(|(key, value)| matches!(*key, "name" | "fromImage" | "t" | "path" | "port") && !value.is_empty());
    words.extend(named.map(|(_, value)| value.replace("%2F", "/").replace("%3A", ":")));
    let text = words.join(" ");
    let mark = if text.chars().count() > ACTION_LEN_MAX { " (cut off)" } else { "" };
    Some(format!("{:.ACTION_LEN_MAX$}{mark}", text.trim_end()))
}

/// Returns the application that a request concerns, which may be empty, if the request belongs into `skep history`.
pub(super) async fn history_subject(state: &DaemonState, call: &Call) -> Option<String> {
    let route = call.route.trim_start_matches("/skep/v1");
    if call.head.method.is_safe() || MINOR.iter().any(|start| route.starts_with(start)) {
        return None;
    }
    let tables = state.swarm.manager().await.ok()?.stale_view();
    let subject = call.param();
    let find_application = || {
        if ["/applications/", "/adoptions/", "/backups/tests/", "/git/", "/previews/"]
            .iter()
            .any(|start| route.starts_with(start))
        {
            return Some(subject.to_owned());
        }
        // The name of a task's container ends with the task's ID.
        let id = subject.rsplit('.').next()?.parse::<ServiceId>().ok().map(|id| u128::from_be_bytes(id.to_bytes()));
        let by_id = id.and_then(|id| ObjectKey::of_all_kinds(id).find_map(|key| tables.get(key)?.owner()));
        let by_name = || Some(tables.services.by_name(subject).filter(|_| route.starts_with("/services/"))?.owner);
        tables.application_name(by_id.or_else(by_name)?).map(str::to_owned)
    };
    Some(format!("{:.100}", find_application().unwrap_or_default()))
}

fn subject(path: &str, body: &Value) -> Option<String> {
    if path.ends_with("/exec") {
        return Some(format!("-- {}", convert::<skep_api_types::exec::ExecConfig>(body.clone()).ok()?.cmd.join(" ")));
    } else if path.ends_with("/run") {
        let CommandLine { entrypoint, args } = convert(body.clone()).ok()?;
        return Some(format!("-- {}", [entrypoint, args].concat().join(" ")));
    } else if path.ends_with("/volume-recoveries") || path.ends_with("/volume-acceptances") {
        let request = convert::<skep_api_types::managed_volume::RecoverRequest>(body.clone()).ok()?;
        return Some([request.volumes.join(" "), request.id].join(" ").trim().to_owned());
    } else if path.ends_with("/v1/reboots") {
        let skep_api_types::maintenance::RebootRequest { nodes, all, options } = convert(body.clone()).ok()?;
        let nodes = if all { "--all".to_owned() } else { nodes.join(" ") };
        return Some(if options.command.is_empty() { nodes } else { format!("{nodes} -- {}", options.command) });
    } else if path.ends_with("/volume-failovers") {
        return Some(convert::<skep_api_types::managed_volume::FailoverRequest>(body.clone()).ok()?.volumes.join(" "));
    } else if path.ends_with("/volume-removals") {
        return Some(convert::<skep_api_types::managed_volume::RemoveRequest>(body.clone()).ok()?.volumes.join(" "));
    }
    // The rest of the body may be large.
    let names = body.as_object()?.iter().filter(|(key, _)| key.eq_ignore_ascii_case("name"));
    let names = names.map(|(key, value)| (key.clone(), value.clone())).collect();
    convert::<Subject>(Value::Object(names)).ok().map(|subject| subject.name).filter(|name| !name.is_empty())
}

/// Replaces the ID of a cluster object with its name, which is still known after its removal.
async fn name_of(state: &DaemonState, text: &str) -> String {
    let (Ok(id), Ok(manager)) = (text.parse::<ServiceId>(), state.swarm.manager().await) else {
        return text.to_owned();
    };
    let tables = manager.stale_view();
    let name = ObjectKey::of_all_kinds(u128::from_be_bytes(id.to_bytes())).find_map(|key| match tables.get(key)? {
        skep_model::Object::Service(it) => Some(it.spec.name.clone()),
        skep_model::Object::Secret(it) => Some(it.spec.name.clone()),
        skep_model::Object::Config(it) => Some(it.spec.name.clone()),
        skep_model::Object::Network(it) => Some(it.spec.name.clone()),
        skep_model::Object::Node(it) => Some(it.display_name()),
        _ => None,
    });
    name.unwrap_or_else(|| text.to_owned())
}

pub fn record(state: &DaemonState, entry: AuditEntry, status: StatusCode) {
    let entry = AuditEntry { status: status.as_u16(), ..entry };
    if let Err(error) = state.audit.add(&entry) {
        tracing::warn!(entry.user, entry.action, error = with_causes(&error), "cannot write to the audit log");
    }
}

/// The entries that a client wants.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[derive(Debug)]
pub struct AuditQuery {
    /// The number of entries, at most 10,000. Default: 100.
    count: Option<usize>,
    /// A time in RFC 3339 or in seconds since 1970.
    since: String,
    /// A time like `since`. Entries from this time on are left out, so the time of a page's first entry selects the page before.
    until: String,
    user: String,
}

impl AuditQuery {
    fn count(&self) -> usize {
        self.count.unwrap_or(COUNT_DEFAULT).min(COUNT_MAX)
    }

    async fn read_local(self, state: &State, count: usize) -> Result<Vec<AuditEntry>, ApiError> {
        let parse = |text: &str| {
            let invalid = || ApiError::bad_request(format!("invalid time {text:?}: use RFC 3339 or seconds"));
            (!text.is_empty()).then(|| Timestamp::parse(text).ok_or_else(invalid)).transpose()
        };
        let since = parse(&self.since)?;
        let until = parse(&self.until)?;
        let state = state.0.clone();
        let read = move || {
            let is_of_user =
                |entry: &AuditEntry| self.user.is_empty() || entry.user.split(' ').next() == Some(&self.user);
            let is_in_period = |time| Some(time) >= since && until.is_none_or(|until| time < until);
            state.audit.latest(count, |entry| is_in_period(entry.time) && is_of_user(entry))
        };
        tokio::task::spawn_blocking(read).await.map_err(ApiError::internal)
    }
}

/// Returns the entries of this node, with one JSON value per line. One more than asked for shows that there are more.
pub async fn local(state: State, Query(query): Query<AuditQuery>) -> Result<Response, ApiError> {
    let count = query.count() + 1;
    let lines = query.read_local(&state, count).await?.into_iter().map(|entry| json_line(&entry));
    Ok(Body::from_stream(futures::stream::iter(lines)).into_response())
}

pub async fn merged(state: State, Query(query): Query<AuditQuery>) -> Result<Json<AuditLog>, ApiError> {
    let count = query.count();
    let mut log = AuditLog::default();
    let [since, until, user] = [&query.since, &query.until, &query.user].map(|text| escape(text));
    let path = format!("/skep/v1/audit-log/local?count={count}&since={since}&until={until}&user={user}");
    let own = query.read_local(&state, count + 1).await?;
    match state.swarm.manager().await {
        Ok(manager) => {
            let nodes = manager.stale_view().nodes.iter().cloned().collect();
            for (node, entries) in node_calls::ask_all::<AuditEntry>(&state, nodes, &path, count + 1).await {
                let name = node.display_name();
                match entries {
                    Some(entries) => {
                        log.entries.extend(entries.into_iter().rev().map(|it| AuditEntry { node: name.clone(), ..it }));
                    }
                    None => log.missing_nodes.push(name),
                }
            }
        }
        Err(_) => {
            log.entries
                .extend(own.into_iter().rev().map(|entry| AuditEntry { node: skep_engine::host_name(), ..entry }));
        }
    }
    log.entries.sort_by_key(|entry| entry.time);
    log.has_earlier = log.entries.len() > count;
    log.entries.drain(..log.entries.len().saturating_sub(count));
    Ok(Json(log))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_recorded_however_its_field_is_spelled() {
        for body in [r#"{"Cmd":["id","-u"]}"#, r#"{"cmd":["id","-u"]}"#, r#"{"Name":"ls","CMD":["id","-u"]}"#] {
            assert_eq!(subject("/containers/db/exec", &body.parse().unwrap()).as_deref(), Some("-- id -u"), "{body}");
        }
    }
}
