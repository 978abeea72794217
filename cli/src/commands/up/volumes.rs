//! Checks and removes the volumes of an application.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use skep_api_types::system::Info;
use skep_api_types::volume::{Volume, VolumeList};
use skep_compose::project::ComposeProject;
use skep_compose::scope::NAMESPACE_LABEL;
use skep_compose::service::ComposeService;
use skep_model::container::MountKind;

use crate::client::{Client, escape};
use crate::commands::stack::services;
use crate::output::print_line;

/// Maximum time to retry removing a volume that is still in use after its tasks have stopped.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns an error if an external volume does not exist. Without this check, the node would create
/// an empty volume.
pub(super) async fn check_external(client: &Client, project: &ComposeProject) -> anyhow::Result<()> {
    if project.external_volumes.is_empty() {
        return Ok(());
    }
    let existing: VolumeList = client.get("/volumes?nodes=all").await?;
    for name in &project.external_volumes {
        anyhow::ensure!(
            existing.volumes.iter().any(|volume| volume.name == *name),
            "volume {name} is declared as external, but does not exist: create it with 'skep volume create {name}'"
        );
    }
    Ok(())
}

/// The names of the volumes that a stack mounts.
#[derive(Default)]
pub(super) struct MountedVolumes {
    /// The local volumes that belong to the stack.
    own: BTreeSet<String>,
    /// The volumes that must be kept even if the stack once created them.
    external: BTreeSet<String>,
    /// The names of the services, with which the names of their anonymous volumes start.
    services: BTreeSet<String>,
    has_cluster_volumes: bool,
}

impl MountedVolumes {
    /// Returns whether the stack may have volumes that [`remove`] would delete.
    pub(super) fn has_removable(&self) -> bool {
        self.has_cluster_volumes || !self.own.is_subset(&self.external)
    }
}

/// Collects the volumes of a stack from both its deployed services and its Compose files.
pub(super) async fn mounted_by_stack(
    client: &Client,
    stack: &str,
    project: Option<&ComposeProject>,
) -> anyhow::Result<MountedVolumes> {
    let services = services(client, stack).await?;
    let deployed = services.iter().flat_map(|service| &service.spec.task_template.container.mounts);
    let declared = project.into_iter().flat_map(|project| &project.services).flat_map(ComposeService::mounts);
    let names = project.into_iter().flat_map(|project| &project.services).map(|service| service.name().to_owned());
    let names = names.chain(services.iter().map(|service| service.spec.name.clone())).collect();
    let mut volumes = MountedVolumes { services: names, ..MountedVolumes::default() };
    for mount in deployed.chain(declared) {
        let labels = mount.volume_options.as_ref().map(|options| &options.labels);
        let is_labelled = labels.and_then(|labels| labels.get(NAMESPACE_LABEL)).is_some_and(|name| name == stack);
        if mount.kind == MountKind::Cluster {
            volumes.has_cluster_volumes = true;
        } else if mount.kind == MountKind::Volume {
            let names = if is_labelled { &mut volumes.own } else { &mut volumes.external };
            names.insert(mount.source.clone());
        }
    }
    Ok(volumes)
}

/// Removes a stack's volumes from this node, and returns whether any existed. Fails if volumes
/// remain on other nodes.
pub(super) async fn remove(client: &Client, stack: &str, mounted: &MountedVolumes) -> anyhow::Result<bool> {
    let info: Info = client.get("/info").await?;
    let found: VolumeList = client.get("/volumes?nodes=all").await?;
    let stack_volumes = found.volumes.iter().filter(|volume| belongs_to_stack(volume, stack, mounted));
    let (mut found_any, mut remaining) = (false, String::new());
    for Volume { name, node, node_id, .. } in stack_volumes {
        found_any = true;
        match node {
            Some(node) if node_id.as_ref() != Some(&info.swarm.node_id) => {
                remaining += &format!("\n  on node {node}: skep volume rm {name}");
            }
            Some(_) | None => remove_one(client, name).await?,
        }
    }
    anyhow::ensure!(remaining.is_empty(), "volumes remain on other nodes. To remove them, run:{remaining}");
    Ok(found_any)
}

fn belongs_to_stack(volume: &Volume, stack: &str, mounted: &MountedVolumes) -> bool {
    let is_labelled = volume.labels.get(NAMESPACE_LABEL).is_some_and(|name| name == stack);
    // The labels of volumes on other nodes are unknown.
    let mut users = volume.services.iter().flatten().filter(|service| mounted.services.contains(*service));
    let is_anonymous = volume.mountpoint.is_empty() && users.any(|user| volume.name.starts_with(&format!("{user}_")));
    let is_own = is_labelled || is_anonymous || (volume.scope != "global" && mounted.own.contains(&volume.name));
    is_own && !mounted.external.contains(&volume.name)
}

async fn remove_one(client: &Client, name: &str) -> anyhow::Result<()> {
    print_line(&format!("Removing volume {name}"))?;
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match client.delete(&format!("/volumes/{}", escape(name))).await {
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            Ok(_) => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_cluster_volume_does_not_belong_to_the_stack() {
        let names = MountedVolumes { own: ["data".to_owned()].into(), ..MountedVolumes::default() };
        let mut volume = Volume { name: "data".into(), scope: "global".into(), ..Volume::default() };
        assert!(!belongs_to_stack(&volume, "shop", &names));
        volume.labels.insert(NAMESPACE_LABEL.into(), "shop".into());
        assert!(belongs_to_stack(&volume, "shop", &names));
    }
}
