//! Devices of a container: by path, and by CDI name.

use std::path::Path;

use parking_lot::Mutex;
use skep_api_types::container::{DeviceMapping, DeviceRequest};
use skep_engine::{ContainerConfig, ContainerState, Engine, HostDevice, contains_device, is_cdi_name};
use skep_http::ApiError;
use skep_model::device;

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

/// Returns the CDI names that the requests stand for. [`create_with_devices`] replaces those for any device.
pub(super) fn named(requests: Vec<DeviceRequest>) -> Result<Vec<String>, ApiError> {
    let mut names = Vec::new();
    for DeviceRequest { driver, count, device_ids, .. } in requests {
        if let Some(invalid) = device_ids.iter().find(|name| driver == "cdi" && !is_cdi_name(name)) {
            return Err(ApiError::bad_request(format!(
                "invalid CDI device name {invalid:?}: expected VENDOR/CLASS=NAME"
            )));
        }
        names.extend(device::requested_names(&driver, count, &device_ids).map_err(ApiError::bad_request)?);
    }
    Ok(names)
}

/// Creates a container, after replacing its requests for CDI devices by devices of this host. Returns its ID.
pub(super) fn create_with_devices(engine: &Engine, mut config: ContainerConfig) -> Result<String, ApiError> {
    // Two containers that are created at the same time must not both see a GPU as unused.
    static CHOOSING: Mutex<()> = Mutex::new(());
    let _choosing = (!config.cdi_devices.is_empty()).then(|| CHOOSING.lock());
    config.cdi_devices = choose(engine, config.cdi_devices)?;
    Ok(engine.containers().create(config)?)
}

/// Returns the devices of this host for the `requested` CDI names. Prefers GPUs that other containers do not use.
fn choose(engine: &Engine, requested: Vec<String>) -> Result<Vec<String>, ApiError> {
    // An unknown name of one device only fails the start, as in Docker.
    if requested.iter().all(|name| is_cdi_name(name) && !device::is_all(name)) {
        return Ok(requested);
    }
    // Compose creates all containers before it starts the first.
    let others = engine.containers().list().into_iter().filter(|it| !matches!(it.state, ContainerState::Exited(_)));
    let in_use = Vec::from_iter(others.flat_map(|other| other.config.cdi_devices.clone()));
    let requested = Vec::from_iter(requested.iter().map(String::as_str));
    device::choose(&requested, &engine.cdi_devices(), &in_use).ok_or_else(|| {
        ApiError::bad_request(format!(
            "could not select device driver with capabilities: [[gpu]]: this host does not have {}. {}",
            device::describe(&requested),
            device::HOW_TO_DESCRIBE,
        ))
    })
}
