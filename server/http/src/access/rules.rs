//! The table of routes, in which each route names the roles that may use it, and the check of a call against that table.

use std::sync::Arc;

use axum::Router;
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::{MethodFilter, on};
use serde::Deserialize;
use skep_api_types::exec::ExecConfig;
use skep_manager_core::access;
use skep_model::user::Role;
use skep_model::{Owner, User};
use skep_raft_store::Tables;

use super::Call;
use super::redaction::LimitedClient;
pub use super::redaction::Redaction;
use crate::filters::Filters;
use crate::json::convert;
use crate::query::{Query, is_on};
use crate::{ApiError, DaemonState, State};

/// The filters for containers that do not test a hidden field.
const CONTAINER_FILTERS: [&str; 7] = ["health", "id", "is-task", "label", "name", "network", "status"];

/// A role without the rights of root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitedRole {
    /// The role of the read-only socket, which no user can have. Proxies such as Traefik find services
    /// with it. They face the internet, and may be compromised.
    ReadOnly,
    Viewer,
    Deployer,
}

/// The roles other than admin that may use a route, their further condition, and the redaction of the response.
#[derive(Clone, Copy, Debug)]
pub struct Permission {
    pub roles: &'static [LimitedRole],
    pub condition: Condition,
    pub redaction: Redaction,
}

/// Only admins, who may use every route.
pub const ADMIN: Permission = Permission::of(&[]);
pub const DEPLOYER: Permission = Permission::of(&[LimitedRole::Deployer]);
/// All users.
pub const VIEWER: Permission = Permission::of(&[LimitedRole::Viewer, LimitedRole::Deployer]);
pub const READ_ONLY: Permission = Permission::of(&[LimitedRole::ReadOnly]);
/// All users, and the read-only socket.
pub const ANYONE: Permission = Permission::of(&[LimitedRole::ReadOnly, LimitedRole::Viewer, LimitedRole::Deployer]);

impl Permission {
    const fn of(roles: &'static [LimitedRole]) -> Self {
        Self { roles, condition: Condition::None, redaction: Redaction::None }
    }

    #[must_use]
    pub const fn when(self, condition: Condition) -> Self {
        Self { condition, ..self }
    }

    #[must_use]
    pub const fn redact(self, redaction: Redaction) -> Self {
        Self { redaction, ..self }
    }
}

/// A condition in addition to the role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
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

/// The permission for one method of one route.
#[derive(Clone, Debug)]
pub struct Rule {
    pub method: Method,
    /// The pattern of the path, such as `/nodes/{id}`.
    pub route: String,
    pub permission: Permission,
}

/// Routes with their handlers and their permissions. A route cannot be added without saying who may use it.
#[derive(Debug, Default)]
#[must_use]
pub struct RouteTable {
    pub(crate) router: Router<Arc<DaemonState>>,
    pub rules: Vec<Rule>,
}

/// Defines a function of [`RouteTable`] for each HTTP method.
macro_rules! methods {
    ($($name:ident: $method:ident),*) => {$(
        pub fn $name<T: 'static>(mut self, route: &str, handler: impl Handler<T, Arc<DaemonState>>, permissions: &[Permission]) -> Self {
            self.router = self.router.route(route, on(MethodFilter::$method, handler));
            self.permit(Method::$method, route, permissions)
        }
    )*};
}

impl RouteTable {
    methods!(get: GET, head: HEAD, post: POST, put: PUT, delete: DELETE);

    /// Adds a route for all methods, which only admins may use.
    pub fn any<T: 'static>(
        self,
        route: &str,
        handler: impl Handler<T, Arc<DaemonState>>,
        permissions: &[Permission],
    ) -> Self {
        assert!(permissions.iter().all(|permission| permission.roles.is_empty()), "other roles need a method");
        Self { router: self.router.route(route, axum::routing::any(handler)), ..self }
    }

    pub fn merge(mut self, other: Self) -> Self {
        self.rules.extend(other.rules);
        Self { router: self.router.merge(other.router), rules: self.rules }
    }

    pub(crate) fn permit(mut self, method: Method, route: &str, permissions: &[Permission]) -> Self {
        let rule = |&permission| Rule { method: method.clone(), route: route.to_owned(), permission };
        self.rules.extend(permissions.iter().map(rule));
        self
    }
}

fn find(call: &Call, role: LimitedRole) -> Option<Permission> {
    let all = call.head.extensions.get::<Arc<[Rule]>>().expect("`set_routes` adds the rules to each request");
    let mut rules = all.iter().filter(|rule| rule.method == call.head.method && rule.route == call.route);
    rules.find(|rule| rule.permission.roles.contains(&role)).map(|rule| rule.permission)
}

/// Returns whether a call is one that any user may make, whatever its applications are.
pub(super) fn is_for_viewers(call: &Call) -> bool {
    find(call, LimitedRole::Viewer).is_some()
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
    let Permission { condition, redaction, .. } = find(call, role).ok_or_else(|| ApiError::forbidden(denied()))?;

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
    if let Some(error) = &call.body_error {
        return Err(error.clone());
    }
    match call.body().cloned().map(convert::<ExecConfig>) {
        Some(Ok(ExecConfig { privileged: true, .. })) => Err("only admins may use --privileged".to_owned()),
        Some(Err(error)) => Err(error.to_string()),
        Some(Ok(_)) | None => Ok(()),
    }
}
