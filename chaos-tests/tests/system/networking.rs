//! Tests networks, published ports, routes and domains.

mod attachable;
mod bridges;
pub(crate) mod certificates;
mod data_path;
pub(crate) mod domains;
mod firewalls;
mod host_settings;
mod internal_networks;
mod ipv6;
mod isolation;
mod lost_server;
mod macvlan;
mod mesh;
mod network_state;
mod networks;
mod node_leaves;
mod path_mtu;
mod published_ports;
mod routes;
mod routing;
mod traffic;
mod udp_senders;
mod zero_downtime;
