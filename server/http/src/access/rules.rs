//! The routes that viewers and deployers may use. Any other route is only for admins.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use axum::http::Method;
use serde::Deserialize;
use skep_api_types::exec::ExecConfig;
use skep_builder::{BuildRights, ConfinedClient, RootRights};
use skep_model::user::Role::{self, Deployer, Viewer};
use skep_model::user::UserSpec;
use skep_model::{User, UserId};
use skep_raft_store::Tables;

use super::Call;
use super::peer::{Caller, Identity};
use super::redaction::Redaction;
use crate::json::parse;
use crate::query::{Query, is_on};
use crate::{ApiError, State};

/// Maximum number of execs whose user this manager remembers. It forgets the oldest first.
const EXECS_MAX: usize = 16_384;

/// A condition in addition to the role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    None,
    /// The route only executes commands, whose changes the leader checks.
    Command,
    /// The logs come without their details, which can contain variables.
    PlainLogs,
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
    /// The handler limits the build or the tags with [`ImageRights`].
    OwnImages,
}

/// The methods, the pattern of the route, the lowest role, its condition, and the change of the response.
type Rule = (&'static str, &'static str, Role, Condition, Redaction);

#[rustfmt::skip]
const RULES: &[Rule] = &[
    ("GET HEAD", "/_ping", Viewer, Condition::None, Redaction::None),
    ("GET", "/version", Viewer, Condition::None, Redaction::None),
    ("GET", "/info", Viewer, Condition::None, Redaction::Info),
    ("GET", "/nodes", Viewer, Condition::None, Redaction::None),
    ("GET", "/nodes/{id}", Viewer, Condition::None, Redaction::None),
    ("GET", "/services", Viewer, Condition::None, Redaction::Services),
    ("GET", "/services/{id}", Viewer, Condition::None, Redaction::Service),
    ("GET", "/services/{id}/logs", Viewer, Condition::PlainLogs, Redaction::None),
    ("GET", "/tasks", Viewer, Condition::None, Redaction::Tasks),
    ("GET", "/tasks/{id}", Viewer, Condition::None, Redaction::Task),
    ("GET", "/tasks/{id}/logs", Viewer, Condition::PlainLogs, Redaction::None),
    ("GET", "/networks", Viewer, Condition::None, Redaction::Networks),
    ("GET", "/networks/{id}", Viewer, Condition::None, Redaction::Network),
    ("GET", "/volumes", Viewer, Condition::None, Redaction::Volumes),
    ("GET", "/skep/v1/applications/{name}", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/applications/{name}/diff", Viewer, Condition::None, Redaction::Differences),
    ("GET", "/skep/v1/backups", Viewer, Condition::None, Redaction::None),
    ("POST", "/skep/v1/connection", Viewer, Condition::None, Redaction::None),
    ("POST", "/skep/v1/dashboard/links", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/logs", Viewer, Condition::PlainLogs, Redaction::None),
    ("GET", "/skep/v1/metrics", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/operations", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/problems", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/resolve", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/routes", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/routes/ca", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/routes/logs", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/services/{id}/runs", Viewer, Condition::None, Redaction::None),
    ("GET", "/skep/v1/volumes", Viewer, Condition::None, Redaction::ManagedVolumes),

    ("DELETE", "/skep/v1/applications/{name}", Deployer, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/deploy", Deployer, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/plan", Deployer, Condition::OwnApplication, Redaction::None),
    ("POST", "/skep/v1/applications/{name}/rollback", Deployer, Condition::OwnApplication, Redaction::None),
    ("POST", "/services/create", Deployer, Condition::Command, Redaction::None),
    ("DELETE", "/services/{id}", Deployer, Condition::Command, Redaction::None),
    ("POST", "/services/{id}/update", Deployer, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/run", Deployer, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/runs", Deployer, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/start", Deployer, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/services/{id}/stop", Deployer, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/one-offs/{id}/start", Deployer, Condition::Command, Redaction::None),
    ("GET", "/secrets", Deployer, Condition::None, Redaction::Payloads),
    ("GET", "/secrets/{id}", Deployer, Condition::None, Redaction::Payload),
    ("DELETE", "/secrets/{id}", Deployer, Condition::Command, Redaction::None),
    ("POST", "/secrets/create", Deployer, Condition::Command, Redaction::None),
    ("POST", "/skep/v1/secrets/{id}/rotate", Deployer, Condition::Command, Redaction::None),
    ("GET", "/configs", Deployer, Condition::None, Redaction::Payloads),
    ("GET", "/configs/{id}", Deployer, Condition::None, Redaction::Payload),
    ("DELETE", "/configs/{id}", Deployer, Condition::Command, Redaction::None),
    ("POST", "/configs/create", Deployer, Condition::Command, Redaction::None),
    ("GET", "/containers/{id}/json", Deployer, Condition::OwnTask, Redaction::None),
    ("GET HEAD PUT", "/containers/{id}/archive", Deployer, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/attach", Deployer, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/exec", Deployer, Condition::OwnTask, Redaction::NewExec),
    ("POST", "/containers/{id}/kill", Deployer, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/resize", Deployer, Condition::OwnTask, Redaction::None),
    ("POST", "/containers/{id}/wait", Deployer, Condition::OwnTask, Redaction::None),
    ("POST", "/skep/v1/containers/{id}/connect", Deployer, Condition::OwnTask, Redaction::None),
    ("GET", "/exec/{id}/json", Deployer, Condition::OwnExec, Redaction::None),
    ("POST", "/exec/{id}/resize", Deployer, Condition::OwnExec, Redaction::None),
    ("POST", "/exec/{id}/start", Deployer, Condition::OwnExec, Redaction::None),
    ("GET", "/distribution/{*rest}", Deployer, Condition::None, Redaction::None),
    ("GET", "/images/{*rest}", Deployer, Condition::ImageDetails, Redaction::None),
    ("POST", "/images/create", Deployer, Condition::Pull, Redaction::None),
    ("POST", "/images/load", Deployer, Condition::OwnImages, Redaction::None),
    ("POST", "/build", Deployer, Condition::OwnImages, Redaction::None),
    ("POST", "/skep/v1/build", Deployer, Condition::OwnImages, Redaction::None),
    ("POST", "/skep/v1/build/agents", Deployer, Condition::None, Redaction::None),
];

fn find(method: &Method, route: &str, role: Role) -> Option<&'static Rule> {
    RULES.iter().find(|rule| rule.0.split(' ').any(|it| it == method.as_str()) && rule.1 == route && rule.2 <= role)
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RestrictedQuery {
    details: String,
    values: String,
    from_src: Option<String>,
}

/// Fails unless a viewer or a deployer may make a call. Returns the change of its response.
pub(super) async fn check(state: &State, user: &User, call: &Call) -> Result<Redaction, ApiError> {
    let (UserSpec { name, role, .. }, method, subject) = (&user.spec, &call.head.method, call.param());
    let denied = || format!("{name} is a {}, and may not use {method} {}", role.as_str(), call.head.uri.path());
    let &(_, _, _, condition, redaction) =
        find(method, &call.route, *role).ok_or_else(|| ApiError::forbidden(denied()))?;
    let Query(query): Query<RestrictedQuery> = Query::from_uri(&call.head.uri)?;
    if is_on(&query.values) {
        return Err(ApiError::forbidden("only admins may use --show-values"));
    }
    let require = |is_allowed: bool| if is_allowed { Ok(()) } else { Err(denied()) };
    let checked = match condition {
        Condition::None | Condition::Command | Condition::OwnImages => Ok(()),
        Condition::PlainLogs => require(!is_on(&query.details)).map_err(|_| "only admins may use --details".to_owned()),
        Condition::OwnApplication => {
            require(user.spec.may_change(subject)).map_err(|_| format!("{name} may not change application {subject}"))
        }
        Condition::OwnTask => check_task(&state.swarm.manager().await?.stale_view(), &user.spec, call),
        Condition::OwnExec => require(state.exec_owners.has(subject, user.id)),
        Condition::ImageDetails => require(subject.ends_with("/json")),
        Condition::Pull => require(query.from_src.is_none()),
    };
    checked.map_err(ApiError::forbidden)?;
    let is_own = condition == Condition::None && redaction == Redaction::Differences && user.spec.may_change(subject);
    Ok(if is_own { Redaction::None } else { redaction })
}

fn check_task(tables: &Tables, user: &UserSpec, call: &Call) -> Result<(), String> {
    // Only the leader's name of a container counts. Its ID comes from a node, which could lie.
    let name = call.param();
    let task =
        name.rsplit_once('.').and_then(|(_, id)| tables.tasks.get(id.parse().ok()?)).filter(|it| it.name() == name);
    let task = task.ok_or_else(|| format!("{name} is not a task of your applications: use the name of a service"))?;
    skep_manager_core::access::check_exec(tables, user, task)?;
    match call.body.as_ref().map(|body| parse::<ExecConfig>(body)) {
        Some(Ok(ExecConfig { privileged: true, .. })) => Err("only admins may use --privileged".to_owned()),
        Some(Err(error)) => Err(error.to_string()),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Returns whether a user may give an image this tag. Otherwise, a deployer could replace the image that
/// an admin deploys next.
fn may_tag(tables: &Tables, user: &UserSpec, tag: &str) -> bool {
    let name = crate::images::without_tag(tag).trim_start_matches("docker.io/").trim_start_matches("library/");
    let is_prefix =
        |application: &&str| name.strip_prefix(*application).is_some_and(|rest| rest.starts_with(['-', '_']));
    let known = tables.services.iter().filter_map(|service| service.spec.application());
    let owner = known.chain(user.applications.iter().map(String::as_str)).filter(is_prefix).max_by_key(|it| it.len());
    user.role == Role::Admin || !name.contains('/') && owner.is_some_and(|application| user.may_change(application))
}

/// Returns whether a user's build may read an image. `reference` is as written, and never an image's ID.
fn may_use_image(_tables: &Tables, _user: &UserSpec, _reference: &str) -> bool {
    true
}

/// The images that a caller may create and read.
pub(crate) enum ImageRights {
    All,
    OfUser { tables: Arc<Tables>, user: Arc<User> },
}

impl ImageRights {
    pub(crate) async fn of(state: &State, caller: &Caller) -> Result<Self, ApiError> {
        Ok(match &caller.identity {
            Identity::Root => Self::All,
            Identity::User(user) if user.spec.role == Role::Admin => Self::All,
            Identity::User(user) => {
                Self::OfUser { tables: state.swarm.manager().await?.stale_view(), user: user.clone() }
            }
        })
    }

    pub(crate) fn may_tag(&self, tag: &str) -> bool {
        match self {
            Self::All => true,
            Self::OfUser { tables, user } => may_tag(tables, &user.spec, tag),
        }
    }

    pub(crate) fn for_build(self) -> BuildRights {
        match self {
            Self::All => BuildRights::Root(RootRights),
            Self::OfUser { tables, user } => BuildRights::Confined(ConfinedClient {
                id: user.id.to_string(),
                may_read: Arc::new(move |reference| may_use_image(&tables, &user.spec, reference)),
            }),
        }
    }
}

/// The execs that deployers have created through this manager, oldest first.
#[derive(Default)]
pub(crate) struct ExecOwners(Mutex<VecDeque<(String, UserId)>>);

impl ExecOwners {
    pub(super) fn add(&self, id: String, user: UserId) {
        let mut execs = self.0.lock().expect("no thread panics while holding the lock");
        if execs.len() == EXECS_MAX {
            execs.pop_front();
        }
        execs.push_back((id, user));
    }

    fn has(&self, id: &str, user: UserId) -> bool {
        let execs = self.0.lock().expect("no thread panics while holding the lock");
        execs.iter().rev().any(|(known, owner)| known == id && *owner == user)
    }
}
