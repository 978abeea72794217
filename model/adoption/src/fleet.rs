//! Groups Docker's containers and services into the units that a user can adopt.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::bail;
use skep_api_types::container::Container;
use skep_api_types::docker::{Inventory, PROJECT_LABEL, SERVICE_ID_LABEL, Swarm, SwarmService, TASK_ID_LABEL};
use skep_api_types::image::ImageConfig;
use skep_api_types::volume::Volume;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::task::RestartCondition;
use skep_model::{NodeId, ServiceMode};

use crate::cron_labels;

/// A node of the cluster whose Docker has answered.
#[derive(Clone, Debug)]
pub struct Host {
    pub node: NodeId,
    pub name: String,
    /// Whether the node is a manager of Skep's cluster.
    pub is_manager: bool,
    pub docker: Inventory,
}

/// Docker on all nodes.
#[derive(Clone, Debug, Default)]
pub struct Fleet {
    pub hosts: Vec<Host>,
    /// The names of the cluster's nodes, also of those without Docker.
    pub nodes: BTreeMap<NodeId, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Project,
    Stack,
    Service,
    Container,
}

/// A Compose project, a stack, or a service or container that belongs to neither.
#[derive(Clone, Debug)]
pub struct Workload<'a> {
    pub name: String,
    pub kind: Kind,
    pub members: Vec<Member<'a>>,
}

/// A part of a workload that becomes one service.
#[derive(Clone, Debug)]
pub struct Member<'a> {
    /// The key in a Compose file.
    pub key: String,
    /// For a service of a swarm: the service, and a manager of the swarm.
    pub service: Option<(&'a SwarmService, &'a Host)>,
    /// The containers, ordered by their numbers. Only a service may have none.
    pub replicas: Vec<Replica<'a>>,
}

#[derive(Clone, Copy, Debug)]
pub struct Replica<'a> {
    pub host: &'a Host,
    pub container: &'a Container,
}

/// Returns the last part of an image's name, without its tag: `traefik` for `registry:5000/library/traefik:v3`.
pub(crate) fn image_name(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default().rsplit('/').next().unwrap_or_default();
    name.split(':').next().unwrap_or_default()
}

impl Kind {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Project => "Compose project",
            Self::Stack => "stack",
            Self::Service => "service",
            Self::Container => "container",
        }
    }
}

impl Host {
    pub(crate) fn volume(&self, name: &str) -> Option<&Volume> {
        self.docker.volumes.iter().find(|volume| volume.name == name)
    }
}

impl<'a> Replica<'a> {
    #[must_use]
    pub fn name(&self) -> &'a str {
        self.container.name.trim_start_matches('/')
    }

    #[must_use]
    pub const fn is_running(&self) -> bool {
        self.container.state.running || self.container.state.restarting
    }

    pub(crate) fn label(&self, key: &str) -> Option<&'a str> {
        self.container.config.labels.get(key).map(String::as_str)
    }

    /// Returns whether Compose has created the container. Its labels could also come from its image.
    pub(crate) fn is_of_compose(&self) -> bool {
        let key = "com.docker.compose.config-hash";
        self.label(key)
            .is_some_and(|hash| self.image().and_then(|image| image.labels.get(key)).is_none_or(|it| it != hash))
    }

    /// Returns whether Compose has chosen the container's name, such as `shop-db-1`.
    pub(crate) fn has_numbered_name(&self) -> bool {
        let name = self.name();
        name.starts_with(self.workload())
            && self.label("com.docker.compose.container-number").is_some_and(|it| name.ends_with(it))
    }

    /// Returns whether a variable or an argument of another container on the host has this container's name.
    pub(crate) fn is_named_by_others(&self) -> bool {
        let others = self.host.docker.containers.iter().filter(|other| other.id != self.container.id);
        others.flat_map(|other| other.config.env.iter().chain(&other.args)).any(|text| text.contains(self.name()))
    }

    pub(crate) fn image(&self) -> Option<&'a ImageConfig> {
        self.host.docker.images.get(&self.container.image)
    }

    /// Returns the name of the workload that the container belongs to.
    pub(crate) fn workload(&self) -> &'a str {
        let labels = [PROJECT_LABEL, NAMESPACE_LABEL, "com.docker.swarm.service.name"];
        labels.into_iter().find_map(|key| self.label(key)).unwrap_or_else(|| self.name())
    }
}

impl<'a> Member<'a> {
    /// Returns the container that stands for all.
    #[must_use]
    pub fn first(&self) -> Option<Replica<'a>> {
        self.replicas.iter().find(|replica| replica.is_running()).or_else(|| self.replicas.first()).copied()
    }

    #[must_use]
    pub fn is_running(&self) -> bool {
        self.replicas.iter().any(Replica::is_running)
    }

    pub(crate) fn swarm(&self) -> Option<&'a Swarm> {
        self.service.and_then(|(_, manager)| manager.docker.swarm.as_ref())
    }

    /// Returns the IDs of the service or the containers.
    #[must_use]
    pub fn ids(&self) -> Vec<&'a str> {
        match self.service {
            Some((service, _)) => vec![&service.id],
            None => self.replicas.iter().map(|replica| replica.container.id.as_str()).collect(),
        }
    }

    pub(crate) fn contains(&self, replica: Replica<'_>) -> bool {
        let ids = self.ids();
        ids.contains(&replica.container.id.as_str())
            || replica.label(SERVICE_ID_LABEL).is_some_and(|id| ids.contains(&id))
    }

    /// Returns whether this is a service of a swarm that has done its work, such as a migration. A change of its spec or of its
    /// replicas would run it again, so it is left as it is.
    pub(crate) fn has_finished(&self) -> bool {
        let Some(((service, _), swarm)) = self.service.zip(self.swarm()) else { return false };
        let spec = &service.spec;
        let can_end = spec.mode.is_job()
            || spec
                .task_template
                .restart_policy
                .as_ref()
                .is_some_and(|policy| policy.condition != RestartCondition::Any);
        let has_tasks = self.is_running() || swarm.tasks.iter().any(|task| task.service_id == service.id);
        can_end
            && !has_tasks
            && spec.mode != (ServiceMode::Replicated { replicas: 0 })
            && !cron_labels::is_scheduled(spec)
    }

    /// Returns whether this is a service of a swarm that needs nothing of the nodes on which it happens to run. Its bind mounts
    /// are only read, or are on shared storage.
    pub(crate) fn keeps_placement(&self) -> bool {
        let Some((service, _)) = self.service else { return false };
        let is_shared = |path: &String| {
            !self.replicas.is_empty()
                && self.replicas.iter().all(|replica| replica.host.docker.shared_paths.contains(path))
        };
        service.spec.task_template.container.mounts.iter().all(|mount| !mount.binds_data() || is_shared(&mount.source))
    }

    /// Returns the labels that Traefik reads.
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.first().map(|replica| replica.container.config.labels.clone()).unwrap_or_default();
        labels.extend(self.service.into_iter().flat_map(|(service, _)| service.spec.labels.clone()));
        labels
    }
}

impl<'a> Workload<'a> {
    /// Returns whether Docker runs a part of the workload, or its swarm could start one.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.members.iter().any(|member| member.service.is_some() && !member.has_finished() || member.is_running())
    }

    /// Returns the IDs of its services and containers.
    #[must_use]
    pub fn ids(&self) -> Vec<&'a str> {
        self.members.iter().flat_map(Member::ids).collect()
    }

    /// Returns the hosts with containers, sorted by name.
    #[must_use]
    pub fn hosts(&self) -> Vec<&'a Host> {
        let hosts = self.members.iter().flat_map(|member| &member.replicas).map(|it| (&it.host.name, it.host));
        hosts.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    fn project_label(&self, key: &str) -> Option<&'a str> {
        let replicas = self.members.iter().flat_map(|member| &member.replicas).filter(|_| self.kind == Kind::Project);
        // The last `docker compose up` has created the newest container.
        replicas.max_by_key(|replica| replica.container.created)?.label(&format!("{PROJECT_LABEL}.{key}"))
    }

    /// Returns the directory of a Compose project, on the computer on which Compose has run.
    #[must_use]
    pub fn dir(&self) -> Option<&'a Path> {
        self.project_label("working_dir").map(Path::new).filter(|dir| dir.is_absolute())
    }

    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.paths("config_files")
    }

    #[must_use]
    pub fn env_files(&self) -> Vec<PathBuf> {
        self.paths("environment_file")
    }

    fn paths(&self, key: &str) -> Vec<PathBuf> {
        let Some((dir, list)) = self.dir().zip(self.project_label(key)) else { return Vec::new() };
        list.split(',').filter(|path| !path.is_empty()).map(|path| dir.join(path)).collect()
    }
}

impl Fleet {
    pub(crate) fn replicas(&self) -> impl Iterator<Item = Replica<'_>> {
        self.hosts
            .iter()
            .flat_map(|host| host.docker.containers.iter().map(move |container| Replica { host, container }))
    }

    /// Returns the host that has this ID in a swarm.
    pub(crate) fn swarm_host(&self, id: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| !id.is_empty() && host.docker.swarm_node == id)
    }

    /// Returns the services of all swarms, each with one manager.
    pub(crate) fn services(&self) -> Vec<(&SwarmService, &Host)> {
        let mut seen = BTreeSet::new();
        let all = self
            .hosts
            .iter()
            .flat_map(|host| host.docker.swarm.iter().flat_map(|it| &it.services).map(move |it| (it, host)));
        all.filter(|(service, _)| seen.insert(&service.id)).collect()
    }

    /// Returns the names of the hosts that run tasks of services which no manager among the nodes has listed.
    #[must_use]
    pub fn hosts_without_manager(&self) -> BTreeSet<&str> {
        let services = self.services();
        let is_unknown = |id: &str| services.iter().all(|(service, _)| service.id != id);
        let orphans =
            self.replicas().filter(|it| it.is_running() && it.label(SERVICE_ID_LABEL).is_some_and(is_unknown));
        orphans.map(|replica| replica.host.name.as_str()).collect()
    }

    /// Returns all workloads, sorted by name.
    #[must_use]
    pub fn workloads(&self) -> Vec<Workload<'_>> {
        let mut groups: BTreeMap<(&str, Kind, NodeId), BTreeMap<String, Member<'_>>> = BTreeMap::new();
        for (service, manager) in self.services() {
            let name = service.spec.name.as_str();
            let stack = service.spec.labels.get(NAMESPACE_LABEL).map(String::as_str);
            let key = stack.and_then(|stack| name.strip_prefix(stack)?.strip_prefix('_')).unwrap_or(name).to_owned();
            let mut tasks: Vec<_> = manager.docker.swarm.iter().flat_map(|swarm| &swarm.tasks).collect();
            tasks.retain(|task| task.service_id == service.id);
            tasks.sort_by_key(|task| task.slot);
            let find = |id: &str| self.replicas().find(|replica| replica.label(TASK_ID_LABEL) == Some(id));
            let replicas = tasks.iter().filter_map(|task| find(&task.id)).collect();
            let group =
                (stack.unwrap_or(name), if stack.is_some() { Kind::Stack } else { Kind::Service }, manager.node);
            groups
                .entry(group)
                .or_default()
                .insert(key.clone(), Member { key, service: Some((service, manager)), replicas });
        }

        let is_one_off = |replica: &Replica<'_>| replica.label("com.docker.compose.oneoff") == Some("True");
        let mut replicas: Vec<_> =
            self.replicas().filter(|it| it.label(SERVICE_ID_LABEL).is_none() && !is_one_off(it)).collect();
        let number = |replica: &Replica<'_>| replica.label("com.docker.compose.container-number")?.parse::<u64>().ok();
        replicas.sort_by_key(number);
        for replica in replicas {
            let names = replica.label(PROJECT_LABEL).zip(replica.label("com.docker.compose.service"));
            let (name, kind, key) = match names.filter(|_| replica.is_of_compose()) {
                Some((project, key)) => (project, Kind::Project, key),
                None => (replica.name(), Kind::Container, replica.name()),
            };
            let members = groups.entry((name, kind, replica.host.node)).or_default();
            let new = || Member { key: key.to_owned(), service: None, replicas: Vec::new() };
            members.entry(key.to_owned()).or_insert_with(new).replicas.push(replica);
        }
        let workload = |((name, kind, _), members): ((&str, Kind, _), BTreeMap<_, _>)| Workload {
            name: name.to_owned(),
            kind,
            members: members.into_values().collect(),
        };
        groups.into_iter().map(workload).collect()
    }

    /// Returns the workload for `NAME` or `NAME@NODE`, if there is one.
    pub fn find(&self, text: &str) -> anyhow::Result<Option<Workload<'_>>> {
        let (name, node) = text.split_once('@').map_or((text, None), |(name, node)| (name, Some(node)));
        let mut found = self.workloads();
        found.retain(|it| it.name == name && node.is_none_or(|node| it.hosts().iter().any(|host| host.name == node)));
        if found.len() > 1 {
            let describe = |it: &Workload<'_>| {
                let hosts: Vec<&str> = it.hosts().iter().map(|host| host.name.as_str()).collect();
                format!("a {} on {}", it.kind.as_str(), hosts.join(", "))
            };
            let all: Vec<String> = found.iter().map(describe).collect();
            bail!("Docker has several things with the name {name}: {}. Choose one with {name}@NODE", all.join("; "));
        }
        Ok(found.pop())
    }
}
