//! A replacement for the crate `rust-criu` that reports that checkpoints are not supported.
//!
//! libcontainer can save the state of a running container with CRIU. Skep does not use CRIU, and
//! the original crate compiles a protobuf compiler. This crate provides the part of the API that
//! libcontainer needs, and replaces the original through `[patch.crates-io]` in the workspace's
//! `Cargo.toml`.

use std::fmt;
use std::os::fd::RawFd;

/// How CRIU restores cgroups.
#[derive(Clone, Debug, Default)]
pub enum CgMode {
    #[default]
    Default,
}

/// The error of every operation.
#[derive(Debug)]
pub struct CriuError;

impl fmt::Display for CriuError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("checkpoints are not supported")
    }
}

impl std::error::Error for CriuError {}

/// A connection to CRIU, which cannot be created.
#[derive(Debug)]
pub struct Criu(!);

macro_rules! methods {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        $(pub const fn $name(&mut self $(, _: $argument)*) $(-> $result)? { match self.0 {} })*
    };
}

#[allow(clippy::missing_errors_doc, reason = "no method can be called")]
impl Criu {
    /// Always returns an error, because checkpoints are not supported.
    pub const fn new() -> Result<Self, CriuError> {
        Err(CriuError)
    }

    methods! {
        get_criu_version() -> Result<u32, CriuError>;
        dump() -> Result<(), CriuError>;
        add_external(String);
        cgroups_mode(CgMode);
        set_empty_net_ns(bool);
        set_ext_unix_sk(bool);
        set_external_mount(String, String);
        set_file_locks(bool);
        set_images_dir_fd(RawFd);
        set_leave_running(bool);
        set_link_remap(bool);
        set_log_file(String);
        set_log_level(i32);
        set_manage_cgroups(bool);
        set_orphan_pts_master(bool);
        set_page_server(String, i32);
        set_pid(i32);
        set_root(String);
        set_shell_job(bool);
        set_tcp_established(bool);
        set_tcp_skip_in_flight(bool);
        set_work_dir_fd(RawFd);
    }
}

/// Returns the key under which CRIU refers to an external namespace. This replacement returns the
/// name itself.
#[must_use]
pub fn criu_ns_to_key(name: &str) -> String {
    name.to_owned()
}
