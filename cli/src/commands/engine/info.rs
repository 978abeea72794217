//! `skep info` and `skep version`. The output matches Docker's, because scripts parse it.

use serde::Serialize;
use skep_api_types::system::{Info, SwarmInfo, VersionInfo};

use crate::client::Client;
use crate::output::{FormatArg, bytes, print_line, print_note};

/// Returns the output lines of `skep info`.
fn describe(info: &Info) -> Vec<String> {
    let mut lines = vec![
        format!("Containers: {}", info.containers),
        format!(" Running: {}", info.containers_running),
        format!(" Paused: {}", info.containers_paused),
        format!(" Stopped: {}", info.containers_stopped),
        format!("Images: {}", info.images),
        format!("Server Version: {}", info.server_version),
        format!("Storage Driver: {}", info.driver),
        format!("Logging Driver: {}", info.logging_driver),
        format!("Cgroup Driver: {}", info.cgroup_driver),
        format!("Cgroup Version: {}", info.cgroup_version),
    ];
    lines.extend(describe_cluster(&info.swarm));
    lines.push(format!("Default Runtime: {}", info.default_runtime));
    lines.push("Security Options:".to_owned());
    // An option looks like `name=seccomp,profile=builtin`.
    let options = info.security_options.iter().flat_map(|option| option.split(','));
    lines.extend(options.filter_map(|option| option.split_once('=')).map(|(key, value)| match key {
        "name" => format!(" {value}"),
        _ => format!("  {key}: {value}"),
    }));
    lines.extend([
        format!("Kernel Version: {}", info.kernel_version),
        format!("Operating System: {}", info.operating_system),
        format!("OSType: {}", info.os_type),
        format!("Architecture: {}", info.architecture),
        format!("CPUs: {}", info.ncpu),
        format!("Total Memory: {}", bytes(info.mem_total.max(0).cast_unsigned())),
        format!("Name: {}", info.name),
        format!("ID: {}", info.id),
        format!("Docker Root Dir: {}", info.docker_root_dir),
    ]);
    let proxies = [("HTTP", &info.http_proxy), ("HTTPS", &info.https_proxy), ("No", &info.no_proxy)];
    let proxies = proxies.into_iter().filter(|(_, value)| !value.is_empty());
    lines.extend(proxies.map(|(name, value)| format!("{name} Proxy: {value}")));
    if !info.labels.is_empty() {
        lines.push("Labels:".to_owned());
        lines.extend(info.labels.iter().map(|label| format!(" {label}")));
    }
    lines.push(format!("Live Restore Enabled: {}", info.live_restore_enabled));
    lines
}

fn describe_cluster(info: &SwarmInfo) -> Vec<String> {
    let mut lines = vec![format!("Swarm: {}", info.local_node_state)];
    if !info.node_id.is_empty() {
        lines.push(format!(" NodeID: {}", info.node_id));
    }
    if !info.error.is_empty() {
        lines.push(format!(" Error: {}", info.error));
    }
    if !info.node_id.is_empty() {
        lines.push(format!(" Is Manager: {}", info.control_available));
    }
    if info.control_available {
        lines.push(format!(" Managers: {}", info.managers.unwrap_or(0)));
        lines.push(format!(" Nodes: {}", info.nodes.unwrap_or(0)));
    }
    if !info.node_addr.is_empty() {
        lines.push(format!(" Node Address: {}", info.node_addr));
    }
    lines
}

pub(crate) async fn info(client: &Client, format: FormatArg) -> anyhow::Result<()> {
    if format.format.is_some() {
        return format.print(&client.get_unparsed("/info").await?);
    }
    print_line(&format!("Client:\n Version: {}\n\nServer:", env!("CARGO_PKG_VERSION")))?;
    let info: Info = client.get("/info").await?;
    describe(&info).iter().try_for_each(|text| print_line(&format!(" {text}")))?;
    info.warnings.iter().for_each(print_note);
    Ok(())
}

pub(crate) async fn version(client: &Client, format: FormatArg) -> anyhow::Result<()> {
    /// The data for `--format` templates.
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct ClientAndServerVersions {
        client: ClientVersion,
        server: VersionInfo,
    }
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct ClientVersion {
        version: &'static str,
    }
    let version = env!("CARGO_PKG_VERSION");
    if format.format.is_some() {
        return format.print(&ClientAndServerVersions {
            client: ClientVersion { version },
            server: client.get("/version").await?,
        });
    }
    print_line(&format!("Client:\n Version: {version}"))?;
    let server: VersionInfo = client.get("/version").await?;
    let own = server.components.iter().find(|component| component.name == "Skep");
    let own = own.map_or(&server.version, |component| &component.version);
    print_line(&format!("\nServer:\n Version: {own}\n API version: {} (Docker {})", server.api_version, server.version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_has_the_format_of_docker_info() {
        let info = br#"{
            "Swarm": {"NodeID": "n1", "LocalNodeState": "active", "ControlAvailable": true, "Nodes": 3, "Managers": 1},
            "SecurityOptions": ["name=seccomp,profile=builtin", "name=cgroupns"], "Labels": ["zone=a"]
        }"#;
        let text = describe(&skep_api_types::json::read(info).unwrap()).join("\n");
        assert!(text.contains("Swarm: active\n NodeID: n1\n Is Manager: true\n Managers: 1\n Nodes: 3\n"), "{text}");
        assert!(text.contains("Security Options:\n seccomp\n  profile: builtin\n cgroupns\n"), "{text}");
        assert!(text.contains("Labels:\n zone=a\n"), "{text}");
    }
}
