//! Services that share the volumes or the network of another service, their *provider*: `volumes_from`
//! and `network_mode: service:NAME`.
//!
//! The mounts of the provider are copied into the service's spec. Updates, rollbacks and the rules for
//! local volumes then treat them like the service's own.

use skep_model::TaskSpec;
use skep_model::container::{Mount, MountKind};
use skep_model::service::DependencyCondition;

use crate::dependencies::ServiceDependency;
use crate::document::{YamlField, YamlMapReader};
use crate::networks::NetworkMode;
use crate::project::ComposeProject;
use crate::scope::ComposeContext;

/// An entry of `volumes_from`.
#[derive(Clone, Debug)]
pub(crate) struct VolumesFrom {
    /// The key of the provider in the Compose file.
    service: String,
    is_read_only: bool,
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
    depends_on: &mut Vec<ServiceDependency>,
    volumes_from: &[VolumesFrom],
    mode: Option<&NetworkMode>,
    field: &YamlField<'_>,
) {
    let network_provider = if let Some(NetworkMode::Service(key)) = mode { Some(key) } else { None };
    let service_in = |key| Some(field.keys().ok()?.text(key).ok()??.strip_prefix("service:")?.to_owned());
    let others: Vec<String> = ["ipc", "pid", "uts"].into_iter().filter_map(service_in).collect();
    for provider in volumes_from.iter().map(|from| &from.service).chain(network_provider).chain(&others) {
        match depends_on.iter_mut().find(|dependency| dependency.service == *provider) {
            Some(dependency) => dependency.is_required = true,
            None => depends_on.push(ServiceDependency {
                service: provider.clone(),
                condition: DependencyCondition::ServiceStarted,
                is_required: true,
                location: field.location(),
            }),
        }
    }
}

impl ComposeProject {
    /// Copies the mounts that the files declare, and the placement constraints. The services must be
    /// sorted by their dependencies.
    pub(crate) fn share_between_services(&mut self) {
        for index in 0..self.services.len() {
            self.inherit_mounts(index, |mount| mount.kind != MountKind::Tmpfs && !mount.source.is_empty());
        }
        self.share_constraints();
    }

    /// Gives the service at `index` the volumes of its `volumes_from` services. Call it once their
    /// anonymous volumes, including those of their images, have names.
    pub fn inherit_volumes(&mut self, index: usize) {
        self.inherit_mounts(index, |mount| mount.kind == MountKind::Volume && !mount.source.is_empty());
    }

    /// Returns whether another service mounts the volumes of the service at `index`.
    pub fn provides_volumes(&self, index: usize) -> bool {
        let mut all = self.services.iter().flat_map(|service| &service.volumes_from);
        all.any(|from| from.service == self.services[index].key)
    }

    fn inherit_mounts(&mut self, index: usize, is_shared: fn(&Mount) -> bool) {
        let (earlier, rest) = self.services.split_at_mut(index);
        let service = &mut rest[0];
        // If several providers have a mount at the same path, the last one wins.
        for from in service.volumes_from.clone().into_iter().rev() {
            let Some(provider) = earlier.iter().find(|provider| provider.key == from.service) else { continue };
            for mount in provider.mounts().iter().filter(|mount| is_shared(mount)) {
                if service.spec.has_mount_at(&mount.target) {
                    continue;
                }
                let mut mount = mount.of_first_replica();
                mount.read_only |= from.is_read_only;
                if mount.kind == MountKind::Volume {
                    // Only the provider's image fills a new volume.
                    mount.volume_options.get_or_insert_default().no_copy = true;
                }
                service
                    .local_binds
                    .extend(provider.local_binds.iter().find(|bind| bind.target == mount.target).cloned());
                service.task_mut().container.mounts.push(mount);
            }
        }
    }

    /// Adds the placement constraints of each service to its providers. The cluster places a provider
    /// first, and must choose a node on which the other services can run, too.
    pub(crate) fn share_constraints(&mut self) {
        for index in (0..self.services.len()).rev() {
            let task = self.services[index].spec.task_template.clone();
            let needs_host_files = self.services[index].needs_host_files;
            for provider in self.services.iter_mut().filter(|other| task.providers().any(|name| name == other.name())) {
                provider.needs_host_files |= needs_host_files;
                let constraints = &mut provider.task_mut().placement.constraints;
                for constraint in &task.placement.constraints {
                    if !constraints.contains(constraint) {
                        constraints.push(constraint.clone());
                    }
                }
            }
        }
    }
}
