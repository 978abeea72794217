//! Converts a task's spec to the configuration of its container.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;
use std::time::Duration;

use skep_engine::{
    ContainerConfig, ContainerMount, HealthCheck, HostDevice, InMemoryFile, MountSource, NetworkMode, OWN_ADDRESS,
    PublishedPort, ResourceLimits, TaskNetwork,
};
use skep_images::store::ImageConfig;
use skep_log_archive::{Destination, LogKind, LogName, Source};
use skep_log_drivers::config::LogConfig;
use skep_model::container::{AppArmorMode, ContainerSpec, DeviceMapping, HealthConfig, Mount, MountKind, SeccompMode};
use skep_model::expansion::{TemplateContext, TemplateNode};
use skep_model::task::Slot;
use skep_model::task::TaskAddress;
use skep_model::units::Nanos;
use skep_model::{NodeId, Owner, Task};

/// The weight of a preview's task if the processors are busy. Other containers have 1024 by default.
const PREVIEW_CPU_SHARES: u64 = 64;

/// The container label with the id of the task.
pub const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";
/// The label with which the worker records the owner of a task. A spec cannot set it.
pub(crate) const APPLICATION_ID_LABEL: &str = "skep.application.id";
pub(crate) const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
/// The label of a task's container with the name of its service.
pub const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// Returns the configuration of the container of `task` on `node`.
pub(crate) fn container_config(
    task: &Task,
    node: &TemplateNode,
    payloads: Vec<InMemoryFile>,
    volumes: &BTreeMap<String, PathBuf>,
    image: &ImageConfig,
    log: LogConfig,
) -> Result<ContainerConfig, String> {
    let expanded =
        task.spec.container.expanded(&TemplateContext::new(task, node)).map_err(|error| error.to_string())?;
    let spec = &expanded;
    let privileges = spec.privileges.clone().unwrap_or_default();
    let seccomp = privileges.seccomp.unwrap_or_default();
    let custom = seccomp.custom()?.map(|profile| skep_engine::seccomp_profile(&profile)).transpose()?;
    let apparmor = privileges.apparmor.unwrap_or_default();
    if privileges.selinux.is_some_and(|context| context.has_label()) && skep_engine::has_selinux() {
        return Err(
            "cannot set an SELinux label on this node, as SELinux is not supported yet: remove it from the service"
                .into(),
        );
    }
    let dns = spec.dns.clone().unwrap_or_default();
    // Debian 13 and Fedora have no /etc/timezone, and Docker leaves a directory in its place.
    let is_available = |mount: &&Mount| !mount.binds_time_zone() || std::path::Path::new(&mount.source).is_file();
    let mounts: Vec<Mount> =
        spec.mounts.iter().filter(is_available).map(|mount| with_host_path(mount, volumes)).collect();
    let (volumes, mounts) = mounts.iter().partition::<Vec<_>, _>(|mount| is_block_device(mount));
    let devices = spec.devices.iter().filter(|device| device.path_on_host.starts_with('/'));
    Ok(ContainerConfig {
        name: task.name(),
        image: spec.image.clone(),
        image_id: String::new(),
        entrypoint: spec.command.clone(),
        // `[""]` only removes the image's entrypoint, like `entrypoint: []` in a Compose file.
        args: if spec.command == [""] && spec.args.is_empty() { image.cmd.clone() } else { spec.args.clone() },
        env: [spec.env.clone(), skep_model::generic_resource::variables(&task.assigned)].concat(),
        working_dir: spec.dir.clone(),
        user: spec.user.clone(),
        groups: spec.groups.clone(),
        hostname: task.host_name.clone().unwrap_or_else(|| spec.hostname.clone()),
        labels: labels(task, node.id),
        mounts: mounts.into_iter().map(container_mount).collect(),
        devices: volumes.into_iter().map(volume_device).chain(devices.map(device)).collect(),
        cdi_devices: task.devices.clone(),
        privileged: spec.privileged,
        is_confined: task.is_confined,
        blocks_metadata: task.blocks_metadata,
        budget: task.budget.as_deref().cloned(),
        needs_lease: task.spec.exclusive,
        payloads,
        init: spec.init,
        read_only: spec.read_only,
        no_new_privileges: privileges.no_new_privileges,
        seccomp: seccomp.mode != SeccompMode::Unconfined,
        seccomp_profile: custom.unwrap_or_default(),
        apparmor: match apparmor.mode {
            AppArmorMode::Default => String::new(),
            AppArmorMode::Disabled => "unconfined".into(),
        },
        cap_add: spec.capability_add.clone(),
        cap_drop: spec.capability_drop.clone(),
        sysctls: spec.sysctls.clone(),
        ulimits: spec.ulimits.clone(),
        oom_score_adj: crate::memory::oom_score_adj(task),
        limits: limits(task),
        stop_signal: spec.stop_signal.clone(),
        stop_timeout: spec.stop_grace_period.map(Nanos::duration),
        health: health_check(spec.healthcheck.as_ref(), image.healthcheck.as_ref())
            .map(|check| HealthCheck { probes_early: true, ..check }),
        hosts: hosts(spec, task),
        dns: dns.nameservers,
        dns_search: dns.search,
        dns_options: dns.options,
        network: network(task),
        ports: task.ports.iter().map(port).collect(),
        log,
        tty: spec.tty,
        open_stdin: spec.open_stdin,
        ..ContainerConfig::default()
    })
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

/// Fails if a confined container would get a device or a directory of the host through a volume. A
/// volume that exists keeps its own options, which the leader may not know.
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

/// Returns additional lines for `/etc/hosts`: the `--host` entries, and the task's own DNS names.
fn hosts(spec: &ContainerSpec, task: &Task) -> Vec<String> {
    let own = (!task.own_names.is_empty()).then(|| format!("{OWN_ADDRESS} {}", task.own_names.join(" ")));
    spec.hosts.iter().cloned().chain(own).collect()
}

fn network(task: &Task) -> NetworkMode {
    let named = |name: &str| task.spec.networks.iter().any(|wanted| wanted.target == name);
    if !task.networks.is_empty() {
        let joined = |attachment: &TaskAddress| TaskNetwork {
            id: attachment.network.to_string(),
            address: attachment.address,
            is_ingress: !task.named_networks().any(|network| network == attachment.network),
        };
        NetworkMode::Joined(task.networks.iter().map(joined).collect())
    } else if named("host") {
        NetworkMode::Host
    } else if named("none") {
        NetworkMode::None
    } else {
        NetworkMode::Bridge
    }
}

fn port(port: &skep_model::port::PortConfig) -> PublishedPort {
    PublishedPort {
        protocol: port.protocol,
        container_port: port.target_port,
        host_ip: port.host_ip.map(Into::into),
        host_port: port.published_port,
        host_port_last: 0,
        allowed_clients: port.allow.iter().map(|range| range.subnet()).collect(),
    }
}

/// Returns the value of [`APPLICATION_ID_LABEL`] for a task.
pub(crate) fn application_id(task: &Task) -> Option<String> {
    match task.owner {
        Owner::Application(id) => Some(id.to_string()),
        Owner::Cluster => None,
    }
}

fn labels(task: &Task, node: NodeId) -> BTreeMap<String, String> {
    let mut labels = task.spec.container.labels.clone();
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
    labels
}

/// Returns a copy of `mount`. For a cluster volume, replaces the source with the volume's path on
/// the host.
fn with_host_path(mount: &Mount, volumes: &BTreeMap<String, PathBuf>) -> Mount {
    let source = volumes.get(&mount.target).filter(|_| mount.kind == MountKind::Cluster);
    let source = source.map_or_else(|| mount.source.clone(), |path| path.display().to_string());
    Mount { source, ..mount.clone() }
}

/// Returns whether the mount is a cluster volume that is a block device.
fn is_block_device(mount: &Mount) -> bool {
    let is_block = |found: std::fs::Metadata| found.file_type().is_block_device();
    mount.kind == MountKind::Cluster && std::fs::metadata(&mount.source).is_ok_and(is_block)
}

fn device(device: &DeviceMapping) -> HostDevice {
    let or_default = |text: &str, default: &str| if text.is_empty() { default.to_owned() } else { text.to_owned() };
    HostDevice {
        host_path: device.path_on_host.clone(),
        path: or_default(&device.path_in_container, &device.path_on_host),
        access: or_default(&device.cgroup_permissions, "rwm"),
    }
}

fn volume_device(mount: &Mount) -> HostDevice {
    let access = if mount.read_only { "r" } else { "rwm" };
    HostDevice { host_path: mount.source.clone(), path: mount.target.clone(), access: access.to_owned() }
}

/// Converts a mount for the engine. The source of a cluster volume must be its path on the host.
#[must_use]
pub fn container_mount(mount: &Mount) -> ContainerMount {
    let source = match mount.kind {
        MountKind::Bind | MountKind::Cluster => {
            let options = mount.bind_options.clone().unwrap_or_default();
            MountSource::Bind {
                path: mount.source.clone(),
                propagation: options.propagation,
                non_recursive: options.non_recursive,
                writable_submounts: options.read_only_non_recursive,
            }
        }
        MountKind::Volume => {
            let options = mount.volume_options.clone().unwrap_or_default();
            MountSource::Volume {
                name: mount.source.clone(),
                labels: options.labels,
                options: options.driver_config.map(|driver| driver.options).unwrap_or_default(),
                no_copy: options.no_copy,
                is_anonymous: false,
                subpath: options.subpath,
            }
        }
        MountKind::Image => MountSource::Image {
            image: mount.source.clone(),
            image_id: String::new(),
            layers: Vec::new(),
            subpath: mount.image_options.clone().unwrap_or_default().subpath,
        },
        MountKind::Tmpfs => {
            let options = mount.tmpfs_options.clone().unwrap_or_default();
            let size_bytes = (!options.size_bytes.is_zero()).then_some(options.size_bytes.0);
            MountSource::Tmpfs { size_bytes, mode: options.mode, options: Vec::new() }
        }
    };
    ContainerMount { source, target: mount.target.clone(), read_only: mount.read_only }
}

fn limits(task: &Task) -> ResourceLimits {
    let resources = &task.spec.resources;
    let limits = resources.limits.clone().unwrap_or_default();
    let reserved = resources.reserved();
    ResourceLimits {
        nano_cpus: limits.nano_cpus.0,
        cpu_shares: if task.budget.is_some() {
            PREVIEW_CPU_SHARES
        } else {
            u64::try_from(reserved.nano_cpus.0 * 1024 / 1_000_000_000).unwrap_or(0)
        },
        memory_bytes: limits.memory_bytes.0,
        memory_reservation_bytes: reserved.memory_bytes.0,
        // The service spec limits swap alone, but the engine's limit is for memory plus swap.
        memory_swap_bytes: match resources.swap_bytes {
            Some(bytes) if bytes >= 0 => limits.memory_bytes.0.saturating_add(bytes),
            configured => configured.unwrap_or(0),
        },
        memory_swappiness: resources.memory_swappiness.and_then(|value| u64::try_from(value).ok()),
        pids: if limits.pids == 0 { crate::host_state::default_process_limit() } else { limits.pids },
        ..ResourceLimits::default()
    }
}

/// Returns the effective health check. Each setting of the service overrides the same setting of
/// the image. Returns `None` if there is no health check or it is disabled.
#[must_use]
pub fn health_check(service: Option<&HealthConfig>, image: Option<&HealthConfig>) -> Option<HealthCheck> {
    let own = service.cloned().unwrap_or_default();
    let image = image.cloned().unwrap_or_default();
    let test = if own.test.is_empty() { image.test } else { own.test };
    let command = match test.split_first() {
        None => return None,
        Some((kind, _)) if kind == "NONE" => return None,
        Some((kind, rest)) if kind == "CMD" => rest.to_vec(),
        Some((kind, rest)) if kind == "CMD-SHELL" => {
            ["/bin/sh", "-c"].into_iter().map(str::to_owned).chain(rest.iter().cloned()).collect()
        }
        Some(_) => test,
    };
    let time = |own: Nanos, image: Nanos, default: u64| {
        let set = if own.is_zero() { image } else { own };
        if set.is_zero() { Duration::from_secs(default) } else { set.duration() }
    };
    let retries = if own.retries == 0 { image.retries } else { own.retries };
    Some(HealthCheck {
        command,
        interval: time(own.interval, image.interval, 30),
        timeout: time(own.timeout, image.timeout, 30),
        retries: u32::try_from(retries).ok().filter(|&retries| retries > 0).unwrap_or(3),
        start_period: time(own.start_period, image.start_period, 0),
        start_interval: time(own.start_interval, image.start_interval, 5),
        probes_early: false,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_model::container::{AppArmorOptions, Privileges, SeccompOptions};
    use skep_model::task::{Limits, NetworkAttachmentConfig};
    use skep_model::units::ByteSize;
    use skep_model::{TaskId, TaskSpec, fixtures};

    use super::*;

    #[test]
    fn service_health_check_overrides_that_of_the_image() {
        let config = |test: &[&str], interval: i64| HealthConfig {
            test: test.iter().map(|&t| t.into()).collect(),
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
        let config = skep_model::port::PortConfig { host_ip: Some([127, 0, 0, 1].into()), ..Default::default() };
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
        assert!(plain.seccomp && plain.apparmor.is_empty() && !plain.privileged);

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
            let want = ContainerConfig { apparmor: profile.into(), ..plain.clone() };
            assert_eq!(config(Privileges { apparmor: Some(AppArmorOptions { mode }), ..Privileges::default() }), want);
        }
    }

    #[test]
    fn swap_limit_of_the_container_includes_its_memory() {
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
            assert!(matches!(&source, MountSource::Bind { path, .. } if path == want), "{source:?}");
        }
    }

    #[test]
    fn devices_keep_their_path_by_default_and_cdi_names_are_no_paths() {
        let mapping = |path: &str| DeviceMapping { path_on_host: path.into(), ..DeviceMapping::default() };
        let config = convert(|spec| spec.container.devices = vec![mapping("/dev/fuse"), mapping("example.com/gpu=0")]);
        assert_eq!(
            config.devices,
            [HostDevice { host_path: "/dev/fuse".into(), path: "/dev/fuse".into(), access: "rwm".into() }]
        );
        let task = Task { devices: vec!["example.com/gpu=1".into()], ..fixtures::task(1, 1, 1) };
        assert_eq!(convert_task(&task).cdi_devices, ["example.com/gpu=1"], "the leader chooses the device");
    }

    #[test]
    fn own_names_resolve_to_the_task_itself() {
        let task = Task { own_names: strings(&["web", "shop"]), ..fixtures::task(1, 1, 1) };
        assert_eq!(convert_task(&task).hosts, [format!("{OWN_ADDRESS} web shop")]);
    }
}
