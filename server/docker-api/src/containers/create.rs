//! Creation of containers.

#[cfg(test)]
mod fuzz;

use std::net::IpAddr;
use std::time::Duration;

use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use skep_api_types::container as api;
use skep_api_types::container::{CreateRequest, CreateResponse, HostConfig, HostSettings};
use skep_config::ContainerSettings;
use skep_engine::{
    ContainerConfig, ContainerOptions, HOST_GATEWAY, MountSource, NetworkMode, RemoveOptions, RequestedSettings,
    RestartPolicy, UNLIMITED_STOP_TIMEOUT, has_cgroups_v2,
};
use skep_http::json::{JsonBody, parse};
use skep_http::query::Query;
use skep_http::{ApiError, MINOR_MAX, RequestedVersion, State};
use skep_images::Platform;
use skep_log_drivers::config::LogConfig;
use skep_model::container::HealthConfig;
use skep_worker::health_check;

use super::modes::{NamespaceModes, cgroup_mode};
use super::mounts::{add_inherited, check_mount_types, clean_target, mounts, set_data_root_propagation, volumes_from};
use super::ports::{exposed, published};
use super::{checks, compose, devices, limits, security};
use crate::images::platform;

/// Returns an error if the request has settings that are not supported.
fn reject_unsupported(host: &HostConfig) -> Result<(), ApiError> {
    let unsupported = [
        (!matches!(host.userns_mode.as_str(), "" | "host"), "--userns other than host"),
        (!host.storage_opt.is_empty(), "--storage-opt"),
        (host.cpu_realtime_period != 0, "--cpu-rt-period"),
        (host.cpu_realtime_runtime != 0, "--cpu-rt-runtime"),
        (!matches!(host.isolation.as_str(), "" | "default"), "--isolation"),
    ];
    match unsupported.into_iter().find(|(is_requested, _)| *is_requested) {
        Some((_, what)) => Err(ApiError::unsupported(format!("{what} is not supported yet"))),
        None => Ok(()),
    }
}

#[derive(Deserialize)]
pub(crate) struct CreateQuery {
    #[serde(default)]
    name: String,
    #[serde(default)]
    platform: String,
}

/// The first minor API version in which a new container can have several networks.
const SEVERAL_NETWORKS_SINCE: u32 = 44;
/// The first minor API versions in which IPC and cgroup namespaces are private by default. Older
/// clients expect shareable IPC and, with cgroups v1, the host's cgroup namespace.
const PRIVATE_IPC_SINCE: u32 = 40;
const PRIVATE_CGROUPS_SINCE: u32 = 41;

/// Parses a request to create a container.
pub(super) fn parse_request(body: &[u8]) -> Result<CreateRequest, ApiError> {
    check_mount_types(&parse(body)?)?;
    Ok(CreateRequest { config: parse(body)?, host: parse(body)? })
}

/// Returns whether a request has the entrypoint `[]`. Like `[""]`, it removes the image's
/// entrypoint. Unlike `[""]`, it keeps the image's command as the default, as in Docker.
fn has_empty_entrypoint(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Request {
        entrypoint: Vec<String>,
    }
    parse(body).is_ok_and(|request: Request| request.entrypoint.is_empty())
}

/// Adds the defaults for clients with API version 1.`minor`, and normalizes paths.
fn add_defaults(request: &mut CreateRequest, minor: u32, settings: &ContainerSettings) {
    let CreateRequest { config, host: HostSettings { host_config: host, .. } } = request;
    if config.working_dir.starts_with('/') {
        config.working_dir = clean_target(&config.working_dir);
    }
    if config.network_disabled {
        "none".clone_into(&mut host.network_mode);
    }
    if host.ipc_mode.is_empty() && (minor < PRIVATE_IPC_SINCE || settings.is_ipc_shareable) {
        "shareable".clone_into(&mut host.ipc_mode);
    }
    if host.cgroupns_mode.is_empty() && minor < PRIVATE_CGROUPS_SINCE && !has_cgroups_v2() {
        "host".clone_into(&mut host.cgroupns_mode);
    }
}

pub(crate) async fn create(
    state: State,
    Query(query): Query<CreateQuery>,
    version: Option<Extension<RequestedVersion>>,
    body: JsonBody,
) -> Result<(StatusCode, Json<CreateResponse>), ApiError> {
    let mut request = parse_request(&body)?;
    compose::check_project(&state, &request.config.labels).await?;
    let minor = version.map_or(MINOR_MAX, |Extension(RequestedVersion(minor))| minor);
    add_defaults(&mut request, minor, &state.config.containers);
    let endpoints = &request.host.networking_config.endpoints_config;
    if endpoints.len() > 1 && minor < SEVERAL_NETWORKS_SINCE {
        let names = endpoints.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        return Err(ApiError::bad_request(format!(
            "Container cannot be created with multiple network endpoints: {names}; connect it to the other networks afterwards"
        )));
    }
    let platform = platform(&query.platform)?;
    if has_empty_entrypoint(&body) {
        let config = &mut request.config;
        let image = state.engine.images().get_for(&config.image, platform.as_ref());
        config.entrypoint = vec![String::new()];
        if config.cmd.is_empty() {
            config.cmd = image.map(|image| image.config.cmd).unwrap_or_default();
        }
    }
    let config = container_config(&state, &query.name, platform.as_ref(), request).await?;
    let actual = state.engine.images().get(&config.image_id)?.platform();
    let own = Platform::host();
    let mut warnings = Vec::from_iter(config.ports.iter().filter_map(exposure));
    if platform.is_none() && !own.accepts(&actual) {
        warnings.push(format!(
            "The requested image's platform ({actual}) does not match the detected host platform ({own}) and no \
             specific platform was requested"
        ));
    }
    let id = devices::create_with_devices(&state.engine, config)?;
    if let Err(error) = state.engine.files().fill_volumes(&id).await {
        let options = RemoveOptions { force: true, volumes: true };
        state.engine.containers().remove(&id, options).await?;
        return Err(error.into());
    }
    Ok((StatusCode::CREATED, Json(CreateResponse { id, warnings })))
}

/// Returns a warning if a port opens a database to everybody.
fn exposure(port: &skep_engine::PublishedPort) -> Option<String> {
    // Tools such as Testcontainers publish short-lived databases on random ports.
    let is_public = port.host_port != 0 && port.host_ip.is_none_or(|address| address.is_unspecified());
    (is_public && skep_model::port::DATABASE_PORTS.contains(&port.container_port)).then(|| {
        format!("port {} is open to the internet, even with ufw or firewalld: publish it on 127.0.0.1", port.host_port)
    })
}

/// Validates a request and returns the container's configuration.
async fn container_config(
    state: &State,
    name: &str,
    platform: Option<&Platform>,
    request: CreateRequest,
) -> Result<ContainerConfig, ApiError> {
    let engine = &state.engine;
    let host = &request.host.host_config;
    reject_unsupported(host)?;
    require_command(&request.config)?;
    let name = name.trim_start_matches('/');
    if !name.is_empty() {
        super::require_name(name)?;
    }
    let image = engine.images().get_for(&request.config.image, platform)?;
    let from = volumes_from(engine, &host.volumes_from).map_err(ApiError::into_bad_request)?;
    let modes = NamespaceModes::read(state, &request).await.map_err(ApiError::into_bad_request)?;
    let log = engine
        .containers()
        .log_config(&host.log_config.driver, &host.log_config.config)
        .map_err(ApiError::bad_request)?;
    let host_ip = engine.networks().host_binding(&modes.network);
    let default = Defaults { containers: &state.config.containers, log, host_ip };
    let mut config = convert(&request, name, image.config.healthcheck.as_ref(), default)?;
    add_inherited(&mut config.mounts, from);
    set_data_root_propagation(&mut config.mounts, engine.data_dir(), engine.mounts_dir())?;
    let has_volume = config.mounts.iter().any(|mount| matches!(mount.source, MountSource::Volume { .. }));
    if has_volume && !matches!(host.volume_driver.as_str(), "" | "local") {
        let driver = &host.volume_driver;
        return Err(ApiError::unsupported(format!("volume driver {driver:?} is not supported yet: use local")));
    }
    if host.publish_all_ports {
        let all = config.exposed_ports.iter().chain(image.config.exposed_ports.keys());
        config.ports.extend(exposed(all, &config.ports, host_ip)?);
    }
    NamespaceModes {
        network: config.network,
        pid: config.options.pid_mode,
        ipc: config.options.ipc_mode,
        shared_memory: config.options.shared_memory,
        uts: config.options.uts_mode,
    } = modes;
    config.runtime = state.config.runtime(&host.runtime).map_err(ApiError::bad_request)?;
    if config.network == NetworkMode::Bridge {
        let links = host.links.iter().map(|text| engine.containers().link(text));
        config.links = links.collect::<Result<_, _>>().map_err(ApiError::from)?;
    }
    config.image_id = image.id.into();
    config.requested = Some(Box::new(requested_settings(request)));
    Ok(config)
}

fn requested_settings(CreateRequest { config, host }: CreateRequest) -> RequestedSettings {
    RequestedSettings {
        attach_stdin: config.attach_stdin,
        attach_stdout: config.attach_stdout,
        attach_stderr: config.attach_stderr,
        healthcheck: config.healthcheck,
        network_disabled: config.network_disabled,
        shell: config.shell,
        host_config: host.host_config,
    }
}

/// Returns an error if the request has neither an image nor a command.
fn require_command(config: &api::ContainerConfig) -> Result<(), ApiError> {
    let reason = if *config == api::ContainerConfig::default() {
        "config cannot be empty in order to create a container"
    } else if !config.image.is_empty() {
        return Ok(());
    } else if config.entrypoint.is_empty() && config.cmd.is_empty() {
        "no command specified: set Image, and Cmd if the image has no command"
    } else {
        "no image specified: set Image"
    };
    Err(ApiError::bad_request(reason))
}

/// The daemon's defaults for new containers.
struct Defaults<'a> {
    containers: &'a ContainerSettings,
    log: LogConfig,
    host_ip: Option<IpAddr>,
}

/// Converts a request to the engine's configuration, without its networks and shared namespaces.
fn convert(
    request: &CreateRequest,
    name: &str,
    image_check: Option<&HealthConfig>,
    default: Defaults<'_>,
) -> Result<ContainerConfig, ApiError> {
    let Defaults { containers: default, log, host_ip } = default;
    checks::check(request)?;
    let CreateRequest { config, host: HostSettings { host_config: host, .. } } = request.clone();
    let restart = restart_policy(&host.restart_policy)?;
    if host.auto_remove && restart != RestartPolicy::No {
        return Err(ApiError::bad_request(
            "can't create 'AutoRemove' container with restart policy: use only one of them",
        ));
    }
    let security = security::read(&host.security_opt)?;
    Ok(ContainerConfig {
        name: name.to_owned(),
        limits: limits::limits(&host)?,
        mounts: mounts(&host, &config.volumes)?,
        no_new_privileges: security.no_new_privileges,
        seccomp: security.seccomp,
        seccomp_profile: security.profile,
        options: ContainerOptions {
            cgroup_mode: cgroup_mode(&host.cgroupns_mode, host.privileged, default.uses_host_cgroupns)?,
            ..host.options(&config)
        },
        devices: host.devices.into_iter().map(devices::device).collect::<Result<_, _>>()?,
        cdi_devices: devices::named(host.device_requests)?,
        stop_timeout: config.stop_timeout.map(stop_timeout),
        health: health_check(config.healthcheck.as_ref(), image_check),
        hosts: host.extra_hosts.iter().map(|text| extra_host(text)).collect::<Result<_, _>>()?,
        ports: published(&host.port_bindings, host_ip)?,
        exposed_ports: config.exposed_ports.into_keys().collect(),
        image: config.image,
        entrypoint: config.entrypoint,
        args: config.cmd,
        env: config.env,
        working_dir: config.working_dir,
        user: config.user,
        hostname: config.hostname,
        labels: config.labels,
        stop_signal: config.stop_signal,
        tty: config.tty,
        open_stdin: config.open_stdin,
        stdin_once: config.stdin_once,
        groups: host.group_add,
        init: host.init,
        read_only: host.readonly_rootfs,
        privileged: host.privileged,
        cap_add: host.cap_add,
        cap_drop: host.cap_drop,
        shm_size_bytes: host.shm_size,
        sysctls: host.sysctls,
        ulimits: host.ulimits,
        oom_score_adj: host.oom_score_adj,
        dns: host.dns,
        dns_search: host.dns_search,
        dns_options: host.dns_options,
        auto_remove: host.auto_remove,
        restart,
        log,
        ..ContainerConfig::default()
    })
}

/// Converts a stop timeout of the API. A negative number means no limit.
pub(super) fn stop_timeout(seconds: i64) -> Duration {
    u64::try_from(seconds).map_or(UNLIMITED_STOP_TIMEOUT, Duration::from_secs)
}

pub(super) fn restart_policy(body: &api::RestartPolicy) -> Result<RestartPolicy, ApiError> {
    let retries_max = u32::try_from(body.maximum_retry_count)
        .map_err(|_| ApiError::bad_request("invalid restart policy: maximum retry count cannot be negative"))?;
    let policy = match body.name.as_str() {
        "" | "no" => RestartPolicy::No,
        "always" => RestartPolicy::Always,
        "unless-stopped" => RestartPolicy::UnlessStopped,
        "on-failure" => return Ok(RestartPolicy::OnFailure { retries_max }),
        other => {
            return Err(ApiError::bad_request(format!(
                "invalid restart policy: unknown policy '{other}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
            )));
        }
    };
    if retries_max > 0 {
        return Err(ApiError::bad_request(
            "invalid restart policy: maximum retry count can only be used with 'on-failure'",
        ));
    }
    Ok(policy)
}

/// Converts `NAME:IP` to a line of /etc/hosts.
fn extra_host(text: &str) -> Result<String, ApiError> {
    let (name, ip) = text
        .split_once([':', '='])
        .ok_or_else(|| ApiError::bad_request(format!("invalid extra host {text:?}: expected NAME:IP")))?;
    let ip = ip.trim_matches(['[', ']']);
    if ip != HOST_GATEWAY && ip.parse::<IpAddr>().is_err() {
        return Err(ApiError::bad_request(format!("extra host {text:?}: {ip:?} is not an IP address")));
    }
    Ok(format!("{ip}\t{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(body: &str, want: &str) {
        let containers = ContainerSettings::default();
        let default = Defaults { containers: &containers, log: LogConfig::default(), host_ip: None };
        let result = parse_request(body.as_bytes()).and_then(|request| {
            reject_unsupported(&request.host.host_config)?;
            let config = convert(&request, "c", None, default)?;
            let mounts: Vec<_> = config.mounts.iter().map(|mount| &mount.target).collect();
            Ok(format!("{:?} {mounts:?} {:?} {:?} {:?}", config.restart, config.ports, config.hosts, config.args))
        });
        let got = result.unwrap_or_else(|error| format!("{error:?}"));
        assert!(got.contains(want), "{got:?} should contain {want:?}");
    }

    #[test]
    fn container_with_disabled_network_is_in_no_network() {
        let mut request =
            parse_request(br#"{"NetworkDisabled": true, "HostConfig": {"NetworkMode": "bridge"}}"#).unwrap();
        add_defaults(&mut request, MINOR_MAX, &ContainerSettings::default());
        assert_eq!(request.host.host_config.network_mode, "none");
    }

    #[test]
    fn valid_requests_are_converted_and_others_rejected() {
        check(r#"{"Image":"a","HostConfig":{"NetworkMode":"default","RestartPolicy":{"Name":"no"}}}"#, "No");
        check(r#"{"HostConfig":{"Binds":["data:/d","/tmp:/t:ro"],"Tmpfs":{"/x":"size=1m"}}}"#, r#"["/d", "/t", "/x"]"#);
        check(r#"{"Volumes":{"/v":{}},"Cmd":"true"}"#, r#"["/v"]"#);
        check(r#"{"Cmd":"true"}"#, r#"["true"]"#);
        check(r#"{"HostConfig":{"PortBindings":{"80/tcp":[{"HostPort":"8080"}]}}}"#, "host_port: 8080");
        check(r#"{"HostConfig":{"ExtraHosts":["db:10.0.0.9"]}}"#, "10.0.0.9\\tdb");
        check(r#"{"HostConfig":{"RestartPolicy":{"Name":"on-failure","MaximumRetryCount":3}}}"#, "retries_max: 3");
        check(r#"{"HostConfig":{"RestartPolicy":{"Name":"always","MaximumRetryCount":3}}}"#, "only be used");
        check(r#"{"HostConfig":{"RestartPolicy":{"Name":"sometimes"}}}"#, "sometimes");
        check(r#"{"HostConfig":{"AutoRemove":true,"RestartPolicy":{"Name":"always"}}}"#, "AutoRemove");
        check(r#"{"HostConfig":{"Binds":["data:rel"]}}"#, "absolute");
        check(r#"{"HostConfig":{"Binds":["a1:/d","b1:/d"]}}"#, "Duplicate");
        check(r#"{"HostConfig":{"SecurityOpt":["colour=red"]}}"#, "colour=red");
    }

    #[test]
    fn negative_stop_timeout_means_no_limit() {
        let containers = ContainerSettings::default();
        let defaults = Defaults { containers: &containers, log: LogConfig::default(), host_ip: None };
        let request = parse_request(br#"{"StopTimeout": -1}"#).unwrap();
        assert_eq!(convert(&request, "c", None, defaults).unwrap().stop_timeout, Some(UNLIMITED_STOP_TIMEOUT));
    }
}
