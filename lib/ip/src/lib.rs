//! Subnets of IPv4 and IPv6, and transport protocols.

pub mod ipv6;
mod protocol;
pub mod subnet;

pub use ipv6::{IpSubnet, OverlayIpv6, SubnetUsage, SubnetV6};
pub use protocol::Protocol;
pub use subnet::Subnet;
