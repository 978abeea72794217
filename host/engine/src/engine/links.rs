//! Links between containers on the default network (`--link`). As that network has no DNS server,
//! linked containers are added to `/etc/hosts` and described in environment variables.

use std::fs;
use std::io::{self, Read as _};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_local_net::DEFAULT_NETWORK;
use skep_model::with_causes;

use super::container::Container;
use super::error::EngineError;
use super::table::ContainerTable;
use crate::container::config::{ContainerConfig, ContainerLink};

/// The maximum size in bytes of an `/etc/hosts` that the engine reads. The container can make the
/// file as large as it likes.
const HOSTS_LEN_MAX: u64 = 1 << 20;

/// Environment variables that `--link` does not copy from the linked container, because every
/// container has its own values.
const OWN_VARIABLES: [&str; 2] = ["HOME", "PATH"];

/// The container that a `--link` points to.
struct LinkTarget {
    alias: String,
    address: Ipv4Addr,
    config: Arc<ContainerConfig>,
}

impl LinkTarget {
    /// Returns the `/etc/hosts` line for the linked container.
    fn host(&self) -> String {
        let mut names = vec![self.alias.as_str()];
        for name in [&self.config.hostname, &self.config.name] {
            if !names.contains(&name.as_str()) {
                names.push(name);
            }
        }
        format!("{}\t{}", self.address, names.join(" "))
    }

    /// Returns the environment variables, in Docker's format, that describe the linked container.
    /// `owner` is the name of the container that gets the variables.
    fn environment(&self, owner: &str) -> Vec<String> {
        let prefix = self.alias.replace('-', "_").to_ascii_uppercase();
        let mut ports: Vec<(u16, &str)> = self
            .config
            .exposed_ports
            .iter()
            .filter_map(|port| {
                let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
                Some((number.parse().ok()?, protocol))
            })
            .collect();
        ports.sort_unstable();
        let mut env = vec![format!("{prefix}_NAME=/{owner}/{}", self.alias)];
        let url = |(port, protocol): (u16, &str)| format!("{protocol}://{}:{port}", self.address);
        env.extend(ports.first().map(|&first| format!("{prefix}_PORT={}", url(first))));
        for &(port, protocol) in &ports {
            let name = format!("{prefix}_PORT_{port}_{}", protocol.to_ascii_uppercase());
            env.extend([
                format!("{name}={}", url((port, protocol))),
                format!("{name}_ADDR={}", self.address),
                format!("{name}_PORT={port}"),
                format!("{name}_PROTO={protocol}"),
            ]);
        }
        let variables = self.config.env.iter().filter_map(|var| var.split_once('='));
        env.extend(
            variables
                .filter(|(name, _)| !OWN_VARIABLES.contains(name))
                .map(|(name, value)| format!("{prefix}_ENV_{name}={value}")),
        );
        env
    }
}

/// Splits `NAME[:ALIAS]` into name and alias. Also accepts the format of `docker inspect`,
/// `/NAME:/OWNER/ALIAS`.
pub fn parse_link(text: &str) -> Result<(&str, &str), EngineError> {
    let (name, alias) = text.split_once(':').unwrap_or((text, text));
    let name = name.trim_start_matches('/');
    let alias = alias.rsplit('/').next().unwrap_or(alias);
    if name.is_empty() || alias.is_empty() || alias.contains(char::is_whitespace) {
        return Err(EngineError::Invalid(format!("bad format for links: {text:?}: must be NAME:ALIAS")));
    }
    Ok((name, alias))
}

/// Returns the targets of a container's links. Fails if one of them is not running.
fn linked(table: &ContainerTable, config: &ContainerConfig) -> io::Result<Vec<LinkTarget>> {
    let linked = |link: &ContainerLink| {
        let target = table.find(&link.container).map_err(io::Error::other)?;
        let address = target.address_in(DEFAULT_NETWORK).ok_or_else(|| {
            io::Error::other(format!(
                "Cannot link to a non running container: /{} AS /{}/{}; start that container first",
                target.name(),
                config.name,
                link.alias
            ))
        })?;
        Ok(LinkTarget { alias: link.alias.clone(), address, config: target.config() })
    };
    config.links.iter().map(linked).collect()
}

/// Returns the configuration with additional hosts and environment variables that describe the
/// linked containers. Do not save the result: their addresses may differ at the next start.
pub(super) fn with_links(table: &ContainerTable, config: Arc<ContainerConfig>) -> io::Result<Arc<ContainerConfig>> {
    if config.links.is_empty() {
        return Ok(config);
    }
    let linked = linked(table, &config)?;
    let mut extended = (*config).clone();
    extended.hosts.extend(linked.iter().map(LinkTarget::host));
    // The container's own variables come last, so that they take precedence.
    let variables = linked.iter().flat_map(|linked| linked.environment(&config.name));
    extended.env = variables.chain(extended.env).collect();
    Ok(Arc::new(extended))
}

/// Writes the address of the newly started container `target` to the `/etc/hosts` of running
/// containers that link to `target`.
pub(super) fn refresh_links(table: &ContainerTable, target: &Container) {
    let Some(address) = target.address_in(DEFAULT_NETWORK) else { return };
    let others: Vec<_> = table.lock().values().cloned().collect();
    for other in others.iter().filter(|other| other.require_running().is_ok()) {
        let config = other.config();
        let aliases: Vec<_> = config.links.iter().filter(|link| link.container == target.id).collect();
        if aliases.is_empty() {
            continue;
        }
        let renewed = other.read_hosts().and_then(|text| {
            let renew = |line: &str| match line.split_once('\t') {
                Some((_, names)) if aliases.iter().any(|link| is_hosts_entry(line, link)) => {
                    format!("{address}\t{names}\n")
                }
                _ => format!("{line}\n"),
            };
            fs::write(other.dirs.data.join("hosts"), text.lines().map(renew).collect::<String>())
        });
        if let Err(error) = renewed {
            tracing::warn!(container = %other.id, error = with_causes(&error), "cannot update the address of a linked container");
        }
    }
}

impl Container {
    /// Reads the container's `/etc/hosts`. Fails if it is larger than [`HOSTS_LEN_MAX`].
    fn read_hosts(&self) -> io::Result<String> {
        let mut file = fs::File::open(self.dirs.data.join("hosts"))?.take(HOSTS_LEN_MAX + 1);
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        if file.limit() == 0 {
            return Err(io::Error::other(format!("/etc/hosts is larger than {HOSTS_LEN_MAX} bytes")));
        }
        Ok(text)
    }

    /// Returns the lines that links have added to the `/etc/hosts` of this running container. Reads
    /// the file instead of computing the lines again, because a linked container may have stopped
    /// and then has no address.
    pub(super) fn link_hosts_entries(&self) -> Vec<String> {
        let config = self.config();
        let text = self.read_hosts().unwrap_or_default();
        let entries = text.lines().filter(|line| config.links.iter().any(|link| is_hosts_entry(line, link)));
        entries.map(str::to_owned).filter(|line| !config.hosts.contains(line)).collect()
    }
}

/// Returns whether a line of `/etc/hosts` is the entry for `link`.
fn is_hosts_entry(line: &str, link: &ContainerLink) -> bool {
    line.split_whitespace().nth(1) == Some(&link.alias)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_parsed_in_both_formats() {
        for (text, parts) in [("db", ("db", "db")), ("db:store", ("db", "store")), ("/db:/app/store", ("db", "store"))]
        {
            assert_eq!(parse_link(text).ok(), Some(parts));
        }
        for text in ["", ":store", "db:", "db:/app/", "db:a\n10.0.0.1 b"] {
            assert!(parse_link(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn linked_container_is_described_as_in_docker() {
        let config = ContainerConfig {
            name: "db".into(),
            hostname: "abc".into(),
            exposed_ports: vec!["5432/tcp".into(), "53/udp".into()],
            env: vec!["PATH=/bin".into(), "USER=bee".into()],
            ..ContainerConfig::default()
        };
        let linked =
            LinkTarget { alias: "my-db".into(), address: Ipv4Addr::new(172, 17, 0, 2), config: Arc::new(config) };
        assert_eq!(linked.host(), "172.17.0.2\tmy-db abc db");
        let env = linked.environment("web");
        for want in [
            "MY_DB_NAME=/web/my-db",
            "MY_DB_PORT=udp://172.17.0.2:53",
            "MY_DB_PORT_5432_TCP=tcp://172.17.0.2:5432",
            "MY_DB_PORT_5432_TCP_ADDR=172.17.0.2",
            "MY_DB_PORT_53_UDP_PROTO=udp",
            "MY_DB_ENV_USER=bee",
        ] {
            assert!(env.iter().any(|var| var == want), "{want} is missing in {env:?}");
        }
        assert!(!env.iter().any(|var| var.contains("/bin")));
    }
}
