//! Copies the volumes and the constraints of providers to the services that share them.

use skep_model::container::{Mount, MountKind};

use crate::project::ComposeProject;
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
