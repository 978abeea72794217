//! Subnets of IPv4 and IPv6, rules for the destinations of connections, and transport protocols.

pub mod address_rules;
pub mod ipv6;
mod protocol;
pub mod subnet;

pub use address_rules::AddressRules;
pub use ipv6::{IpSubnet, OverlayIpv6, SubnetUsage, SubnetV6};
pub use protocol::Protocol;
pub use subnet::Subnet;
