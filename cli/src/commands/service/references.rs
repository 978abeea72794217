//! Parsers for the ports, networks, secrets and configs of `service create` and `service update`.

use skep_api_types::network::Network;
use skep_api_types::payload::Payload;
use skep_model::container::FileTarget;
use skep_model::port::PortConfig;
use skep_model::task::{ADDRESS_OPTION, NetworkAttachmentConfig};

use crate::client::{Client, escape};
use crate::commands::values::{fields, parse_enum, replace, to_map};

pub(super) fn publish(text: &str) -> anyhow::Result<PortConfig> {
    let invalid =
        || anyhow::anyhow!("invalid port {text:?}: use a value such as 8080:80 or target=80,published=8080,mode=host");
    let number = |text: &str| text.parse::<u16>().map_err(|_| invalid());
    let (mut port, published) = if text.contains('=') {
        let fields = fields(text);
        let port = PortConfig {
            target_port: number(fields.get("target").ok_or_else(invalid)?)?,
            protocol: parse_enum("protocol", fields.get("protocol").unwrap_or(&"tcp"))?,
            publish_mode: parse_enum("mode", fields.get("mode").unwrap_or(&"ingress"))?,
            ..PortConfig::default()
        };
        (port, fields.get("published").copied().unwrap_or("0"))
    } else {
        // The short form publishes through the routing mesh.
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let (published, target) = ports.rsplit_once(':').unwrap_or(("0", ports));
        let (target_port, protocol) = (number(target)?, parse_enum("protocol", protocol)?);
        (PortConfig { target_port, protocol, ..PortConfig::default() }, published)
    };
    // The published port may include an address: 8080 or 127.0.0.1:8080.
    let (address, published) = published.rsplit_once(':').unwrap_or(("", published));
    port.published_port = number(published)?;
    if !address.is_empty() {
        port.host_ip = Some(address.parse().map_err(|_| invalid())?);
    }
    Ok(port)
}

/// Parses a `--network` value, and resolves the network name to its ID.
pub(super) async fn attachment(client: &Client, text: &str) -> anyhow::Result<NetworkAttachmentConfig> {
    let mut network = NetworkAttachmentConfig::default();
    let mut name = text;
    if text.contains('=') {
        name = "";
        for (key, value) in text.split(',').filter_map(|part| part.split_once('=')) {
            match key {
                "name" => name = value,
                "alias" => network.aliases.push(value.to_owned()),
                "ip" => network.driver_opts.extend([(ADDRESS_OPTION.to_owned(), value.to_owned())]),
                "driver-opt" => network.driver_opts.extend(to_map(&[value.to_owned()])),
                other => anyhow::bail!(
                    "invalid network {text:?}: unknown option {other:?}, use name, alias, ip or driver-opt"
                ),
            }
        }
        anyhow::ensure!(!name.is_empty(), "invalid network {text:?}: name=NETWORK is missing");
    }
    network.target = find_network(client, name).await?.id;
    Ok(network)
}

/// Finds a network of the cluster by its name or ID.
pub(super) async fn find_network(client: &Client, name: &str) -> anyhow::Result<Network> {
    client.get(&format!("/networks/{}?scope=swarm", escape(name))).await
}

/// A secret or config that a service uses.
pub(super) struct SecretOrConfigReference {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) file: FileTarget,
}

/// Parses a `--secret` or `--config` value, and resolves the name to its ID. `kind` is `secret` or `config`.
pub(super) async fn reference(client: &Client, kind: &str, text: &str) -> anyhow::Result<SecretOrConfigReference> {
    let fields = if text.contains('=') { fields(text) } else { [("source", text)].into() };
    let first = |names: &[&str]| names.iter().find_map(|name| fields.get(name)).copied();
    let name =
        first(&["source", "src"]).ok_or_else(|| anyhow::anyhow!("invalid {kind} {text:?}: source is missing"))?;
    let Payload { id, .. } = client.get(&format!("/{kind}s/{}", escape(name))).await?;
    let default_target = if kind == "config" { format!("/{name}") } else { name.to_owned() };
    let mut file = FileTarget {
        name: first(&["target", "dst", "destination"]).map_or(default_target, str::to_owned),
        ..FileTarget::default()
    };
    replace(&mut file.uid, first(&["uid"]).map(str::to_owned));
    replace(&mut file.gid, first(&["gid"]).map(str::to_owned));
    if let Some(mode) = first(&["mode"]) {
        file.mode = u32::from_str_radix(mode, 8)
            .map_err(|_| anyhow::anyhow!("invalid {kind} {text:?}: mode must be an octal number such as 0400"))?;
    }
    Ok(SecretOrConfigReference { id, name: name.to_owned(), file })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_model::port::{Protocol, PublishMode};

    use super::*;

    #[test]
    fn ports_are_parsed_or_rejected() {
        assert_eq!(publish("mode=host,target=80,published=8080").unwrap().publish_mode, PublishMode::Host);
        assert_eq!(publish("8080:80/udp").unwrap().protocol, Protocol::Udp);
        let local = publish("127.0.0.1:8080:80").unwrap();
        assert_eq!((local.host_ip, local.published_port), (Some(Ipv4Addr::LOCALHOST), 8080));
        assert_eq!(publish("target=80,published=127.0.0.1:8080").unwrap().host_ip, Some(Ipv4Addr::LOCALHOST));
        for invalid in ["web", "x:80", "1.2.3:80:80", "published=80", "80/http"] {
            assert!(publish(invalid).is_err(), "{invalid}");
        }
    }
}
