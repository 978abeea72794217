//! The values of `--publish` and `--publish-rm`.

use std::ops::RangeInclusive;

use anyhow::{Context as _, bail, ensure};
use skep_model::port::PortConfig;

use crate::commands::values::{pairs, parse_enum};

/// Adds ports. Adding a port again changes its options.
pub(super) fn add(ports: &mut Vec<PortConfig>, texts: &[String]) -> anyhow::Result<()> {
    for text in texts {
        for port in parse(text)? {
            ports.retain(|old| !is_same(old, &port));
            ports.push(port);
        }
    }
    Ok(())
}

fn is_same(a: &PortConfig, b: &PortConfig) -> bool {
    // Without a published port, the same target can be published in both modes.
    let is_other_mode = a.published_port == 0 && a.publish_mode != b.publish_mode;
    a.protocol == b.protocol && a.target_port == b.target_port && a.published_port == b.published_port && !is_other_mode
}

/// Returns whether `--publish-rm` with the port `removed` closes `port`. As in Docker, the published port does not count.
pub(super) fn is_closed_by(port: &PortConfig, removed: &PortConfig) -> bool {
    port.target_port == removed.target_port
        && port.protocol == removed.protocol
        && port.publish_mode == removed.publish_mode
}

/// Parses `[[IP:]PUBLISHED:]TARGET[/PROTOCOL]`, in which the ports may be ranges, or options such as `target=80`.
pub(super) fn parse(text: &str) -> anyhow::Result<Vec<PortConfig>> {
    let lower = text.to_ascii_lowercase();
    let ports = if text.contains('=') { parse_options(&lower).map(|port| vec![port]) } else { parse_short(&lower) };
    ports.with_context(|| format!("invalid port {text:?}"))
}

fn parse_options(text: &str) -> anyhow::Result<PortConfig> {
    let mut port = PortConfig::default();
    for (key, value) in pairs(text) {
        match key {
            "target" => port.target_port = number(value)?,
            "published" => port.published_port = number(take_address(value, &mut port)?)?,
            "protocol" => port.protocol = parse_enum("protocol", value)?,
            "mode" => port.publish_mode = parse_enum("mode", value)?,
            "allow" => port.allow.push(value.parse().map_err(anyhow::Error::msg)?),
            // A mistake must not leave a port open.
            other => bail!("unknown option {other:?}, use target=, published=, protocol=, mode= or allow="),
        }
    }
    ensure!(port.target_port != 0, "target=PORT is missing");
    Ok(port)
}

/// Parses the short form, which publishes through the routing mesh.
fn parse_short(text: &str) -> anyhow::Result<Vec<PortConfig>> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut common = PortConfig { protocol: parse_enum("protocol", protocol)?, ..PortConfig::default() };
    let (published, targets) = numbers.rsplit_once(':').unwrap_or(("", numbers));
    let published = take_address(published, &mut common)?;
    let targets = range(targets)?;

    let port = |published_port, target_port| PortConfig { target_port, published_port, ..common.clone() };
    if published.is_empty() {
        return Ok(targets.map(|target| port(0, target)).collect());
    }
    let published = range(published)?;
    if targets.len() == 1 {
        return Ok(published.map(|published| port(published, *targets.start())).collect());
    }
    ensure!(published.len() == targets.len(), "the two ranges have different lengths");
    Ok(published.zip(targets).map(|(published, target)| port(published, target)).collect())
}

/// Sets the address of `port` if `published` has one, as in `127.0.0.1:8080`. Returns the rest.
fn take_address<'a>(published: &'a str, port: &mut PortConfig) -> anyhow::Result<&'a str> {
    let Some((address, rest)) = published.rsplit_once(':') else { return Ok(published) };
    if !address.is_empty() {
        port.host_ip = Some(address.parse().ok().with_context(|| format!("{address:?} is not an IPv4 address"))?);
    }
    Ok(rest)
}

fn range(text: &str) -> anyhow::Result<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first)?..=number(last)?;
    ensure!(!range.is_empty(), "the range {text} ends before it starts");
    Ok(range)
}

fn number(text: &str) -> anyhow::Result<u16> {
    text.parse().ok().context("use a value such as 8080:80 or target=80,published=8080,mode=host")
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// A system test compares the forms that Docker has with Docker's client.
    #[test]
    fn addresses_are_parsed_and_mistakes_rejected() {
        for text in ["127.0.0.1:8080:80", "target=80,published=127.0.0.1:8080"] {
            let port = &parse(text).unwrap()[0];
            assert_eq!((port.host_ip, port.published_port), (Some(Ipv4Addr::LOCALHOST), 8080), "{text}");
        }
        for invalid in
            ["target=80,alow=::1", "target=80,allow=::1,::2", "web", "x:80", "1.2.3:80:80", "published=80", "80/http"]
        {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
