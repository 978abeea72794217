//! Converts a task's spec to the configuration of its container.
//!
//! Each part of the spec is destructured without `..`, so the compiler points here when a field is added. A field that
//! the container does not need is bound to `_`, with the reason.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_engine::{
    CgroupLimits, ContainerConfig, ContainerMount, HealthCheck, HostDevice, InMemoryFile, MountSource, NetworkMode,
    OWN_ADDRESS, PublishedPort, ResourceLimits, SharedMemoryMode, TaskNetwork, is_path_of_docker,
};
use skep_images::store::ImageConfig;
use skep_log_archive::{Destination, LogKind, LogName, Source};
use skep_log_drivers::config::LogConfig;
use skep_model::container::{
    AppArmorMode, AppArmorOptions, BindOptions, ContainerSpec, DeviceMapping, DnsConfig, Driver, ExtraSettings,
    HealthConfig, ImageOptions, Mount, MountKind, Privileges, SeccompMode, SeccompOptions, SelinuxContext,
    TmpfsOptions, VolumeOptions,
};
use skep_model::expansion::{TemplateContext, TemplateNode};
use skep_model::port::PortConfig;
use skep_model::resources::Resources;
use skep_model::task::{Limits, NetworkAttachmentConfig, ResourceRequirements, Slot, TaskAddress};
use skep_model::units::Nanos;
use skep_model::{NodeId, Owner, Task, TaskSpec};

/// The weight of a preview's task if the CPUs are busy. Other containers have 1024 by default.
const PREVIEW_CPU_SHARES: u64 = 64;
/// The weight that a task gets for each CPU that it reserves.
const SHARES_PER_CPU: i64 = 1024;
const NANO_CPUS_PER_CPU: i64 = 1_000_000_000;

/// The container label with the id of the task.
pub const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";
/// The label with which the worker records the owner of a task. A spec cannot set it.
pub(crate) const APPLICATION_ID_LABEL: &str = "skep.application.id";
pub(crate) const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
/// The label of a task's container with the name of its service.
pub const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// Returns the configuration of the container of `task` on `node`.
///
/// `payloads` are the files of its secrets and configs. `volumes` maps the target of each cluster volume to the
/// volume's path on the host.
pub(crate) fn container_config(
    task: &Task,
    node: &TemplateNode,
    payloads: Vec<InMemoryFile>,
    volumes: &BTreeMap<String, PathBuf>,
    image: &ImageConfig,
    log: LogConfig,
) -> Result<ContainerConfig, String> {
    let TaskSpec {
        container,
        resources,
        networks,
        exclusive,
        is_isolated,
        // The caller has turned this into `log`.
        log_driver: _,
        // The runner checks this itself, once the container runs.
        ready: _,
        // These decide on which node a task runs, and when it is replaced.
        placement: _,
        colocated_with: _,
        files_node: _,
        restart_policy: _,
        force_update: _,
        // Docker's kind of task. Every task of Skep is a container.
        runtime: _,
    } = &*task.spec;
    let container = container.expanded(&TemplateContext::new(task, node)).map_err(|error| error.to_string())?;
    let mut config = convert_container_spec(container, volumes, image)?;

    // Add the values that the leader has assigned to this task, such as generic resources and its host name.
    config.env.extend(skep_model::generic_resource::variables(&task.assigned));
    if let Some(host_name) = &task.host_name {
        config.hostname.clone_from(host_name);
    }
    if !task.own_names.is_empty() {
        config.hosts.push(format!("{OWN_ADDRESS} {}", task.own_names.join(" ")));
    }
    add_task_labels(&mut config.labels, task, node.id);

    Ok(ContainerConfig {
        name: task.name(),
        cdi_devices: task.devices.clone(),
        is_confined: task.is_confined,
        blocks_metadata: task.blocks_metadata,
        is_isolated: *is_isolated,
        budget: task.budget.as_deref().cloned(),
        needs_lease: *exclusive,
        oom_score_adj: crate::memory::oom_score_adj(task),
        limits: limits(resources, config.limits.cgroup.clone(), task.budget.is_some()),
        network: network(task, networks),
        ports: task.ports.iter().map(port).collect(),
        payloads,
        log,
        ..config
    })
}

/// Returns the settings that follow from `spec` alone. Its templates must be expanded.
fn convert_container_spec(
    spec: ContainerSpec,
    volumes: &BTreeMap<String, PathBuf>,
    image_config: &ImageConfig,
) -> Result<ContainerConfig, String> {
    let ContainerSpec {
        image,
        labels,
        command,
        args,
        hostname,
        env,
        dir,
        user,
        groups,
        privileges,
        init,
        tty,
        open_stdin,
        read_only,
        mounts,
        stop_signal,
        stop_grace_period,
        healthcheck,
        hosts,
        dns,
        sysctls,
        capability_add,
        capability_drop,
        ulimits,
        privileged,
        devices,
        extra,
        // Only needed to pull the image.
        registry_auth: _,
        // `SecretAndConfigStore::for_task` turns these into files.
        secrets: _,
        configs: _,
        // `memory::oom_score_adj` reads this, and derives a default from the task's volumes and reservation.
        oom_score_adj: _,
        // Only has a meaning on Windows.
        isolation: _,
    } = spec;
    let ExtraSettings {
        options: container_options,
        limits: cgroup_limits,
        tmpfs_options,
        // `node_settings::resolve` looks this up.
        runtime: _,
        // The module `hooks` runs these.
        post_start: _,
        pre_stop: _,
    } = *extra;
    let DnsConfig { nameservers, search, options } = dns.unwrap_or_default();
    let health = health_check(healthcheck.as_ref(), image_config.healthcheck.as_ref());
    // `[""]` only removes the image's entrypoint, like `entrypoint: []` in a Compose file.
    let keeps_image_command = command == [""] && args.is_empty();

    let mut config = ContainerConfig {
        image,
        labels,
        hostname,
        env,
        user,
        groups,
        init,
        tty,
        open_stdin,
        read_only,
        stop_signal,
        hosts,
        sysctls,
        ulimits,
        privileged,
        entrypoint: command,
        args: if keeps_image_command { image_config.cmd.clone() } else { args },
        working_dir: dir,
        cap_add: capability_add,
        cap_drop: capability_drop,
        stop_timeout: stop_grace_period.map(Nanos::duration),
        health: health.map(|check| HealthCheck { probes_early: true, ..check }),
        dns: nameservers,
        dns_search: search,
        dns_options: options,
        options: container_options,
        limits: ResourceLimits { cgroup: cgroup_limits, ..ResourceLimits::default() },
        ..ContainerConfig::default()
    };
    set_privileges(&mut config, privileges.unwrap_or_default())?;
    for mount in mounts {
        add_mount(&mut config, mount, volumes);
    }
    adjust_tmpfs_mounts(&mut config, tmpfs_options);
    // The other entries are CDI names. The leader has chosen devices for them: see `Task::devices`.
    let by_path = devices.iter().filter(|device| device.path_on_host.starts_with('/'));
    config.devices.extend(by_path.map(device));
    Ok(config)
}

/// Sets the security options. Fails if the seccomp profile is invalid, or if this node cannot apply the AppArmor profile
/// or the SELinux label.
fn set_privileges(config: &mut ContainerConfig, privileges: Privileges) -> Result<(), String> {
    let Privileges { no_new_privileges, seccomp, apparmor, selinux } = privileges;
    config.no_new_privileges = no_new_privileges;

    let seccomp = seccomp.unwrap_or_default();
    // `custom` decodes the profile.
    let SeccompOptions { mode, profile: _ } = seccomp;
    config.seccomp = mode != SeccompMode::Unconfined;
    if let Some(profile) = seccomp.custom()? {
        config.seccomp_profile = skep_engine::seccomp_profile(&profile)?;
    }

    let AppArmorOptions { mode } = apparmor.unwrap_or_default();
    match mode {
        AppArmorMode::Default => skep_engine::check_apparmor(&config.options.apparmor)?,
        AppArmorMode::Disabled => config.options.apparmor = "unconfined".into(),
    }

    let selinux = selinux.unwrap_or_default();
    // Skep sets no labels, so there is nothing to disable. `has_label` reads the other fields.
    let SelinuxContext { disable: _, user: _, role: _, r#type: _, level: _ } = selinux;
    if selinux.has_label() && skep_engine::has_selinux() {
        return Err(
            "cannot set an SELinux label on this node, as SELinux is not supported yet: remove it from the service"
                .into(),
        );
    }
    Ok(())
}

/// Adds `mount` to the container: as a device if it is a cluster volume with a block device, and otherwise as a mount.
fn add_mount(config: &mut ContainerConfig, mut mount: Mount, volumes: &BTreeMap<String, PathBuf>) {
    // Debian 13 and Fedora have no /etc/timezone, and Docker leaves a directory in its place.
    if mount.binds_time_zone() && !Path::new(&mount.source).is_file() {
        return;
    }
    if mount.kind == MountKind::Cluster
        && let Some(path) = volumes.get(&mount.target)
    {
        mount.source = path.display().to_string();
    }
    if is_block_device(&mount) {
        config.devices.push(volume_device(&mount));
    } else {
        config.mounts.push(container_mount(&mount));
    }
}

/// Gives the tmpfs mounts their further options, which `options_by_target` has.
fn adjust_tmpfs_mounts(config: &mut ContainerConfig, mut options_by_target: BTreeMap<String, Vec<String>>) {
    let is_shareable = config.options.shared_memory == SharedMemoryMode::Shareable;
    config.mounts.retain_mut(|mount| {
        let MountSource::Tmpfs { size_bytes, options, .. } = &mut mount.source else { return true };
        // `shm_size` is a mount in the spec. It would hide the directory that other containers share.
        if is_shareable && mount.target == "/dev/shm" {
            config.shm_size_bytes = size_bytes.unwrap_or_default();
            return false;
        }
        *options = options_by_target.remove(&mount.target).unwrap_or_default();
        true
    });
}

/// Creates the missing source of a bind mount as a directory, if the mount asks for that (`bind-create-src`).
pub(crate) fn ensure_bind_source(mount: &Mount) -> Result<(), String> {
    let is_requested = mount.bind_options.as_ref().is_some_and(|options| options.create_mountpoint);
    if mount.kind != MountKind::Bind || !is_requested {
        return Ok(());
    }
    // The engine replaces a missing socket or log directory of Docker with its own.
    if Path::new(&mount.source).exists() || is_path_of_docker(&mount.source) {
        return Ok(());
    }
    std::fs::create_dir_all(&mount.source)
        .map_err(|error| format!("cannot create bind source path {}: {error}", mount.source))
}

/// Returns the log in the archive `dir` that keeps the output of a task.
///
/// A one-off container has none: its output is for its client, and may be a dump of a database.
pub(crate) fn log_destination(task: &Task, config: &ContainerConfig, dir: PathBuf) -> Option<Destination> {
    let details: Vec<String> = config.log_attributes().iter().map(|(key, value)| format!("{key}={value}")).collect();
    (!task.is_one_off).then(|| Destination {
        dir,
        log: LogName {
            kind: LogKind::Output,
            application: task.application_name.clone(),
            service: task.service_name.clone(),
            former_node: None,
        },
        source: Source {
            task: task.id.to_string(),
            replica: match task.slot {
                Slot::Replica(number) => Some(number),
                Slot::Node(_) => None,
            },
            created: task.meta.created_at.into(),
            details: details.join(","),
        },
    })
}

/// Fails if a confined container would get a device or a directory of the host through a volume. The leader cannot
/// check this alone: an existing volume keeps the options that it was created with, whatever the spec says.
pub(crate) fn check_volumes(config: &ContainerConfig, has_device: impl Fn(&str) -> bool) -> Result<(), String> {
    for mount in &config.mounts {
        if let MountSource::Volume { name, .. } = &mount.source
            && config.is_confined
            && has_device(name)
        {
            return Err(format!(
                "cannot use volume {name} in a confined application: on this node, it mounts a device or a directory of the host"
            ));
        }
    }
    Ok(())
}

/// Returns how the container is connected. `requested` are the networks in the task's spec.
fn network(task: &Task, requested: &[NetworkAttachmentConfig]) -> NetworkMode {
    // The leader has allocated an address in each overlay network.
    if !task.networks.is_empty() {
        let joined = |&TaskAddress { network, address }: &TaskAddress| TaskNetwork {
            id: network.to_string(),
            address,
            is_ingress: !task.named_networks().any(|named| named == network),
        };
        return NetworkMode::Joined(task.networks.iter().map(joined).collect());
    }

    // Only the leader needs the other fields: it announces the aliases, and finds a fixed address in the options.
    let is_requested = |name: &str| {
        requested.iter().any(|NetworkAttachmentConfig { target, aliases: _, driver_opts: _ }| target == name)
    };
    if is_requested("host") {
        NetworkMode::Host
    } else if is_requested("none") {
        NetworkMode::None
    } else {
        NetworkMode::Bridge
    }
}

/// Converts a host-mode port.
fn port(port: &PortConfig) -> PublishedPort {
    let PortConfig {
        protocol,
        target_port,
        published_port,
        host_ip,
        allow,
        // Only for people.
        name: _,
        // `Task::ports` only has host-mode ports.
        publish_mode: _,
    } = port;
    PublishedPort {
        protocol: *protocol,
        container_port: *target_port,
        host_ip: host_ip.map(Into::into),
        host_port: *published_port,
        host_port_last: 0,
        allowed_clients: allow.iter().map(|range| range.subnet()).collect(),
    }
}

/// Returns the value of [`APPLICATION_ID_LABEL`] for a task.
pub(crate) fn application_id(task: &Task) -> Option<String> {
    match task.owner {
        Owner::Application(id) => Some(id.to_string()),
        Owner::Cluster => None,
    }
}

/// Adds the labels that identify the task. They replace labels of the same name, so that a spec cannot forge them.
fn add_task_labels(labels: &mut BTreeMap<String, String>, task: &Task, node: NodeId) {
    match application_id(task) {
        Some(id) => labels.insert(APPLICATION_ID_LABEL.to_owned(), id),
        None => labels.remove(APPLICATION_ID_LABEL),
    };
    for (key, value) in [
        ("com.docker.swarm.task", String::new()),
        (TASK_ID_LABEL, task.id.to_string()),
        ("com.docker.swarm.task.name", task.name()),
        ("com.docker.swarm.node.id", node.to_string()),
        (SERVICE_ID_LABEL, task.service_id.to_string()),
        (SERVICE_NAME_LABEL, task.service_name.clone()),
    ] {
        labels.insert(key.to_owned(), value);
    }
}

/// Returns whether the mount is a cluster volume that is a block device.
fn is_block_device(mount: &Mount) -> bool {
    let is_block = |found: std::fs::Metadata| found.file_type().is_block_device();
    mount.kind == MountKind::Cluster && std::fs::metadata(&mount.source).is_ok_and(is_block)
}

fn device(device: &DeviceMapping) -> HostDevice {
    let DeviceMapping { path_on_host, path_in_container, cgroup_permissions } = device;
    let or_default = |text: &str, default: &str| if text.is_empty() { default.to_owned() } else { text.to_owned() };
    HostDevice {
        host_path: path_on_host.clone(),
        path: or_default(path_in_container, path_on_host),
        access: or_default(cgroup_permissions, "rwm"),
    }
}

fn volume_device(mount: &Mount) -> HostDevice {
    let access = if mount.read_only { "r" } else { "rwm" };
    HostDevice { host_path: mount.source.clone(), path: mount.target.clone(), access: access.to_owned() }
}

/// Converts a mount for the engine. The source of a cluster volume must be its path on the host.
#[must_use]
pub fn container_mount(mount: &Mount) -> ContainerMount {
    let Mount {
        kind,
        source,
        target,
        read_only,
        bind_options,
        volume_options,
        tmpfs_options,
        image_options,
        // Only has a meaning in Docker Desktop.
        consistency: _,
    } = mount.clone();
    let source = match kind {
        MountKind::Bind | MountKind::Cluster => {
            // The engine never creates the source. For a task, `ensure_bind_source` does.
            let BindOptions { propagation, non_recursive, read_only_non_recursive, create_mountpoint: _ } =
                bind_options.unwrap_or_default();
            MountSource::Bind { path: source, propagation, non_recursive, writable_submounts: read_only_non_recursive }
        }
        MountKind::Volume => {
            let VolumeOptions { no_copy, labels, subpath, driver_config } = volume_options.unwrap_or_default();
            // `Mount::check_volume_driver` has refused all drivers but `local`.
            let Driver { name: _, options } = driver_config.unwrap_or_default();
            MountSource::Volume { name: source, labels, options, no_copy, is_anonymous: false, subpath }
        }
        MountKind::Image => {
            let ImageOptions { subpath } = image_options.unwrap_or_default();
            // The engine looks up the ID and the layers.
            MountSource::Image { image: source, image_id: String::new(), layers: Vec::new(), subpath }
        }
        MountKind::Tmpfs => {
            let TmpfsOptions { size_bytes, mode } = tmpfs_options.unwrap_or_default();
            let size_bytes = (!size_bytes.is_zero()).then_some(size_bytes.0);
            MountSource::Tmpfs { size_bytes, mode, options: Vec::new() }
        }
    };
    ContainerMount { source, target, read_only }
}

/// Converts the limits and reservations to the settings of the container's cgroup.
fn limits(resources: &ResourceRequirements, mut cgroup: CgroupLimits, is_preview: bool) -> ResourceLimits {
    let ResourceRequirements { limits, reservations, swap_bytes, memory_swappiness } = resources.clone();
    let Limits { nano_cpus, memory_bytes, pids } = limits.unwrap_or_default();
    // The container learns its generic resources from variables: see `Task::assigned`.
    let Resources { nano_cpus: reserved_cpus, memory_bytes: reserved_memory, generic: _ } =
        reservations.unwrap_or_default();

    if is_preview {
        cgroup.cpu_shares = PREVIEW_CPU_SHARES;
    } else if cgroup.cpu_shares == 0 {
        cgroup.cpu_shares = u64::try_from(reserved_cpus.0 * SHARES_PER_CPU / NANO_CPUS_PER_CPU).unwrap_or(0);
    }
    let memory_swap_bytes = match swap_bytes {
        // The spec limits swap alone, but the engine's limit is for memory plus swap.
        Some(bytes @ 0..) => memory_bytes.0.saturating_add(bytes),
        // -1 means "unlimited" to both.
        Some(unlimited) => unlimited,
        // The engine's default is as much swap as memory.
        None => 0,
    };
    ResourceLimits {
        nano_cpus: nano_cpus.0,
        memory_bytes: memory_bytes.0,
        memory_reservation_bytes: reserved_memory.0,
        memory_swap_bytes,
        // -1 keeps the setting of the host, as `None` does.
        memory_swappiness: memory_swappiness.and_then(|value| u64::try_from(value).ok()),
        pids: if pids == 0 { crate::host_state::default_process_limit() } else { pids },
        cgroup,
    }
}

/// Returns the effective health check. Each setting of the service overrides the same setting of
/// the image. Returns `None` if there is no health check or it is disabled.
#[must_use]
pub fn health_check(service: Option<&HealthConfig>, image: Option<&HealthConfig>) -> Option<HealthCheck> {
    let HealthConfig { test, interval, timeout, retries, start_period, start_interval } =
        service.cloned().unwrap_or_default();
    let image = image.cloned().unwrap_or_default();

    let test = if test.is_empty() { image.test } else { test };
    let (kind, arguments) = test.split_first()?;
    let command = match kind.as_str() {
        "NONE" => return None,
        "CMD" => arguments.to_vec(),
        "CMD-SHELL" => [&["/bin/sh".to_owned(), "-c".to_owned()], arguments].concat(),
        // Without a keyword, the whole list is the command.
        _ => test,
    };

    // Zero means "not set". The defaults are Docker's.
    let duration = |of_service: Nanos, of_image: Nanos, default_secs: u64| {
        let set = if of_service.is_zero() { of_image } else { of_service };
        if set.is_zero() { Duration::from_secs(default_secs) } else { set.duration() }
    };
    let retries = if retries == 0 { image.retries } else { retries };
    Some(HealthCheck {
        command,
        interval: duration(interval, image.interval, 30),
        timeout: duration(timeout, image.timeout, 30),
        retries: u32::try_from(retries).ok().filter(|&retries| retries > 0).unwrap_or(3),
        start_period: duration(start_period, image.start_period, 0),
        start_interval: duration(start_interval, image.start_interval, 5),
        probes_early: false,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use skep_model::units::ByteSize;
    use skep_model::{TaskId, fixtures};

    use super::*;

    #[test]
    fn service_health_check_overrides_that_of_the_image() {
        let config = |test: &[&str], interval: i64| HealthConfig {
            test: strings(test),
            interval: Nanos::from_secs(interval),
            ..HealthConfig::default()
        };
        assert_eq!(health_check(None, None), None);
        assert_eq!(health_check(Some(&config(&["NONE"], 0)), Some(&config(&["CMD", "a"], 0))), None);
        let check = health_check(Some(&config(&[], 7)), Some(&config(&["CMD-SHELL", "test -f /ok"], 9))).unwrap();
        assert_eq!(check.command, ["/bin/sh", "-c", "test -f /ok"]);
        assert_eq!((check.interval, check.retries), (Duration::from_secs(7), 3));
    }

    #[test]
    fn confined_container_gets_no_volume_with_a_device() {
        let check = |is_confined, volume: &str| {
            let mount = Mount { kind: MountKind::Volume, source: volume.to_owned(), ..Mount::default() };
            let config =
                ContainerConfig { is_confined, mounts: vec![container_mount(&mount)], ..ContainerConfig::default() };
            check_volumes(&config, |name| name == "disk")
        };
        assert!(check(true, "disk").unwrap_err().contains("volume disk"));
        assert_eq!(check(true, "data"), Ok(()));
        assert_eq!(check(false, "disk"), Ok(()));
    }

    #[test]
    fn host_mode_port_is_published_only_on_its_host_ip() {
        let config = PortConfig { host_ip: Some([127, 0, 0, 1].into()), ..Default::default() };
        assert_eq!(port(&config).host_ip, Some([127, 0, 0, 1].into()));
    }

    /// Returns the container of a task without networks, after `change` has edited its spec.
    fn convert(change: impl FnOnce(&mut TaskSpec)) -> ContainerConfig {
        let mut task = Task { networks: Vec::new(), ..fixtures::task(1, 1, 1) };
        change(Arc::make_mut(&mut task.spec));
        convert_task(&task)
    }

    fn convert_task(task: &Task) -> ContainerConfig {
        let node = TemplateNode {
            id: NodeId::from_u128(1),
            hostname: "n1".into(),
            os: "linux".into(),
            architecture: "x86_64".into(),
        };
        let image = ImageConfig { cmd: vec!["of-image".into()], ..ImageConfig::default() };
        let volumes = BTreeMap::from([("/data".to_owned(), PathBuf::from("/mounted/volume"))]);
        container_config(task, &node, Vec::new(), &volumes, &image, LogConfig::default()).unwrap()
    }

    fn strings(words: &[&str]) -> Vec<String> {
        words.iter().map(|&word| word.to_owned()).collect()
    }

    #[test]
    fn empty_entrypoint_keeps_the_command_of_the_image() {
        // Each row has the spec's entrypoint and arguments, and the arguments of the container.
        for (command, args, want) in
            [(&[""][..], &[][..], &["of-image"][..]), (&[""], &["own"], &["own"]), (&["sh"], &[], &[])]
        {
            let config = convert(|spec| {
                spec.container.command = strings(command);
                spec.container.args = strings(args);
            });
            assert_eq!(config.args, want, "{command:?} {args:?}");
        }
    }

    #[test]
    fn templates_get_the_values_of_the_task_and_its_node() {
        let config = convert(|spec| {
            spec.container.hostname = "{{.Node.Hostname}}-{{.Task.Slot}}".into();
            spec.container.env = strings(&["WHO={{.Service.Name}}"]);
        });
        assert_eq!(config.hostname, "n1-1");
        assert_eq!(config.env, ["WHO=web"]);
    }

    #[test]
    fn service_cannot_forge_the_labels_of_its_task() {
        let config = convert(|spec| {
            spec.container.labels = [(TASK_ID_LABEL.into(), "other".into()), ("team".into(), "a".into())].into();
        });
        assert_eq!(config.labels[TASK_ID_LABEL], TaskId::from_u128(1).to_string());
        assert_eq!(config.labels["team"], "a");
    }

    #[test]
    fn security_options_only_change_what_they_name() {
        let config = |privileges| convert(|spec| spec.container.privileges = Some(privileges));
        let plain = config(Privileges::default());
        assert!(plain.seccomp && plain.options.apparmor.is_empty() && !plain.privileged);

        for value in [Some(true), Some(false)] {
            let want = ContainerConfig { no_new_privileges: value, ..plain.clone() };
            assert_eq!(config(Privileges { no_new_privileges: value, ..Privileges::default() }), want);
        }
        for (mode, seccomp) in [(SeccompMode::Default, true), (SeccompMode::Unconfined, false)] {
            let options = Some(SeccompOptions { mode, ..SeccompOptions::default() });
            assert_eq!(
                config(Privileges { seccomp: options, ..Privileges::default() }),
                ContainerConfig { seccomp, ..plain.clone() }
            );
        }
        for (mode, profile) in [(AppArmorMode::Default, ""), (AppArmorMode::Disabled, "unconfined")] {
            let mut want = plain.clone();
            want.options.apparmor = profile.into();
            assert_eq!(config(Privileges { apparmor: Some(AppArmorOptions { mode }), ..Privileges::default() }), want);
        }
    }

    #[test]
    fn own_cpu_shares_replace_those_of_the_reservation_except_in_a_preview() {
        let reservations =
            Some(Resources { nano_cpus: skep_model::units::NanoCpus(500_000_000), ..Resources::default() });
        let resources = ResourceRequirements { reservations, ..ResourceRequirements::default() };
        for (cpu_shares, is_preview, want) in [(0, false, 512), (2048, false, 2048), (2048, true, PREVIEW_CPU_SHARES)] {
            let own = CgroupLimits { cpu_shares, ..CgroupLimits::default() };
            assert_eq!(limits(&resources, own, is_preview).cgroup.cpu_shares, want);
        }
    }

    #[test]
    fn swap_limit_of_the_container_includes_its_memory() {
        // The memory limit is 100 bytes. In the result, 0 stands for the default, and -1 for no limit.
        for (swap_bytes, want) in
            [(None, 0), (Some(-1), -1), (Some(0), 100), (Some(20), 120), (Some(i64::MAX), i64::MAX)]
        {
            let config = convert(|spec| {
                spec.resources.limits = Some(Limits { memory_bytes: ByteSize(100), ..Limits::default() });
                spec.resources.swap_bytes = swap_bytes;
            });
            assert_eq!(config.limits.memory_swap_bytes, want, "{swap_bytes:?}");
        }
    }

    #[test]
    fn task_without_addresses_uses_a_network_of_its_host() {
        assert_eq!(convert(|_| ()).network, NetworkMode::Bridge);
        for (target, want) in [("host", NetworkMode::Host), ("none", NetworkMode::None)] {
            let network = NetworkAttachmentConfig { target: target.into(), ..NetworkAttachmentConfig::default() };
            assert_eq!(convert(|spec| spec.networks = vec![network]).network, want);
        }
    }

    #[test]
    fn cluster_volume_is_mounted_from_its_path_on_the_host() {
        for (kind, want) in [(MountKind::Cluster, "/mounted/volume"), (MountKind::Bind, "/source")] {
            let mount = Mount { kind, source: "/source".into(), target: "/data".into(), ..Mount::default() };
            let source = convert(|spec| spec.container.mounts = vec![mount]).mounts.remove(0).source;
            assert_matches!(&source, MountSource::Bind { path, .. } if path == want);
        }
    }

    #[test]
    fn missing_bind_source_is_only_created_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("missing/data");
        let mount = |create_mountpoint| Mount {
            kind: MountKind::Bind,
            source: source.display().to_string(),
            bind_options: Some(BindOptions { create_mountpoint, ..BindOptions::default() }),
            ..Mount::default()
        };
        ensure_bind_source(&mount(false)).unwrap();
        assert!(!source.exists());
        ensure_bind_source(&mount(true)).unwrap();
        assert!(source.is_dir());
    }

    #[test]
    fn device_keeps_its_path_by_default() {
        let mapping = |path: &str| DeviceMapping { path_on_host: path.into(), ..DeviceMapping::default() };
        let config = convert(|spec| spec.container.devices = vec![mapping("/dev/fuse")]);
        assert_eq!(
            config.devices,
            [HostDevice { host_path: "/dev/fuse".into(), path: "/dev/fuse".into(), access: "rwm".into() }]
        );
    }

    #[test]
    fn container_gets_the_cdi_device_that_the_leader_has_chosen() {
        let mut task = Task { devices: vec!["example.com/gpu=1".into()], ..fixtures::task(1, 1, 1) };
        let requested = DeviceMapping { path_on_host: "example.com/gpu=0".into(), ..DeviceMapping::default() };
        Arc::make_mut(&mut task.spec).container.devices = vec![requested];

        let config = convert_task(&task);
        assert_eq!(config.cdi_devices, ["example.com/gpu=1"]);
        assert_eq!(config.devices, [], "a CDI name is not the path of a device");
    }

    #[test]
    fn own_names_resolve_to_the_task_itself() {
        let task = Task { own_names: strings(&["web", "shop"]), ..fixtures::task(1, 1, 1) };
        assert_eq!(convert_task(&task).hosts, [format!("{OWN_ADDRESS} web shop")]);
    }
}
