//! Devices of a container: by path, by cgroup rule, and by CDI name.

use std::path::Path;

use skep_api_types::container::{DeviceMapping, DeviceRequest};
use skep_engine::{HostDevice, contains_device, is_cdi_name, is_device_rule};
use skep_http::ApiError;

/// Checks a device that is given by its path.
pub(super) fn device(mapping: DeviceMapping) -> Result<HostDevice, ApiError> {
    let host_path = mapping.path_on_host;
    if !Path::new(&host_path).exists() {
        return Err(ApiError::bad_request(format!(
            "error gathering device information: {host_path:?}: no such file or directory"
        )));
    }
    if !contains_device(&host_path) {
        return Err(ApiError::bad_request(format!(
            "error gathering device information: {host_path:?}: not a device node"
        )));
    }
    let access = if mapping.cgroup_permissions.is_empty() { "rwm".to_owned() } else { mapping.cgroup_permissions };
    if !access.chars().all(|letter| "rwm".contains(letter)) {
        return Err(ApiError::bad_request(format!("invalid device mode {access:?}: use a combination of r, w and m")));
    }
    let path = if mapping.path_in_container.is_empty() { host_path.clone() } else { mapping.path_in_container };
    Ok(HostDevice { host_path, path, access })
}

/// Returns the CDI names of the requested devices. Other drivers than `cdi` are not supported.
pub(super) fn named(requests: Vec<DeviceRequest>) -> Result<Vec<String>, ApiError> {
    let mut names = Vec::new();
    for request in requests {
        if request.driver != "cdi" {
            return Err(ApiError::unsupported(
                "--gpus is not supported yet: use --device with the path of a device or with a CDI name such as \
                 nvidia.com/gpu=all",
            ));
        }
        if let Some(invalid) = request.device_ids.iter().find(|name| !is_cdi_name(name)) {
            return Err(ApiError::bad_request(format!(
                "invalid CDI device name {invalid:?}: expected VENDOR/CLASS=NAME"
            )));
        }
        names.extend(request.device_ids);
    }
    Ok(names)
}

pub(super) fn rules(rules: Vec<String>) -> Result<Vec<String>, ApiError> {
    match rules.iter().find(|rule| !is_device_rule(rule)) {
        Some(rule) => Err(ApiError::bad_request(format!(
            "invalid device cgroup rule {rule:?}: expected a rule such as 'c 10:200 rwm'"
        ))),
        None => Ok(rules),
    }
}
