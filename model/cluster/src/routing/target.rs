//! Targets: how routes and published ports reach a task.
//!
//! An update can change a program together with its port. Each task therefore keeps the targets of its
//! own version until it has stopped.

use std::collections::BTreeMap;

use skep_encoding::Extensible;
use skep_ip::Protocol;

/// A way in which requests from outside of the cluster reach a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub enum Frontend {
    /// A route, by its `HOST[/PATH]`.
    Route(String),
    /// A port that the routing mesh publishes.
    Port(Protocol, u16),
}

/// The settings of a [`Frontend`] that must match the program in a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Target {
    /// The port in the container.
    pub port: u16,
    /// Whether the task expects requests without the path of their route.
    pub strip_prefix: bool,
    /// Whether the task expects HTTPS from the proxy.
    pub https: bool,
}

/// The target of each frontend of a service.
pub type Targets = BTreeMap<Frontend, Target>;
