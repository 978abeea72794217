//! The code of a service: the settings that describe its program, as opposed to its data and who has access.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ServiceSpec;
use crate::container::MountKind;

impl ServiceSpec {
    /// Returns this spec with the image, command, checks, hooks, variables, configs and target ports of `earlier`.
    #[must_use]
    pub fn with_code_of(&self, earlier: &Self) -> Self {
        let mut spec = self.with_targets_of(earlier);
        spec.author = self.author.max(earlier.author);
        spec.chosen_by.clone_from(&earlier.chosen_by);

        let task = Arc::make_mut(&mut spec.task_template);
        task.placement.platforms.clone_from(&earlier.task_template.placement.platforms);
        task.ready.clone_from(&earlier.task_template.ready);

        let container = &mut task.container;
        let old = &earlier.task_template.container;
        container.image.clone_from(&old.image);
        container.command.clone_from(&old.command);
        container.args.clone_from(&old.args);
        container.dir.clone_from(&old.dir);
        // The earlier image may not know the present user.
        container.user.clone_from(&old.user);
        container.healthcheck.clone_from(&old.healthcheck);
        container.extra.post_start.clone_from(&old.extra.post_start);
        container.extra.pre_stop.clone_from(&old.extra.pre_stop);
        container.env.clone_from(&old.env);
        container.configs.clone_from(&old.configs);

        // A mounted image holds no data. It has the read-only directories of a project, for example.
        let old_images = old.mounts.iter().filter(|mount| mount.kind == MountKind::Image);
        if !container.mounts.iter().filter(|mount| mount.kind == MountKind::Image).eq(old_images.clone()) {
            container.mounts.retain(|mount| mount.kind != MountKind::Image);
            container.mounts.extend(old_images.cloned());
        }
        spec
    }

    /// Returns whether both specs run the same program, on whichever ports.
    #[must_use]
    pub fn has_code_of(&self, other: &Self) -> bool {
        self.with_code_of(other).task_template == self.task_template
    }

    /// Returns this spec with routes and published ports that lead to the container ports of `earlier`.
    #[must_use]
    pub fn with_targets_of(&self, earlier: &Self) -> Self {
        let mut spec = self.clone();
        let old_targets = earlier.targets();
        // A route that `earlier` lacks follows the other routes and ports with the same target.
        let mut old_ports = BTreeMap::new();
        for (frontend, target) in self.targets() {
            old_ports.extend(old_targets.get(&frontend).map(|old| (target.port, old.port)));
        }

        for route in spec.routes.iter_mut().filter(|route| route.redirect.is_empty()) {
            match earlier.routes.iter().find(|old| old.address() == route.address() && old.redirect.is_empty()) {
                Some(old) => {
                    route.port = old.port;
                    route.strip_prefix = old.strip_prefix;
                    route.container_https = old.container_https;
                }
                None => route.port = old_ports.get(&route.port).copied().unwrap_or(route.port),
            }
        }
        for port in spec.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports) {
            let old = earlier.ports().find(|old| old.has_number_of(port)).map(|old| old.target_port);
            port.target_port = old.or_else(|| old_ports.get(&port.target_port).copied()).unwrap_or(port.target_port);
        }
        spec
    }
}
