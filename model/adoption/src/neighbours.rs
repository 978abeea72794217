//! Finds what an application shares with the containers that stay in Docker.

use std::collections::BTreeSet;
use std::path::Path;

use skep_api_types::container::MountPoint;
use skep_model::adoption::{DataSource, SourceKind};
use skep_model::port::PortConfig;
use skep_model::project::local_device;

use crate::Remarks;
use crate::containers::open_ports;
use crate::fleet::{Fleet, Member, Replica};

/// Everything in Docker that is not part of an adoption.
#[derive(Debug)]
pub(crate) struct Neighbours<'a> {
    replicas: Vec<Replica<'a>>,
    services: Vec<&'a skep_api_types::docker::SwarmService>,
}

impl<'a> Neighbours<'a> {
    pub(crate) fn new(fleet: &'a Fleet, members: &[&Member<'_>]) -> Self {
        let ids: BTreeSet<&str> = members.iter().flat_map(|member| member.ids()).collect();
        let is_one_off = |replica: &Replica<'_>| replica.label("com.docker.compose.oneoff") == Some("True");
        let others = fleet.replicas().filter(|replica| members.iter().all(|member| !member.contains(*replica)));
        Self {
            replicas: others.filter(|replica| replica.is_running() || !is_one_off(replica)).collect(),
            services: fleet
                .services()
                .into_iter()
                .map(|(it, _)| it)
                .filter(|it| !ids.contains(it.id.as_str()))
                .collect(),
        }
    }

    fn running(&self) -> impl Iterator<Item = &Replica<'a>> {
        self.replicas.iter().filter(|replica| replica.is_running())
    }

    pub(crate) fn uses_volume(&self, name: &str) -> bool {
        self.replicas.iter().flat_map(|replica| &replica.container.mounts).any(|mount| mount.name == name)
    }

    /// Returns whether a service or a container, also a stopped one, is attached to a network.
    pub(crate) fn uses_network(&self, name: &str, id: &str) -> bool {
        let mut attachments = self.services.iter().flat_map(|service| &service.spec.task_template.networks);
        attachments.any(|network| network.target == id)
            || self.replicas.iter().any(|replica| replica.container.network_settings.networks.contains_key(name))
    }

    pub(crate) fn uses_payload(&self, name: &str) -> bool {
        self.services.iter().map(|service| &service.spec.task_template.container).any(|container| {
            container.secrets.iter().any(|it| it.secret_name == name)
                || container.configs.iter().any(|it| it.config_name == name)
        })
    }

    pub(crate) fn check_network(&self, name: &str, remarks: &mut Remarks) {
        let attached = self.running().filter(|replica| replica.container.network_settings.networks.contains_key(name));
        let names: BTreeSet<&str> = attached.map(Replica::workload).collect();
        if !names.is_empty() {
            let names = Vec::from_iter(names).join(", ");
            remarks.warn(format!(
                "it shares network {name} with {names}: they cannot reach each other until all have moved"
            ));
        }
    }

    /// Reports the containers that use the same data. `is_written` says whether the application writes to it.
    pub(crate) fn check_data(&self, source: &DataSource, is_written: bool, remarks: &mut Remarks) {
        for replica in self.running().filter(|replica| replica.host.node == source.node) {
            let path = |mount: &'a MountPoint| {
                replica.host.volume(&mount.name).and_then(|it| local_device(&it.options)).unwrap_or(&mount.source)
            };
            for mount in replica.container.mounts.iter().filter(|it| Path::new(path(it)).starts_with(&source.path)) {
                let is_copied = source.kind == SourceKind::Volume;
                let what = if mount.kind == "volume" { format!("volume {}", mount.name) } else { mount.source.clone() };
                let name = replica.name();
                if mount.rw && (is_written || is_copied) {
                    remarks.block(format!(
                        "container {name} writes to {what}, too: stop it, or adopt it together with this ({})",
                        replica.workload()
                    ));
                } else if is_copied {
                    remarks.warn(format!("container {name} reads {what}, and will not see what Skep writes"));
                }
            }
        }
    }

    /// Reports a container or service that has a port which the cluster would publish on all nodes.
    pub(crate) fn check_port(&self, port: &PortConfig, remarks: &mut Remarks) {
        let has_it = |ports: &[PortConfig]| port.published_port != 0 && ports.iter().any(|it| it.conflicts_with(port));
        let container = self.running().find(|replica| has_it(&open_ports(**replica)));
        let container = container.map(|replica| format!("container {} on {}", replica.name(), replica.host.name));
        let service = self.services.iter().find(|it| has_it(&it.ports)).map(|it| format!("service {}", it.spec.name));
        if let Some(other) = container.or(service) {
            let number = port.published_port;
            remarks.block(format!(
                "Docker's {other} has port {number}, which Skep would publish on all nodes: change one of the ports, or \
                 give this one 'mode: host' in a Compose file"
            ));
        }
    }
}
