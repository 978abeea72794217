//! Operations for containers that something else supervises, such as the tasks of a service.

use std::sync::Arc;

use super::{Engine, EngineError};
use crate::container::config::{ContainerConfig, InMemoryFile};
use crate::container::lifecycle::LifecycleEvent;
use crate::container::state::ContainerState;

impl Engine {
    /// Stops a container for good: until the daemon restarts, nobody can start it again.
    pub async fn retire(&self, name: &str) -> Result<(), EngineError> {
        let container = self.find(name)?;
        container.handle(LifecycleEvent::Retired);
        // Wait for a start that is in progress.
        drop(container.operation.lock().await);
        match container.state() {
            ContainerState::Running(_) | ContainerState::Restarting(_) => self.stop(name, None).await.map(drop),
            ContainerState::Created | ContainerState::Exited(_) => Ok(()),
        }
    }

    /// Waits for the end of a [`restart`](Self::restart), if one is in progress. Returns whether the
    /// container is running.
    pub async fn is_running_after_restart(&self, name: &str) -> bool {
        let Ok(container) = self.find(name) else { return false };
        drop(container.restarts.write().await);
        matches!(container.state(), ContainerState::Running(_))
    }

    /// Sets the in-memory files for the next start of a container. They are not saved, so a
    /// container has none after a restart of the daemon.
    pub fn restore_payloads(&self, name: &str, payloads: Vec<InMemoryFile>) -> Result<(), EngineError> {
        let container = self.find(name)?;
        let mut config = container.config.lock().expect("no thread panics while holding the lock");
        *config = Arc::new(ContainerConfig { payloads, ..(**config).clone() });
        Ok(())
    }
}
