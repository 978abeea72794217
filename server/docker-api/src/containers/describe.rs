//! Conversion of containers to the types of the Engine API.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use skep_api_types::container::{EndpointSettings, HostConfig};
use skep_api_types::{Empty, container as api};
use skep_engine::{
    ContainerConfig, ContainerDetails, ContainerLink, ContainerMount, ContainerState, DEFAULT_NETWORK, Endpoint,
    EndpointSpec, Engine, HealthCheckResult, HealthStatus, LocalNetwork, MountSource, NamespaceMode, NetworkMode,
    ProvidedNetwork, PublishedPort, StorageDriver, TaskNetwork, UNLIMITED_STOP_TIMEOUT,
};
use skep_images::familiar;
use skep_model::container::{BindOptions, HealthConfig, Mount, MountKind, TmpfsOptions, VolumeOptions};
use skep_model::units::{ByteSize, Nanos};

use super::limits;
use super::mounts::clean_target;
use crate::networks::endpoint_id;

/// Returns a container's health status. Like in Docker, a stopped container with a health check is
/// unhealthy.
pub(super) fn health_of(container: &ContainerDetails) -> HealthStatus {
    match &container.state {
        ContainerState::Running(running) => running.health,
        ContainerState::Restarting(_) | ContainerState::Exited(_) if container.config.health.is_some() => {
            HealthStatus::Unhealthy
        }
        ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_) => HealthStatus::None,
    }
}

pub(super) fn ports(state: &ContainerState) -> &[PublishedPort] {
    match state {
        ContainerState::Running(running) => &running.ports,
        ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_) => &[],
    }
}

/// Returns the host addresses on which a published port is reachable. Without a requested address,
/// returns `0.0.0.0` and `::`, each only if the container is reachable over that IP version.
pub(super) fn published_addresses(engine: &Engine, container: &ContainerDetails, port: &PublishedPort) -> Vec<IpAddr> {
    let specs = container.state.endpoints();
    // Ports of containers in swarm networks are published through IPv4.
    let by_v4 =
        |active: &Endpoint| active.address.is_some() && engine.networks().publishes_ports(&active.network, false);
    let by_v6 =
        |active: &Endpoint| active.address_v6.is_some() && engine.networks().publishes_ports(&active.network, true);
    let has_v6 = specs.iter().any(|active| active.address_v6.is_some());
    let v4 = specs.is_empty() || specs.iter().any(by_v4);
    let is_proxied = !has_v6 && engine.networks().proxies_ipv6() && specs.iter().any(by_v4);
    let v6 = is_proxied || specs.iter().any(by_v6);
    let requested = port.host_ip.map_or_else(|| vec![UNSPECIFIED_V4, UNSPECIFIED_V6], |address| vec![address]);
    requested.into_iter().filter(|address| if address.is_ipv6() { v6 } else { v4 }).collect()
}

const UNSPECIFIED_V4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
const UNSPECIFIED_V6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// Returns all details of a container, for `docker inspect`.
pub(super) fn describe(engine: &Engine, container: &ContainerDetails) -> api::Container {
    let config = &container.config;
    let mut command = config.command().into_iter();
    api::Container {
        id: container.id.clone(),
        created: container.created,
        path: command.next().unwrap_or_default(),
        args: command.collect(),
        state: state(container),
        image: config.image_id.clone(),
        image_manifest_descriptor: crate::images::manifest_descriptor(engine, &config.image_id),
        name: format!("/{}", config.name),
        restart_count: container.restarts.into(),
        driver: config.storage.as_str().to_owned(),
        platform: "linux".into(),
        log_path: container.log_path.as_deref().map(path_text).unwrap_or_default(),
        resolv_conf_path: path_text(&container.data_dir.join("resolv.conf")),
        hostname_path: path_text(&container.data_dir.join("hostname")),
        hosts_path: path_text(&container.data_dir.join("hosts")),
        app_armor_profile: config.apparmor_profile().unwrap_or_default().to_owned(),
        exec_ids: container.execs.clone(),
        graph_driver: graph_driver(container),
        mounts: mounts(engine, container),
        config: container_config(engine, container),
        host_config: host_config(engine, container),
        network_settings: network_settings(engine, container),
        ..api::Container::default()
    }
}

fn path_text(path: &Path) -> String {
    path.display().to_string()
}

/// Returns each link as `/NAME:/OWNER/ALIAS`.
fn links(engine: &Engine, config: &ContainerConfig) -> Vec<String> {
    let link = |link: &ContainerLink| {
        let name = engine
            .containers()
            .inspect(&link.container)
            .map_or_else(|_| link.container.clone(), |other| other.config.name.clone());
        format!("/{name}:/{}/{}", config.name, link.alias)
    };
    config.links.iter().map(link).collect()
}

fn graph_driver(container: &ContainerDetails) -> api::GraphDriver {
    let dir = |name: &str| path_text(&container.data_dir.join(name));
    let mut data = vec![("MergedDir", dir("rootfs"))];
    match container.config.storage {
        StorageDriver::Overlay2 => data.extend([
            ("UpperDir", dir("diff")),
            ("WorkDir", dir("work")),
            ("LowerDir", container.layer_dirs.join(":")),
        ]),
        StorageDriver::Vfs | StorageDriver::Btrfs => {}
    }
    let data = data.into_iter().map(|(name, dir)| (name.to_owned(), dir)).collect();
    api::GraphDriver { name: container.config.storage.as_str().to_owned(), data }
}

fn container_config(engine: &Engine, container: &ContainerDetails) -> api::ContainerConfig {
    let config = &container.config;
    let requested = config.requested.as_deref().cloned().unwrap_or_default();
    let volumes = config.mounts.iter().filter(|mount| is_anonymous(mount)).map(|mount| mount.target.clone());
    // Also include a health check that was explicitly turned off.
    let has_check =
        config.health.is_some() || requested.healthcheck.as_ref().is_some_and(|check| !check.test.is_empty());
    api::ContainerConfig {
        image: familiar(&config.image).to_owned(),
        hostname: config.hostname.clone(),
        domainname: config.options.domainname.clone(),
        user: config.user.clone(),
        env: config.env.clone(),
        cmd: config.args.clone(),
        entrypoint: config.entrypoint.clone(),
        working_dir: config.working_dir.clone(),
        labels: config.labels.clone(),
        mac_address: String::new(),
        stop_signal: config.stop_signal.clone(),
        stop_timeout: config
            .stop_timeout
            .map(|timeout| if timeout == UNLIMITED_STOP_TIMEOUT { -1 } else { timeout.as_secs().cast_signed() }),
        healthcheck: has_check.then(|| health_check(engine, container)),
        attach_stdin: requested.attach_stdin,
        attach_stdout: requested.attach_stdout,
        attach_stderr: requested.attach_stderr,
        tty: config.tty,
        open_stdin: config.open_stdin,
        stdin_once: config.stdin_once,
        volumes: volumes.map(|target| (target, Empty {})).collect(),
        exposed_ports: config.exposed_ports.iter().map(|port| (port.clone(), Empty {})).collect(),
        network_disabled: requested.network_disabled,
        shell: requested.shell,
        on_build: Vec::new(),
    }
}

/// Returns the health check from the create request, with missing values taken from the image.
fn health_check(engine: &Engine, container: &ContainerDetails) -> HealthConfig {
    let own = container.config.requested.as_ref().and_then(|requested| requested.healthcheck.clone());
    let image = engine.images().get(&container.config.image_id).ok().and_then(|image| image.config.healthcheck);
    match (own, image, &container.config.health) {
        (None, None, Some(check)) => {
            let nanos = |duration: Duration| Nanos(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX));
            HealthConfig {
                test: std::iter::once("CMD".to_owned()).chain(check.command.iter().cloned()).collect(),
                interval: nanos(check.interval),
                timeout: nanos(check.timeout),
                retries: check.retries.into(),
                start_period: nanos(check.start_period),
                start_interval: Nanos::default(),
            }
        }
        (own, image, _) => {
            let own = own.unwrap_or_default();
            let image = image.unwrap_or_default();
            let time = |own: Nanos, image: Nanos| if own.is_zero() { image } else { own };
            HealthConfig {
                test: if own.test.is_empty() { image.test } else { own.test },
                interval: time(own.interval, image.interval),
                timeout: time(own.timeout, image.timeout),
                retries: if own.retries == 0 { image.retries } else { own.retries },
                start_period: time(own.start_period, image.start_period),
                start_interval: time(own.start_interval, image.start_interval),
            }
        }
    }
}

fn is_anonymous(mount: &ContainerMount) -> bool {
    matches!(&mount.source, MountSource::Volume { name, .. } if name.len() == 64)
}

pub(super) fn network_mode(config: &ContainerConfig) -> String {
    let requested = config.requested.as_ref().map(|requested| &requested.host_config.network_mode);
    let requested = requested.filter(|mode| !matches!(mode.as_str(), "" | "default"));
    let requested = requested.filter(|_| !matches!(config.network, NetworkMode::Container(_)));
    requested.cloned().unwrap_or_else(|| config.network.name())
}

/// Returns the name of the container's runtime. The built-in runtime has several names, so the
/// requested one is used.
fn runtime(config: &ContainerConfig) -> String {
    let requested = config.requested.as_ref().map_or("", |requested| &requested.host_config.runtime);
    let built_in = if requested.is_empty() { "runc" } else { requested };
    config.runtime.as_ref().map_or(built_in, |runtime| &runtime.name).to_owned()
}

/// Returns the host configuration from the request, completed with the actual settings.
fn host_config(engine: &Engine, container: &ContainerDetails) -> HostConfig {
    let config = &container.config;
    let mut host = match &config.requested {
        Some(requested) => requested.host_config.clone(),
        None => HostConfig {
            mounts: config.mounts.iter().map(requested_mount).collect(),
            cap_add: config.cap_add.clone(),
            cap_drop: config.cap_drop.clone(),
            sysctls: config.sysctls.clone(),
            ulimits: config.ulimits.clone(),
            ..HostConfig::default()
        },
    };
    if config.requested.is_none() {
        host.set_options(&config.options);
    }
    limits::describe(&config.limits, &mut host);
    if host.ipc_mode.is_empty() {
        "private".clone_into(&mut host.ipc_mode);
    }
    for (text, mode) in [(&mut host.pid_mode, &config.options.pid_mode), (&mut host.ipc_mode, &config.options.ipc_mode)]
    {
        if let NamespaceMode::Container(id) = mode {
            *text = format!("container:{id}");
        }
    }
    if config.network == NetworkMode::Bridge {
        host.links = links(engine, config);
    }
    HostConfig {
        network_mode: network_mode(config),
        readonly_rootfs: config.read_only,
        init: config.init,
        auto_remove: config.auto_remove,
        restart_policy: api::RestartPolicy {
            name: config.restart.as_str().to_owned(),
            maximum_retry_count: config.restart.retries_max().into(),
        },
        shm_size: config.shm_size_bytes(),
        masked_paths: config.masked_paths(),
        readonly_paths: config.read_only_paths(),
        cgroupns_mode: if config.options.cgroup_mode == NamespaceMode::Host { "host" } else { "private" }.to_owned(),
        log_config: api::LogConfig {
            driver: config.log.driver.as_str().to_owned(),
            config: config.log.options.clone(),
        },
        runtime: runtime(config),
        ..host
    }
}

/// Converts a mount to the format of `HostConfig.Mounts`.
fn requested_mount(mount: &ContainerMount) -> Mount {
    let described = Mount { target: mount.target.clone(), read_only: mount.read_only, ..Mount::default() };
    match &mount.source {
        MountSource::Bind { path, propagation, .. } => Mount {
            kind: MountKind::Bind,
            source: path.clone(),
            bind_options: (!propagation.is_empty())
                .then(|| BindOptions { propagation: propagation.clone(), ..BindOptions::default() }),
            ..described
        },
        MountSource::Volume { name, labels, no_copy, subpath, .. } => {
            let options = VolumeOptions {
                no_copy: *no_copy,
                labels: labels.clone(),
                subpath: subpath.clone(),
                ..VolumeOptions::default()
            };
            let volume_options = Some(options).filter(|options| *options != VolumeOptions::default());
            Mount { kind: MountKind::Volume, source: name.clone(), volume_options, ..described }
        }
        MountSource::Image { image, .. } => Mount { kind: MountKind::Image, source: image.clone(), ..described },
        MountSource::Tmpfs { size_bytes, mode, .. } => {
            let options = TmpfsOptions { size_bytes: ByteSize(size_bytes.unwrap_or(0)), mode: *mode };
            let tmpfs_options = Some(options).filter(|options| *options != TmpfsOptions::default());
            Mount { kind: MountKind::Tmpfs, tmpfs_options, ..described }
        }
    }
}

fn network_settings(engine: &Engine, container: &ContainerDetails) -> api::NetworkSettings {
    let mut bindings: BTreeMap<String, Option<Vec<api::PortBinding>>> = BTreeMap::new();
    for port in ports(&container.state) {
        let key = format!("{}/{}", port.container_port, port.protocol.as_str());
        let served = published_addresses(engine, container, port).into_iter();
        let served =
            served.map(|ip| api::PortBinding { host_ip: ip.to_string(), host_port: port.host_port.to_string() });
        bindings.entry(key).or_default().get_or_insert_default().extend(served);
    }
    let running = matches!(container.state, ContainerState::Running(_));
    if running {
        for key in &container.config.exposed_ports {
            bindings.entry(key.clone()).or_default();
        }
    }
    let networks = networks(engine, container);
    let first = networks.first().map(|(_, endpoint)| endpoint.clone()).unwrap_or_default();
    api::NetworkSettings {
        sandbox_id: if running { container.id.clone() } else { String::new() },
        sandbox_key: container.netns.as_deref().filter(|_| running).map(path_text).unwrap_or_default(),
        endpoint_id: first.endpoint_id,
        gateway: first.gateway,
        global_ipv6_address: first.global_ipv6_address,
        global_ipv6_prefix_len: first.global_ipv6_prefix_len,
        ip_address: first.ip_address,
        ip_prefix_len: first.ip_prefix_len,
        ipv6_gateway: first.ipv6_gateway,
        mac_address: first.mac_address,
        ports: bindings,
        networks: networks.into_iter().collect(),
        ..api::NetworkSettings::default()
    }
}

/// Returns the container's endpoints with the names of their networks. The container's main network comes first.
pub(super) fn networks(engine: &Engine, container: &ContainerDetails) -> Vec<(String, EndpointSettings)> {
    let default = [container.config.bridge_endpoint()];
    let specs = match &container.config.network {
        NetworkMode::Bridge => &default[..],
        NetworkMode::Local(specs) => specs,
        NetworkMode::Host => return vec![("host".to_owned(), EndpointSettings::default())],
        NetworkMode::None => return vec![("none".to_owned(), EndpointSettings::default())],
        NetworkMode::Container(_) => return Vec::new(),
        NetworkMode::Joined(joined) => return joined.iter().map(|spec| task_endpoint(engine, spec)).collect(),
    };
    let spec = |spec: &EndpointSpec| {
        let is_same_network = |active: &&Endpoint| {
            active.network == spec.network
                || active.grant.as_ref().is_some_and(|grant| grant.network_name == spec.network)
        };
        let active = container.state.endpoints().iter().find(is_same_network);
        let network = engine.networks().get(&spec.network).ok();
        let granted = active.and_then(|active| active.grant.as_ref());
        let name = network.as_ref().map(|network| &network.name).or_else(|| granted.map(|grant| &grant.network_name));
        let has_addresses = spec.address.is_some() || spec.address_v6.is_some() || !spec.link_local.is_empty();
        let mac = active.and_then(|active| active.mac).or(spec.mac);
        let mut endpoint = EndpointSettings {
            network_id: crate::networks::predefined_id(&spec.network).to_owned(),
            aliases: spec.aliases.clone(),
            links: spec.links.iter().map(|(alias, name)| format!("{name}:{alias}")).collect(),
            ipam_config: has_addresses.then(|| ipam_config(spec)),
            driver_opts: spec.driver_options.clone(),
            mac_address: mac.map(|mac| mac.to_string()).unwrap_or_default(),
            gw_priority: spec.gateway_priority,
            ..EndpointSettings::default()
        };
        if let Some(active) = active {
            add_endpoint_addresses(&mut endpoint, engine, &container.id, active, network.as_ref());
        }
        (name.unwrap_or(&spec.network).clone(), endpoint)
    };
    specs.iter().map(spec).collect()
}

/// Adds the addresses of a running container's endpoint. `network` is set for networks that are
/// local to this host.
fn add_endpoint_addresses(
    endpoint: &mut EndpointSettings,
    engine: &Engine,
    container: &str,
    active: &Endpoint,
    network: Option<&LocalNetwork>,
) {
    let granted = active.grant.as_ref();
    endpoint.ip_address = active.address.map(|address| address.to_string()).unwrap_or_default();
    endpoint.endpoint_id = endpoint_id(container, &active.network);
    if active.network != DEFAULT_NETWORK {
        endpoint.dns_names.clone_from(&active.names);
    }
    let external = network.filter(|network| !network.internal);
    let gateway = external.and_then(|network| network.v4.as_ref()).map(|v4| v4.gateway);
    if let Some(gateway) = gateway.or_else(|| granted.and_then(|grant| grant.gateway)) {
        endpoint.gateway = gateway.to_string();
    }
    let v6 = network.and_then(|network| network.v6.as_ref());
    if let (Some(address), Some(v6)) = (active.address_v6, v6) {
        endpoint.global_ipv6_address = address.to_string();
        endpoint.global_ipv6_prefix_len = v6.subnet.prefix_len();
        if external.is_some() {
            endpoint.ipv6_gateway = v6.gateway.to_string();
        }
    }
    let v4 = network.and_then(|network| network.v4.as_ref()).map(|v4| v4.subnet.prefix_len());
    endpoint.ip_prefix_len = v4.or_else(|| granted.map(|grant| grant.prefix_len)).unwrap_or(0);
    let provided = engine.networks().provided_network(&active.network).filter(|_| granted.is_some());
    if let (Some(provided), Some(address)) = (provided, active.address) {
        add_swarm_network(endpoint, &provided, address);
    }
}

/// Returns the name of a swarm network and the endpoint that a task's container has in it.
fn task_endpoint(engine: &Engine, spec: &TaskNetwork) -> (String, EndpointSettings) {
    let provided = engine.networks().provided_network(&spec.id);
    let mut endpoint = EndpointSettings {
        network_id: spec.id.clone(),
        ip_address: spec.address.to_string(),
        ..EndpointSettings::default()
    };
    if let Some(provided) = &provided {
        add_swarm_network(&mut endpoint, provided, spec.address);
    }
    (provided.map_or_else(|| spec.id.clone(), |provided| provided.name), endpoint)
}

/// Adds the fields that follow from a swarm network's configuration.
fn add_swarm_network(endpoint: &mut EndpointSettings, network: &ProvidedNetwork, address: Ipv4Addr) {
    endpoint.ip_prefix_len = network.subnet.prefix_len();
    if !network.internal {
        endpoint.gateway = network.gateway.to_string();
    }
    if let Some(ipv6) = network.v6 {
        endpoint.global_ipv6_address = ipv6.address(network.subnet, address).to_string();
        endpoint.global_ipv6_prefix_len = ipv6.subnet.prefix_len();
        if !network.internal {
            endpoint.ipv6_gateway = ipv6.gateway.to_string();
        }
    }
}

fn ipam_config(spec: &EndpointSpec) -> api::EndpointIpamConfig {
    api::EndpointIpamConfig {
        ipv4_address: spec.address.map(|address| address.to_string()).unwrap_or_default(),
        ipv6_address: spec.address_v6.map(|address| address.to_string()).unwrap_or_default(),
        link_local_ips: spec.link_local.iter().map(ToString::to_string).collect(),
    }
}

/// Returns the container's mounts, except for those in the request's `Tmpfs` field: clients expect
/// them only in `HostConfig.Tmpfs`.
pub(super) fn mounts(engine: &Engine, container: &ContainerDetails) -> Vec<api::MountPoint> {
    let requested = container.config.requested.as_ref().map(|requested| &requested.host_config);
    let is_in_tmpfs = |mount: &&ContainerMount| {
        let mut targets = requested.into_iter().flat_map(|host| host.tmpfs.keys());
        targets.any(|target| clean_target(target) == mount.target)
    };
    // The mode from the request's `Binds`, which have the format `SOURCE:TARGET:MODE`.
    let mode = |target: &str| {
        let binds = requested.into_iter().flat_map(|host| &host.binds);
        let mut parts = binds.map(|text| text.split(':').collect::<Vec<_>>());
        let own = parts.find(|parts| parts.get(1).is_some_and(|&at| clean_target(at) == target));
        own.and_then(|parts| parts.get(2).copied())
    };
    let mount_point = |mount: &ContainerMount| {
        let described =
            api::MountPoint { destination: mount.target.clone(), rw: !mount.read_only, ..api::MountPoint::default() };
        match &mount.source {
            MountSource::Bind { path, propagation, .. } => api::MountPoint {
                kind: "bind".into(),
                source: path.clone(),
                mode: mode(&mount.target).unwrap_or_default().to_owned(),
                propagation: if propagation.is_empty() { "rprivate".into() } else { propagation.clone() },
                ..described
            },
            MountSource::Volume { name, .. } => api::MountPoint {
                kind: "volume".into(),
                name: name.clone(),
                source: path_text(&engine.volumes().dir(name)),
                driver: "local".into(),
                mode: mode(&mount.target).unwrap_or("z").to_owned(),
                ..described
            },
            MountSource::Image { image, .. } => {
                api::MountPoint { kind: "image".into(), source: image.clone(), ..described }
            }
            MountSource::Tmpfs { .. } => api::MountPoint { kind: "tmpfs".into(), ..described },
        }
    };
    container.config.mounts.iter().filter(|mount| !is_in_tmpfs(mount)).map(mount_point).collect()
}

/// Adds the short id to the container's network aliases, for clients with an API version before
/// 1.44.
pub(super) fn add_short_id_to_aliases(container: &mut api::Container) {
    let id: String = container.id.chars().take(12).collect();
    for (name, endpoint) in &mut container.network_settings.networks {
        // Predefined networks have no aliases.
        if !matches!(name.as_str(), "bridge" | "host" | "none") && !endpoint.aliases.contains(&id) {
            endpoint.aliases.push(id.clone());
        }
    }
}

fn state(container: &ContainerDetails) -> api::State {
    let state = &container.state;
    let described = match state {
        ContainerState::Created => api::State::default(),
        ContainerState::Running(running) => api::State {
            running: true,
            paused: running.paused,
            pid: running.pid,
            started_at: running.started_at,
            ..api::State::default()
        },
        ContainerState::Restarting(exit) | ContainerState::Exited(exit) => api::State {
            exit_code: exit.code,
            oom_killed: exit.oom_killed,
            error: exit.error.clone(),
            started_at: exit.started_at,
            finished_at: exit.finished_at,
            ..api::State::default()
        },
    };
    let restarting = matches!(state, ContainerState::Restarting(_));
    let result = |probe: &HealthCheckResult| api::HealthcheckResult {
        start: probe.started_at,
        end: probe.ended_at,
        exit_code: probe.code,
        output: probe.output.clone(),
    };
    let health = health_of(container);
    let health = (health != HealthStatus::None).then(|| api::Health {
        status: health.as_str().to_owned(),
        failing_streak: container.failing_streak,
        log: container.probes.iter().map(result).collect(),
    });
    api::State {
        status: state.as_str().to_owned(),
        running: described.running || restarting,
        restarting,
        health,
        ..described
    }
}
