//! Services that share the volumes or the network of another service, their *provider*: `volumes_from`
//! and `network_mode: service:NAME`.
//!
//! The mounts of the provider are copied into the service's spec. Updates, rollbacks and the rules for
//! local volumes then treat them like the service's own.

use skep_model::TaskSpec;
use skep_model::service::DependencyCondition;

use crate::dependencies::ServiceDependency;
use crate::document::{YamlField, YamlMapReader};
use crate::networks::NetworkMode;
use crate::scope::ComposeContext;

/// An entry of `volumes_from`.
#[derive(Clone, Debug)]
pub(crate) struct VolumesFrom {
    /// The key of the provider in the Compose file.
    pub(crate) service: String,
    pub(crate) is_read_only: bool,
}

/// Reads `volumes_from`, and ties `task` to the nodes of these services.
pub(crate) fn volumes_from(
    scope: &ComposeContext<'_>,
    keys: &mut YamlMapReader<'_>,
    task: &mut TaskSpec,
) -> anyhow::Result<Vec<VolumesFrom>> {
    let mut all = Vec::new();
    for field in keys.items("volumes_from")? {
        let text = field.text()?;
        let container = text.strip_prefix("container:");
        let source = container.unwrap_or(&text);
        let (name, mode) = source.split_once(':').unwrap_or((source, "rw"));
        let service = if container.is_some() { scope.service_of_container(&field, name)? } else { name.to_owned() };
        task.colocated_with.push(scope.service_name(&service));
        all.push(VolumesFrom { service, is_read_only: mode.split(',').any(|mode| mode == "ro") });
    }
    Ok(all)
}

/// Makes a service depend on its providers, and on the services in keys such as `pid: service:NAME`, as
/// Compose does.
pub(crate) fn add_dependencies(
    scope: &ComposeContext<'_>,
    depends_on: &mut Vec<ServiceDependency>,
    volumes_from: &[VolumesFrom],
    mode: Option<&NetworkMode>,
    field: &YamlField<'_>,
) {
    let network_provider = if let Some(NetworkMode::Service(key)) = mode { Some(key) } else { None };
    let service_in = |key| scope.provider_in(&field.keys().ok()?.take(key)?).ok()?;
    let others: Vec<String> = ["ipc", "pid", "uts"].into_iter().filter_map(service_in).collect();
    for provider in volumes_from.iter().map(|from| &from.service).chain(network_provider).chain(&others) {
        match depends_on.iter_mut().find(|dependency| dependency.service == *provider) {
            Some(dependency) => dependency.is_required = true,
            None => depends_on.push(ServiceDependency {
                service: provider.clone(),
                condition: DependencyCondition::ServiceStarted,
                is_required: true,
                restart: network_provider == Some(provider) || others.contains(provider),
                location: field.location(),
            }),
        }
    }
}
