//! Removes from responses what a client may not see: variables, commands, options and the like.
//!
//! Each function copies the fields that are allowed, so a new field stays hidden. Users also see the
//! progress of tasks and updates. The read-only socket does not, because an error message can quote a
//! command. It sees labels and addresses instead, which proxies need.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_api_types::Created;
use skep_api_types::application::{Application, Changes, FieldChange};
use skep_api_types::commands::Resolution;
use skep_api_types::container::{
    Container, ContainerConfig, ContainerSummary, EndpointSettings, Health, HostConfig, HostConfigSummary,
    NetworkSettings, NetworkSettingsSummary, State as ContainerState,
};
use skep_api_types::event::{Actor, Event};
use skep_api_types::managed_volume::ManagedVolumeList;
use skep_api_types::network::{Ipam, Network};
use skep_api_types::node::{Node, NodeDescription, NodeStatus};
use skep_api_types::payload::Payload;
use skep_api_types::preview::Preview;
use skep_api_types::route::RouteList;
use skep_api_types::service::Service;
use skep_api_types::system::{Info, SwarmInfo};
use skep_api_types::task::{AttachedNetwork, NetworkAttachment, Task};
use skep_api_types::volume::{Volume, VolumeList};
use skep_manager_core::access::is_visible;
use skep_manager_core::access::may_see_details;
use skep_model::container::ContainerSpec;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::route::Route;
use skep_model::task::NetworkAttachmentConfig;
use skep_model::{Owner, ServiceSpec, TaskSpec, TaskStatus, User};
use skep_raft_store::Tables;

use crate::{ApiError, State};

/// The settings whose old and new values anybody may see.
const VISIBLE_FIELDS: [&str; 7] =
    ["image", "deploy.replicas", "deploy.mode", "deploy.resources.", "deploy.placement.", "ports.", "update_config."];

const EVENT_KINDS: [&str; 4] = ["container", "network", "node", "service"];
/// The actions of events. Exec events are left out, because they contain the command line.
const EVENT_ACTIONS: &str =
    "connect create destroy die disconnect health_status kill pause remove rename restart start stop unpause update";
const EVENT_ATTRIBUTES: [&str; 4] = ["container", "image", "name", "type"];

/// A client without the rights of root.
#[derive(Clone, Copy)]
pub(super) enum LimitedClient<'a> {
    ReadOnlySocket,
    /// A viewer or a deployer.
    User(&'a User),
}

/// A function that returns the part of an event that the client of a request may see, if any.
#[derive(Clone, Copy, Debug)]
pub struct EventFilter(pub fn(Event) -> Option<Event>);

impl EventFilter {
    pub(super) const ALL: Self = Self(Some);
    pub(super) const PUBLIC: Self = Self(public_event);
}

/// The type of a response, if it has to be looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redaction {
    None,
    Info,
    Node,
    Nodes,
    Container,
    Containers,
    Service,
    Services,
    Task,
    Tasks,
    Network,
    Networks,
    Volumes,
    ManagedVolumes,
    Payload,
    Payloads,
    Differences,
    Previews,
    Routes,
    Resolution,
    /// Of an application, only the names of the files that its previews must not get.
    ValueFiles,
    /// The response is not changed, but the exec is recorded as the user's.
    NewExec,
}

impl Redaction {
    pub(super) async fn apply(
        self,
        state: &State,
        client: LimitedClient<'_>,
        response: Response,
    ) -> Result<Response, ApiError> {
        let view = match client {
            // This socket also works on a worker, and outside of a cluster.
            LimitedClient::ReadOnlySocket => View::ReadOnlySocket,
            LimitedClient::User(user) => View::User { tables: state.swarm.manager().await?.stale_view(), user },
        };
        match self {
            Self::None => Ok(response),
            Self::Info => map(response, |it| Some(view.info(it))).await,
            Self::Node => map(response, |it| Some(view.node(it))).await,
            Self::Nodes => map_list(response, |it| Some(view.node(it))).await,
            Self::Container => map(response, |it| Some(container(it))).await,
            Self::Containers => map_list(response, |it| Some(container_summary(it))).await,
            Self::Service => map(response, |it: Service| view.sees_service(&it.id).then(|| view.service(it))).await,
            Self::Services => {
                map_list(response, |it: Service| view.sees_service(&it.id).then(|| view.service(it))).await
            }
            Self::Task => map(response, |it: Task| view.sees_service(&it.service_id).then(|| view.task(it))).await,
            Self::Tasks => {
                map_list(response, |it: Task| view.sees_service(&it.service_id).then(|| view.task(it))).await
            }
            Self::Network => map(response, |it: Network| view.sees_network(&it.id).then(|| view.network(it))).await,
            Self::Networks => {
                map_list(response, |it: Network| view.sees_network(&it.id).then(|| view.network(it))).await
            }
            Self::Volumes => map(response, |it| Some(volumes(it))).await,
            Self::ManagedVolumes => map(response, |it| Some(managed_volumes(it))).await,
            Self::Payload => map(response, |it| view.payload(it)).await,
            Self::Payloads => map_list(response, |it| view.payload(it)).await,
            Self::Differences => map(response, |it| Some(differences(it))).await,
            Self::Previews => {
                map_list(response, |it: Preview| {
                    view.sees(|tables| Some(tables.applications.by_name(&it.application)?.owner())).then_some(it)
                })
                .await
            }
            Self::Routes => map(response, |it| Some(view.routes(it))).await,
            Self::Resolution => {
                map(response, |it: Resolution| {
                    Some(Resolution {
                        service: it.service.filter(|found| view.sees_service(&found.id)),
                        similar: Vec::new(),
                    })
                })
                .await
            }
            Self::ValueFiles => {
                map(response, |Application { name, value_files, .. }| {
                    Some(Application { name, value_files, ..Application::default() })
                })
                .await
            }
            Self::NewExec => {
                let LimitedClient::User(user) = client else {
                    return Err(ApiError::forbidden("only users may create an exec"));
                };
                map(response, |it: Created| Some(it).inspect(|it| state.exec_owners.add(it.id.clone(), user.id))).await
            }
        }
    }
}

async fn map<T: Serialize + DeserializeOwned>(
    response: Response,
    change: impl FnOnce(T) -> Option<T>,
) -> Result<Response, ApiError> {
    let (mut head, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.map_err(ApiError::internal)?;
    let value = change(skep_api_types::json::read(&bytes).map_err(ApiError::internal)?);
    let value = value.ok_or_else(|| ApiError::forbidden("it is not part of your applications"))?;
    head.headers.remove(axum::http::header::CONTENT_LENGTH);
    Ok(Response::from_parts(head, serde_json::to_vec(&value).map_err(ApiError::internal)?.into()))
}

async fn map_list<T: Serialize + DeserializeOwned>(
    response: Response,
    change: impl Fn(T) -> Option<T>,
) -> Result<Response, ApiError> {
    map(response, move |list: Vec<T>| Some(list.into_iter().filter_map(change).collect())).await
}

/// The client for which responses are filtered. A deployer sees everything of its own applications.
enum View<'a> {
    ReadOnlySocket,
    User { tables: Arc<Tables>, user: &'a User },
}

impl View<'_> {
    fn sees(&self, find_owner: impl FnOnce(&Tables) -> Option<Owner>) -> bool {
        let Self::User { tables, user } = self else { return true };
        is_visible(tables, user, find_owner(tables).unwrap_or_default())
    }

    fn sees_service(&self, id: &str) -> bool {
        self.sees(|tables| Some(tables.services.get(id.parse().ok()?)?.owner))
    }

    fn sees_network(&self, id: &str) -> bool {
        self.sees(|tables| Some(tables.networks.get(id.parse().ok()?)?.owner))
    }

    fn routes(&self, mut list: RouteList) -> RouteList {
        list.routes.retain(|route| self.sees(|tables| Some(tables.services.by_name(route.service.as_ref()?)?.owner)));
        list
    }

    fn owns_service(&self, id: &str) -> bool {
        let Self::User { tables, user } = self else { return false };
        let service = id.parse().ok().and_then(|id| tables.services.get(id));
        service.is_some_and(|service| may_see_details(tables, user, service.owner))
    }

    fn payload(&self, payload: Payload) -> Option<Payload> {
        let Self::User { tables, user } = self else { return None };
        let secret = payload.id.parse().ok().and_then(|id| tables.secrets.get(id)).map(|secret| secret.owner);
        let owner = secret.or_else(|| Some(tables.configs.get(payload.id.parse().ok()?)?.owner))?;
        may_see_details(tables, user, owner).then_some(payload)
    }

    fn labels(&self, labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
        match self {
            Self::ReadOnlySocket => labels,
            Self::User { .. } => namespace(labels),
        }
    }

    fn service(&self, service: Service) -> Service {
        if self.owns_service(&service.id) {
            return service;
        }
        let spec = service.spec;
        let mut shown = Service {
            id: service.id,
            version: service.version,
            created_at: service.created_at,
            updated_at: service.updated_at,
            spec: ServiceSpec {
                name: spec.name,
                labels: self.labels(spec.labels),
                mode: spec.mode,
                endpoint_spec: spec.endpoint_spec,
                task_template: self.task_spec(&spec.task_template),
                ..ServiceSpec::default()
            },
            endpoint: service.endpoint,
            service_status: service.service_status,
            ..Service::default()
        };
        if let Self::User { .. } = self {
            let route =
                |route: &Route| Route { port: route.port, http_only: route.http_only, ..Route::at(&route.address()) };
            shown.spec.routes = spec.routes.iter().map(route).collect();
            shown.spec.update_config = spec.update_config;
            shown.spec.depends_on = spec.depends_on;
            shown.spec.schedule = spec.schedule;
            shown.update_status = service.update_status;
            shown.job_status = service.job_status;
            shown.stopped = service.stopped;
            shown.next_run = service.next_run;
        }
        shown
    }

    fn task(&self, task: Task) -> Task {
        if self.owns_service(&task.service_id) {
            return task;
        }
        let shown = Task {
            id: task.id,
            version: task.version,
            created_at: task.created_at,
            updated_at: task.updated_at,
            labels: self.labels(task.labels),
            spec: self.task_spec(&task.spec),
            service_id: task.service_id,
            slot: task.slot,
            node_id: task.node_id,
            desired_state: task.desired_state,
            ..Task::default()
        };
        match self {
            Self::User { .. } => Task { status: task.status, job_iteration: task.job_iteration, ..shown },
            Self::ReadOnlySocket => {
                let TaskStatus { timestamp, state, container_status, port_status, .. } = task.status;
                let status = TaskStatus { timestamp, state, container_status, port_status, ..TaskStatus::default() };
                let networks_attachments = task.networks_attachments.into_iter().map(attachment).collect();
                Task { status, networks_attachments, ..shown }
            }
        }
    }

    fn task_spec(&self, spec: &TaskSpec) -> Arc<TaskSpec> {
        let container = ContainerSpec { image: spec.container.image.clone(), ..ContainerSpec::default() };
        let mut shown = TaskSpec { container, runtime: spec.runtime.clone(), ..TaskSpec::default() };
        match self {
            Self::User { .. } => {
                shown.resources = spec.resources.clone();
                shown.restart_policy.clone_from(&spec.restart_policy);
                shown.placement.clone_from(&spec.placement);
            }
            Self::ReadOnlySocket => {
                let network = |target| NetworkAttachmentConfig { target, ..NetworkAttachmentConfig::default() };
                shown.networks = spec.networks.iter().map(|it| network(it.target.clone())).collect();
                shown.container.labels.clone_from(&spec.container.labels);
            }
        }
        Arc::new(shown)
    }

    fn info(&self, info: Info) -> Info {
        let mut shown = Info {
            id: info.id,
            name: info.name,
            server_version: info.server_version,
            os_type: info.os_type,
            architecture: info.architecture,
            swarm: SwarmInfo {
                node_id: info.swarm.node_id,
                node_addr: info.swarm.node_addr,
                local_node_state: info.swarm.local_node_state,
                control_available: info.swarm.control_available,
                ..SwarmInfo::default()
            },
            ..Info::default()
        };
        if let Self::User { .. } = self {
            shown.swarm.nodes = info.swarm.nodes;
            shown.swarm.managers = info.swarm.managers;
        }
        shown
    }

    fn node(&self, node: Node) -> Node {
        if let Self::User { .. } = self {
            return node;
        }
        Node {
            id: node.id,
            version: node.version,
            created_at: node.created_at,
            updated_at: node.updated_at,
            spec: node.spec,
            description: NodeDescription { hostname: node.description.hostname, ..NodeDescription::default() },
            status: NodeStatus { state: node.status.state, addr: node.status.addr, ..NodeStatus::default() },
            ..Node::default()
        }
    }

    fn network(&self, network: Network) -> Network {
        Network {
            name: network.name,
            id: network.id,
            created: network.created,
            scope: network.scope,
            driver: network.driver,
            enable_ipv4: network.enable_ipv4,
            enable_ipv6: network.enable_ipv6,
            ipam: Ipam { driver: network.ipam.driver, config: network.ipam.config, ..Ipam::default() },
            internal: network.internal,
            attachable: network.attachable,
            ingress: network.ingress,
            labels: self.labels(network.labels),
            ..Network::default()
        }
    }
}

fn namespace(mut labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    labels.retain(|key, _| key == NAMESPACE_LABEL);
    labels
}

fn attachment(attachment: NetworkAttachment) -> NetworkAttachment {
    let AttachedNetwork { id, spec, .. } = attachment.network;
    NetworkAttachment {
        network: AttachedNetwork { id, spec, ..AttachedNetwork::default() },
        addresses: attachment.addresses,
    }
}

fn container_summary(container: ContainerSummary) -> ContainerSummary {
    ContainerSummary {
        id: container.id,
        names: container.names,
        image: container.image,
        created: container.created,
        ports: container.ports,
        labels: container.labels,
        state: container.state,
        status: container.status,
        host_config: HostConfigSummary {
            network_mode: container.host_config.network_mode,
            ..HostConfigSummary::default()
        },
        network_settings: NetworkSettingsSummary { networks: endpoints(container.network_settings.networks) },
        health: container.health,
        ..ContainerSummary::default()
    }
}

fn container(container: Container) -> Container {
    Container {
        id: container.id,
        created: container.created,
        name: container.name,
        state: ContainerState {
            status: container.state.status,
            running: container.state.running,
            paused: container.state.paused,
            restarting: container.state.restarting,
            started_at: container.state.started_at,
            health: container.state.health.map(|health| Health { status: health.status, ..Health::default() }),
            ..ContainerState::default()
        },
        host_config: HostConfig { network_mode: container.host_config.network_mode, ..HostConfig::default() },
        config: ContainerConfig {
            image: container.config.image,
            labels: container.config.labels,
            exposed_ports: container.config.exposed_ports,
            ..ContainerConfig::default()
        },
        network_settings: NetworkSettings {
            ports: container.network_settings.ports,
            networks: endpoints(container.network_settings.networks),
            ..NetworkSettings::default()
        },
        ..Container::default()
    }
}

fn endpoints(all: BTreeMap<String, EndpointSettings>) -> BTreeMap<String, EndpointSettings> {
    let addresses = |endpoint: EndpointSettings| EndpointSettings {
        network_id: endpoint.network_id,
        ip_address: endpoint.ip_address,
        ip_prefix_len: endpoint.ip_prefix_len,
        global_ipv6_address: endpoint.global_ipv6_address,
        global_ipv6_prefix_len: endpoint.global_ipv6_prefix_len,
        ..EndpointSettings::default()
    };
    all.into_iter().map(|(network, endpoint)| (network, addresses(endpoint))).collect()
}

/// Returns the public fields of an event, or `None` if the whole event is hidden.
fn public_event(event: Event) -> Option<Event> {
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

fn volumes(list: VolumeList) -> VolumeList {
    let volume = |Volume { name, driver, labels, scope, node, node_id, services, .. }| Volume {
        name,
        driver,
        labels: namespace(labels),
        scope,
        node,
        node_id,
        services,
        ..Volume::default()
    };
    VolumeList { volumes: list.volumes.into_iter().map(volume).collect(), warnings: Vec::new() }
}

fn managed_volumes(mut list: ManagedVolumeList) -> ManagedVolumeList {
    list.bind_mounts = Vec::new();
    for volume in &mut list.volumes {
        volume.directory = None;
        volume.labels = BTreeMap::new();
        volume.options = BTreeMap::new();
        for backup in volume.policies.values_mut().filter_map(|policy| policy.backup.as_mut()) {
            (backup.before, backup.after) = Default::default();
        }
    }
    list
}

fn differences(mut changes: Changes) -> Changes {
    for service in &mut changes.services {
        for change in &mut service.fields {
            let is_visible =
                |name: &&str| change.field == *name || name.ends_with('.') && change.field.starts_with(name);
            if !VISIBLE_FIELDS.iter().any(is_visible) {
                let field = change.field.split('.').next().unwrap_or_default();
                let hidden = Some("(hidden)".to_owned());
                *change =
                    FieldChange { field: field.to_owned(), before: hidden.clone(), after: hidden, is_hidden: true };
            }
        }
        service.fields.dedup();
    }
    changes
}
