//! Everything that concerns a single container: its configuration, OCI spec, shim, file system,
//! resource limits and health.

pub(crate) mod apparmor;
pub(crate) mod archive;
pub(crate) mod attached_streams;
pub(crate) mod cdi;
pub(crate) mod cgroup;
pub(crate) mod config;
pub(crate) mod devices;
pub(crate) mod egress;
mod exec_process;
pub(crate) mod freezing;
pub(crate) mod health;
pub(crate) mod id_map;
pub(crate) mod late_mounts;
pub(crate) mod lease;
pub(crate) mod lifecycle;
pub(crate) mod limits;
pub(crate) mod mount_setup;
pub(crate) mod names;
pub(crate) mod oci;
pub(crate) mod oom;
pub(crate) mod program;
pub(crate) mod restart;
pub(crate) mod rootfs;
pub(crate) mod runtime;
mod runtime_errors;
pub(crate) mod seccomp;
pub(crate) mod shim;
pub(crate) mod small_namespace;
pub(crate) mod spec;
pub(crate) mod starter;
pub(crate) mod state;
pub(crate) mod storage;
pub(crate) mod streams;
pub(crate) mod targets;
pub(crate) mod usage;
pub(crate) mod user;
