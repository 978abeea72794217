//! Functions for networks in a host's kernel: namespaces, interfaces, addresses and routes over
//! netlink, and nftables rules. Each of them acts on a specified namespace, or on that of the
//! calling thread.
//!
//! This crate makes no decisions. Its callers know which interfaces and rules there should be.

pub mod allowed_clients;
pub mod conntrack;
mod features;
pub mod firewall;
pub mod floating;
pub mod host_link;
mod ipv6;
pub mod metadata;
mod netlink;
mod netns;
pub mod nfnetlink;
pub mod nftables;
pub mod port_use;
pub mod routes;
mod rule_watch;
pub mod tcp_sockets;
pub mod udp_probe;
pub mod uplinks;
pub mod web_ports;

pub use features::missing_link_kinds;
pub use ipv6::{
    EGRESS_PREFIX, Ipv6Prefix, add_ipv6_address, allow_ipv6, allow_ipv6_in, forward_ipv6, has_ipv6, is_ipv6_only,
    is_only_for_egress,
};
pub use netlink::{LOOPBACK_INDEX, Netlink, dump, ignore_already_exists, link_address, link_index};
pub use netns::{Netns, on_own_thread};
pub use rule_watch::{RuleWatch, changes, drain_changes, watch_changes};
