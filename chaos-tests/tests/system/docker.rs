//! Tests that clients, tools and applications that were made for Docker work with Skep.

mod adoption;
mod api_schema;
mod client;
mod compatibility;
mod compose_comparison;
mod control_group;
pub(crate) mod docker_behaviour;
mod leave_swarm;
mod requests;
#[cfg(feature = "sdk")]
mod sdk;
mod service_flags;
mod tools;
