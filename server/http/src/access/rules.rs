//! The routes that viewers, deployers and the read-only socket may use. Any other route is only for admins.

#[cfg(test)]
mod tests;

use axum::http::Method;
use serde::Deserialize;
use skep_api_types::exec::ExecConfig;
use skep_manager_core::access;
use skep_model::user::Role;
use skep_model::{Owner, User};
use skep_raft_store::Tables;

use super::Call;
use super::redaction::{LimitedClient, Redaction};
use crate::filters::Filters;
use crate::json::parse;
use crate::query::{Query, is_on};
use crate::{ApiError, State};

/// The filters for containers that do not test a hidden field.
const CONTAINER_FILTERS: [&str; 7] = ["health", "id", "is-task", "label", "name", "network", "status"];

/// A role without the rights of root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LimitedRole {
    /// The role of the read-only socket, which no user can have. Proxies such as Traefik find services
    /// with it. They face the internet, and may be compromised.
    ReadOnly,
    Viewer,
    Deployer,
}

const ALL: &[LimitedRole] = &[LimitedRole::ReadOnly, LimitedRole::Viewer, LimitedRole::Deployer];
const READ_ONLY: &[LimitedRole] = &[LimitedRole::ReadOnly];
const USERS: &[LimitedRole] = &[LimitedRole::Viewer, LimitedRole::Deployer];
const DEPLOYERS: &[LimitedRole] = &[LimitedRole::Deployer];

/// A condition in addition to the role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    None,
    /// The route only executes commands, whose changes the leader checks.
    Command,
    /// The logs come without their details, which can contain variables.
    PlainLogs,
    /// The request does not measure containers, and only filters them by visible fields.
    PlainContainers,
    /// The path names one of the user's applications.
    OwnApplication,
    /// The path names the container of an unprivileged task of the user's applications.
    OwnTask,
    /// The user has created the exec.
    OwnExec,
    /// The request inspects an image, and does not export it.
    ImageDetails,
    /// The request pulls an image, and does not import one.
    Pull,
    /// The handler gives the images to one of the user's applications.
    OwnImages,
}

/// The methods, the pattern of the route, the roles, their condition, and the change of the response.
type Rule = (&'static str, &'static str, &'static [LimitedRole], Condition, Redaction);

#[rustfmt::skip]
const RULES: &[Rule] = &[
    ("GET HEAD", "/_ping", ALL, Condition::None, Redaction::None),
    ("GET", "/version", ALL, Condition::None, Redaction::None),
    ("GET", "/info", ALL, Condition::None, Redaction::Info),
    ("GET", "/nodes", ALL, Condition::None, Redaction::Nodes),
    ("GET", "/nodes/{id}", ALL, Condition::None, Redaction::Node),
    ("GET", "/services", ALL, Condition::None, Redaction::Services),
    ("GET", "/services/{id}", ALL, Condition::None, Redaction::Service),
    ("GET", "/services/{id}/logs", USERS, Condition::PlainLogs, Redaction::None),
    ("GET", "/tasks", ALL, Condition::None, Redaction::Tasks),
    ("GET", "/tasks/{id}", ALL, Condition::None, Redaction::Task),
    ("GET", "/tasks/{id}/logs", USERS, Condition::PlainLogs, Redaction::None),
    ("GET", "/networks", ALL, Condition::None, Redaction::Networks),
    ("GET", "/networks/{id}", ALL, Condition::None, Redaction::Network),
    ("GET", "/volumes", USERS, Condition::None, Redaction::Volumes),
    ("GET", "/skep/v1/applications", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/applications/{name}", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/applications/{name}/diff", USERS, Condition::None, Redaction::Differences),
    ("GET", "/skep/v1/backups", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/client", USERS, Condition::None, Redaction::None),
    ("POST", "/skep/v1/connection", USERS, Condition::None, Redaction::None),
    ("POST", "/skep/v1/dashboard/links", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/dns", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/git", USERS, Condition::None, Redaction::None),
    // The handler leaves out the commands of users.
    ("GET", "/skep/v1/history", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/logs", USERS, Condition::PlainLogs, Redaction::None),
    ("GET", "/skep/v1/logs/histogram", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/metrics", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/all-operations", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/operations", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/previews", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/previews/{name}/settings", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/problems", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/resolve", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/routes", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/routes/ca", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/routes/logs", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/services/{id}/runs", USERS, Condition::None, Redaction::None),
    ("GET", "/skep/v1/volumes", USERS, Condition::None, Redaction::ManagedVolumes),

    ("GET", "/containers/json", READ_ONLY, Condition::PlainContainers, Redaction::Containers),
    ("GET", "/containers/{id}/json", READ_ONLY, Condition::PlainContainers, Redaction::Container),
    // The handler applies the `EventFilter`.
    ("GET", "/events", READ_ONLY, Condition::None, Redaction::None),
    ("GET", "/networks/", READ_ONLY, Condition::None, Redaction::Networks),
    ("GET HEAD", "/unsupported-api-version/{version}", READ_ONLY, Condition::None, Redaction::None),

    ("DELETE", "/skep/v1/applications/{name}", DEPLOYERS, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/deploy", DEPLOYERS, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/images", DEPLOYERS, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/plan", DEPLOYERS, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/rollback", DEPLOYERS, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/seal", DEPLOYERS, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/git/{name}/check", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/git/{name}/pause", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/git/{name}/resume", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/git/{name}/retry", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/previews/{name}/up", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/previews/{name}/down", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/routes/pause", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/routes/resume", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/services/create", DEPLOYERS, Condition::Command, Redaction::None),
    ("DELETE", "/services/{id}", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/services/{id}/update", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/run", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/runs", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/start", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/stop", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/one-offs/{id}/start", DEPLOYERS, Condition::Command, Redaction::None),
    ("GET", "/secrets", DEPLOYERS, Condition::None, Redaction::Payloads),
    ("GET", "/secrets/{id}", DEPLOYERS, Condition::None, Redaction::Payload),
    ("DELETE", "/secrets/{id}", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/secrets/create", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/secrets/{id}/rotate", DEPLOYERS, Condition::Command, Redaction::None),
    ("GET", "/configs", DEPLOYERS, Condition::None, Redaction::Payloads),
    ("GET", "/configs/{id}", DEPLOYERS, Condition::None, Redaction::Payload),
    ("DELETE", "/configs/{id}", DEPLOYERS, Condition::Command, Redaction::None),
    ("POST", "/configs/create", DEPLOYERS, Condition::Command, Redaction::None),
    ("GET", "/containers/{id}/json", DEPLOYERS, Condition::OwnTask, Redaction::None),
    ("GET HEAD PUT", "/containers/{id}/archive", DEPLOYERS, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/attach", DEPLOYERS, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/exec", DEPLOYERS, Condition::OwnTask, Redaction::NewExec),
    ("POST", "/containers/{id}/kill", DEPLOYERS, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/resize", DEPLOYERS, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/wait", DEPLOYERS, Condition::OwnTask, Redaction::None),
    ("POST", "/skep/v1/containers/{id}/connect", DEPLOYERS, Condition::OwnTask, Redaction::None),
    ("GET", "/exec/{id}/json", DEPLOYERS, Condition::OwnExec, Redaction::None),
    ("POST", "/exec/{id}/resize", DEPLOYERS, Condition::OwnExec, Redaction::None),
    ("POST", "/exec/{id}/start", DEPLOYERS, Condition::OwnExec, Redaction::None),
    ("GET", "/distribution/{*rest}", DEPLOYERS, Condition::ImageDetails, Redaction::None),
    ("GET", "/images/{*rest}", DEPLOYERS, Condition::ImageDetails, Redaction::None),
    ("POST", "/images/create", DEPLOYERS, Condition::Pull, Redaction::None),
    ("POST", "/images/load", DEPLOYERS, Condition::OwnImages, Redaction::None),
    ("POST", "/build", DEPLOYERS, Condition::OwnImages, Redaction::None),
    ("POST", "/skep/v1/build", DEPLOYERS, Condition::OwnImages, Redaction::None),
    ("POST", "/skep/v1/build/agents", DEPLOYERS, Condition::None, Redaction::None),
];

fn find(method: &Method, route: &str, role: LimitedRole) -> Option<&'static Rule> {
    RULES
        .iter()
        .find(|rule| rule.0.split(' ').any(|it| it == method.as_str()) && rule.1 == route && rule.2.contains(&role))
}

/// Returns whether a call is one that any user may make, whatever its applications are.
pub(super) fn is_for_viewers(call: &Call) -> bool {
    find(&call.head.method, &call.route, LimitedRole::Viewer).is_some()
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RestrictedQuery {
    details: String,
    values: String,
    from_src: Option<String>,
    size: String,
    filters: Option<String>,
}

/// Fails unless a client may make a call. Returns the change of its response.
pub(super) async fn check(state: &State, client: LimitedClient<'_>, call: &Call) -> Result<Redaction, ApiError> {
    let subject = call.param();
    let denied = || {
        let request = format!("{} {}", call.head.method, call.head.uri.path());
        match client {
            LimitedClient::ReadOnlySocket => format!("{request} is not allowed on the read-only socket"),
            LimitedClient::User(User { spec, .. }) => {
                format!("{} is a {}, and may not use {request}", spec.name, spec.role.as_str())
            }
        }
    };
    let role = match client {
        LimitedClient::ReadOnlySocket => LimitedRole::ReadOnly,
        LimitedClient::User(user) if user.spec.role == Role::Deployer => LimitedRole::Deployer,
        LimitedClient::User(_) => LimitedRole::Viewer,
    };
    let &(_, _, _, condition, redaction) =
        find(&call.head.method, &call.route, role).ok_or_else(|| ApiError::forbidden(denied()))?;

    let Query(query): Query<RestrictedQuery> = Query::from_uri(&call.head.uri)?;
    if is_on(&query.values) {
        return Err(ApiError::forbidden("only admins may use --show-values"));
    }
    let require = |is_allowed: bool| if is_allowed { Ok(()) } else { Err(denied()) };
    let checked = match (condition, client) {
        (Condition::None | Condition::Command | Condition::OwnImages, _) => Ok(()),
        (Condition::PlainLogs, _) => {
            require(!is_on(&query.details)).map_err(|_| "only admins may use --details".to_owned())
        }
        (Condition::PlainContainers, _) => {
            Filters::parse(query.filters.as_deref(), &CONTAINER_FILTERS).map_err(ApiError::bad_request)?;
            // Measuring a container walks through all of its files.
            require(!is_on(&query.size))
                .map_err(|_| "the read-only socket does not report the sizes of containers".to_owned())
        }
        (Condition::ImageDetails, _) => require(subject.ends_with("/json")),
        (Condition::Pull, _) => require(query.from_src.is_none()),
        (Condition::OwnApplication, LimitedClient::User(user)) => {
            let tables = state.swarm.manager().await?.stale_view();
            access::check_change(&tables, user, owner_named(&tables, subject), &format!("application {subject}"))
        }
        (Condition::OwnTask, LimitedClient::User(user)) => {
            check_task(&state.swarm.manager().await?.stale_view(), user, call)
        }
        (Condition::OwnExec, LimitedClient::User(user)) => require(state.exec_owners.has(subject, user.id)),
        (Condition::OwnApplication | Condition::OwnTask | Condition::OwnExec, LimitedClient::ReadOnlySocket) => {
            Err(denied())
        }
    };
    checked.map_err(ApiError::forbidden)?;

    if let (Redaction::Differences, LimitedClient::User(user)) = (redaction, client) {
        let tables = state.swarm.manager().await?.stale_view();
        if access::may_see_details(&tables, user, owner_named(&tables, subject)) {
            return Ok(Redaction::None);
        }
    }
    Ok(redaction)
}

/// Returns the owner of the objects of an application. Only admins may change one that does not exist.
fn owner_named(tables: &Tables, application: &str) -> Owner {
    tables.applications.by_name(application).map_or(Owner::Cluster, |found| found.owner())
}

fn check_task(tables: &Tables, user: &User, call: &Call) -> Result<(), String> {
    // Only the leader's name of a container counts. Its ID comes from a node, which could lie.
    let name = call.param();
    let task =
        name.rsplit_once('.').and_then(|(_, id)| tables.tasks.get(id.parse().ok()?)).filter(|it| it.name() == name);
    let task = task.ok_or_else(|| format!("{name} is not a task of your applications: use the name of a service"))?;
    access::check_exec(tables, user, task)?;
    match call.body.as_ref().map(|body| parse::<ExecConfig>(body)) {
        Some(Ok(ExecConfig { privileged: true, .. })) => Err("only admins may use --privileged".to_owned()),
        Some(Err(error)) => Err(error.to_string()),
        Some(Ok(_)) | None => Ok(()),
    }
}
