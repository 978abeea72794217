//! Options of `service create` and `service update`, and their conversion to a service spec.

use std::sync::Arc;

use skep_api_types::image::LocalImageUse;
use skep_api_types::network::Network;
use skep_api_types::payload::Payload;
use skep_image_spec::name::with_default_tag;
use skep_model::container::{ConfigReference, ContainerSpec, FileTarget, SecretReference, Ulimit};
use skep_model::generic_resource::GenericResource;
use skep_model::service::UpdateConfig;
use skep_model::task::{
    ADDRESS_OPTION, NetworkAttachmentConfig, Placement, PlacementPreference, ResourceRequirements, RestartPolicy,
    SpreadOver,
};
use skep_model::units::{ByteSize, NanoCpus};
use skep_model::{ServiceMode, ServiceSpec, TaskSpec};

use super::schedule::ScheduleArgs;
use super::{capabilities, ports, routes};
use crate::client::{Client, escape};
use crate::commands::command_line::CommandLine;
use crate::commands::digests::with_digest;
use crate::commands::values::{
    HealthArgs, environment, file_lines, mount, name_of, nanos, pairs, parse_enum, replace, size, size_or_unlimited,
    to_map, words,
};
use crate::converge::WaitArgs;
use crate::credentials::DockerCliConfig;

#[derive(clap::Args)]
pub(crate) struct ServiceCreateArgs {
    #[command(flatten)]
    pub(super) spec: ServiceSpecArgs,
    /// Service name [default: a random name]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) name: String,
    #[command(flatten)]
    pub(super) line: CommandLine,
}

/// Options that `service create` and `service update` share. `service update` adds to lists, or replaces
/// the item with the same key.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ServiceSpecArgs {
    #[command(flatten)]
    pub(super) wait: WaitArgs,
    /// Number of tasks
    #[arg(long)]
    replicas: Option<u64>,
    /// Service mode: replicated, global, replicated-job or global-job [default: replicated]
    #[arg(long)]
    mode: Option<String>,
    /// Number of job tasks to run concurrently [default: equal to --replicas]
    #[arg(long, value_name = "N")]
    max_concurrent: Option<u64>,
    #[command(flatten)]
    schedule: ScheduleArgs,
    /// Set an environment variable; without a value, the client's value is used (repeatable)
    #[arg(short, long = "env", visible_alias = "env-add", value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Read in a file of environment variables (repeatable)
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<std::path::PathBuf>,
    /// Service label (repeatable)
    #[arg(short, long = "label", visible_alias = "label-add", value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Container label (repeatable)
    #[arg(long, visible_alias = "container-label-add", value_name = "KEY=VALUE")]
    container_label: Vec<String>,
    /// Specify a secret to expose to the service, as NAME or
    /// source=NAME,target=PATH,uid=N,gid=N,mode=0400 (repeatable)
    #[arg(long = "secret", visible_alias = "secret-add", value_name = "SECRET")]
    secret: Vec<String>,
    /// Specify a config to expose to the service, as NAME or
    /// source=NAME,target=PATH,uid=N,gid=N,mode=0444 (repeatable)
    #[arg(long = "config", visible_alias = "config-add", value_name = "CONFIG")]
    config: Vec<String>,
    /// Attach a filesystem mount to the service, such as type=volume,source=data,target=/data
    /// (repeatable)
    #[arg(long = "mount", visible_alias = "mount-add", value_name = "MOUNT")]
    mount: Vec<String>,
    /// Publish a port as a node port, as [[IP:]PUBLISHED:]TARGET[/udp] with ports or ranges, or
    /// target=PORT,published=PORT,protocol=tcp,mode=host (repeatable)
    #[arg(short, long = "publish", visible_alias = "publish-add", value_name = "PORT")]
    publish: Vec<String>,
    /// Serve a domain over HTTPS, as HOST[/PATH]:PORT or host=HOST,port=PORT[,OPTION=VALUE]
    /// (repeatable)
    #[arg(long = "route", visible_alias = "route-add", value_name = "ROUTE")]
    route: Vec<String>,
    /// Network attachment, as NAME or
    /// name=NAME[,alias=NAME][,ip=SERVICE_ADDRESS][,driver-opt=KEY=VALUE] (repeatable)
    #[arg(long = "network", visible_alias = "network-add", value_name = "NETWORK")]
    network: Vec<String>,
    /// Endpoint mode: vip (one virtual IP) or dnsrr (DNS round robin) [default: vip]
    #[arg(long, value_name = "MODE")]
    endpoint_mode: Option<String>,
    /// Placement constraint, such as node.labels.zone==a (repeatable)
    #[arg(long = "constraint", visible_alias = "constraint-add", value_name = "CONSTRAINT")]
    constraint: Vec<String>,
    /// Add a placement preference, such as spread=node.labels.zone (repeatable)
    #[arg(long = "placement-pref", visible_alias = "placement-pref-add", value_name = "PREF")]
    placement_pref: Vec<String>,
    /// Maximum number of tasks per node [default: 0 = unlimited]
    #[arg(long, value_name = "N")]
    replicas_max_per_node: Option<u64>,
    /// Limit CPUs, such as 1.5
    #[arg(long, value_name = "CPUS")]
    limit_cpu: Option<f64>,
    /// Limit memory, such as 512m
    #[arg(long, value_name = "BYTES")]
    limit_memory: Option<String>,
    /// Limit maximum number of processes [default: 0 = half of the node's limit]
    #[arg(long, value_name = "N")]
    limit_pids: Option<i64>,
    /// Swap that may be used in addition to the memory limit; -1 to enable unlimited swap
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true)]
    memory_swap: Option<String>,
    /// Tune memory swappiness (0 to 100); -1 to use the setting of the host
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    memory_swappiness: Option<i64>,
    /// Reserve CPUs, such as 0.5
    #[arg(long, value_name = "CPUS")]
    reserve_cpu: Option<f64>,
    /// Reserve memory, such as 256m
    #[arg(long, value_name = "BYTES")]
    reserve_memory: Option<String>,
    /// User defined resource to reserve (see 'skep daemon --node-generic-resource') (repeatable)
    #[arg(long = "generic-resource", visible_alias = "generic-resource-add", value_name = "KIND=NUMBER|NAME")]
    generic_resource: Vec<String>,
    /// Restart when condition is met: none, on-failure or any [default: any]
    #[arg(long)]
    restart_condition: Option<String>,
    /// Delay between restart attempts, such as 5s [default: 5s]
    #[arg(long, value_name = "TIME")]
    restart_delay: Option<String>,
    /// Maximum number of restarts before giving up [default: unlimited]
    #[arg(long, value_name = "N")]
    restart_max_attempts: Option<u64>,
    /// Window used to evaluate the restart policy, such as 2m
    #[arg(long, value_name = "TIME")]
    restart_window: Option<String>,
    #[command(flatten)]
    update: RollingUpdateArgs,
    #[command(flatten)]
    rollback: RollbackArgs,
    #[command(flatten)]
    health: HealthArgs,
    /// Container hostname
    #[arg(long)]
    hostname: Option<String>,
    /// Username or UID, with an optional group name or GID
    #[arg(short, long)]
    user: Option<String>,
    /// Set a supplementary user group for the container (repeatable)
    #[arg(long, visible_alias = "group-add", value_name = "GROUP")]
    group: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Use an init inside each service container to forward signals and reap processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    init: Option<bool>,
    /// Mount the container's root filesystem as read only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    read_only: Option<bool>,
    /// Never run a replica twice: a task stops when its node loses contact with the managers
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    exclusive: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    tty: Option<bool>,
    /// Tune the host's OOM preferences (-1000 to 1000)
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    oom_score_adj: Option<i64>,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Time to wait before force killing a container, such as 10s [default: 10s]
    #[arg(long, value_name = "TIME")]
    stop_grace_period: Option<String>,
    /// Add a Linux capability (repeatable)
    #[arg(long, value_name = "CAP")]
    cap_add: Vec<String>,
    /// Drop a Linux capability (repeatable)
    #[arg(long, value_name = "CAP")]
    cap_drop: Vec<String>,
    /// Sysctl option (repeatable)
    #[arg(long, visible_alias = "sysctl-add", value_name = "NAME=VALUE")]
    sysctl: Vec<String>,
    /// Ulimit option, as NAME=SOFT[:HARD] (repeatable)
    #[arg(long, visible_alias = "ulimit-add", value_name = "ULIMIT")]
    ulimit: Vec<Ulimit>,
    /// Set a custom host-to-IP mapping in /etc/hosts (repeatable)
    #[arg(long = "host", visible_alias = "host-add", id = "extra_host", value_name = "NAME:IP")]
    extra_host: Vec<String>,
    /// Set a custom DNS server (repeatable)
    #[arg(long, visible_alias = "dns-add", value_name = "IP")]
    dns: Vec<String>,
    /// Set a DNS option (repeatable)
    #[arg(long, visible_alias = "dns-option-add", value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Set a custom DNS search domain (repeatable)
    #[arg(long, visible_alias = "dns-search-add", value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Logging driver for service
    #[arg(long)]
    log_driver: Option<String>,
    /// Logging driver option (repeatable)
    #[arg(long, value_name = "NAME=VALUE")]
    log_opt: Vec<String>,
    /// Do not query the registry to resolve image digest
    #[arg(long)]
    pub(super) no_resolve_image: bool,
    /// Send registry authentication details to the nodes
    #[arg(long)]
    pub(super) with_registry_auth: bool,
}

#[derive(Clone, Debug, Default, clap::Args)]
struct RollingUpdateArgs {
    /// Maximum number of tasks updated simultaneously; 0 to update all at once [default: 1]
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u64>,
    /// Delay between updates, such as 10s [default: 0s]
    #[arg(long, value_name = "TIME")]
    update_delay: Option<String>,
    /// Action on update failure: pause, continue or rollback [default: pause]
    #[arg(long, value_name = "ACTION")]
    update_failure_action: Option<String>,
    /// Duration after each task update to monitor for failure, such as 5s [default: 5s]
    #[arg(long, value_name = "TIME")]
    update_monitor: Option<String>,
    /// Failure rate to tolerate during an update, from 0 to 1 [default: 0]
    #[arg(long, value_name = "RATIO")]
    update_max_failure_ratio: Option<f32>,
    /// Update order: start-first or stop-first [default: stop-first]
    #[arg(long, value_name = "ORDER")]
    update_order: Option<String>,
}

#[derive(Clone, Debug, Default, clap::Args)]
struct RollbackArgs {
    /// Maximum number of tasks rolled back simultaneously; 0 to roll back all at once [default: 1]
    #[arg(long, value_name = "N")]
    rollback_parallelism: Option<u64>,
    /// Delay between task rollbacks, such as 10s [default: 0s]
    #[arg(long, value_name = "TIME")]
    rollback_delay: Option<String>,
    /// Action on rollback failure: pause or continue [default: pause]
    #[arg(long, value_name = "ACTION")]
    rollback_failure_action: Option<String>,
    /// Duration after each task rollback to monitor for failure, such as 5s [default: 5s]
    #[arg(long, value_name = "TIME")]
    rollback_monitor: Option<String>,
    /// Failure rate to tolerate during a rollback, from 0 to 1 [default: 0]
    #[arg(long, value_name = "RATIO")]
    rollback_max_failure_ratio: Option<f32>,
    /// Rollback order: start-first or stop-first [default: stop-first]
    #[arg(long, value_name = "ORDER")]
    rollback_order: Option<String>,
}

/// The values of the `--update-*` or `--rollback-*` options. Omitted options are `None`.
struct UpdateConfigOverrides<'a> {
    parallelism: Option<u64>,
    delay: Option<&'a String>,
    action: Option<&'a String>,
    monitor: Option<&'a String>,
    ratio: Option<f32>,
    order: Option<&'a String>,
}

impl UpdateConfigOverrides<'_> {
    fn apply(&self, config: &mut Option<UpdateConfig>) -> anyhow::Result<()> {
        let before = config.clone().unwrap_or(UpdateConfig::ABSENT);
        let mut changed = before.clone();
        replace(&mut changed.parallelism, self.parallelism);
        replace(&mut changed.delay, nanos(self.delay)?);
        replace(&mut changed.failure_action, self.action.map(|name| parse_enum("failure action", name)).transpose()?);
        changed.monitor = nanos(self.monitor)?.or(changed.monitor);
        replace(&mut changed.max_failure_ratio, self.ratio);
        replace(&mut changed.order, self.order.map(|name| parse_enum("order", name)).transpose()?);
        // Leave an absent configuration absent if no option changes it.
        if changed != before {
            *config = Some(changed);
        }
        Ok(())
    }
}

impl ServiceSpecArgs {
    /// Returns the image name for the spec, with the current digest unless `--no-resolve-image` is
    /// given.
    pub(super) async fn image(&self, client: &Client, image: &str) -> String {
        if self.no_resolve_image {
            with_default_tag(image)
        } else {
            with_digest(client, image, LocalImageUse::Unpublished).await
        }
    }

    /// Returns the credentials for the image's registry if `--with-registry-auth` is given.
    pub(super) fn registry_auth(&self, image: &str) -> anyhow::Result<Option<String>> {
        if self.with_registry_auth { DockerCliConfig::header_for_image(image) } else { Ok(None) }
    }

    /// Makes a new service a job if it has a schedule, but no `--mode`.
    pub(super) fn default_to_job(&mut self) {
        if self.schedule.schedule.is_some() {
            self.mode.get_or_insert_with(|| "replicated-job".into());
        }
    }

    /// Changes a spec as the options say. `service create` starts with an empty spec, and `service update` with the
    /// current one, so an option that is not given must change nothing.
    pub(super) async fn apply(&self, client: &Client, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        self.apply_mode(&mut spec.mode)?;
        self.schedule.apply(spec)?;
        anyhow::ensure!(
            spec.schedule.is_none() || self.restart_condition.as_deref() != Some("any"),
            "a scheduled job cannot have --restart-condition any, because each run must end: use none or on-failure"
        );
        spec.labels.extend(to_map(&self.label));
        routes::add(spec, &self.route)?;
        self.apply_update_options(spec)?;

        // Always send an endpoint spec: Traefik ignores the VIPs of services without an endpoint
        // mode.
        let endpoint = spec.endpoint_spec.get_or_insert_default();
        ports::add(&mut endpoint.ports, &self.publish)?;
        replace(
            &mut endpoint.mode,
            self.endpoint_mode.as_ref().map(|name| parse_enum("endpoint mode", name)).transpose()?,
        );

        // The spec refers to networks, secrets and configs by their IDs, which the daemon has to look up.
        let task = Arc::make_mut(&mut spec.task_template);
        for text in &self.network {
            let network = attachment(client, text).await?;
            let is_attached = task.networks.iter().any(|old| old.target == network.target);
            anyhow::ensure!(!is_attached, "service is already attached to network {text}");
            task.networks.push(network);
        }
        self.apply_task(task)?;
        for text in &self.secret {
            let SecretOrConfigReference { id, name, file } = reference(client, "secret", text).await?;
            task.container.secrets.push(SecretReference { file, secret_id: id.parse()?, secret_name: name });
        }
        for text in &self.config {
            let SecretOrConfigReference { id, name, file } = reference(client, "config", text).await?;
            task.container.configs.push(ConfigReference { file, config_id: id.parse()?, config_name: name });
        }
        Ok(())
    }

    /// Sets the service mode and the number of replicas. Without `--mode`, the mode is unchanged.
    fn apply_mode(&self, mode: &mut ServiceMode) -> anyhow::Result<()> {
        if let Some(name) = &self.mode {
            *mode = match name.as_str() {
                "replicated" => ServiceMode::Replicated { replicas: 1 },
                "global" => ServiceMode::Global,
                "replicated-job" => {
                    // By default, a new job runs all its tasks at once.
                    let max_concurrent = self.max_concurrent.or(self.replicas).unwrap_or(1);
                    ServiceMode::ReplicatedJob { max_concurrent, total_completions: max_concurrent }
                }
                "global-job" => ServiceMode::GlobalJob,
                _ => anyhow::bail!("unknown mode {name:?}: use replicated, global, replicated-job or global-job"),
            };
        }
        if let ServiceMode::ReplicatedJob { max_concurrent, total_completions } = mode {
            replace(max_concurrent, self.max_concurrent);
            replace(total_completions, self.replicas);
            return Ok(());
        }
        anyhow::ensure!(self.max_concurrent.is_none(), "max-concurrent can only be used with replicated-job mode");
        match (mode, self.replicas) {
            (ServiceMode::Replicated { replicas }, given) => replace(replicas, given),
            (_, Some(_)) => anyhow::bail!("replicas can only be used with replicated or replicated-job mode"),
            (_, None) => {}
        }
        Ok(())
    }

    fn apply_update_options(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let update = &self.update;
        let rollback = &self.rollback;
        UpdateConfigOverrides {
            parallelism: update.update_parallelism,
            delay: update.update_delay.as_ref(),
            action: update.update_failure_action.as_ref(),
            monitor: update.update_monitor.as_ref(),
            ratio: update.update_max_failure_ratio,
            order: update.update_order.as_ref(),
        }
        .apply(&mut spec.update_config)?;
        UpdateConfigOverrides {
            parallelism: rollback.rollback_parallelism,
            delay: rollback.rollback_delay.as_ref(),
            action: rollback.rollback_failure_action.as_ref(),
            monitor: rollback.rollback_monitor.as_ref(),
            ratio: rollback.rollback_max_failure_ratio,
            order: rollback.rollback_order.as_ref(),
        }
        .apply(&mut spec.rollback_config)
    }

    fn apply_task(&self, task: &mut TaskSpec) -> anyhow::Result<()> {
        replace(&mut task.exclusive, self.exclusive);
        self.apply_placement(&mut task.placement)?;
        self.apply_resources(&mut task.resources)?;
        self.apply_restart_policy(&mut task.restart_policy)?;
        if self.log_driver.is_some() || !self.log_opt.is_empty() {
            let driver = task.log_driver.get_or_insert_default();
            if let Some(name) = &self.log_driver {
                // Each driver has its own options.
                driver.options.clear();
                driver.name.clone_from(name);
            }
            driver.options.extend(to_map(&self.log_opt));
        }
        self.apply_container(&mut task.container)
    }

    fn apply_placement(&self, placement: &mut Placement) -> anyhow::Result<()> {
        placement.constraints.extend(self.constraint.iter().cloned());
        for text in &self.placement_pref {
            let descriptor = text.strip_prefix("spread=").ok_or_else(|| {
                anyhow::anyhow!("invalid placement preference {text:?}: expected spread=node.labels.KEY")
            })?;
            let spread = SpreadOver { spread_descriptor: descriptor.to_owned() };
            placement.preferences.push(PlacementPreference { spread });
        }
        replace(&mut placement.max_replicas, self.replicas_max_per_node);
        Ok(())
    }

    fn apply_restart_policy(&self, policy: &mut Option<RestartPolicy>) -> anyhow::Result<()> {
        let mut changed = policy.clone().unwrap_or_default();
        let condition = self.restart_condition.as_ref().map(|name| parse_enum("restart condition", name));
        replace(&mut changed.condition, condition.transpose()?);
        changed.delay = nanos(self.restart_delay.as_ref())?.or(changed.delay);
        changed.max_attempts = self.restart_max_attempts.or(changed.max_attempts);
        changed.window = nanos(self.restart_window.as_ref())?.or(changed.window);
        // Leave an absent policy absent if no option changes it. Any difference would replace all tasks.
        if policy.is_some() || changed != RestartPolicy::default() {
            *policy = Some(changed);
        }
        Ok(())
    }

    fn apply_resources(&self, resources: &mut ResourceRequirements) -> anyhow::Result<()> {
        #[expect(clippy::cast_possible_truncation, reason = "the number of CPUs is small")]
        let cpus = |cpus: f64| NanoCpus((cpus * 1e9).round() as i64);
        let bytes = |text: &Option<String>| text.as_ref().map(|text| size(text).map(ByteSize)).transpose();
        if self.limit_cpu.is_some() || self.limit_memory.is_some() || self.limit_pids.is_some() {
            let limits = resources.limits.get_or_insert_default();
            replace(&mut limits.nano_cpus, self.limit_cpu.map(cpus));
            replace(&mut limits.memory_bytes, bytes(&self.limit_memory)?);
            replace(&mut limits.pids, self.limit_pids);
        }
        if self.reserve_cpu.is_some() || self.reserve_memory.is_some() || !self.generic_resource.is_empty() {
            let reservations = resources.reservations.get_or_insert_default();
            replace(&mut reservations.nano_cpus, self.reserve_cpu.map(cpus));
            replace(&mut reservations.memory_bytes, bytes(&self.reserve_memory)?);
            let added = self.generic_resource.iter().map(|text| text.parse());
            let added: Vec<GenericResource> = added.collect::<Result<_, _>>()?;
            // Replace existing reservations of the same kinds.
            reservations.generic.retain(|before| added.iter().all(|new| new.kind() != before.kind()));
            reservations.generic.extend(added);
        }
        resources.swap_bytes = size_or_unlimited(self.memory_swap.as_ref())?.or(resources.swap_bytes);
        resources.memory_swappiness = self.memory_swappiness.or(resources.memory_swappiness);
        Ok(())
    }

    fn apply_container(&self, container: &mut ContainerSpec) -> anyhow::Result<()> {
        // `--env` comes after the files, so it wins.
        let mut variables = environment(&file_lines(&self.env_files)?);
        for text in &self.env {
            // `--env NAME` takes the value from the client's environment. If there is none, the bare name stays in the
            // spec, and unsets the image's variable.
            variables.push(environment(std::slice::from_ref(text)).pop().unwrap_or_else(|| text.clone()));
        }
        for variable in variables {
            container.env.retain(|before| name_of(before) != name_of(&variable));
            container.env.push(variable);
        }

        // These options add to lists. A new mount or ulimit replaces an old one with the same target or name.
        container.labels.extend(to_map(&self.container_label));
        container.sysctls.extend(to_map(&self.sysctl));
        let mounts = self.mount.iter().map(|text| mount(text)).collect::<anyhow::Result<Vec<_>>>()?;
        container.mounts.retain(|old| mounts.iter().all(|new| new.target != old.target));
        container.mounts.extend(mounts);
        capabilities::apply(container, &self.cap_add, &self.cap_drop);
        container.groups.extend(self.group.iter().cloned());
        for ulimit in &self.ulimit {
            container.ulimits.retain(|old| old.name != ulimit.name);
            container.ulimits.push(ulimit.clone());
        }
        let hosts = self.extra_host.iter().map(|text| hosts_line(text)).collect::<anyhow::Result<Vec<_>>>()?;
        add_missing(&mut container.hosts, &hosts);
        if !self.dns.is_empty() || !self.dns_option.is_empty() || !self.dns_search.is_empty() {
            let dns = container.dns.get_or_insert_default();
            add_missing(&mut dns.nameservers, &self.dns);
            add_missing(&mut dns.options, &self.dns_option);
            add_missing(&mut dns.search, &self.dns_search);
        }

        // These options replace single values.
        replace(&mut container.hostname, self.hostname.clone());
        replace(&mut container.user, self.user.clone());
        replace(&mut container.dir, self.workdir.clone());
        replace(&mut container.command, self.entrypoint.as_ref().map(|text| words(text)).transpose()?);
        container.init = self.init.or(container.init);
        replace(&mut container.read_only, self.read_only);
        replace(&mut container.tty, self.tty);
        replace(&mut container.oom_score_adj, self.oom_score_adj);
        replace(&mut container.stop_signal, self.stop_signal.clone());
        container.stop_grace_period = nanos(self.stop_grace_period.as_ref())?.or(container.stop_grace_period);
        self.health.apply(&mut container.healthcheck)
    }
}

fn add_missing(list: &mut Vec<String>, added: &[String]) {
    for item in added {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

/// Converts `NAME:IP` or `NAME=IP` to a line of `/etc/hosts`.
fn hosts_line(text: &str) -> anyhow::Result<String> {
    let (name, ip) = split_host(text).ok_or_else(|| anyhow::anyhow!("invalid host {text:?}: expected NAME:IP"))?;
    Ok(format!("{ip} {name}"))
}

/// Returns the name and the address of `NAME:IP` or `NAME=IP`. An IPv6 address may be in brackets.
pub(super) fn split_host(text: &str) -> Option<(&str, &str)> {
    let (name, ip) = text.split_once([':', '='])?;
    Some((name, ip.trim_matches(['[', ']'])))
}

/// Parses a `--network` value, and resolves the network name to its ID.
async fn attachment(client: &Client, text: &str) -> anyhow::Result<NetworkAttachmentConfig> {
    let mut network = NetworkAttachmentConfig::default();
    let mut name = text;
    if text.contains('=') {
        name = "";
        for (key, value) in text.split(',').filter_map(|part| part.split_once('=')) {
            match key {
                "name" => name = value,
                "alias" => network.aliases.push(value.to_owned()),
                "ip" => network.driver_opts.extend([(ADDRESS_OPTION.to_owned(), value.to_owned())]),
                "driver-opt" => network.driver_opts.extend(to_map(&[value.to_owned()])),
                other => anyhow::bail!(
                    "invalid network {text:?}: unknown option {other:?}, use name, alias, ip or driver-opt"
                ),
            }
        }
        anyhow::ensure!(!name.is_empty(), "invalid network {text:?}: name=NETWORK is missing");
    }
    network.target = find_network(client, name).await?.id;
    Ok(network)
}

/// Finds a network of the cluster by its name or ID.
pub(super) async fn find_network(client: &Client, name: &str) -> anyhow::Result<Network> {
    client.get(&format!("/networks/{}?scope=swarm", escape(name))).await
}

/// A secret or config that a service uses.
struct SecretOrConfigReference {
    id: String,
    name: String,
    file: FileTarget,
}

/// Parses a `--secret` or `--config` value, and resolves the name to its ID. `kind` is `secret` or `config`.
async fn reference(client: &Client, kind: &str, text: &str) -> anyhow::Result<SecretOrConfigReference> {
    let mut source = text;
    let mut file = FileTarget::default();
    if text.contains('=') {
        source = "";
        for (key, value) in pairs(text) {
            match key.to_ascii_lowercase().as_str() {
                "source" | "src" => source = value,
                "target" | "dst" | "destination" => value.clone_into(&mut file.name),
                "uid" => value.clone_into(&mut file.uid),
                "gid" => value.clone_into(&mut file.gid),
                "mode" => {
                    file.mode = u32::from_str_radix(value, 8).map_err(|_| {
                        anyhow::anyhow!("invalid {kind} {text:?}: mode must be an octal number such as 0400")
                    })?;
                }
                other => anyhow::bail!(
                    "invalid {kind} {text:?}: unknown option {other:?}, use source, target, uid, gid or mode"
                ),
            }
        }
    }
    anyhow::ensure!(!source.is_empty(), "invalid {kind} {text:?}: source is missing");
    let Payload { id, spec, .. } = client.get(&format!("/{kind}s/{}", escape(source))).await?;
    if file.name.is_empty() {
        file.name.clone_from(&spec.name);
    }
    Ok(SecretOrConfigReference { id, name: spec.name, file })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        spec: ServiceSpecArgs,
    }

    /// Returns a task template after `service update` with the given options.
    fn updated(mut task: TaskSpec, options: &[&str]) -> TaskSpec {
        let line = Line::try_parse_from([&["update"], options].concat()).unwrap();
        line.spec.apply_task(&mut task).unwrap();
        task
    }

    #[test]
    fn settings_without_an_option_stay_as_they_are() {
        // The Docker CLI creates specs with empty sections. An update must preserve them, because
        // any change to the task template restarts all tasks.
        let sent = br#"{"ContainerSpec": {"Image": "a", "DNSConfig": {}, "Healthcheck": {}, "Privileges": {}},
            "Resources": {"Limits": {}, "Reservations": {}}, "RestartPolicy": {}, "LogDriver": {}}"#;
        let before: TaskSpec = skep_api_types::json::read(sent).unwrap();
        assert_eq!(updated(before.clone(), &[]), before);
        let changed = updated(before, &["--dns", "1.1.1.1", "--limit-memory", "64m", "--generic-resource", "gpu=2"]);
        assert_eq!(changed.container.dns.unwrap().nameservers, ["1.1.1.1"]);
        assert_eq!(changed.resources.limits.unwrap().memory_bytes, ByteSize(64 << 20));
        assert_eq!(changed.resources.reservations.unwrap().generic[0].kind(), "gpu");
    }

    #[test]
    fn numbers_of_tasks_depend_on_the_mode() {
        let mode = |options: &[&str]| {
            let line = Line::try_parse_from([&["update"], options].concat()).unwrap();
            let mut mode = ServiceMode::default();
            line.spec.apply_mode(&mut mode).map(|()| mode).map_err(|error| error.to_string())
        };
        let job =
            |max_concurrent, total_completions| Ok(ServiceMode::ReplicatedJob { max_concurrent, total_completions });
        assert_eq!(mode(&["--replicas", "3"]), Ok(ServiceMode::Replicated { replicas: 3 }));
        assert_eq!(mode(&["--mode", "replicated-job", "--replicas", "5"]), job(5, 5));
        assert_eq!(mode(&["--mode", "replicated-job", "--replicas", "5", "--max-concurrent", "2"]), job(2, 5));
        assert!(mode(&["--mode", "global", "--replicas", "3"]).unwrap_err().contains("replicas can only be used"));
        assert!(mode(&["--max-concurrent", "3"]).unwrap_err().contains("replicated-job mode"));
    }
}
