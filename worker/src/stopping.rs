//! Makes a new task wait for old containers that still hold something that it needs.
//!
//! The leader normally starts a replacement only after the old task has ended. It cannot do so for
//! a node that was lost: when the node returns, it gets both instructions at once. The same happens
//! when a service is renamed.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_engine::{ContainerConfig, ContainerMount, ContainerState, Engine, MountSource, NetworkMode};

use crate::conversion::{APPLICATION_ID_LABEL, SERVICE_ID_LABEL};

/// The names of the containers whose tasks should stop or were deleted.
#[derive(Clone, Default)]
pub(crate) struct StoppingContainers(Arc<Mutex<BTreeSet<String>>>);

impl StoppingContainers {
    /// Adds containers to the set, and removes the containers that have exited.
    pub(crate) fn add(&self, engine: &Engine, containers: impl Iterator<Item = String>) {
        let mut names = self.0.lock();
        names.extend(containers);
        names.retain(|name| engine.containers().inspect(name).is_ok_and(|container| is_running(&container.state)));
    }

    /// Waits until all stopping containers that are in the way of the container `name` have ended.
    pub(crate) async fn wait_for_room(&self, engine: &Engine, name: &str) {
        let Ok(new) = engine.containers().inspect(name) else { return };
        let names = self.0.lock().clone();
        for old in names.iter().filter_map(|name| engine.containers().inspect(name).ok()) {
            if old.id != new.id
                && is_in_the_way(&old.config, &new.config)
                && let Ok(mut state) = engine.containers().watch(&old.id)
            {
                // An error means that the container was removed.
                drop(state.wait_for(|state| !is_running(state)).await);
            }
        }
    }
}

const fn is_running(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Running(_))
}

/// Returns whether two containers may need the same port of the host, or the same files.
fn is_in_the_way(old: &ContainerConfig, new: &ContainerConfig) -> bool {
    shares_port(old, new) || shares_files(old, new)
}

fn is_same_service(old: &ContainerConfig, new: &ContainerConfig) -> bool {
    old.labels.get(SERVICE_ID_LABEL) == new.labels.get(SERVICE_ID_LABEL)
}

fn is_same_application(old: &ContainerConfig, new: &ContainerConfig) -> bool {
    old.labels.get(APPLICATION_ID_LABEL).is_some_and(|id| new.labels.get(APPLICATION_ID_LABEL) == Some(id))
}

fn shares_port(old: &ContainerConfig, new: &ContainerConfig) -> bool {
    // The ports of a container in the host's network are unknown. Assume that tasks of one service use the same ports.
    let uses_host_network = old.network == NetworkMode::Host || new.network == NetworkMode::Host;
    if uses_host_network && is_same_service(old, new) {
        return true;
    }
    // Port 0 requests any free port, so it never conflicts.
    let mut fixed = old.ports.iter().filter(|old| old.host_port != 0);
    fixed.any(|old| new.ports.iter().any(|new| new.protocol == old.protocol && new.host_port == old.host_port))
}

fn shares_files(old: &ContainerConfig, new: &ContainerConfig) -> bool {
    // Unrelated services often bind the same path on purpose, such as a socket. Within an application, the new service
    // may be the old one under another name.
    let are_related = is_same_service(old, new) || is_same_application(old, new);
    let conflicts = |old: &ContainerMount, new: &ContainerMount| match (&old.source, &new.source) {
        (MountSource::Volume { name: old, .. }, MountSource::Volume { name: new, .. }) => old == new,
        (MountSource::Bind { path: old_path, .. }, MountSource::Bind { path: new_path, .. }) => {
            are_related && !new.read_only && old_path == new_path
        }
        _ => false,
    };
    old.mounts.iter().any(|old| new.mounts.iter().any(|new| conflicts(old, new)))
}

#[cfg(test)]
mod tests {
    use skep_engine::PublishedPort;
    use skep_model::container::{Mount, MountKind};
    use skep_model::port::Protocol;

    use super::*;
    use crate::conversion::container_mount;

    fn container(service: &str) -> ContainerConfig {
        ContainerConfig {
            labels: [(SERVICE_ID_LABEL.to_owned(), service.to_owned())].into(),
            ..ContainerConfig::default()
        }
    }

    #[test]
    fn task_waits_for_a_port_of_the_host() {
        let publishing = |service, protocol, host_port| {
            let port = PublishedPort {
                protocol,
                container_port: 80,
                host_ip: None,
                host_port,
                host_port_last: 0,
                allowed_clients: Vec::new(),
            };
            ContainerConfig { ports: vec![port], ..container(service) }
        };
        for (old, protocol, new, want) in [
            (80, Protocol::Tcp, 80, true),
            (80, Protocol::Udp, 80, false),
            (80, Protocol::Tcp, 81, false),
            (0, Protocol::Tcp, 0, false),
        ] {
            let waits = is_in_the_way(&publishing("a", Protocol::Tcp, old), &publishing("b", protocol, new));
            assert_eq!(waits, want, "{old} and {new}/{protocol:?}");
        }
    }

    #[test]
    fn task_in_the_network_of_the_host_only_waits_for_its_own_service() {
        let old = ContainerConfig { network: NetworkMode::Host, ..container("a") };
        assert!(is_in_the_way(&old, &container("a")));
        assert!(!is_in_the_way(&old, &container("b")));
        assert!(!is_in_the_way(&container("a"), &container("a")));
    }

    #[test]
    fn task_waits_for_files_that_it_could_damage() {
        use MountKind::{Bind, Volume};
        let mounting = |service, kind, source: &str, read_only| {
            let mount = Mount { kind, source: source.into(), read_only, ..Mount::default() };
            ContainerConfig { mounts: vec![container_mount(&mount)], ..container(service) }
        };
        // The old container belongs to service `a`, and writes to `data` through a mount of `kind`.
        for (case, kind, new, want) in [
            ("the same volume", Volume, mounting("b", Volume, "data", false), true),
            ("another volume", Volume, mounting("a", Volume, "other", false), false),
            ("the same directory", Bind, mounting("a", Bind, "data", false), true),
            ("a directory that is only read", Bind, mounting("a", Bind, "data", true), false),
            ("a socket of an unrelated service", Bind, mounting("b", Bind, "data", false), false),
        ] {
            assert_eq!(is_in_the_way(&mounting("a", kind, "data", false), &new), want, "{case}");
        }
    }
}
