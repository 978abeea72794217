//! Finds the service or replica that a user means by a name such as `web`, `shop_web` or `web.2`.
//!
//! These routes use the manager's own copy of the state, so they also work without a leader.

use std::sync::Arc;

use axum::Json;
use serde::Deserialize;
use skep_api_types::commands::{Resolution, ResolvedService, TaskContainer};
use skep_model::name::scoped_service_name;
use skep_model::task::Slot;
use skep_model::{Service, Task, TaskState};
use skep_raft_store::Tables;

use crate::query::{Query, is_on};
use crate::{ApiError, State};

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
#[derive(Debug)]
pub struct ResolveQuery {
    name: String,
    /// The application in whose directory the client runs, if any.
    application: String,
    /// Whether to ignore containers, and to fail if no service has the name.
    services_only: String,
    /// With `servicesOnly`: whether to ignore the services of other applications.
    own_only: String,
}

pub async fn resolve(state: State, Query(query): Query<ResolveQuery>) -> Result<Json<Resolution>, ApiError> {
    let ResolveQuery { name, application, services_only, own_only } = &query;
    if is_on(services_only) {
        let tables = state.swarm.manager().await?.read().await?;
        let (name, replica) = split_replica(name);
        let service = if is_on(own_only) {
            let found = find_own(&tables, application, name);
            found.ok_or_else(|| ApiError::not_found(format!("application {application} has no service {name}")))?
        } else {
            refuse_ambiguous(&tables, application, name)?;
            find(&tables, application, name).map_or_else(|| crate::lookup::find_service(&tables, name), Ok)?
        };
        return Ok(Json(Resolution { service: Some(describe(&tables, service, replica)), similar: Vec::new() }));
    }
    // The beginning of a container's id does not win: `db` is one for every 256th container.
    let container = state.engine.containers().inspect(name).ok();
    let is_container = container.as_ref().is_some_and(|found| found.config.name == *name || found.id == *name);
    let Some(manager) = state.swarm.manager().await.ok().filter(|_| !is_container) else {
        return Ok(Json(Resolution::default()));
    };
    let tables = manager.stale_view();
    let (short, replica) = split_replica(name);
    refuse_ambiguous(&tables, application, short)?;
    let service = find(&tables, application, short).map(|service| describe(&tables, service, replica));
    let is_unknown = service.is_none() && container.is_none();
    let similar = tables.services.iter().filter(|service| is_unknown && short_name(&tables, service) == Some(short));
    let similar = similar.map(|service| format!("{}{}", service.spec.name, &name[short.len()..])).collect();
    Ok(Json(Resolution { service, similar }))
}

/// Lists the running containers of all tasks. The list is empty if this node is not a manager.
pub async fn task_containers(state: State) -> Json<Vec<TaskContainer>> {
    let Ok(manager) = state.swarm.manager().await else { return Json(Vec::new()) };
    let tables = manager.stale_view();
    let mut containers: Vec<_> = tables.tasks.iter().filter_map(|task| running_container(&tables, task)).collect();
    containers.sort_by(|a, b| a.name.cmp(&b.name));
    Json(containers)
}

/// Splits `web.2` into the name of a service and the number of a replica.
pub fn split_replica(name: &str) -> (&str, Option<u64>) {
    let split = name.rsplit_once('.').and_then(|(service, number)| Some((service, Some(number.parse().ok()?))));
    split.unwrap_or((name, None))
}

/// Returns the name that a service has in its Compose file.
pub fn short_name<'a>(tables: &Tables, service: &'a Service) -> Option<&'a str> {
    let application =
        tables.application_name(service.owner).filter(|_| !service.removed && service.one_off.is_none())?;
    service.spec.name.strip_prefix(application)?.strip_prefix('_')
}

/// Finds a service of `application` by its short name, or else any service by its full name.
pub fn find<'a>(tables: &'a Tables, application: &str, name: &str) -> Option<&'a Arc<Service>> {
    find_own(tables, application, name).or_else(|| tables.services.by_name(name))
}

/// Finds a service of `application` by its short or its full name.
fn find_own<'a>(tables: &'a Tables, application: &str, name: &str) -> Option<&'a Arc<Service>> {
    let owner = tables.applications.by_name(application)?.owner();
    tables.service_of(owner, &scoped_service_name(application, name)).or_else(|| tables.service_of(owner, name))
}

/// Fails if `name` is both the short name of one service and the full name of another.
fn refuse_ambiguous(tables: &Tables, application: &str, name: &str) -> Result<(), ApiError> {
    match (find(tables, application, name), tables.services.by_name(name)) {
        (Some(own), Some(other)) if own.id != other.id => Err(ApiError::conflict(format!(
            "{name} could mean two services: write {}, or leave the project's directory to use the one named {name}",
            own.spec.name
        ))),
        _ => Ok(()),
    }
}

fn describe(tables: &Tables, service: &Service, replica: Option<u64>) -> ResolvedService {
    let is_selected = |task: &&Arc<Task>| replica.is_none_or(|number| task.slot == Slot::Replica(number));
    let mut tasks: Vec<_> = tables.tasks_of_service(service.id).filter(is_selected).collect();
    tasks.sort_by_key(|task| (!task.is_runnable(), task.status.state != TaskState::Running, task.slot));
    let mut containers: Vec<_> = tasks.iter().filter_map(|task| running_container(tables, task)).collect();
    if containers.is_empty() {
        // A node reports the process of a task a moment after its start.
        let is_starting =
            |task: &Task| task.desired_state == TaskState::Running && task.status.state >= TaskState::Ready;
        containers.extend(tasks.iter().filter(|task| is_starting(task)).find_map(|task| container(tables, task)));
    }
    ResolvedService {
        id: service.id.to_string(),
        name: service.spec.name.clone(),
        replica,
        stopped: service.stopped,
        containers,
    }
}

/// Returns the container of a task if it has a process, even if it is not healthy yet.
fn running_container(tables: &Tables, task: &Task) -> Option<TaskContainer> {
    let has_process = task.status.container_status.as_ref().is_some_and(|container| container.pid != 0);
    container(tables, task).filter(|_| has_process)
}

/// Returns the container of a task that has not ended, if its node is up.
fn container(tables: &Tables, task: &Task) -> Option<TaskContainer> {
    let container = task.status.container_status.as_ref()?;
    let node = tables.nodes.get(task.node_id?).filter(|node| !node.is_down_for(task.id))?;
    (!task.status.state.is_terminal()).then(|| TaskContainer {
        id: container.container_id.clone(),
        name: task.name(),
        node: node.description.hostname.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_number_after_the_name_selects_a_replica() {
        for (name, want) in [
            ("web", ("web", None)),
            ("shop_web.2", ("shop_web", Some(2))),
            ("web.2.abc", ("web.2.abc", None)),
            ("laravel.test.2", ("laravel.test", Some(2))),
            ("example.com", ("example.com", None)),
        ] {
            assert_eq!(split_replica(name), want);
        }
    }
}
