//! Finds and watches the container whose network namespace a task joins (`service:NAME`).

use std::time::Duration;

use skep_engine::{ContainerState, Engine, NetworkMode};
use skep_model::task::Slot;

use crate::conversion::SERVICE_NAME_LABEL;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the id of a running container of `service`. Prefers the replica with the number of
/// `slot`, then the container that started last.
fn find(engine: &Engine, service: &str, slot: Slot) -> Option<String> {
    let containers = engine.containers().list().into_iter();
    let running = containers.filter_map(|container| {
        let ContainerState::Running(running) = &container.state else { return None };
        let config = &container.config;
        let is_same_slot =
            matches!(slot, Slot::Replica(number) if config.name.starts_with(&format!("{service}.{number}.")));
        let is_of_service = config.labels.get(SERVICE_NAME_LABEL).is_some_and(|name| name == service);
        is_of_service.then(|| (is_same_slot, running.started_at, container.id.clone()))
    });
    running.max().map(|(_, _, id)| id)
}

/// Waits until a container of `service` runs on this node, and returns its id.
pub(crate) async fn wait_until_running(engine: &Engine, service: &str, slot: Slot) -> String {
    loop {
        if let Some(id) = find(engine, service, slot) {
            return id;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the running `container` is left in a namespace without networks, because the owner
/// has stopped or restarted. Never returns for other containers.
pub(crate) async fn wait_until_gone(engine: &Engine, container: &str) {
    let Ok(own) = engine.containers().inspect(container) else { return std::future::pending().await };
    let (NetworkMode::Container(owner), ContainerState::Running(own)) = (&own.config.network, &own.state) else {
        return std::future::pending().await;
    };
    let is_same_run =
        |state: &ContainerState| matches!(state, ContainerState::Running(owner) if owner.started_at <= own.started_at);
    if let Ok(mut state) = engine.containers().watch(owner) {
        // An error means that the owner was removed.
        drop(state.wait_for(|state| !is_same_run(state)).await);
    }
}
