//! The planned reboot of a node, and the upgrade of its daemon.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::Timestamp;
use crate::id::{OperationId, ServiceId, ids};
use crate::units::Nanos;

/// The path of the installed binary.
pub const INSTALLED: &str = "/usr/local/bin/skep";
/// The path of a binary that is not installed yet.
pub const STAGED: &str = "/usr/local/bin/.skep-new";
/// The path of the binary that the last installation has replaced.
pub const PREVIOUS: &str = "/usr/local/lib/skep/previous";

/// The shell script that installs a binary. Its first lines describe its arguments.
pub const INSTALLER: &str = include_str!("reboot/install.sh");

/// Returns the shell command that installs the host's binary with this SHA-256. It reads `SKEP_UNLOCK_KEY`.
#[must_use]
pub fn install_command(digest: &str) -> String {
    format!("set -- {digest} {INSTALLED} {STAGED} {PREVIOUS}\n{INSTALLER}")
}

ids! {
    /// A random ID that a node keeps until its host boots again.
    BootId,
}

/// The options of `skep node reboot`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RebootOptions {
    /// A shell command that runs as root on each node before its reboot. May be empty.
    pub command: String,
    /// Whether volumes move to other nodes, so that their services need not wait.
    pub move_volumes: bool,
    /// Whether to start although a node is down, or the cluster has too few managers to keep a quorum.
    pub force: bool,
    /// The longest time for one phase. Zero: 30 minutes. It does not limit the move of a volume.
    pub timeout: Nanos,
}

/// One node's part in a series of reboots or upgrades. It stays until the next series begins.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct NodeMaintenance {
    /// The ID of the series.
    pub batch: OperationId,
    /// The node's place in the series, from 0.
    pub position: u32,
    pub kind: MaintenanceKind,
    /// The services that did not work before the series began. Nothing waits for them.
    pub broken: BTreeSet<ServiceId>,
    pub phase: MaintenancePhase,
    /// The time at which `phase` began.
    pub since: Timestamp,
    /// What the phase waits for, or why the reboot has failed. May contain text from the node.
    pub message: String,
    /// The boot that the order to reboot is meant for.
    pub boot: Option<BootId>,
    /// The operation that holds a claim for which the reboot waits.
    pub blocker: Option<OperationId>,
    /// Whether the node's proxy did not run before the series began. Nothing waits for it then.
    pub had_proxy_problem: bool,
}

/// The work that a series does on a node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum MaintenanceKind {
    Reboot(RebootOptions),
    /// Only the daemon restarts. `digest` is the SHA-256 of its new binary, in hexadecimal.
    Upgrade {
        digest: String,
    },
}

impl NodeMaintenance {
    #[must_use]
    pub const fn is_upgrade(&self) -> bool {
        matches!(self.kind, MaintenanceKind::Upgrade { .. })
    }

    /// Returns "reboot" or "upgrade", for messages.
    #[must_use]
    pub const fn noun(&self) -> &'static str {
        if self.is_upgrade() { "upgrade" } else { "reboot" }
    }

    /// Returns whether the node has an order that stops its daemon. Nothing can take that order back.
    #[must_use]
    pub fn is_restarting(&self) -> bool {
        self.phase == if self.is_upgrade() { MaintenancePhase::Running } else { MaintenancePhase::Rebooting }
    }
}

/// The phases of a [`NodeMaintenance`], in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MaintenancePhase {
    /// Another node comes first.
    #[default]
    Queued,
    /// The leader waits until the cluster can do without the node.
    Checking,
    MovingVolumes,
    /// The node gives up its visitors, its tasks and the leadership.
    Emptying,
    /// The node runs [`RebootOptions::command`], or installs the new binary.
    Running,
    /// The leader checks the cluster again, because the earlier phases may have taken long.
    Confirming,
    Rebooting,
    /// The node is back, and its tasks start.
    Recovering,
    /// Tasks move to the nodes that have less than their share. Only the last node has this phase.
    Balancing,
    Done,
    Failed,
    /// A user has cancelled the series, or an earlier node has failed.
    Skipped,
}

impl MaintenancePhase {
    #[must_use]
    pub fn has_ended(self) -> bool {
        self >= Self::Done
    }

    /// Returns whether the node must get neither new tasks nor visitors.
    #[must_use]
    pub fn is_out_of_service(self) -> bool {
        (Self::Emptying..=Self::Rebooting).contains(&self)
    }
}
