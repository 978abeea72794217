//! The table of all containers of this host.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::container::Container;
use super::error::EngineError;
use crate::container::config::NetworkMode;

/// The maximum length of a chain of containers with `--network=container:…`.
const NETWORK_CHAIN_MAX: usize = 16;

/// The containers of this host, by id. Only `Containers` adds and removes entries. The other parts
/// of the engine read the table, for example to find out who uses an image or a volume.
#[derive(Default)]
pub(super) struct ContainerTable {
    containers: Mutex<BTreeMap<String, Arc<Container>>>,
    /// Notified when a container with a budget is added.
    pub(super) new_budget: tokio::sync::Notify,
    /// Held during the start of a container that joins a PID namespace, so that the next one sees it as running.
    pub(super) pid_namespace_join: tokio::sync::Mutex<()>,
}

impl ContainerTable {
    /// Locks the table for reading. No container is added, removed or renamed until the result is
    /// dropped. The lock is exclusive, like that of [`lock_mut`](Self::lock_mut).
    pub(super) fn lock(&self) -> impl Deref<Target = BTreeMap<String, Arc<Container>>> {
        self.lock_mut()
    }

    pub(super) fn lock_mut(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Container>>> {
        self.containers.lock()
    }

    /// Finds a container by its id, its name, or a unique prefix of its id.
    pub(super) fn find(&self, name: &str) -> Result<Arc<Container>, EngineError> {
        let containers = self.lock();
        let bare = name.trim_prefix('/');
        let exact = containers.get(bare).or_else(|| containers.values().find(|container| container.has_name(bare)));
        let found = exact.cloned().or_else(|| {
            let mut matching = containers.range(bare.to_owned()..).take_while(|(id, _)| id.starts_with(bare));
            let first = matching.next().filter(|_| !bare.is_empty());
            first.filter(|_| matching.next().is_none()).map(|(_, container)| container.clone())
        });
        found.ok_or_else(|| EngineError::NoContainer(name.to_owned()))
    }

    /// Returns the container whose network namespace the container `name` uses. Follows
    /// `--network=container:…`, and returns the container itself if it has no such setting.
    pub(super) fn owner_of_network(&self, name: &str) -> Result<Arc<Container>, EngineError> {
        let mut owner = self.find(name)?;
        for _ in 0..NETWORK_CHAIN_MAX {
            let NetworkMode::Container(id) = owner.config().network.clone() else { break };
            owner = self.find(&id)?;
        }
        Ok(owner)
    }
}
