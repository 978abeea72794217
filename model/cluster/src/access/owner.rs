//! The owners of objects, and what an application may use.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use skep_encoding::Extensible;

use crate::id::ids;
use crate::port::{PortConfig, Protocol};

ids! {
    /// The ID of an application.
    ApplicationId,
    /// The ID of a user. A new user of the same name has another one.
    UserId,
}

/// The label in which Docker's clients expect the name of an object's stack. The leader derives it from
/// the [`Owner`]. Only the API reads it, in the request that creates an object.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";

/// The owner of a service, network, volume, secret or config. It never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible)]
pub enum Owner {
    /// No application. Only admins change such an object.
    #[default]
    Cluster,
    Application(ApplicationId),
}

/// Returns the name of the application that the labels of a request ask for.
#[must_use]
pub fn requested_application(labels: &BTreeMap<String, String>) -> Option<String> {
    labels.get(NAMESPACE_LABEL).cloned()
}

/// Whether an application may reach beyond itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum Trust {
    /// Nothing in the application leads to a host or to another owner. Its deployers may change it.
    #[default]
    Confined,
    /// Only admins change the application.
    Trusted,
}

/// The role of the last user who has decided what a service runs, or what a secret contains. The mix of
/// two specs has the greater of their authors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub enum Author {
    #[default]
    Admin,
    Deployer,
}

/// The shared names and numbers that an application may use. Whatever an admin deploys is added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Grants {
    /// The hosts of routes. `*.example.com` also grants `a.example.com`.
    pub domains: BTreeSet<String>,
    pub ports: BTreeSet<PortGrant>,
    /// The aliases and host names that containers of other owners resolve, too. In lower case.
    pub names: BTreeSet<String>,
    /// The repositories of the images that were built for the application, such as
    /// `docker.io/library/shop-web`. Other applications do not see a host's tags in them. The values are not used.
    pub images: BTreeMap<String, Author>,
    /// Whether its tasks reach a cloud's metadata service. An admin must ask for that, and it needs trust.
    pub metadata: bool,
}

/// A published port that an application may use. Its text is `[ADDRESS:]PORT[/PROTOCOL]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub struct PortGrant {
    /// Zero stands for the ports that the cluster chooses.
    pub port: u16,
    pub protocol: Protocol,
    /// `None`: all addresses of a host.
    pub address: Option<Ipv4Addr>,
}

impl PortGrant {
    /// Returns the grant that a published port needs.
    #[must_use]
    pub fn of(port: &PortConfig) -> Self {
        let address = port.host_ip.filter(|address| !address.is_unspecified());
        Self { port: port.published_port, protocol: port.protocol, address }
    }

    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self == other || self == Self { address: None, ..other }
    }
}

impl fmt::Display for PortGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(address) = self.address {
            write!(f, "{address}:")?;
        }
        match self.protocol {
            Protocol::Tcp => write!(f, "{}", self.port),
            other => write!(f, "{}/{}", self.port, other.as_str()),
        }
    }
}

impl FromStr for PortGrant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid port {text:?}: use a value such as 8080, 53/udp or 127.0.0.1:5433");
        let (rest, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let (address, port) = rest.split_once(':').unwrap_or(("0.0.0.0", rest));
        let known = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        Ok(Self::of(&PortConfig {
            protocol: known.into_iter().find(|known| known.as_str() == protocol).ok_or_else(invalid)?,
            published_port: port.parse().map_err(|_| invalid())?,
            host_ip: Some(address.parse().map_err(|_| invalid())?),
            ..PortConfig::default()
        }))
    }
}

/// Returns whether requests for `host` match `pattern`, which may start with `*.`.
#[must_use]
pub fn domain_covers(pattern: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    pattern == host || pattern.strip_prefix("*.").is_some_and(|rest| Some(rest) == parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_on_one_address_does_not_grant_the_others() {
        for (granted, wanted, expected) in [
            ("5433", "127.0.0.1:5433", true),
            ("5433/tcp", "0.0.0.0:5433", true),
            ("127.0.0.1:5433", "5433", false),
            ("5433", "5433/udp", false),
            ("0", "5433", false),
        ] {
            let [granted, wanted] = [granted, wanted].map(|text| text.parse::<PortGrant>().unwrap());
            assert_eq!(granted.covers(wanted), expected, "{granted} {wanted}");
            assert_eq!(granted.to_string().parse(), Ok(granted));
        }
        assert!(["", "80/x", "a:80", "65536"].iter().all(|text| text.parse::<PortGrant>().is_err()));
    }
}
