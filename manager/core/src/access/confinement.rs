//! Refuses the settings of a service that lead to root on a node, or to another application.
//!
//! The patterns name every field, so that a new setting does not compile until it has a rule.

use skep_model::anonymous_volumes::NAMESPACE_LABEL;
use skep_model::container::{ContainerSpec, Mount, MountKind, Privileges};
use skep_model::route::Route;
use skep_model::task::NetworkAttachmentConfig;
use skep_model::{ManagedVolumeId, ServiceSpec, TaskSpec};
use skep_tables::Tables;

use super::ownership::{owner, owner_of_name};
use crate::routes;

/// The log drivers that neither read files of the host nor make the daemon connect to an address.
const LOG_DRIVERS: [&str; 5] = ["", "json-file", "local", "journald", "none"];
/// The limits with which a process cannot take over the node's scheduler.
const ULIMITS: [&str; 6] = ["core", "fsize", "memlock", "nofile", "nproc", "stack"];
/// The ports of Docker's API, of the managers, and of the traffic between nodes.
const CLUSTER_PORTS: [u16; 6] = [2375, 2376, 2377, 4789, 4790, 7946];

/// The rules for the services of one application. Errors complete a sentence about the service.
pub(super) struct Confinement<'a> {
    pub(super) tables: &'a Tables,
    pub(super) application: &'a str,
}

fn refuse_if(condition: bool, reason: impl ToString) -> Result<(), String> {
    if condition { Err(reason.to_string()) } else { Ok(()) }
}

impl Confinement<'_> {
    pub(super) fn check_service(&self, spec: &ServiceSpec) -> Result<(), String> {
        let ServiceSpec {
            task_template,
            endpoint_spec,
            routes,
            volume_policies,
            name: _,
            labels: _,
            mode: _,
            update_config: _,
            rollback_config: _,
            depends_on: _,
            schedule: _,
            fresh_volumes: _,
            autoscale: _,
            prefer: _,
        } = spec;
        self.check_task(task_template)?;
        // A published port takes the connections of any program of the host, such as the SSH server.
        for port in endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).map(|port| port.published_port) {
            let is_reserved = (1..1024).contains(&port) && ![80, 443].contains(&port) || CLUSTER_PORTS.contains(&port);
            refuse_if(is_reserved, format!("it publishes port {port}, which programs of the hosts may need"))?;
        }
        volume_policies.iter().try_for_each(|policy| self.check_volume_name(&policy.volume))?;
        routes.iter().try_for_each(|route| self.check_route(route))
    }

    pub(super) fn check_task(&self, task: &TaskSpec) -> Result<(), String> {
        self.check_own_settings(task)?;
        // The owner's volumes are mounts of this task, but its network is not.
        let mut owners = task.owners().map(|name| (name, self.tables.services.by_name(name)));
        owners.try_for_each(|(name, service)| {
            self.require_own("service", name, service.and_then(|service| service.spec.application()))?;
            let shared = service.filter(|_| task.network_owner() == Some(name)).map(|it| &it.spec.task_template);
            refuse_if(shared.is_some_and(|it| it.network_owner().is_some()), "it shares a shared network")?;
            shared.map_or(Ok(()), |shared| self.check_own_settings(shared).and_then(|()| self.check_tasks_of(name)))
        })
    }

    /// Checks the tasks of a service that may still run, which can have an earlier spec.
    pub(super) fn check_tasks_of(&self, service: &str) -> Result<(), String> {
        let tasks = self.tables.tasks.iter().filter(|task| task.service_name == service);
        tasks.filter(|task| !task.status.state.is_terminal()).try_for_each(|task| self.check_own_settings(&task.spec))
    }

    fn check_own_settings(&self, task: &TaskSpec) -> Result<(), String> {
        let TaskSpec {
            container,
            log_driver,
            networks,
            resources: _,
            restart_policy: _,
            placement: _,
            force_update: _,
            runtime: _,
            colocated_with: _,
            exclusive: _,
        } = task;
        let driver = log_driver.as_ref().map_or("", |driver| &driver.name);
        let has_options = log_driver
            .as_ref()
            .is_some_and(|it| it.name.is_empty() && it.options.keys().any(|key| !key.starts_with("max-")));
        refuse_if(!LOG_DRIVERS.contains(&driver) || has_options, "its log driver is not json-file, local or journald")?;
        networks.iter().filter(|network| network.owner().is_none()).try_for_each(|it| self.check_network(it))?;
        self.check_container(container)
    }

    fn check_container(&self, container: &ContainerSpec) -> Result<(), String> {
        #[rustfmt::skip]
        let ContainerSpec {
            privileged, devices, capability_add, privileges, ulimits, oom_score_adj, mounts, secrets, configs,
            image: _, registry_auth: _, labels: _, command: _, args: _, hostname: _, env: _, dir: _, user: _,
            groups: _, init: _, tty: _, open_stdin: _, read_only: _, stop_signal: _, stop_grace_period: _,
            healthcheck: _, hosts: _, dns: _, isolation: _, sysctls: _, capability_drop: _,
        } = container;
        refuse_if(*privileged, "it is privileged")?;
        refuse_if(!devices.is_empty(), "it uses devices of the host")?;
        refuse_if(!capability_add.is_empty(), "it adds capabilities")?;
        let rest = privileges.clone().map(|it| Privileges { no_new_privileges: None, ..it });
        refuse_if(!Privileges::are_default(rest.as_ref()), "it changes its seccomp, AppArmor or SELinux profile")?;
        refuse_if(*oom_score_adj < 0, "it has a negative oom_score_adj")?;
        for limit in ulimits {
            refuse_if(!ULIMITS.contains(&limit.name.as_str()), format!("it changes the ulimit {}", limit.name))?;
        }
        for used in secrets {
            let found = self.tables.secrets.get(used.secret_id).map(|secret| &secret.spec);
            self.require_own(
                "secret",
                &used.secret_name,
                found.and_then(|it| owner(self.tables, &it.name, &it.labels)),
            )?;
        }
        for used in configs {
            let found = self.tables.configs.get(used.config_id).map(|config| &config.spec);
            self.require_own(
                "config",
                &used.config_name,
                found.and_then(|it| owner(self.tables, &it.name, &it.labels)),
            )?;
        }
        mounts.iter().try_for_each(|mount| self.check_mount(mount))
    }

    fn require_own(&self, kind: &str, name: &str, owner: Option<&str>) -> Result<(), String> {
        let application = self.application;
        refuse_if(owner != Some(application), format!("it uses {kind} {name}, which is not part of {application}"))
    }

    fn check_network(&self, used: &NetworkAttachmentConfig) -> Result<(), String> {
        let found = used.target.parse().ok().and_then(|id| self.tables.networks.get(id)).map(|network| &network.spec);
        let name = found.map_or(&used.target, |spec| &spec.name);
        self.require_own("network", name, found.and_then(|it| owner(self.tables, &it.name, &it.labels)))
    }

    fn check_mount(&self, mount: &Mount) -> Result<(), String> {
        let source = &mount.source;
        match mount.kind {
            MountKind::Tmpfs | MountKind::Image => Ok(()),
            MountKind::Bind => Err(format!("it mounts {source} of the host")),
            MountKind::Cluster => {
                let found = self.tables.csi_volumes.by_name(source).map(|volume| &volume.spec);
                self.require_own("volume", source, found.and_then(|it| owner(self.tables, &it.name, &it.labels)))
            }
            MountKind::Volume => {
                let options = mount.volume_options.clone().unwrap_or_default();
                let mut keys = options.driver_config.iter().flat_map(|driver| driver.options.keys());
                refuse_if(keys.any(|key| key != "size"), format!("volume {source} has driver options"))?;
                let label = options.labels.get(NAMESPACE_LABEL).map(String::as_str);
                self.require_own("volume", source, label.or(Some(self.application)))?;
                if source.is_empty() { Ok(()) } else { self.check_volume_name(&mount.of_first_replica().source) }
            }
        }
    }

    fn check_volume_name(&self, name: &str) -> Result<(), String> {
        refuse_if(name.contains("{{"), format!("the name of volume {name} is a template"))?;
        // Replicas use `NAME.2` and so on.
        let is_it = |other: &str| other.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
        let mut existing = self.tables.nodes.iter().flat_map(|node| &node.description.volumes);
        refuse_if(
            existing.any(|it| it.has_device && is_it(&it.name)),
            format!("volume {name} mounts a device or a directory"),
        )?;
        let recorded =
            self.tables.managed_volumes.get(ManagedVolumeId::of(name)).and_then(|volume| volume.application());
        self.require_own("volume", name, recorded.or_else(|| owner_of_name(self.tables, name)))?;
        // A service of an admin may be about to create the volume with other options.
        let others = self.tables.services.iter().flat_map(|service| &service.spec.task_template.container.mounts);
        let mut others = others.filter(|mount| mount.kind == MountKind::Volume && is_it(&mount.source));
        refuse_if(
            others.any(|mount| mount.local_volume().is_none()),
            format!("volume {name} mounts a device or a directory"),
        )
    }

    fn check_route(&self, route: &Route) -> Result<(), String> {
        // Pages on one host share their cookies, whatever their paths are.
        let covers = |a: &str, b: &str| {
            a == b || a.strip_prefix("*.").is_some_and(|rest| b.split_once('.').is_some_and(|(_, it)| it == rest))
        };
        for (service, _) in routes::all(self.tables).filter(|(_, other)| covers(&other.host, &route.host)) {
            self.require_own("the host of route", &route.address(), service.spec.application())?;
        }
        for used in [&route.basic_auth, &route.certificate].into_iter().flatten() {
            let found = used.id.and_then(|id| self.tables.secrets.get(id)).map(|secret| &secret.spec);
            self.require_own("secret", &used.name, found.and_then(|it| owner(self.tables, &it.name, &it.labels)))?;
        }
        let Some(name) = route.forward_auth.as_ref().map(|auth| &auth.service) else { return Ok(()) };
        self.require_own("service", name, self.tables.services.by_name(name).and_then(|it| it.spec.application()))
    }
}
