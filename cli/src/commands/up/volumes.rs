//! Checks and removes the volumes of an application.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use skep_api_types::managed_volume::{ManagedVolume, RemoveRequest};
use skep_api_types::system::Info;
use skep_api_types::volume::{Volume, VolumeList};
use skep_compose::project::ComposeProject;
use skep_compose::scope::NAMESPACE_LABEL;
use skep_compose::service::ComposeService;
use skep_model::container::MountKind;

use crate::client::{Client, escape, is_not_found};
use crate::commands::stack::services;
use crate::commands::volume::copies::{delete_copies, managed_volumes};
use crate::confirmation::confirm;
use crate::operations::print_escaped;
use crate::output::CollectedErrors;

/// Maximum time to retry removing a volume that the cluster does not record. The container of a
/// stopped task may still use it.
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
    let mut volumes = MountedVolumes::default();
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

/// The volumes that belong to a stack.
struct StackVolumes {
    /// The names of the volumes whose copies the cluster deletes.
    recorded: Vec<String>,
    /// CSI volumes, volumes that mount a device, and volumes that no task has used.
    others: Vec<Volume>,
}

async fn find(client: &Client, stack: &str, mounted: &MountedVolumes) -> anyhow::Result<StackVolumes> {
    let is_own = |volume: &ManagedVolume| {
        let is_own = volume.application == stack || mounted.own.contains(&volume.name);
        is_own && !mounted.external.contains(&volume.name)
    };
    let named = managed_volumes(client).await?.into_iter().filter(|volume| volume.is_recorded() && is_own(volume));
    let recorded: Vec<String> = named.map(|volume| volume.name).collect();
    let VolumeList { volumes: mut others, .. } = client.get("/volumes?nodes=all").await?;
    others.retain(|volume| belongs_to_stack(volume, stack, mounted) && !recorded.contains(&volume.name));
    Ok(StackVolumes { recorded, others })
}

/// Asks the user on a terminal whether to delete a stack's volumes.
pub(super) async fn confirm_removal(
    client: &Client,
    stack: &str,
    mounted: &MountedVolumes,
    is_confirmed: bool,
) -> anyhow::Result<()> {
    let StackVolumes { recorded, others } = find(client, stack, mounted).await?;
    let names: BTreeSet<String> = recorded.into_iter().chain(others.into_iter().map(|volume| volume.name)).collect();
    let list = names.into_iter().collect::<Vec<_>>().join(", ");
    confirm(is_confirmed || list.is_empty(), &format!("This deletes the data of these volumes on all nodes: {list}."))
}

/// Removes a stack's volumes from all nodes, and returns whether any existed.
pub(super) async fn remove(client: &Client, stack: &str, mounted: &MountedVolumes) -> anyhow::Result<bool> {
    let StackVolumes { recorded, others } = find(client, stack, mounted).await?;
    let (found_any, mut failures) = (!recorded.is_empty() || !others.is_empty(), CollectedErrors::default());
    let names: BTreeSet<&String> = recorded.iter().chain(others.iter().map(|volume| &volume.name)).collect();
    names.into_iter().try_for_each(|name| print_escaped(&format!("Removing volume {name}")))?;
    if !recorded.is_empty() {
        failures.record(delete_copies(client, &RemoveRequest { volumes: recorded, ..RemoveRequest::default() }).await);
    }
    let info: Info = client.get("/info").await?;
    for Volume { name, node_id, .. } in others {
        let other_node = node_id.filter(|id| *id != info.swarm.node_id);
        let proxy = other_node.map(|id| format!("/skep/v1/nodes/{id}/proxy")).unwrap_or_default();
        failures.record(delete_when_released(client, &format!("{proxy}/volumes/{}", escape(&name))).await);
    }
    failures.finish().map(|()| found_any)
}

fn belongs_to_stack(volume: &Volume, stack: &str, mounted: &MountedVolumes) -> bool {
    let is_labelled = volume.labels.get(NAMESPACE_LABEL).is_some_and(|name| name == stack);
    // The labels of volumes on other nodes are unknown.
    let is_own = is_labelled || (volume.scope != "global" && mounted.own.contains(&volume.name));
    is_own && !mounted.external.contains(&volume.name)
}

async fn delete_when_released(client: &Client, path: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match client.delete(path).await {
            Err(error) if is_not_found(&error) => return Ok(()),
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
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
