//! Finds and watches the container whose network namespace a task joins (`service:NAME`).

use std::time::Duration;

use skep_engine::{ContainerState, Engine, NetworkMode};
use skep_model::Task;
use skep_model::task::Slot;

use crate::conversion::{APPLICATION_ID_LABEL, SERVICE_NAME_LABEL, application_id};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the id of a running container of `service`. Prefers the replica with the number of
/// `task`, then the container that started last.
fn find(engine: &Engine, service: &str, task: &Task) -> Option<String> {
    let containers = engine.containers().list().into_iter();
    let running = containers.filter_map(|container| {
        let ContainerState::Running(running) = &container.state else { return None };
        let config = &container.config;
        let is_same_slot =
            matches!(task.slot, Slot::Replica(number) if config.name.starts_with(&format!("{service}.{number}.")));
        let is_of_service = config.labels.get(SERVICE_NAME_LABEL).is_some_and(|name| name == service);
        // A removed service of another owner may have had this name, and an earlier task may be in the host's network.
        let is_allowed = config.labels.get(APPLICATION_ID_LABEL) == application_id(task).as_ref()
            && (config.is_confined || !task.is_confined);
        (is_of_service && is_allowed).then(|| (is_same_slot, running.started_at, container.id.clone()))
    });
    running.max().map(|(_, _, id)| id)
}

/// Waits until a container of `service` runs on this node, and returns its id.
pub(crate) async fn wait_until_running(engine: &Engine, service: &str, task: &Task) -> String {
    loop {
        if let Some(id) = find(engine, service, task) {
            return id;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the running `container` is left in a namespace without networks, because the provider
/// has stopped or restarted. Never returns for other containers.
pub(crate) async fn wait_until_gone(engine: &Engine, container: &str) {
    let Ok(own) = engine.containers().inspect(container) else { return std::future::pending().await };
    let (NetworkMode::Container(provider), ContainerState::Running(own)) = (&own.config.network, &own.state) else {
        return std::future::pending().await;
    };
    let is_same_run = |state: &ContainerState| matches!(state, ContainerState::Running(provider) if provider.started_at <= own.started_at);
    if let Ok(mut state) = engine.containers().watch(provider) {
        // An error means that the provider was removed.
        drop(state.wait_for(|state| !is_same_run(state)).await);
    }
}
