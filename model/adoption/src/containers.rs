//! Describes the containers of Compose and of `docker run` as a service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use skep_api_types::container::{HostConfig, MountPoint, PortBinding};
use skep_api_types::image::ImageConfig;
use skep_compose::export::is_generated_label;
use skep_model::container::options::{CgroupLimits, NamespaceMode};
use skep_model::container::{
    AppArmorMode, AppArmorOptions, BindOptions, ContainerSpec, DeviceMapping, DnsConfig, Driver, ExtraSettings,
    HealthConfig, Mount, MountKind, Privileges, SeccompMode, SeccompOptions, TmpfsOptions, VolumeOptions,
};
use skep_model::id::is_container_id;
use skep_model::name::scoped_service_name;
use skep_model::port::{PortConfig, Protocol};
use skep_model::resources::Resources;
use skep_model::service::{Dependency, DependencyCondition, EndpointSpec};
use skep_model::task::{Limits, NetworkAttachmentConfig, ResourceRequirements, RestartCondition, RestartPolicy};
use skep_model::units::{ByteSize, NanoCpus, Nanos};
use skep_model::{ServiceMode, ServiceSpec, TaskSpec};

use crate::Remarks;
use crate::fleet::{Member, Replica};

const SHM_SIZE_DEFAULT: i64 = 64 << 20;
/// The length of the short ID that Docker gives a container as its host name.
const SHORT_ID_LEN: usize = 12;

/// Returns the service for `member`, whose first container is `replica`. `members` are all of the application's.
pub(crate) fn spec(
    application: &str,
    member: &Member<'_>,
    replica: Replica<'_>,
    members: &[&Member<'_>],
    remarks: &mut Remarks,
) -> ServiceSpec {
    let host_config = &replica.container.host_config;
    check(replica, remarks);
    let condition = match host_config.restart_policy.name.as_str() {
        "always" | "unless-stopped" => RestartCondition::Any,
        _ => RestartCondition::OnFailure,
    };
    let max_attempts = u64::try_from(host_config.restart_policy.maximum_retry_count).ok();
    let logging = &host_config.log_config;
    let is_default_logging = ["json-file", "local"].contains(&logging.driver.as_str()) && logging.config.is_empty();
    let networks = networks(application, replica, members, remarks);
    let mut container = container(replica, remarks);
    *container.extra = extra_settings(replica);
    let colocated_with = find_namespace_providers(&mut container.extra, application, replica, members, remarks);
    // Such a container has the name of its host, or of the other container.
    let shares_network = host_config.network_mode == "host" || host_config.network_mode.starts_with("container:");
    if shares_network || container.extra.options.uts_mode != NamespaceMode::Private {
        container.hostname.clear();
    }
    let task = TaskSpec {
        container,
        resources: resources(host_config),
        restart_policy: Some(RestartPolicy { condition, max_attempts, ..RestartPolicy::default() }),
        log_driver: (!is_default_logging)
            .then(|| Driver { name: logging.driver.clone(), options: logging.config.clone() }),
        networks,
        colocated_with,
        ..TaskSpec::default()
    };
    ServiceSpec {
        name: scoped_service_name(application, &member.key),
        task_template: Arc::new(task),
        mode: ServiceMode::Replicated { replicas: member.replicas.len() as u64 },
        endpoint_spec: Some(EndpointSpec { ports: requested_ports(replica), ..EndpointSpec::default() }),
        depends_on: dependencies(application, replica, members),
        ..ServiceSpec::default()
    }
}

/// Reports the settings that a service cannot have.
fn check(replica: Replica<'_>, remarks: &mut Remarks) {
    let config = &replica.container.host_config;
    let name = replica.name();
    if config.auto_remove {
        remarks.block(format!(
            "container {name} has --rm, so Docker would delete it when it stops: create it again without"
        ));
    }
    let settings = [("--storage-opt", !config.storage_opt.is_empty()), ("--link", !config.links.is_empty())];
    for (flag, _) in settings.into_iter().filter(|(_, is_set)| *is_set) {
        remarks.warn(format!("container {name} loses its {flag}, which services do not have"));
    }
    if requested_ports(replica).iter().any(|port| port.published_port == 0) {
        remarks.warn(format!("container {name} has a port that Docker has chosen: Skep chooses another one"));
    }
}

fn container(replica: Replica<'_>, remarks: &mut Remarks) -> ContainerSpec {
    let config = replica.container.config.clone();
    let host = replica.container.host_config.clone();
    let lacks_entrypoint = config.entrypoint.is_empty() && replica.image().is_some_and(|it| !it.entrypoint.is_empty());
    let is_named = replica.container.id.get(..SHORT_ID_LEN) != Some(&config.hostname);
    let capabilities = |names: &[String]| {
        let full = |name: String| if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") };
        names.iter().map(|name| full(name.to_uppercase())).collect()
    };
    let hosts = host.extra_hosts.iter().filter_map(|line| line.split_once('=').or_else(|| line.split_once(':')));
    let mut spec = ContainerSpec {
        image: config.image,
        labels: config.labels,
        command: if lacks_entrypoint { vec![String::new()] } else { config.entrypoint },
        args: config.cmd,
        hostname: if is_named { config.hostname } else { String::new() },
        env: config.env,
        dir: config.working_dir,
        user: config.user,
        groups: host.group_add.clone(),
        privileges: Some(privileges(replica, remarks)),
        init: host.init,
        tty: config.tty,
        open_stdin: config.open_stdin,
        read_only: host.readonly_rootfs,
        mounts: mounts(replica),
        stop_signal: config.stop_signal,
        stop_grace_period: config.stop_timeout.filter(|it| *it >= 0).map(|it| Nanos(it.saturating_mul(1_000_000_000))),
        healthcheck: config.healthcheck,
        hosts: hosts.map(|(name, address)| format!("{address} {name}")).collect(),
        dns: Some(DnsConfig {
            nameservers: host.dns.clone(),
            search: host.dns_search.clone(),
            options: host.dns_options.clone(),
        }),
        sysctls: host.sysctls.clone(),
        capability_add: capabilities(&host.cap_add),
        capability_drop: capabilities(&host.cap_drop),
        ulimits: host.ulimits.clone(),
        oom_score_adj: host.oom_score_adj,
        privileged: host.privileged,
        devices: devices(&host),
        ..ContainerSpec::default()
    };
    replica.image().inspect(|image| remove_defaults(&mut spec, image));
    spec
}

/// Returns the settings that Swarm's services lack, without those that Docker has filled in.
fn extra_settings(replica: Replica<'_>) -> ExtraSettings {
    let host = &replica.container.host_config;
    let mut options = host.options(&replica.container.config);
    // Docker lists its default paths. A file can only ask for none.
    options.masked_paths.take_if(|paths| !paths.is_empty() || host.privileged);
    options.read_only_paths = options.masked_paths.clone();
    // With cgroups v1, this is Docker's default. Only a container that mounts the host's cgroups depends on it.
    if !replica.container.mounts.iter().any(|mount| mount.destination == "/sys/fs/cgroup") {
        options.cgroup_mode = NamespaceMode::Private;
    }
    // `privileges` has the first profile, and the second one is the default.
    if ["unconfined", "docker-default"].contains(&options.apparmor.as_str()) {
        options.apparmor.clear();
    }

    let mut tmpfs_options = BTreeMap::new();
    for (target, list) in &host.tmpfs {
        let further = list.split(',').filter(|option| skep_compose::values::is_further_tmpfs_option(option));
        tmpfs_options.insert(target.clone(), further.map(str::to_owned).collect::<Vec<_>>());
    }
    tmpfs_options.retain(|_, options| !options.is_empty());

    ExtraSettings {
        options,
        // `resources` converts the quota to a number of CPUs.
        limits: CgroupLimits { cpu_period_micros: 0, cpu_quota_micros: 0, ..host.cgroup_limits() },
        runtime: if host.runtime == "runc" { String::new() } else { host.runtime.clone() },
        tmpfs_options,
        // Compose runs the hooks itself, so Docker does not know them.
        post_start: Vec::new(),
        pre_stop: Vec::new(),
    }
}

/// Replaces the containers whose PID, IPC or UTS namespace `replica` joins by their services, and returns those.
fn find_namespace_providers(
    extra: &mut ExtraSettings,
    application: &str,
    replica: Replica<'_>,
    members: &[&Member<'_>],
    remarks: &mut Remarks,
) -> Vec<String> {
    for mode in extra.options.shareable_namespaces_mut() {
        let NamespaceMode::Container(other) = mode else { continue };
        match member_with(members, other) {
            Some(provider) => *other = scoped_service_name(application, &provider.key),
            None => {
                let name = replica.name();
                remarks
                    .block(format!("container {name} uses a namespace of container {other:.12}: adopt both together"));
                *mode = NamespaceMode::Private;
            }
        }
    }
    let providers: BTreeSet<&String> = extra.namespace_providers().collect();
    providers.into_iter().cloned().collect()
}

/// Returns the member that has the container with this name or ID.
fn member_with<'m, 'a>(members: &[&'m Member<'a>], container: &str) -> Option<&'m Member<'a>> {
    let is_meant = |replica: &Replica<'_>| replica.container.id.starts_with(container) || replica.name() == container;
    members.iter().copied().find(|member| member.replicas.iter().any(is_meant))
}

/// Removes the generated labels, and the settings that the container would get from its image anyway.
pub(crate) fn remove_defaults(spec: &mut ContainerSpec, image: &ImageConfig) {
    spec.env.retain(|variable| !image.env.contains(variable));
    spec.labels.retain(|key, value| !is_generated_label(key) && image.labels.get(key) != Some(value));
    // A container with its own entrypoint does not get the image's command.
    let has_same_entrypoint = spec.command == image.entrypoint || spec.command == [""] && image.entrypoint.is_empty();
    if spec.command.is_empty() || has_same_entrypoint && (!spec.args.is_empty() || image.cmd.is_empty()) {
        spec.command.clear();
        if spec.args == image.cmd {
            spec.args.clear();
        }
    }
    for (own, default) in [
        (&mut spec.user, &image.user),
        (&mut spec.dir, &image.working_dir),
        (&mut spec.stop_signal, &image.stop_signal),
    ] {
        if own == default {
            own.clear();
        }
    }
    if let Some((own, default)) = spec.healthcheck.as_mut().zip(image.healthcheck.as_ref()) {
        fn clear_if<T: Default + PartialEq>(own: &mut T, default: &T) {
            if own == default {
                *own = T::default();
            }
        }
        clear_if(&mut own.test, &default.test);
        clear_if(&mut own.interval, &default.interval);
        clear_if(&mut own.timeout, &default.timeout);
        clear_if(&mut own.retries, &default.retries);
        clear_if(&mut own.start_period, &default.start_period);
        clear_if(&mut own.start_interval, &default.start_interval);
    }
    spec.healthcheck.take_if(|check| *check == HealthConfig::default());
}

fn privileges(replica: Replica<'_>, remarks: &mut Remarks) -> Privileges {
    let mut privileges = Privileges::default();
    for option in &replica.container.host_config.security_opt {
        match option.split_once(['=', ':']).unwrap_or((option, "")) {
            ("no-new-privileges", value) => privileges.no_new_privileges = Some(value != "false"),
            ("seccomp", "unconfined") => {
                privileges.seccomp = Some(SeccompOptions { mode: SeccompMode::Unconfined, profile: String::new() });
            }
            ("apparmor", "unconfined") => privileges.apparmor = Some(AppArmorOptions { mode: AppArmorMode::Disabled }),
            // `extra_settings` reads these.
            ("apparmor" | "systempaths", _) | ("label", "disable") => {}
            (kind, _) => {
                remarks.warn(format!("container {} has its own {kind} settings: a new file lacks them", replica.name()))
            }
        }
    }
    privileges
}

fn devices(config: &HostConfig) -> Vec<DeviceMapping> {
    let mut devices = Vec::new();
    for device in &config.devices {
        let is_plain = device.path_in_container == device.path_on_host && device.cgroup_permissions == "rwm";
        let unless_plain = |text: &String| if is_plain { String::new() } else { text.clone() };
        devices.push(DeviceMapping {
            path_on_host: device.path_on_host.clone(),
            path_in_container: unless_plain(&device.path_in_container),
            cgroup_permissions: unless_plain(&device.cgroup_permissions),
        });
    }
    for request in &config.device_requests {
        // Docker has no other drivers for devices.
        let names = skep_model::device::requested_names(&request.driver, request.count, &request.device_ids);
        let names = names.unwrap_or_default().into_iter();
        devices.extend(names.map(|path_on_host| DeviceMapping { path_on_host, ..DeviceMapping::default() }));
    }
    devices
}

fn resources(config: &HostConfig) -> ResourceRequirements {
    let period = if config.cpu_period > 0 { config.cpu_period } else { 100_000 };
    let of_quota = config.cpu_quota.max(0).saturating_mul(1_000_000_000) / period;
    let limits = Limits {
        nano_cpus: NanoCpus(config.nano_cpus.max(of_quota)),
        memory_bytes: ByteSize(config.memory),
        pids: config.pids_limit.unwrap_or(0).max(0),
    };
    // By default, a container can swap as much as it has memory.
    let total = Some(config.memory_swap).filter(|&total| config.memory > 0 && total != 0 && total != 2 * config.memory);
    ResourceRequirements {
        limits: Some(limits),
        reservations: Some(Resources { memory_bytes: ByteSize(config.memory_reservation), ..Resources::default() }),
        // Docker also reports -1 if the kernel cannot limit swap.
        swap_bytes: total.filter(|total| *total > 0).map(|total| total - config.memory),
        memory_swappiness: config.memory_swappiness.filter(|percent| *percent > 0),
    }
}

/// Returns whether Docker has generated the name of a mount's volume.
pub(crate) fn is_anonymous(mount: &MountPoint) -> bool {
    mount.kind == "volume" && is_container_id(&mount.name)
}

fn mounts(replica: Replica<'_>) -> Vec<Mount> {
    let config = &replica.container.host_config;
    let mut mounts = Vec::new();
    for point in &replica.container.mounts {
        let requested = config.mounts.iter().find(|mount| mount.target == point.destination);
        let mut mount = Mount { target: point.destination.clone(), read_only: !point.rw, ..Mount::default() };
        match point.kind.as_str() {
            "volume" if is_anonymous(point) => {}
            "volume" => {
                let options = requested.and_then(|mount| mount.volume_options.clone()).unwrap_or_default();
                let no_copy = options.no_copy || point.mode.split(',').any(|option| option == "nocopy");
                mount.source.clone_from(&point.name);
                mount.volume_options =
                    Some(VolumeOptions { no_copy, subpath: options.subpath, ..VolumeOptions::default() });
            }
            "bind" => {
                mount.kind = MountKind::Bind;
                mount.source.clone_from(&point.source);
                mount.bind_options =
                    Some(BindOptions { propagation: point.propagation.clone(), ..BindOptions::default() });
            }
            _ => match requested {
                Some(requested) => mount = requested.clone(),
                None => continue,
            },
        }
        mounts.push(mount);
    }

    let tmpfs = |target: &str, size_bytes, mode| Mount {
        kind: MountKind::Tmpfs,
        target: target.to_owned(),
        tmpfs_options: Some(TmpfsOptions { size_bytes: ByteSize(size_bytes), mode }),
        ..Mount::default()
    };
    for (target, options) in &config.tmpfs {
        let option = |name: &str| options.split(',').find_map(|option| option.strip_prefix(name));
        let size = option("size=").and_then(|size| skep_compose::values::size(size).ok());
        mounts.push(tmpfs(target, size.unwrap_or(0), option("mode=").and_then(|it| u32::from_str_radix(it, 8).ok())));
    }
    let has_own_shm = ["", "private", "shareable"].contains(&config.ipc_mode.as_str());
    if has_own_shm && ![0, SHM_SIZE_DEFAULT].contains(&config.shm_size) {
        mounts.push(tmpfs("/dev/shm", config.shm_size, None));
    }
    mounts.sort_by(|a, b| a.target.cmp(&b.target));
    mounts
}

fn add_ports<'a>(ports: &mut Vec<PortConfig>, key: &str, bindings: impl IntoIterator<Item = &'a PortBinding>) {
    let (number, protocol) = key.split_once('/').unwrap_or((key, "tcp"));
    let Some((target_port, protocol)) = number.parse().ok().zip(Protocol::from_name(protocol)) else { return };
    for binding in bindings {
        let host_ip = match binding.host_ip.parse() {
            Ok(IpAddr::V4(address)) => Some(address).filter(|address| !address.is_unspecified()),
            // A port that is only open on one IPv6 address must not become a public one.
            Ok(IpAddr::V6(address)) if !address.is_unspecified() => Some(std::net::Ipv4Addr::LOCALHOST),
            Ok(IpAddr::V6(_)) | Err(_) => None,
        };
        let published_port = binding.host_port.split('-').next().and_then(|first| first.parse().ok()).unwrap_or(0);
        let port = PortConfig { protocol, target_port, published_port, host_ip, ..PortConfig::default() };
        if !ports.contains(&port) {
            ports.push(port);
        }
    }
}

/// Returns the ports that the user has asked for.
pub(crate) fn requested_ports(replica: Replica<'_>) -> Vec<PortConfig> {
    let config = &replica.container.host_config;
    let mut ports = Vec::new();
    config.port_bindings.iter().for_each(|(key, bindings)| add_ports(&mut ports, key, bindings));
    let exposed = replica.container.config.exposed_ports.keys();
    for key in exposed.filter(|key| config.publish_all_ports && !config.port_bindings.contains_key(*key)) {
        add_ports(&mut ports, key, [&PortBinding::default()]);
    }
    ports
}

/// Returns the ports that are open now.
pub(crate) fn open_ports(replica: Replica<'_>) -> Vec<PortConfig> {
    let mut ports = Vec::new();
    for (key, bindings) in &replica.container.network_settings.ports {
        add_ports(&mut ports, key, bindings.iter().flatten());
    }
    ports
}

fn networks(
    application: &str,
    replica: Replica<'_>,
    members: &[&Member<'_>],
    remarks: &mut Remarks,
) -> Vec<NetworkAttachmentConfig> {
    let name = replica.name();
    if let Some(other) = replica.container.host_config.network_mode.strip_prefix("container:") {
        let Some(provider) = member_with(members, other) else {
            remarks.block(format!("container {name} uses the network of container {other:.12}: adopt both together"));
            return Vec::new();
        };
        return vec![NetworkAttachmentConfig::of_service(&scoped_service_name(application, &provider.key))];
    }

    let is_generated = |alias: &str| {
        let is_unused = alias == name && replica.has_numbered_name() && !replica.is_named_by_others();
        is_unused || replica.container.id.get(..SHORT_ID_LEN) == Some(alias)
    };
    let mut attachments = Vec::new();
    for (network, endpoint) in &replica.container.network_settings.networks {
        if let Some(fixed) = endpoint.ipam_config.as_ref().map(|it| &it.ipv4_address).filter(|it| !it.is_empty()) {
            remarks.warn(format!("container {name} loses its address {fixed}, whose subnet Docker keeps"));
        }
        let mut aliases: Vec<String> = endpoint.aliases.iter().cloned().chain([name.to_owned()]).collect();
        aliases.retain(|alias| !is_generated(alias));
        aliases.sort();
        aliases.dedup();
        let target = if network == "bridge" { format!("{application}_default") } else { network.clone() };
        attachments.push(NetworkAttachmentConfig { target, aliases, driver_opts: BTreeMap::new() });
    }
    attachments
}

/// Reads the label in which Compose lists `SERVICE:CONDITION:RESTART` for each dependency.
fn dependencies(application: &str, replica: Replica<'_>, members: &[&Member<'_>]) -> Vec<Dependency> {
    let read = |text: &str| {
        let mut parts = text.split(':');
        let key = parts.next().filter(|key| members.iter().any(|member| member.key == *key))?;
        let condition = match parts.next() {
            Some("service_healthy") => DependencyCondition::ServiceHealthy,
            Some("service_completed_successfully") => DependencyCondition::ServiceCompletedSuccessfully,
            _ => DependencyCondition::ServiceStarted,
        };
        Some(Dependency { service: scoped_service_name(application, key), condition, optional: false, restart: false })
    };
    let mut all: Vec<_> =
        replica.label("com.docker.compose.depends_on").unwrap_or_default().split(',').filter_map(read).collect();
    all.sort_by(|a, b| a.service.cmp(&b.service));
    all
}
