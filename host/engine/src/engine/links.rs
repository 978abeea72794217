//! Links between containers on the default network (`--link`). As that network has no DNS server,
//! linked containers are added to `/etc/hosts` and described in environment variables.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::{fs, io};

use skep_local_net::DEFAULT_NETWORK;
use skep_model::with_causes;

use super::{Container, Engine, EngineError, disk_error};
use crate::container::config::{ContainerConfig, ContainerLink, NetworkMode};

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
    let (name, alias) = (name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or(alias));
    if name.is_empty() || alias.is_empty() || alias.contains(char::is_whitespace) {
        return Err(EngineError::Invalid(format!("bad format for links: {text:?}: must be NAME:ALIAS")));
    }
    Ok((name, alias))
}

/// The maximum length of a chain of containers with `--network=container:…`.
const NETWORK_CHAIN_MAX: usize = 16;

impl Engine {
    /// Returns whether the name of a container, network or volume matches a regular expression. An
    /// invalid expression is treated as plain text.
    #[must_use]
    pub fn name_matches(pattern: &str, name: &str) -> bool {
        // Most patterns are plain text, for which a substring search is faster than a regular
        // expression.
        let is_plain = pattern.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/'));
        if is_plain {
            return name.contains(pattern);
        }
        name == pattern || regex::Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(name))
    }

    /// Parses `NAME[:ALIAS]` and finds the container.
    pub fn link(&self, text: &str) -> Result<ContainerLink, EngineError> {
        let (name, alias) = parse_link(text)?;
        let target = self
            .owner_of_network(name)
            .map_err(|error| EngineError::Invalid(format!("could not get container for {name}: {error}")))?;
        if target.config().network == NetworkMode::Host {
            return Err(EngineError::Invalid(
                "conflicting options: host type networking can't be used with links. This would result in undefined \
                 behavior: reach the container at the host's own addresses"
                    .into(),
            ));
        }
        Ok(ContainerLink { container: target.id.clone(), alias: alias.to_owned() })
    }

    /// Returns the container whose network namespace the container `name` uses. Follows
    /// `--network=container:…`, and returns the container itself if it has no such setting.
    pub(super) fn owner_of_network(&self, name: &str) -> Result<Arc<Container>, EngineError> {
        let mut owner = self.find(name)?;
        for _ in 0..NETWORK_CHAIN_MAX {
            let NetworkMode::Container(id) = owner.config().network.clone() else { break };
            owner = self.find(&id)?;
        }
        Ok(owner)
    }

    /// Returns the targets of a container's links. Fails if one of them is not running.
    fn linked(&self, config: &ContainerConfig) -> io::Result<Vec<LinkTarget>> {
        let linked = |link: &ContainerLink| {
            let target = self.find(&link.container).map_err(io::Error::other)?;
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
    pub(super) fn with_links(&self, config: Arc<ContainerConfig>) -> io::Result<Arc<ContainerConfig>> {
        if config.links.is_empty() {
            return Ok(config);
        }
        let linked = self.linked(&config)?;
        let mut extended = (*config).clone();
        extended.hosts.extend(linked.iter().map(LinkTarget::host));
        // The container's own variables come last, so that they take precedence.
        let variables = linked.iter().flat_map(|linked| linked.environment(&config.name));
        extended.env = variables.chain(extended.env).collect();
        Ok(Arc::new(extended))
    }

    /// Writes the address of the newly started container `target` to the `/etc/hosts` of running
    /// containers that link to `target`.
    pub(super) fn refresh_links(&self, target: &Container) {
        let Some(address) = target.address_in(DEFAULT_NETWORK) else { return };
        let others: Vec<_> = self.lock().values().cloned().collect();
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

    /// Returns the names under which containers are linked, by the id of the link's target. A name
    /// has the form `OWNER/ALIAS`, where OWNER is the container that was created with `--link`.
    #[must_use]
    pub fn link_names(&self) -> BTreeMap<String, Vec<String>> {
        let mut names = BTreeMap::<_, Vec<_>>::new();
        for owner in self.lock().values() {
            let config = owner.config();
            for link in &config.links {
                names.entry(link.container.clone()).or_default().push(format!("{}/{}", config.name, link.alias));
            }
        }
        names
    }

    /// Removes a link given as `OWNER/ALIAS`. If the container `OWNER` is running, the change
    /// applies at its next start.
    pub fn remove_link(&self, name: &str) -> Result<(), EngineError> {
        let not_found = || EngineError::NoContainer(format!("{name}: a link must be given as OWNER/ALIAS"));
        let (owner, alias) = name.trim_start_matches('/').split_once('/').ok_or_else(not_found)?;
        let owner = self.find(owner)?;
        if !owner.config().links.iter().any(|link| link.alias == alias) {
            return Err(not_found());
        }
        owner
            .change(|config| config.links.retain(|link| link.alias != alias))
            .map_err(|error| disk_error(format!("saving container {}", owner.id))(io::Error::other(error)))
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
    fn names_match_regular_expressions() {
        for pattern in ["web", "^web-1$", "web.*", "db|web", "^web-[12]$", ""] {
            assert!(Engine::name_matches(pattern, "web-1"), "{pattern}");
        }
        for pattern in ["^web$", "db", "web-1[", "WEB"] {
            assert!(!Engine::name_matches(pattern, "web-1"), "{pattern}");
        }
    }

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
