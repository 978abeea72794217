//! One-off containers, which run a command with the settings of a service (`skep service run`).

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::task::Slot;
use crate::{ServiceId, Timestamp};

/// The differences between a one-off container and the tasks of its service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct OneOffSpec {
    /// The command. If empty, the service's command is used.
    pub args: Vec<String>,
    /// The entrypoint. If empty, the service's entrypoint is used.
    pub entrypoint: Vec<String>,
    /// Further variables, as `NAME=VALUE`.
    pub env: Vec<String>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub tty: bool,
    /// The replica whose volumes the container uses. Default: the first.
    pub replica: Option<u64>,
}

/// The state of a temporary job that runs a one-off container.
///
/// The job only exists while the manager that serves its client renews a lease.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct OneOff {
    /// The service from which the settings were copied. If they come from a Compose file, this can be the job itself.
    pub origin: ServiceId,
    /// The slot of `origin` whose volumes the container uses.
    pub slot: Slot,
    /// Whether the client has attached to the container, which may then start.
    pub is_attached: bool,
    /// The start of the current lease period.
    pub renewed_at: Timestamp,
    /// Whether the previous period has ended without a renewal. The job is only removed after a
    /// second one, because no renewal can be written while the cluster has no leader.
    pub is_overdue: bool,
}

impl OneOff {
    pub const LEASE_PERIOD: Duration = Duration::from_secs(15);
    pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
}
