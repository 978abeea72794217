//! Tests the boundaries around containers, nodes and users.

mod attackers;
mod attacks;
pub(crate) mod copied_disks;
mod hostile_branches;
mod hostile_containers;
mod hostile_images;
mod hostile_mounts;
mod team;
mod trust;
mod user_namespaces;
