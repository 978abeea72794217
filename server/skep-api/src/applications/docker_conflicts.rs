//! Refuses a deployment that would start without Docker's data, or would get in Docker's way.

use std::collections::BTreeSet;
use std::path::Path;

use skep_api_types::docker::{Claim, WorkloadClaim};
use skep_http::{ApiError, State, node_calls};
use skep_manager_core::applications::{Deployment, DryRun, services_of};
use skep_model::application::ApplicationSpec;
use skep_model::port::{PortConfig, Protocol};
use skep_model::project::directory_volume;
use skep_model::route::PROXY_PORTS;
use skep_model::{ManagedVolumeId, NodeId};
use skep_raft_store::Tables;

/// The highest number of claims that are read from one node.
const CLAIMS_MAX: usize = 20_000;

/// The things that a deployment would begin to use.
#[derive(Debug, Default)]
struct Additions {
    application: String,
    /// Whether the application has no services yet.
    is_first: bool,
    volumes: BTreeSet<String>,
    /// The paths that it would write to, each with its node if that is known.
    paths: Vec<(Option<NodeId>, String)>,
    /// The ports on all nodes.
    ports: Vec<PortConfig>,
}

/// Asks the nodes what Docker has, unless the deployment adds nothing. With `ignores_volumes`, volumes may start empty.
pub(crate) async fn check(
    state: &State,
    tables: &Tables,
    deployment: &Deployment,
    dry_run: &DryRun,
    ignores_volumes: bool,
) -> Result<(), ApiError> {
    let mut added = Additions::new(tables, deployment, dry_run);
    if ignores_volumes {
        added.volumes.clear();
    }
    ask_nodes(state, tables, &added).await
}

/// Fails if Docker runs an application that the cluster does not run yet.
pub(super) async fn check_project(state: &State, tables: &Tables, name: &str) -> Result<(), ApiError> {
    let is_first = tables.applications.by_name(name).is_none_or(|found| services_of(tables, found).next().is_none());
    ask_nodes(state, tables, &Additions { application: name.to_owned(), is_first, ..Additions::default() }).await
}

async fn ask_nodes(state: &State, tables: &Tables, added: &Additions) -> Result<(), ApiError> {
    if !added.is_first && added.volumes.is_empty() && added.paths.is_empty() && added.ports.is_empty() {
        return Ok(());
    }

    let nodes = tables.nodes.iter().cloned().collect();
    for (node, claims) in node_calls::ask_all::<Claim>(state, nodes, "/skep/v1/docker/claims", CLAIMS_MAX).await {
        let host = node.display_name();
        let conflict = match (claims, added.volumes.first()) {
            (Some(claims), _) => claims.iter().filter_map(|claim| added.conflict(claim, node.id, &host)).min(),
            (None, Some(volume)) if node.description.has_docker => Some(Conflict::Data(format!(
                "cannot check whether Docker on node {host} has data for the new volume {volume}. Try again later"
            ))),
            (None, _) => None,
        };
        let text = match conflict {
            None => continue,
            Some(Conflict::Project(text) | Conflict::Resource(text)) => text,
            Some(Conflict::Data(text)) => format!("{text}, or start with empty volumes: 'skep up --new-volumes'"),
        };
        return Err(ApiError::conflict(format!("nothing was deployed: {text}")));
    }
    Ok(())
}

/// A sentence for the user. The first kind explains the most.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Conflict {
    Project(String),
    Data(String),
    Resource(String),
}

fn written_binds(spec: &ApplicationSpec) -> BTreeSet<(Option<NodeId>, String)> {
    let tasks = spec.services.iter().map(|service| &service.spec.task_template);
    let binds = tasks.flat_map(|task| task.container.mounts.iter().map(|mount| (task.files_node, mount)));
    binds.filter(|(_, mount)| mount.binds_data()).map(|(node, mount)| (node, mount.source.clone())).collect()
}

fn mesh_ports(spec: &ApplicationSpec) -> Vec<PortConfig> {
    let specs = || spec.services.iter().map(|service| &service.spec);
    let mut ports: Vec<PortConfig> = specs().flat_map(|spec| spec.ingress_ports()).cloned().collect();
    if specs().any(|spec| !spec.routes.is_empty()) {
        let tcp = |published_port| PortConfig { protocol: Protocol::Tcp, published_port, ..PortConfig::default() };
        ports.extend(PROXY_PORTS.map(tcp));
    }
    ports
}

impl Additions {
    fn new(tables: &Tables, deployment: &Deployment, DryRun { before, after, .. }: &DryRun) -> Self {
        let exists = |name: &String| {
            tables.managed_volumes.get(ManagedVolumeId::of(name)).is_some_and(|volume| volume.has_data())
                || tables.nodes.iter().any(|node| node.description.volume(name).is_some())
        };
        let mounts = after.services.iter().flat_map(|service| service.spec.named_volumes());
        let volumes = mounts.filter(|(name, mount)| mount.local_volume().is_some() && !exists(name));
        let volumes: BTreeSet<String> = volumes.map(|(name, _)| name).collect();

        let known: BTreeSet<String> = written_binds(before).into_iter().map(|(_, path)| path).collect();
        let mut paths: Vec<_> = written_binds(after).into_iter().filter(|(_, path)| !known.contains(path)).collect();
        for directory in &deployment.project.directories {
            if volumes.contains(&directory_volume(&deployment.application, &directory.path)) {
                // Docker has the path as the user has written it, which may have links.
                let path = Path::new(&deployment.project.path).join(&directory.path).display().to_string();
                paths.push((deployment.host_node, path));
                paths.extend(directory.on_node.iter().map(|place| (Some(place.node), place.path.clone())));
            }
        }

        let known = mesh_ports(before);
        let mut ports = mesh_ports(after);
        ports.retain(|port| port.published_port != 0 && !known.iter().any(|old| old.conflicts_with(port)));
        Self {
            application: deployment.application.clone(),
            is_first: before.services.is_empty(),
            volumes,
            paths,
            ports,
        }
    }

    fn conflict(&self, claim: &Claim, node: NodeId, host: &str) -> Option<Conflict> {
        let own = &self.application;
        let WorkloadClaim { name, is_project, is_running, has_volumes, binds, ports } = match claim {
            Claim::Workload(workload) => workload,
            Claim::Volume(name) => {
                return self.volumes.contains(name).then(|| {
                    Conflict::Data(format!(
                        "volume {name} would start empty, but Docker has one of that name on node {host}. Take it over \
                         with 'skep adopt {own}'"
                    ))
                });
            }
        };

        let is_own = self.is_first && *is_project && name == own;
        if is_own && *is_running {
            let text = format!("Docker runs {own} on node {host}. Move it with its data: 'skep adopt {own}'");
            return Some(Conflict::Project(text));
        }
        let mut paths = self.paths.iter().filter(|(place, _)| place.is_none_or(|place| place == node));
        if let Some((_, path)) = paths.find(|(_, path)| binds.iter().any(|bind| Path::new(bind).starts_with(path))) {
            return Some(Conflict::Project(format!(
                "Docker's {name} on node {host} keeps data in {path}. Move it with 'skep adopt {name}', or remove its \
                 containers"
            )));
        }
        if is_own && *has_volumes && !self.volumes.is_empty() {
            let text =
                format!("Docker has the volumes of {own} on node {host}. Take them over with 'skep adopt {own}'");
            return Some(Conflict::Data(text));
        }
        let port = self.ports.iter().find(|port| ports.iter().any(|used| used.conflicts_with(port)))?.published_port;
        Some(Conflict::Resource(format!(
            "Docker's {name} has port {port} on node {host}, and Skep would publish it on all nodes. Choose another \
             port, or see 'skep adopt {name}'"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_deployment_adds_can_collide_with_docker() {
        let node = NodeId::from_u128(1);
        let port = |published_port| PortConfig { published_port, ..PortConfig::default() };
        let added = Additions {
            application: "shop".into(),
            is_first: true,
            volumes: ["shop_db".to_owned()].into(),
            paths: vec![(Some(node), "/srv/shop/data".into()), (Some(NodeId::from_u128(2)), "/srv/other".into())],
            ports: vec![port(8080)],
        };
        let shop = WorkloadClaim { name: "shop".into(), is_project: true, ..WorkloadClaim::default() };
        let other = WorkloadClaim { name: "other".into(), is_running: true, ..WorkloadClaim::default() };
        let with_bind = |path: &str| Claim::Workload(WorkloadClaim { binds: vec![path.into()], ..other.clone() });
        for (claim, expected) in [
            (Claim::Volume("shop_db".into()), Some("would start empty")),
            (Claim::Volume("blog_db".into()), None),
            (Claim::Workload(WorkloadClaim { is_running: true, ..shop.clone() }), Some("Docker runs shop")),
            (Claim::Workload(WorkloadClaim { has_volumes: true, ..shop.clone() }), Some("has the volumes")),
            (Claim::Workload(shop), None),
            (with_bind("/srv/shop/data/base"), Some("keeps data in")),
            (with_bind("/"), None),
            (with_bind("/srv/other"), None),
            (Claim::Workload(WorkloadClaim { ports: vec![port(8080)], ..other.clone() }), Some("port 8080")),
        ] {
            let found = added.conflict(&claim, node, "n1").map(|conflict| format!("{conflict:?}"));
            assert_eq!(found.is_some(), expected.is_some(), "{claim:?}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{claim:?}");
        }
    }
}
