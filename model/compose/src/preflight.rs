//! Checks a Compose project against the cluster before a deployment changes anything.

use std::collections::BTreeSet;

use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_model::ServiceMode;

use crate::project::ComposeProject;
use crate::scope::NAMESPACE_LABEL;

/// Returns an error if a service publishes a port that another service still uses at that point of
/// the deployment. If `prune` is set, ignores the services that the deployment removes.
pub fn check_ports(project: &ComposeProject, existing: &[Service], prune: bool) -> anyhow::Result<()> {
    for other in existing {
        let owner = &other.spec.name;
        let is_in_stack = other.spec.labels.get(NAMESPACE_LABEL) == Some(&project.name);
        let is_orphan = is_in_stack && !project.contains(owner);
        if is_orphan && prune {
            continue;
        }
        let hint = if is_orphan {
            ", which is no longer in the Compose files: add --remove-orphans (--prune for 'skep stack deploy')"
                .to_owned()
        } else if is_in_stack {
            format!(": to move or swap ports, run 'skep service rm {owner}' and deploy again")
        } else {
            String::new()
        };
        // Services are deployed in order, so the old ports of `other` are free after its own update.
        for service in project.services.iter().take_while(|service| !is_in_stack || service.name() != owner) {
            for port in service.spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports) {
                anyhow::ensure!(
                    !other.endpoint.ports.iter().any(|used| used.conflicts_with(port)),
                    "cannot deploy service {}: port {} is already in use by service {owner}{hint}",
                    service.name(),
                    port.published_port
                );
            }
        }
    }
    Ok(())
}

/// Returns an error if a service requires a platform that no node has, because its tasks would stay
/// pending forever.
pub fn check_platforms(project: &ComposeProject, nodes: &[Node]) -> anyhow::Result<()> {
    for service in &project.services {
        // These services converge even if no task runs.
        if matches!(service.spec.mode, ServiceMode::Global | ServiceMode::Replicated { replicas: 0 }) {
            continue;
        }
        let platforms = &service.spec.task_template.placement.platforms;
        let Some(first) = platforms.first() else { continue };
        let is_suitable = |node: &Node| {
            let actual = &node.description.platform;
            // A node that has just joined may not have reported its platform yet.
            actual.os.is_empty() || platforms.iter().any(|platform| platform.runs_on(actual))
        };
        anyhow::ensure!(
            nodes.iter().any(is_suitable),
            "cannot deploy service {}: no node has the platform {}/{} (available: {}): add such a node, or change \
             or remove 'platform'",
            service.name(),
            first.os,
            first.architecture,
            list_platforms(nodes)
        );
    }
    Ok(())
}

/// Lists the distinct platforms of the nodes, as Compose files spell them.
fn list_platforms(nodes: &[Node]) -> String {
    let platforms = nodes.iter().map(|node| &node.description.platform);
    let names: BTreeSet<String> = platforms
        .map(|platform| format!("{}/{}", platform.os, platform.architecture))
        .map(|name| name.replace("x86_64", "amd64").replace("aarch64", "arm64"))
        .collect();
    Vec::from_iter(names).join(", ")
}
