//! Everything that the adoption of some workloads needs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_api_types::adoption::AdoptRequest;
use skep_api_types::network::{Network, NetworkCreate};
use skep_api_types::payload::PayloadSpec;
use skep_api_types::volume::VolumeCreate;
use skep_compose::export::is_generated_label;
use skep_compose::project::ComposeProject;
use skep_compose::service::ComposeService;
use skep_image_spec::name::with_default_tag;
use skep_model::adoption::{DataSource, DockerContainer, DockerParts, DockerReplica, SourceKind};
use skep_model::container::{Driver, Mount, MountKind};
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::port::{PortConfig, PublishMode};
use skep_model::project::{is_system_path, local_device};
use skep_model::route::PROXY_PORTS;
use skep_model::{NodeId, ServiceSpec};

use crate::Remarks;
use crate::containers::{self, is_anonymous, open_ports};
use crate::fleet::{Fleet, Host, Member, Replica};
use crate::neighbours::Neighbours;
use crate::swarm::{NodeLabels, SwarmMember};
use crate::switch::Switch;

/// The longest time between the first and the last container that one command stops.
const STOP_SPREAD_MAX: Duration = Duration::from_secs(60);

/// The services that an application runs in Docker, and what belongs to them.
#[derive(Debug)]
pub struct Plan<'a> {
    pub application: String,
    pub services: Vec<PlannedService<'a>>,
    /// The proxy that routes replace. It stops with the services.
    pub replaced: Option<&'a Member<'a>>,
    pub remarks: Remarks,
    pub(crate) fleet: &'a Fleet,
    /// Everything outside of this application.
    pub(crate) neighbours: Neighbours<'a>,
    /// The neighbours that stay in Docker.
    staying: Neighbours<'a>,
    node_labels: NodeLabels,
}

#[derive(Debug)]
pub struct PlannedService<'a> {
    pub member: &'a Member<'a>,
    /// What runs. Refers to networks by name.
    pub spec: ServiceSpec,
}

/// A secret of Docker's swarm.
#[derive(Debug)]
pub struct SecretSource<'a> {
    pub name: &'a str,
    /// The ID in Docker.
    pub id: &'a str,
    /// A running container that has the secret, after its node.
    pub holder: Option<(NodeId, &'a str)>,
}

impl<'a> Plan<'a> {
    #[must_use]
    pub fn new(fleet: &'a Fleet, application: &str, members: &[&'a Member<'a>], switch: &Switch<'a>) -> Self {
        let replaced = switch.replaced;
        let mut members = members.to_vec();
        members.retain(|member| replaced.is_none_or(|replaced| replaced.ids() != member.ids()));
        let all: Vec<&Member<'_>> = members.iter().copied().chain(replaced).collect();
        let mut plan = Self {
            application: application.to_owned(),
            services: Vec::new(),
            replaced,
            remarks: Remarks::default(),
            fleet,
            neighbours: Neighbours::new(fleet, &all),
            staying: Neighbours::new(fleet, &[&all[..], &switch.members].concat()),
            node_labels: NodeLabels::new(),
        };
        for &member in &members {
            let mut spec = match (SwarmMember::new(fleet, member), member.first()) {
                (Some(of_swarm), _) => of_swarm.spec(application, &mut plan.node_labels, &mut plan.remarks),
                (None, Some(replica)) => containers::spec(application, member, replica, &members, &mut plan.remarks),
                (None, None) => continue,
            };
            plan.describe_volumes(member, &mut spec);
            plan.check(member, &spec);
            plan.services.push(PlannedService { member, spec });
        }
        for (source, is_written) in plan.sources() {
            plan.staying.check_data(&source, is_written, &mut plan.remarks);
        }
        plan
    }

    /// Gives the mounts of named volumes the options that Docker's volumes have.
    fn describe_volumes(&mut self, member: &Member<'_>, spec: &mut ServiceSpec) {
        let mounts = Arc::make_mut(&mut spec.task_template).container.mounts.iter_mut();
        for mount in mounts.filter(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty()) {
            let options = mount.volume_options.get_or_insert_default();
            let volume = member.first().and_then(|replica| {
                replica.host.volume(&replica.container.mounts.iter().find(|it| it.destination == mount.target)?.name)
            });
            if let Some(volume) = volume {
                options.labels.clone_from(&volume.labels);
                options.driver_config = Some(Driver { name: volume.driver.clone(), options: volume.options.clone() });
            }
            options.labels.retain(|key, _| !is_generated_label(key));
            let has_options = options.driver_config.as_ref().is_some_and(|driver| !driver.options.is_empty());
            if has_options || !self.neighbours.uses_volume(&mount.source) {
                options.labels.insert(NAMESPACE_LABEL.to_owned(), self.application.clone());
            }
            if let Err(reason) = mount.check_volume_driver() {
                self.remarks.block(format!("service {}: {reason}", member.key));
            }
        }
    }

    fn check(&mut self, member: &Member<'_>, spec: &ServiceSpec) {
        let key = &member.key;
        if self.services.iter().any(|other| other.spec.name == spec.name) {
            self.remarks.block(format!("two of its parts have the name {key}: adopt them as separate applications"));
        }
        for replica in member.replicas.iter().filter(|replica| replica.host.docker.shifts_owners) {
            let host = &replica.host.name;
            self.remarks
                .block(format!("Docker on {host} remaps users, so its files would have the wrong owners in Skep"));
        }
        if member.replicas.iter().map(|replica| &replica.container.image).collect::<BTreeSet<_>>().len() > 1 {
            self.remarks.warn(format!("the containers of {key} have different images: all get that of the first one"));
        }
        for name in spec.task_template.networks.iter().map(|network| &network.target) {
            let Some(network) = self.network(name).filter(|it| !["host", "null"].contains(&it.driver.as_str())) else {
                continue;
            };
            if !["bridge", "overlay"].contains(&network.driver.as_str()) {
                self.remarks
                    .block(format!("network {name} has the driver {}, which services cannot use", network.driver));
            }
            self.staying.check_network(name, &mut self.remarks);
        }
    }

    /// Returns Docker's network with this name on one of the application's hosts.
    pub(crate) fn network(&self, name: &str) -> Option<&'a Network> {
        let is_used = |host: &Host| self.members().flat_map(|it| &it.replicas).any(|it| it.host.node == host.node);
        let hosts = self.fleet.hosts.iter().filter(|host| is_used(host)).chain(&self.fleet.hosts);
        hosts.flat_map(|host| &host.docker.networks).find(|network| network.name == name)
    }

    /// Returns the overlay network that takes the place of one of Docker. It gets another subnet.
    pub(crate) fn new_network(network: &Network) -> NetworkCreate {
        let mut labels = network.labels.clone();
        labels.retain(|key, _| !is_generated_label(key));
        NetworkCreate {
            name: network.name.clone(),
            driver: "overlay".to_owned(),
            internal: network.internal,
            attachable: network.attachable,
            enable_ipv6: network.enable_ipv6.then_some(true),
            labels,
            ..NetworkCreate::default()
        }
    }

    #[must_use]
    pub fn has_several_nodes(&self) -> bool {
        self.fleet.nodes.len() > 1
    }

    /// Returns whether a service has done its work earlier, as one that resets a database. It must not run
    /// again unless the user's files say so.
    pub(crate) fn is_idle(&self, service: &PlannedService<'_>) -> bool {
        if service.member.has_finished() {
            return true;
        }
        let Some(own) = service.member.first().filter(|it| it.is_of_compose() && !it.is_running()) else {
            return false;
        };
        let mut dependencies = self.services.iter().flat_map(|other| &other.spec.depends_on);
        // `docker compose stop` stops all containers within a short time.
        let has_outlived = |other: Replica<'_>| {
            other.is_running()
                || other.container.state.finished_at.since(own.container.state.finished_at) > STOP_SPREAD_MAX
        };
        ["", "no"].contains(&own.container.host_config.restart_policy.name.as_str())
            && !dependencies.any(|dependency| dependency.service == service.spec.name)
            && self.services.iter().filter_map(|other| other.member.first()).any(has_outlived)
    }

    /// Returns the names of the containers that are unhealthy, or keep restarting.
    #[must_use]
    pub fn failing(&self) -> Vec<&'a str> {
        let is_failing = |replica: &&Replica<'_>| {
            let state = &replica.container.state;
            state.restarting
                || state.running && state.health.as_ref().is_some_and(|health| health.status == "unhealthy")
        };
        self.services
            .iter()
            .flat_map(|service| &service.member.replicas)
            .filter(is_failing)
            .map(Replica::name)
            .collect()
    }

    /// Returns whether Docker has a volume with this name on any node.
    #[must_use]
    pub fn has_volume(&self, name: &str) -> bool {
        self.fleet.hosts.iter().any(|host| host.volume(name).is_some())
    }

    fn members(&self) -> impl Iterator<Item = &'a Member<'a>> + use<'a, '_> {
        self.services.iter().map(|service| service.member).chain(self.replaced)
    }

    /// Returns the data of all replicas, and whether each writes to it.
    #[must_use]
    pub fn sources(&self) -> Vec<(DataSource, bool)> {
        let mut sources = Vec::new();
        for PlannedService { member, spec } in &self.services {
            for (number, replica) in (1..).zip(&member.replicas) {
                for mount in &replica.container.mounts {
                    let (kind, path) = match replica.host.volume(&mount.name) {
                        Some(volume) if !volume.options.contains_key("device") => {
                            (SourceKind::Volume, &*volume.mountpoint)
                        }
                        Some(volume) => match local_device(&volume.options) {
                            Some(device) => (SourceKind::Device, device),
                            None => continue,
                        },
                        None if mount.kind == "bind" && !is_system_path(Path::new(&mount.source)) => {
                            (SourceKind::Bind, &*mount.source)
                        }
                        None => continue,
                    };
                    let source = DataSource {
                        node: replica.host.node,
                        service: spec.name.clone(),
                        replica: number,
                        target: mount.destination.clone(),
                        path: path.to_owned(),
                        kind,
                    };
                    sources.push((source, mount.rw && !path.ends_with(".sock")));
                }
            }
        }
        sources
    }

    /// Returns the node and the ID of the image that a service runs. Without a container, that is the image with its tag.
    #[must_use]
    pub fn image(&self, service: &ComposeService) -> Option<(NodeId, &'a str)> {
        let name = &service.image;
        let replica =
            self.services.iter().find(|it| it.spec.name == service.spec.name).and_then(|it| it.member.first());
        let tagged =
            || self.fleet.hosts.iter().find_map(|it| Some((it.node, &**it.docker.tags.get(&with_default_tag(name))?)));
        replica.map(|replica| (replica.host.node, replica.container.image.as_str())).or_else(tagged)
    }

    /// Returns the secrets that the services of a swarm use.
    #[must_use]
    pub fn secrets(&self) -> Vec<SecretSource<'a>> {
        let mut all: BTreeMap<&str, SecretSource<'a>> = BTreeMap::new();
        for member in self.services.iter().map(|service| service.member) {
            let Some(((service, _), swarm)) = member.service.zip(member.swarm()) else { continue };
            let holder = member.first().filter(|it| it.is_running()).map(|it| (it.host.node, it.container.id.as_str()));
            for used in &service.spec.task_template.container.secrets {
                let Some((name, id)) = swarm.secrets.get_key_value(&used.secret_name) else { continue };
                let source = all.entry(name).or_insert(SecretSource { name, id, holder });
                source.holder = source.holder.or(holder);
            }
        }
        all.into_values().collect()
    }

    /// Returns the configs that the services of a swarm use.
    #[must_use]
    pub fn configs(&self) -> Vec<PayloadSpec> {
        let mut all = BTreeMap::new();
        for PlannedService { member, spec } in &self.services {
            let configs = member.swarm().into_iter().flat_map(|swarm| &swarm.configs);
            for config in
                configs.filter(|it| spec.task_template.container.configs.iter().any(|used| used.config_name == it.name))
            {
                let mut config = config.clone();
                config.labels.retain(|key, _| !is_generated_label(key));
                all.insert(config.name.clone(), config);
            }
        }
        all.into_values().collect()
    }

    /// Returns the external volumes that mount a device, each with a node that needs it.
    #[must_use]
    pub fn device_volumes(&self, project: &ComposeProject) -> Vec<(NodeId, VolumeCreate)> {
        let mut all = Vec::new();
        for host in &self.fleet.hosts {
            let external = host.docker.volumes.iter().filter(|volume| project.external_volumes.contains(&volume.name));
            for volume in external.filter(|volume| volume.options.contains_key("device")) {
                let (name, driver_opts) = (volume.name.clone(), volume.options.clone());
                let request = VolumeCreate { name, driver_opts, ..VolumeCreate::default() };
                // Every node can mount a share. Without the volume, it would create an empty one.
                let is_share = local_device(&volume.options).is_none();
                let nodes = self.fleet.nodes.keys().filter(|node| is_share || **node == host.node);
                all.extend(nodes.map(|node| (*node, request.clone())));
            }
        }
        all
    }

    /// Returns the request that adopts the application as `project`, without the deployment, secrets and certificates.
    /// Adds the anonymous volumes to `project`. `local` is the node that has the project's files, and `is_dir` looks at them.
    pub fn request(
        &mut self,
        project: &mut ComposeProject,
        local: Option<NodeId>,
        is_dir: &dyn Fn(&Path) -> bool,
    ) -> AdoptRequest {
        let mut sources: Vec<DataSource> = self.sources().into_iter().map(|(source, _)| source).collect();
        for service in &mut project.services {
            let planned = self.services.iter().find(|planned| planned.spec.name == service.spec.name);
            let own =
                planned.and_then(|it| it.member.first()).filter(|it| it.container.host_config.volumes_from.is_empty());
            let anonymous = own.iter().flat_map(|it| &it.container.mounts).filter(|mount| is_anonymous(mount));
            for target in anonymous.map(|mount| &mount.destination).collect::<BTreeSet<_>>() {
                if !service.spec.has_mount_at(target) && !service.spec.mode.is_job() {
                    service.task_mut().container.mounts.push(Mount { target: target.clone(), ..Mount::default() });
                }
            }
        }
        for service in &project.services {
            for mount in service.mounts() {
                let is_known = |it: &DataSource| it.service == service.spec.name && it.target == mount.target;
                if !sources.iter().any(is_known) {
                    let found = self.unused_source(&service.spec, mount, local, is_dir);
                    found.iter().for_each(|source| self.staying.check_data(source, true, &mut self.remarks));
                    sources.extend(found);
                }
            }
        }

        // A source would tie its service to the node.
        let movable = self.services.iter().filter(|planned| planned.member.keeps_placement());
        let movable = Vec::from_iter(movable.map(|planned| &planned.spec.name));
        let stays_bound = |source: &DataSource| {
            let service = project.services.iter().find(|service| service.spec.name == source.service);
            service.is_some_and(|service| {
                service.mounts().iter().any(|it| it.target == source.target && it.kind == MountKind::Bind)
            })
        };
        sources.retain(|source| {
            source.kind != SourceKind::Bind || !movable.contains(&&source.service) || !stays_bound(source)
        });

        self.explain(project);
        let specs = || project.services.iter().map(|service| &service.spec);
        let of_routes = PROXY_PORTS.map(|published_port| PortConfig { published_port, ..PortConfig::default() });
        let of_routes = of_routes.iter().filter(|_| specs().any(|spec| !spec.routes.is_empty()));
        for port in specs().flat_map(ServiceSpec::ingress_ports).chain(of_routes) {
            self.staying.check_port(port, &mut self.remarks);
        }

        let mut docker = self.docker_parts(project);
        for source in &sources {
            docker.hosts.entry(source.node).or_default();
        }
        let external = project.networks.iter().filter(|network| network.request.is_none());
        let external =
            external.filter_map(|it| self.network(&it.name)).filter(|it| ["bridge", "overlay"].contains(&&*it.driver));
        let mut configs = self.configs();
        configs.retain(|config| project.configs.iter().any(|it| it.name == config.name && it.request.is_none()));
        let payloads = project.secrets.iter().chain(&project.configs).map(|it| it.name.clone());
        AdoptRequest {
            docker,
            sources,
            node_labels: self.node_labels.clone(),
            networks: external.filter(|network| network.name != "bridge").map(Self::new_network).collect(),
            configs,
            shared: payloads.filter(|name| self.neighbours.uses_payload(name)).collect(),
            ..AdoptRequest::default()
        }
    }

    fn replicas(&self) -> Vec<DockerReplica> {
        let mut replicas = Vec::new();
        for PlannedService { member, spec } in &self.services {
            replicas.extend((1..).zip(&member.replicas).map(|(number, replica)| DockerReplica {
                node: replica.host.node,
                service: spec.name.clone(),
                number,
                host_name: replica.container.config.hostname.clone(),
                listening_ports: replica.host.docker.listening_ports.get(&replica.container.id).cloned(),
            }));
        }
        replicas
    }

    /// Says which stopped services start, and which do not.
    fn explain(&mut self, project: &ComposeProject) {
        let is_stopped = self.services.iter().all(|service| !service.member.is_running());
        for PlannedService { member, spec } in &self.services {
            let key = &member.key;
            match project.services.iter().find(|service| service.spec.name == spec.name) {
                _ if member.is_running() || member.service.is_some() && !member.has_finished() => {}
                None => self.remarks.warn(format!("{key} has ended earlier, and is left out")),
                Some(_) if member.has_finished() => {
                    self.remarks.warn(format!("{key} has ended earlier, and runs again"))
                }
                Some(_) if is_stopped => {}
                Some(_) => {
                    self.remarks.warn(format!("{key} does not run now: Skep starts it, as 'docker compose up' would"))
                }
            }
        }
        for spec in project.services.iter().map(|service| &service.spec) {
            if spec.host_ports().next().is_some() || spec.task_template.networks.iter().any(|it| it.target == "host") {
                self.remarks.warn(format!(
                    "clients reach {} before all services are healthy: if the move then fails, their writes stay behind",
                    spec.name
                ));
            }
        }
    }

    /// Finds the data for a mount that no container has, as after `docker compose down`.
    fn unused_source(
        &mut self,
        spec: &ServiceSpec,
        mount: &Mount,
        local: Option<NodeId>,
        is_dir: &dyn Fn(&Path) -> bool,
    ) -> Option<DataSource> {
        let (service, target) = (spec.name.clone(), mount.target.clone());
        if mount.binds_data() && is_dir(Path::new(&mount.source)) {
            return Some(DataSource {
                node: local?,
                service,
                replica: 1,
                target,
                path: mount.source.clone(),
                kind: SourceKind::Bind,
            });
        }
        let name = mount.local_volume()?;
        // Another service of the application may show which node has the data.
        let replicas = self.members().flat_map(|member| &member.replicas);
        let users: BTreeSet<NodeId> =
            replicas.filter(|it| it.container.mounts.iter().any(|it| it.name == name)).map(|it| it.host.node).collect();
        let hosts = self.fleet.hosts.iter().filter(|host| users.is_empty() || users.contains(&host.node));
        let found: Vec<_> = hosts.filter_map(|host| Some((host, host.volume(name)?))).collect();
        match found[..] {
            [(host, volume)] if volume.driver == "local" && !volume.options.contains_key("device") => {
                Some(DataSource {
                    node: host.node,
                    service,
                    replica: 1,
                    target,
                    path: volume.mountpoint.clone(),
                    kind: SourceKind::Volume,
                })
            }
            [] | [_] => None,
            _ => {
                let hosts: Vec<&str> = found.iter().map(|(host, _)| host.name.as_str()).collect();
                self.remarks.block(format!(
                    "Docker has a volume {name} on {}, and no container shows which one counts: start {service} in Docker",
                    hosts.join(" and ")
                ));
                None
            }
        }
    }

    fn docker_parts(&mut self, project: &ComposeProject) -> DockerParts {
        // A service comes after those that it depends on.
        let mut levels: BTreeMap<&str, u32> = BTreeMap::new();
        for spec in project.services.iter().map(|service| &service.spec) {
            let below = spec.depends_on.iter().filter_map(|it| levels.get(it.service.as_str())).max();
            levels.insert(&spec.name, below.map_or(0, |level| level + 1));
        }

        let mut parts = DockerParts { replicas: self.replicas(), ..DockerParts::default() };
        let is_stopped = self.services.iter().all(|service| !service.member.is_running());
        let planned = self.services.iter().map(|it| (it.member, levels.get(it.spec.name.as_str()).copied()));
        let replaced = self.replaced.filter(|member| member.is_running()).map(|member| (member, Some(0)));
        for (member, level) in planned.chain(replaced) {
            for replica in &member.replicas {
                let container = replica.container;
                let host = parts.hosts.entry(replica.host.node).or_default();
                host.ports.extend(open_ports(*replica));
                if member.service.is_some() {
                    let anonymous = container.mounts.iter().filter(|mount| is_anonymous(mount));
                    host.task_volumes.extend(anonymous.map(|mount| (mount.name.clone(), container.image.clone())));
                    continue;
                }
                host.containers.push(DockerContainer {
                    id: container.id.clone(),
                    name: replica.name().to_owned(),
                    restart_policy: container.host_config.restart_policy.name.clone(),
                    restart_attempts: container.host_config.restart_policy.maximum_retry_count,
                    // A user who has stopped everything for the move wants it to run if the move fails.
                    should_run: replica.is_running() || is_stopped && level.is_some(),
                    level: level.unwrap_or(0),
                });
            }

            let Some(of_swarm) = SwarmMember::new(self.fleet, member) else { continue };
            parts.services.extend(of_swarm.docker_service(&mut self.remarks));
            parts.hosts.entry(of_swarm.manager.node).or_default().controls_services = true;
            let in_mesh = of_swarm.service.ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress);
            for node in &of_swarm.swarm.nodes {
                match self.fleet.swarm_host(&node.id) {
                    Some(host) => parts.hosts.entry(host.node).or_default().ports.extend(in_mesh.clone().cloned()),
                    None if in_mesh.clone().next().is_none() => {}
                    None => {
                        self.remarks.warn(format!("{} is not a node of Skep, so the ports close there", node.hostname))
                    }
                }
            }
        }
        parts
    }
}
