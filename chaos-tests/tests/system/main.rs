//! System tests: real daemons, containers and clients on simulated hosts. They need root.
//!
//! Each test creates its own hosts, so tests run in parallel. All of them are in one program, which
//! takes less time to build than one program per file.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod api_schema;
mod applications;
mod attachable;
mod attackers;
mod attacks;
mod bridges;
mod buildkit;
mod builds;
mod client;
mod cluster_volumes;
mod compatibility;
mod containers;
mod daemon_settings;
mod data_loss;
mod data_path;
mod demo;
mod docker_behaviour;
mod engine_edge_cases;
mod everyday;
mod execs;
mod faults;
mod firewalls;
mod hostile_containers;
mod hostile_images;
mod hostile_mounts;
mod image_sharing;
mod ipv6;
mod isolation;
mod jobs;
mod logs;
mod macvlan;
mod manager_membership;
mod mesh;
mod network_state;
mod networks;
mod node_calls;
mod node_roles;
mod path_mtu;
mod private_images;
mod published_ports;
mod races;
mod readiness;
mod registries;
mod releases;
mod requests;
mod returning_nodes;
mod runtimes;
mod sdk;
mod service_data;
mod services;
mod stacks;
mod storage;
mod swarm;
mod swarm_init;
mod templates;
mod tools;
mod trust;
mod udp_senders;
mod uninstall;
mod user_namespaces;
mod versions;
mod volumes;
