//! Keeps Docker Compose away from the projects that run under `skep up`.
//!
//! Compose does not recognize tasks as its containers. It would start a second database on the volume of the first.

use std::collections::BTreeMap;

use skep_api_types::docker::{PROJECT_LABEL, TASK_ID_LABEL};
use skep_http::{ApiError, State};
use skep_manager_core::applications::{follows_compose, services_of};
use skep_model::owner::NAMESPACE_LABEL;

/// The label with the name that a container's service has in its Compose file.
const SERVICE_LABEL: &str = "com.docker.compose.service";

/// Fails if `labels` are those of a container that Compose creates for a project that runs under `skep up`.
pub(super) async fn check_project(state: &State, labels: &BTreeMap<String, String>) -> Result<(), ApiError> {
    let (Some(project), true) = (labels.get(PROJECT_LABEL), labels.contains_key(SERVICE_LABEL)) else { return Ok(()) };
    if !runs_under_up(state, project).await {
        return Ok(());
    }
    Err(ApiError::conflict(format!(
        "project {project} runs under 'skep up', and a container of Compose could write to the volumes of its services. \
         Use 'skep service run SERVICE [COMMAND]' instead of 'docker compose run', and 'skep up' instead of 'docker \
         compose up'"
    )))
}

async fn runs_under_up(state: &State, project: &str) -> bool {
    let Ok(manager) = state.swarm.manager().await else {
        // A worker knows no applications. Its own tasks show whose volumes it has.
        let is_task_of_project = |labels: &BTreeMap<String, String>| {
            labels.contains_key(TASK_ID_LABEL) && labels.get(NAMESPACE_LABEL).is_some_and(|name| name == project)
        };
        return state.engine.containers().list().iter().any(|container| is_task_of_project(&container.config.labels));
    };
    // Containers must also start while the cluster has no leader.
    let tables = manager.stale_view();
    tables.applications.by_name(project).is_some_and(|application| {
        follows_compose(&tables, application.owner()) && services_of(&tables, application).next().is_some()
    })
}
