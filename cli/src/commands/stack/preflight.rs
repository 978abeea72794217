//! Checks a Compose project against the cluster before a deployment changes anything.

use skep_api::ServiceMode;
use skep_engine_api::node::Node;
use skep_engine_api::service::Service;

use super::project::ComposeProject;
use super::scope::NAMESPACE_LABEL;

/// Returns an error if the project publishes a port that an existing service uses. Ignores services
/// that the deployment updates or, if `prune` is set, removes.
pub(super) fn check_ports(project: &ComposeProject, existing: &[Service], prune: bool) -> anyhow::Result<()> {
    for other in existing {
        let owner = &other.spec.name;
        let is_updated = project.services.iter().any(|service| service.name() == owner);
        let is_in_stack = other.spec.labels.get(NAMESPACE_LABEL) == Some(&project.name);
        if is_in_stack && (is_updated || (prune && !project.contains(owner))) {
            continue;
        }
        for service in &project.services {
            for port in service.spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports) {
                anyhow::ensure!(
                    !other.endpoint.ports.iter().any(|used| used.conflicts_with(port)),
                    "cannot deploy service {}: port {} is already in use by service {owner}",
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
pub(in crate::commands) fn check_platforms(project: &ComposeProject, nodes: &[Node]) -> anyhow::Result<()> {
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
            "cannot deploy service {}: no node has the platform {}/{}: add such a node, or remove 'platform'",
            service.name(),
            first.os,
            first.architecture
        );
    }
    Ok(())
}
