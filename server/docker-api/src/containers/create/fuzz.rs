//! Fuzz target for requests that create a container.

use skep_model::container::MountKind;

use super::*;

/// Converts a request like [`create`] does. Removes bind mounts, as their source directories would
/// be created on this host, and replaces devices, as their paths would be searched.
fn read_request(body: &[u8]) -> Result<ContainerConfig, ApiError> {
    let settings = ContainerSettings::default();
    let mut request = parse_request(body)?;
    add_defaults(&mut request, MINOR_MAX, &settings);
    let host = &mut request.host.host_config;
    reject_unsupported(host)?;
    host.binds.retain(|bind| !bind.starts_with('/'));
    host.mounts.retain(|mount| mount.kind != MountKind::Bind);
    host.devices.iter_mut().for_each(|device| "/dev/null".clone_into(&mut device.path_on_host));
    let default = Defaults { containers: &settings, log: LogConfig::default(), host_ip: None };
    let config = convert(&request, "name", None, default)?;
    Ok(ContainerConfig { requested: Some(Box::new(requested_settings(request))), ..config })
}

#[test]
fn fuzz_container_requests() {
    bolero::check!().with_iterations(1_000).for_each(|body: &[u8]| {
        let Ok(config) = read_request(body) else { return };
        let is_inside = |target: &str| target.starts_with('/') && !target.split('/').any(|part| part == "..");
        assert!(config.mounts.iter().all(|mount| is_inside(&mount.target)));
        // A container's configuration is stored as JSON, and read again when the daemon starts.
        let stored = serde_json::to_vec(&config).unwrap();
        assert_eq!(serde_json::from_slice::<ContainerConfig>(&stored).unwrap(), config);
    });
}
