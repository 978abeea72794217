//! The fields that the read-only socket shows: names, labels, images, states, addresses and ports.
//!
//! Error messages are hidden too, because they can quote a command or a path.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_api_types::container::{
    Container, ContainerConfig, ContainerSummary, EndpointSettings, Health, HostConfig, HostConfigSummary,
    NetworkSettings, NetworkSettingsSummary, State,
};
use skep_api_types::event::{Actor, Event};
use skep_api_types::network::{Ipam, Network};
use skep_api_types::node::{Node, NodeDescription, NodeStatus};
use skep_api_types::service::Service;
use skep_api_types::system::{Info, SwarmInfo};
use skep_api_types::task::{AttachedNetwork, NetworkAttachment, Task};
use skep_model::container::ContainerSpec;
use skep_model::task::NetworkAttachmentConfig;
use skep_model::{ServiceSpec, TaskSpec, TaskStatus};

const EVENT_KINDS: [&str; 4] = ["container", "network", "node", "service"];
/// The actions of events. Exec events are left out, because they contain the command line.
const EVENT_ACTIONS: &str =
    "connect create destroy die disconnect health_status kill pause remove rename restart start stop unpause update";
const EVENT_ATTRIBUTES: [&str; 4] = ["container", "image", "name", "type"];

/// A response, or a part of one.
pub(crate) trait PublicFields {
    /// Returns a value with only the fields that proxies need. The others have their defaults.
    fn public_fields(self) -> Self;
}

impl<T: PublicFields> PublicFields for Vec<T> {
    fn public_fields(self) -> Self {
        self.into_iter().map(T::public_fields).collect()
    }
}

impl<T: PublicFields> PublicFields for BTreeMap<String, T> {
    fn public_fields(self) -> Self {
        self.into_iter().map(|(key, value)| (key, value.public_fields())).collect()
    }
}

impl PublicFields for Info {
    fn public_fields(self) -> Self {
        Self {
            id: self.id,
            name: self.name,
            server_version: self.server_version,
            os_type: self.os_type,
            architecture: self.architecture,
            swarm: SwarmInfo {
                node_id: self.swarm.node_id,
                node_addr: self.swarm.node_addr,
                local_node_state: self.swarm.local_node_state,
                control_available: self.swarm.control_available,
                ..SwarmInfo::default()
            },
            ..Self::default()
        }
    }
}

impl PublicFields for Service {
    fn public_fields(self) -> Self {
        Self {
            id: self.id,
            version: self.version,
            created_at: self.created_at,
            updated_at: self.updated_at,
            spec: ServiceSpec {
                name: self.spec.name,
                labels: self.spec.labels,
                mode: self.spec.mode,
                endpoint_spec: self.spec.endpoint_spec,
                task_template: self.spec.task_template.public_fields(),
                ..ServiceSpec::default()
            },
            endpoint: self.endpoint,
            service_status: self.service_status,
            ..Self::default()
        }
    }
}

impl PublicFields for Arc<TaskSpec> {
    fn public_fields(self) -> Self {
        let (image, labels) = (self.container.image.clone(), self.container.labels.clone());
        let network = |network: &NetworkAttachmentConfig| NetworkAttachmentConfig {
            target: network.target.clone(),
            ..NetworkAttachmentConfig::default()
        };
        Self::new(TaskSpec {
            container: ContainerSpec { image, labels, ..ContainerSpec::default() },
            networks: self.networks.iter().map(network).collect(),
            runtime: self.runtime.clone(),
            ..TaskSpec::default()
        })
    }
}

impl PublicFields for Task {
    fn public_fields(self) -> Self {
        Self {
            id: self.id,
            version: self.version,
            created_at: self.created_at,
            updated_at: self.updated_at,
            labels: self.labels,
            spec: self.spec.public_fields(),
            service_id: self.service_id,
            slot: self.slot,
            node_id: self.node_id,
            status: TaskStatus {
                timestamp: self.status.timestamp,
                state: self.status.state,
                container_status: self.status.container_status,
                port_status: self.status.port_status,
                ..TaskStatus::default()
            },
            desired_state: self.desired_state,
            networks_attachments: self.networks_attachments.public_fields(),
            ..Self::default()
        }
    }
}

impl PublicFields for NetworkAttachment {
    fn public_fields(self) -> Self {
        let AttachedNetwork { id, spec, .. } = self.network;
        Self { network: AttachedNetwork { id, spec, ..AttachedNetwork::default() }, addresses: self.addresses }
    }
}

impl PublicFields for Node {
    fn public_fields(self) -> Self {
        Self {
            id: self.id,
            version: self.version,
            created_at: self.created_at,
            updated_at: self.updated_at,
            spec: self.spec,
            description: NodeDescription { hostname: self.description.hostname, ..NodeDescription::default() },
            status: NodeStatus { state: self.status.state, addr: self.status.addr, ..NodeStatus::default() },
            ..Self::default()
        }
    }
}

impl PublicFields for Network {
    fn public_fields(self) -> Self {
        Self {
            name: self.name,
            id: self.id,
            created: self.created,
            scope: self.scope,
            driver: self.driver,
            enable_ipv4: self.enable_ipv4,
            enable_ipv6: self.enable_ipv6,
            ipam: Ipam { driver: self.ipam.driver, config: self.ipam.config, ..Ipam::default() },
            internal: self.internal,
            attachable: self.attachable,
            ingress: self.ingress,
            labels: self.labels,
            ..Self::default()
        }
    }
}

impl PublicFields for ContainerSummary {
    fn public_fields(self) -> Self {
        Self {
            id: self.id,
            names: self.names,
            image: self.image,
            created: self.created,
            ports: self.ports,
            labels: self.labels,
            state: self.state,
            status: self.status,
            host_config: HostConfigSummary {
                network_mode: self.host_config.network_mode,
                ..HostConfigSummary::default()
            },
            network_settings: NetworkSettingsSummary { networks: self.network_settings.networks.public_fields() },
            health: self.health,
            ..Self::default()
        }
    }
}

impl PublicFields for Container {
    fn public_fields(self) -> Self {
        Self {
            id: self.id,
            created: self.created,
            name: self.name,
            state: State {
                status: self.state.status,
                running: self.state.running,
                paused: self.state.paused,
                restarting: self.state.restarting,
                started_at: self.state.started_at,
                health: self.state.health.map(|health| Health { status: health.status, ..Health::default() }),
                ..State::default()
            },
            host_config: HostConfig { network_mode: self.host_config.network_mode, ..HostConfig::default() },
            config: ContainerConfig {
                image: self.config.image,
                labels: self.config.labels,
                exposed_ports: self.config.exposed_ports,
                ..ContainerConfig::default()
            },
            network_settings: NetworkSettings {
                ports: self.network_settings.ports,
                networks: self.network_settings.networks.public_fields(),
                ..NetworkSettings::default()
            },
            ..Self::default()
        }
    }
}

impl PublicFields for EndpointSettings {
    fn public_fields(self) -> Self {
        Self {
            network_id: self.network_id,
            ip_address: self.ip_address,
            ip_prefix_len: self.ip_prefix_len,
            global_ipv6_address: self.global_ipv6_address,
            global_ipv6_prefix_len: self.global_ipv6_prefix_len,
            ..Self::default()
        }
    }
}

/// Returns the public fields of an event, or `None` if the whole event is hidden.
pub(super) fn public_event(event: Event) -> Option<Event> {
    let Event { kind, action, actor, scope, time, time_nano, .. } = event;
    // Some actions have details: `health_status: healthy`.
    let is_public = EVENT_ACTIONS.split(' ').any(|name| action.split(':').next() == Some(name));
    let attributes = actor.attributes.into_iter().filter(|(name, _)| EVENT_ATTRIBUTES.contains(&name.as_str()));
    (is_public && EVENT_KINDS.contains(&kind.as_str())).then(|| Event {
        status: action.clone(),
        id: actor.id.clone(),
        actor: Actor { id: actor.id, attributes: attributes.collect() },
        kind,
        action,
        scope,
        time,
        time_nano,
        ..Event::default()
    })
}
