//! Validation of requests that create a container. Many messages begin with the text of Docker, as
//! clients match on it, and end with the next step for the user.

use std::ops::RangeInclusive;

use skep_api_types::container::{ContainerConfig, CreateRequest, HostConfig};
use skep_http::ApiError;
use skep_model::container::HealthConfig;
use skep_model::container::options::UMASK_MAX;

/// The values of `oom_score_adj` that the kernel accepts.
const OOM_SCORES: RangeInclusive<i64> = -1000..=1000;
/// The minimum of a health check's intervals and timeout.
const HEALTH_NANOS_MIN: i64 = 1_000_000;

const HOST_LINKS: &str = "host type networking can't be used with links. This would result in undefined behavior";
const CONTAINER_LINKS: &str =
    "container type network can't be used with links. This would result in undefined behavior";

/// Optional prefix of capability names in requests.
const CAPABILITY_PREFIX: &str = "CAP_";

/// Returns an error for invalid values and conflicting options.
pub(super) fn check(CreateRequest { config, host }: &CreateRequest) -> Result<(), ApiError> {
    let host = &host.host_config;
    if !config.working_dir.is_empty() && !config.working_dir.starts_with('/') {
        let dir = &config.working_dir;
        return reject(format!("the working directory {dir:?} is invalid: it needs to be an absolute path"));
    }
    if let Some(var) = config.env.iter().find(|var| var.is_empty() || var.starts_with('=')) {
        return reject(format!("invalid environment variable: {var}: expected NAME=VALUE"));
    }
    if !OOM_SCORES.contains(&host.oom_score_adj) {
        return reject(format!("Invalid value {}, range for oom score adj is [-1000, 1000].", host.oom_score_adj));
    }
    if host.shm_size < 0 {
        return reject("SHM size can not be less than 0");
    }
    for name in host.cap_add.iter().chain(&host.cap_drop) {
        let bare = name.to_ascii_uppercase();
        let bare = bare.trim_prefix(CAPABILITY_PREFIX);
        if bare != "ALL" && !skep_engine::is_capability(bare) {
            return reject(format!("invalid capability: {name:?}: use names such as NET_ADMIN, or ALL"));
        }
    }
    if host.annotations.contains_key("") {
        return reject("invalid Annotations: the empty string is not permitted as an annotation key");
    }
    if let Some(rule) = host.device_cgroup_rules.iter().find(|rule| !skep_engine::is_device_rule(rule)) {
        return reject(format!("invalid device cgroup rule {rule:?}: expected a rule such as 'c 10:200 rwm'"));
    }
    if let Some(umask) = host.umask.filter(|&umask| umask > UMASK_MAX) {
        return reject(format!("invalid umask {umask:o}: must be from 0 to 777"));
    }
    config.healthcheck.as_ref().map_or(Ok(()), check_health)?;
    check_networks(config, host)
}

/// Returns an error for options that conflict with the network mode or the UTS mode.
fn check_networks(config: &ContainerConfig, host: &HostConfig) -> Result<(), ApiError> {
    let is_container_mode = host.network_mode.starts_with("container:");
    let is_host_mode = host.network_mode == "host";
    let published = !host.port_bindings.is_empty() || host.publish_all_ports;
    let conflicts = [
        (host.uts_mode == "host" && !config.hostname.is_empty(), "hostname and the UTS mode"),
        (is_container_mode && !config.hostname.is_empty(), "hostname and the network mode"),
        (is_host_mode && !host.links.is_empty(), HOST_LINKS),
        (is_container_mode && !host.links.is_empty(), CONTAINER_LINKS),
        (is_container_mode && !host.dns.is_empty(), "dns and the network mode"),
        (is_container_mode && !host.extra_hosts.is_empty(), "custom host-to-IP mapping and the network mode"),
        ((is_container_mode || is_host_mode) && !config.mac_address.is_empty(), "mac-address and the network mode"),
        (is_container_mode && published, "port publishing and the container type network mode"),
        (is_container_mode && !config.exposed_ports.is_empty(), "port exposing and the container type network mode"),
    ];
    match conflicts.into_iter().find(|(conflict, _)| *conflict) {
        Some((_, what)) => reject(format!("conflicting options: {what}")),
        None => Ok(()),
    }
}

fn check_health(check: &HealthConfig) -> Result<(), ApiError> {
    let times = [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ];
    if let Some((name, _)) = times.iter().find(|(_, time)| time.0 != 0 && time.0 < HEALTH_NANOS_MIN) {
        return reject(format!("{name} in Healthcheck cannot be less than 1ms"));
    }
    if check.retries < 0 {
        return reject("Retries in Healthcheck cannot be negative");
    }
    Ok(())
}

pub(super) fn reject<T>(reason: impl ToString) -> Result<T, ApiError> {
    Err(ApiError::bad_request(reason))
}

#[cfg(test)]
mod tests {
    #[track_caller]
    fn check(body: &str, want: &str) {
        let request = super::super::create::parse_request(body.as_bytes()).unwrap();
        let got = super::check(&request).map_or_else(|error| format!("{error:?}"), |()| "valid".into());
        assert!(got.contains(want), "{got} should contain {want}");
    }

    #[test]
    fn invalid_requests_are_rejected() {
        check(r#"{"Env":["A=1","B"],"HostConfig":{"CapAdd":["net_admin","CAP_SYS_TIME"],"CapDrop":["ALL"]}}"#, "valid");
        check(r#"{"Env":["=1"]}"#, "invalid environment variable");
        check(r#"{"WorkingDir":"here"}"#, "absolute");
        check(r#"{"HostConfig":{"CapDrop":["CHPASS"]}}"#, "CHPASS");
        check(r#"{"HostConfig":{"OomScoreAdj":1001}}"#, "1001");
        check(r#"{"HostConfig":{"Umask":512}}"#, "invalid umask 1000");
        check(r#"{"HostConfig":{"ShmSize":-1}}"#, "SHM size");
        check(r#"{"Hostname":"h","HostConfig":{"NetworkMode":"container:a"}}"#, "hostname and the network mode");
        check(r#"{"HostConfig":{"NetworkMode":"container:a","Dns":["1.1.1.1"]}}"#, "dns and the network mode");
        check(r#"{"HostConfig":{"NetworkMode":"container:a","PublishAllPorts":true}}"#, "port publishing");
        check(r#"{"Hostname":"h","HostConfig":{"UTSMode":"host"}}"#, "UTS");
    }
}
