//! Describes a service of Docker's swarm as one of the cluster, and says how Docker gets it back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_api_types::docker::{Swarm, SwarmService};
use skep_model::adoption::DockerService;
use skep_model::container::Mount;
use skep_model::name::scoped_service_name;
use skep_model::{NodeId, ServiceMode, ServiceSpec};

use crate::Remarks;
use crate::containers::is_anonymous;
use crate::cron_labels;
use crate::fleet::{Fleet, Host, Member, image_name};

/// The label that stands for a node's role in Docker's swarm, if its role in the cluster is another one.
const ROLE_LABEL: &str = "docker-role";

/// The labels that nodes need, so that constraints select the same ones as in Docker.
pub(crate) type NodeLabels = BTreeMap<NodeId, BTreeMap<String, String>>;

/// A service of a swarm, with its surroundings.
pub(crate) struct SwarmMember<'a> {
    pub(crate) fleet: &'a Fleet,
    pub(crate) member: &'a Member<'a>,
    pub(crate) service: &'a SwarmService,
    pub(crate) manager: &'a Host,
    pub(crate) swarm: &'a Swarm,
}

impl<'a> SwarmMember<'a> {
    pub(crate) fn new(fleet: &'a Fleet, member: &'a Member<'a>) -> Option<Self> {
        let (service, manager) = member.service?;
        Some(Self { fleet, member, service, manager, swarm: member.swarm()? })
    }

    pub(crate) fn spec(&self, application: &str, labels: &mut NodeLabels, remarks: &mut Remarks) -> ServiceSpec {
        let name = &self.service.spec.name;
        for task in
            self.swarm.tasks.iter().filter(|task| task.service_id == self.service.id && !task.node_id.is_empty())
        {
            if self.fleet.swarm_host(&task.node_id).is_none() {
                let node = self.swarm.nodes.iter().find(|node| node.id == task.node_id).map_or("?", |it| &it.hostname);
                remarks.block(format!(
                    "service {name} has a task on {node}, which is down or is not a node of Skep: see 'skep node add'"
                ));
            }
        }
        let is_job = self.service.spec.mode.is_job() || cron_labels::is_scheduled(&self.service.spec);
        if is_job && self.member.is_running() {
            remarks.block(format!("job {name} is running: wait until it has ended"));
        }
        self.check_socket(remarks);
        self.check_unseen_data(remarks);

        let mut spec =
            ServiceSpec { name: scoped_service_name(application, &self.member.key), ..self.service.spec.clone() };
        if let Err(reason) = cron_labels::translate(&mut spec, zone_of_swarm_cronjob(self.fleet)) {
            remarks.block(format!("cannot translate the labels of swarm-cronjob on service {name}: {reason}"));
        }
        spec.endpoint_spec.get_or_insert_default().ports.clone_from(&self.service.ports);
        for node in &self.swarm.nodes {
            let Some(host) = self.fleet.swarm_host(&node.id) else { continue };
            labels.entry(host.node).or_default().extend(node.labels.clone());
        }
        let task = Arc::make_mut(&mut spec.task_template);
        task.placement.constraints =
            task.placement.constraints.iter().filter_map(|it| self.constraint(it, labels)).collect();
        for network in &mut task.networks {
            let known =
                self.manager.docker.networks.iter().find(|it| it.id == network.target || it.name == network.target);
            let mode = self.member.first().map(|replica| replica.container.host_config.network_mode.as_str());
            network.target = match (known.map(|known| known.name.as_str()), mode) {
                (Some("bridge"), _) | (None, Some("bridge")) => format!("{application}_default"),
                (Some(name), _) | (None, Some(name @ "host")) => name.to_owned(),
                (None, _) => {
                    remarks.block(format!("cannot find a network of service {name}: start one of its tasks"));
                    continue;
                }
            };
            // Others know the service by its name, which may change.
            if *name != spec.name && *name != self.member.key {
                network.aliases.push(name.clone());
            }
        }
        spec
    }

    /// Blocks a stopped service whose volume may be on a host about which nothing is known.
    fn check_unseen_data(&self, remarks: &mut Remarks) {
        let spec = &self.service.spec;
        let has_volume = spec.task_template.container.mounts.iter().any(|mount| mount.local_volume().is_some());
        let unseen = self.swarm.nodes.iter().find(|node| self.fleet.swarm_host(&node.id).is_none());
        if let Some(node) =
            unseen.filter(|_| has_volume && self.member.replicas.is_empty() && !self.member.has_finished())
        {
            remarks.block(format!(
                "service {} has no task, and its data may be on {}: see 'skep node add', or remove that host from Docker's swarm",
                spec.name, node.hostname
            ));
        }
    }

    /// Blocks a tool that asks a manager of Docker for the services, and would get the socket of a worker.
    fn check_socket(&self, remarks: &mut Remarks) {
        let task = &self.service.spec.task_template;
        let is_agent = self.service.spec.mode == ServiceMode::Global && task.placement.constraints.is_empty();
        if is_agent || !task.container.mounts.iter().any(Mount::binds_daemon_socket) {
            return;
        }
        for host in self.member.replicas.iter().map(|replica| replica.host) {
            if host.docker.swarm.is_some() && !host.is_manager {
                remarks.block(format!(
                    "service {} uses the socket of {1}, which is a manager only in Docker: run 'skep node promote {1}'",
                    self.service.spec.name, host.name
                ));
            }
        }
    }

    /// Rewrites a constraint that refers to something of Docker. Returns `None` if all nodes of the cluster satisfy it.
    fn constraint(&self, text: &str, labels: &mut NodeLabels) -> Option<String> {
        let split = |operator| text.split_once(operator).map(|(key, value)| (key.trim(), operator, value.trim()));
        let Some((key, operator, value)) = split("==").or_else(|| split("!=")) else { return Some(text.to_owned()) };
        let nodes = || self.swarm.nodes.iter().filter_map(|node| Some((node, self.fleet.swarm_host(&node.id)?)));
        let mut as_label = |label: &str, value_of: &dyn Fn(&skep_api_types::docker::SwarmNode) -> Option<String>| {
            for (node, host) in nodes() {
                labels.entry(host.node).or_default().extend(value_of(node).map(|value| (label.to_owned(), value)));
            }
            Some(format!("node.labels.{label}{operator}{value}"))
        };
        match key.to_lowercase().as_str() {
            "node.id" => match self.fleet.swarm_host(value) {
                Some(host) => Some(format!("node.hostname{operator}{}", host.name)),
                None => (operator == "==").then(|| text.to_owned()),
            },
            "node.role" if nodes().any(|(node, host)| node.is_manager != host.is_manager) => {
                as_label(ROLE_LABEL, &|node| Some(if node.is_manager { "manager" } else { "worker" }.to_owned()))
            }
            _ => match key.strip_prefix("engine.labels.") {
                Some(label) => as_label(label, &|node| node.engine_labels.get(label).cloned()),
                None => Some(text.to_owned()),
            },
        }
    }

    /// Returns what the nodes need to stop the service, and to start it again. A job is left as it is.
    pub(crate) fn docker_service(&self, remarks: &mut Remarks) -> Option<DockerService> {
        let spec = &self.service.spec;
        let replicas = match spec.mode {
            _ if self.member.has_finished() => return None,
            // A replica would run the job at once. swarm-cronjob scales the service up when the time comes.
            ServiceMode::Replicated { .. } if cron_labels::is_scheduled(spec) => Some(0),
            ServiceMode::Replicated { replicas } => Some(replicas),
            ServiceMode::Global => None,
            ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => return None,
        };
        let mut service = DockerService {
            id: self.service.id.clone(),
            name: spec.name.clone(),
            replicas,
            ports: self.service.ports.clone(),
            ..DockerService::default()
        };
        let mounts = || self.member.replicas.iter().flat_map(|replica| &replica.container.mounts);
        if !mounts().any(|mount| mount.kind == "volume")
            && !spec.task_template.container.mounts.iter().any(|it| it.binds_data())
        {
            return Some(service);
        }

        let tasks = self.swarm.tasks.iter().filter(|task| task.service_id == self.service.id);
        service.tasks = Some(tasks.map(|task| task.id.clone()).collect());
        let used: BTreeSet<&str> = self.member.replicas.iter().map(|it| it.host.docker.swarm_node.as_str()).collect();
        let others = self.swarm.nodes.iter().filter(|node| !used.contains(node.id.as_str()));
        service.return_constraints = match Vec::from_iter(&used)[..] {
            _ if replicas.is_none() || self.swarm.nodes.len() == 1 => Vec::new(),
            [] => Vec::new(),
            [only] => vec![format!("node.id=={only}")],
            _ => others.map(|node| format!("node.id!={}", node.id)).collect(),
        };
        let has_volume_per_slot = spec.task_template.container.mounts.iter().any(|mount| mount.source.contains("{{"));
        if has_volume_per_slot && replicas.is_some() && used.len() > 1 {
            service.slot_nodes =
                self.member.replicas.iter().map(|replica| replica.host.docker.swarm_node.clone()).collect();
            if service.slot_nodes.len() > used.len() {
                remarks.warn(format!(
                    "if {} goes back, Docker may start a replica on another node than its volume, as after any restart",
                    spec.name
                ));
            }
        }
        let anonymous = mounts().filter(|mount| is_anonymous(mount));
        service.return_volumes = anonymous.map(|mount| (mount.destination.clone(), mount.name.clone())).collect();
        if self.member.replicas.len() > 1 && !std::mem::take(&mut service.return_volumes).is_empty() {
            let name = &spec.name;
            remarks.warn(format!(
                "if {name} goes back, its tasks get new anonymous volumes, as after any restart in Docker"
            ));
        }
        Some(service)
    }
}

/// Returns the variable `TZ` of swarm-cronjob, or an empty name for UTC.
fn zone_of_swarm_cronjob(fleet: &Fleet) -> &str {
    let services = fleet.services().into_iter().map(|(service, _)| &service.spec.task_template.container);
    let services = services.map(|container| (&container.image, &container.env));
    let containers = fleet.replicas().map(|replica| (&replica.container.config.image, &replica.container.config.env));
    let tools = services.chain(containers).filter(|(image, _)| image_name(image) == "swarm-cronjob");
    tools.flat_map(|(_, env)| env).find_map(|variable| variable.strip_prefix("TZ=")).unwrap_or_default()
}
