//! Lists what Docker has.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;
use skep_api_types::container::{Container, ContainerSummary};
use skep_api_types::docker::{
    Claim, Inventory, KEEPER_LABEL, PROJECT_LABEL, Swarm, SwarmNode, SwarmService, SwarmTask, WorkloadClaim,
};
use skep_api_types::image::ImageConfig;
use skep_api_types::payload::PayloadSpec;
use skep_api_types::volume::VolumeList;
use skep_host_files::mounts::file_system_type;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::port::{PortConfig, Protocol};
use skep_model::{NodeRole, NodeSpec, SecretId, ServiceMode};

use crate::client::{Docker, DockerError, escape};

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Info {
    pub(crate) docker_root_dir: PathBuf,
    security_options: Vec<String>,
    swarm: SwarmInfo,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmInfo {
    #[serde(rename = "NodeID")]
    node_id: String,
    control_available: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Image {
    id: String,
    repo_tags: Vec<String>,
    config: ImageConfig,
}

/// A node, a secret or a config.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmObject<S> {
    #[serde(rename = "ID")]
    id: String,
    spec: S,
    description: NodeDescription,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeDescription {
    hostname: String,
    engine: Labelled,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Labelled {
    labels: BTreeMap<String, String>,
}

/// Returns whether a path is on a file system that several hosts can mount.
fn is_shared(path: &Path) -> bool {
    const KINDS: [&str; 9] = ["nfs", "nfs4", "cifs", "smb3", "ceph", "gfs2", "ocfs2", "lustre", "virtiofs"];
    const PROGRAMS: [&str; 7] = ["glusterfs", "ceph-fuse", "juicefs", "seaweedfs", "sshfs", "s3fs", "rclone"];
    file_system_type(path).is_some_and(|kind| match kind.strip_prefix("fuse.") {
        Some(program) => PROGRAMS.contains(&program),
        None => KINDS.contains(&kind.as_str()),
    })
}

impl Docker {
    pub(crate) async fn containers(&self) -> Result<Vec<ContainerSummary>, DockerError> {
        let mut all: Vec<ContainerSummary> = self.get("/containers/json?all=1").await?;
        all.retain(|container| !container.labels.contains_key(KEEPER_LABEL));
        Ok(all)
    }

    pub(crate) async fn container(&self, id: &str) -> Result<Option<Container>, DockerError> {
        self.find(&format!("/containers/{}/json", escape(id))).await
    }

    /// Returns the tasks that should run.
    pub(crate) async fn tasks(&self) -> Result<Vec<SwarmTask>, DockerError> {
        self.get(&format!("/tasks?filters={}", escape(r#"{"desired-state":["ready","running"]}"#))).await
    }

    /// Returns all objects, with the settings of each container.
    pub async fn inventory(&self) -> Result<Inventory, DockerError> {
        let info: Info = self.get("/info").await?;
        let mut inventory = Inventory {
            shifts_owners: info.security_options.iter().any(|it| it == "name=userns" || it == "name=rootless"),
            swarm_node: info.swarm.node_id,
            volumes: self.get::<VolumeList>("/volumes").await?.volumes,
            networks: self.get("/networks").await?,
            swarm: if info.swarm.control_available { Some(self.swarm().await?) } else { None },
            ..Inventory::default()
        };
        for image in self.get::<Vec<Image>>("/images/json").await? {
            inventory.tags.extend(image.repo_tags.into_iter().map(|tag| (tag, image.id.clone())));
        }

        for summary in self.containers().await? {
            let Some(mut container) = self.container(&summary.id).await? else { continue };
            container.state.health.iter_mut().for_each(|health| health.log.clear());
            if !inventory.images.contains_key(&container.image)
                && let Some(image) = self.find::<Image>(&format!("/images/{}/json", escape(&container.image))).await?
            {
                inventory.images.insert(container.image.clone(), image.config);
            }
            let binds = container.mounts.iter().filter(|it| it.kind == "bind" && Path::new(&it.source).is_dir());
            inventory.directories.extend(binds.map(|mount| mount.source.clone()));
            let shared =
                container.mounts.iter().filter(|mount| mount.kind == "bind" && is_shared(Path::new(&mount.source)));
            inventory.shared_paths.extend(shared.map(|mount| mount.source.clone()));
            inventory.containers.push(container);
        }
        Ok(inventory)
    }

    async fn swarm(&self) -> Result<Swarm, DockerError> {
        let describe = |node: SwarmObject<NodeSpec>| SwarmNode {
            id: node.id,
            hostname: node.description.hostname,
            is_manager: node.spec.role == NodeRole::Manager,
            labels: node.spec.labels,
            engine_labels: node.description.engine.labels,
        };
        let nodes: Vec<SwarmObject<NodeSpec>> = self.get("/nodes").await?;
        let secrets: Vec<SwarmObject<PayloadSpec>> = self.get("/secrets").await?;
        let configs: Vec<SwarmObject<PayloadSpec>> = self.get("/configs").await?;
        Ok(Swarm {
            nodes: nodes.into_iter().map(describe).collect(),
            services: self.services().await?,
            tasks: self.tasks().await?,
            secrets: secrets.into_iter().map(|secret| (secret.spec.name, secret.id)).collect(),
            configs: configs.into_iter().map(|config| config.spec).collect(),
        })
    }

    async fn services(&self) -> Result<Vec<SwarmService>, DockerError> {
        let all: Vec<Value> = self.get("/services").await?;
        // Other services run plugins.
        all.into_iter()
            .filter(|it| it.pointer("/Spec/TaskTemplate/ContainerSpec").is_some())
            .map(read_service)
            .collect()
    }

    /// Returns what a deployment could collide with.
    pub async fn claims(&self) -> Result<Vec<Claim>, DockerError> {
        let volumes = self.get::<VolumeList>("/volumes").await?.volumes;
        // Skep mounts the same device, so such a volume does not start empty.
        let with_files = volumes.into_iter().filter(|volume| !volume.options.contains_key("device"));
        let mut claims: Vec<Claim> = with_files.map(|volume| Claim::Volume(volume.name)).collect();
        claims.extend(self.containers().await?.iter().map(claim_of).map(Claim::Workload));

        if self.get::<Info>("/info").await?.swarm.control_available {
            // A swarm without a quorum lists nothing, but its containers are known.
            for SwarmService { spec, ports, .. } in self.services().await.unwrap_or_default() {
                let stack = spec.labels.get(NAMESPACE_LABEL);
                claims.push(Claim::Workload(WorkloadClaim {
                    name: stack.unwrap_or(&spec.name).clone(),
                    is_project: stack.is_some(),
                    is_running: matches!(spec.mode, ServiceMode::Replicated { replicas } if replicas > 0),
                    ports,
                    ..WorkloadClaim::default()
                }));
            }
        }
        Ok(claims)
    }
}

fn claim_of(container: &ContainerSummary) -> WorkloadClaim {
    let label = |key: &str| container.labels.get(key).map(String::as_str);
    let project = label(PROJECT_LABEL).or_else(|| label(NAMESPACE_LABEL));
    let own_name = container.names.first().map_or("", |name| name.trim_start_matches('/'));
    let binds = container.mounts.iter().filter(|mount| mount.kind == "bind" && mount.rw);
    let ports = container.ports.iter().filter_map(|port| {
        let host_ip = port.ip.parse().ok().filter(|ip: &std::net::Ipv4Addr| !ip.is_unspecified());
        let protocol = Protocol::from_name(&port.protocol)?;
        Some(PortConfig { protocol, published_port: port.public_port?, host_ip, ..PortConfig::default() })
    });
    WorkloadClaim {
        name: project.or_else(|| label("com.docker.swarm.service.name")).unwrap_or(own_name).to_owned(),
        is_project: project.is_some(),
        is_running: may_run(container),
        has_volumes: container.mounts.iter().any(|mount| mount.kind == "volume"),
        binds: binds.map(|mount| mount.source.clone()).collect(),
        ports: ports.collect(),
    }
}

/// Returns whether a container has processes, or is about to get them again.
pub(crate) fn may_run(container: &ContainerSummary) -> bool {
    matches!(container.state.as_str(), "running" | "paused" | "restarting")
}

fn read_service(mut service: Value) -> Result<SwarmService, DockerError> {
    for (list, key) in [("Secrets", "SecretID"), ("Configs", "ConfigID")] {
        let references = service.pointer_mut(&format!("/Spec/TaskTemplate/ContainerSpec/{list}"));
        for reference in references.and_then(Value::as_array_mut).into_iter().flatten() {
            reference[key] = SecretId::from_u128(0).to_string().into();
        }
    }
    // Older clients put the networks next to the template.
    if let Some(networks) = service.pointer("/Spec/Networks").cloned() {
        let template = service["Spec"]["TaskTemplate"].as_object_mut();
        template.map(|template| template.entry("Networks").or_insert(networks));
    }
    service["Ports"] = service.pointer("/Endpoint/Ports").cloned().unwrap_or_default();
    let name = service["Spec"]["Name"].to_string();
    skep_api_types::json::from_value(service)
        .map_err(|error| DockerError::Unexpected(format!("cannot read Docker's service {name}: {error}")))
}
