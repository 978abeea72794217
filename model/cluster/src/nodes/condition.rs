//! The faults that a node finds in itself, and the taints that the leader derives from them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::id::{NodeId, TaskId};

/// A disk counts as slow if its syncs take at least this long.
pub const SLOW_SYNC: Duration = Duration::from_millis(500);

/// The conditions of a node. A healthy node has none.
pub type Conditions = BTreeMap<ConditionKind, Condition>;

/// The test that a node has failed. The most serious kinds come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum ConditionKind {
    /// A write does not end, and the device completes no other writes either.
    DiskHangs,
    /// A write fails with an I/O error, or the file system is read-only.
    DiskErrors,
    /// No other node answers through the tunnels.
    Tunnels,
    /// The node should serve routes, but its proxy does not start or does not answer.
    Proxy,
    /// A file system has almost no space or no inodes left.
    DiskFull,
    Memory,
    /// The host's DNS servers have stopped answering.
    Dns,
    /// A file system will soon be full.
    DiskFilling,
    /// The node has paused a task that was filling the disk, or has recently removed one.
    Eviction,
    /// The node's clock differs from the leader's.
    Clock,
    /// Syncs of the data root keep taking half a second or more.
    DiskSlow,
}

impl ConditionKind {
    /// Returns whether the node cannot store anything.
    #[must_use]
    pub const fn is_disk_fault(self) -> bool {
        matches!(self, Self::DiskHangs | Self::DiskErrors)
    }
}

/// The details of a failed test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Condition {
    /// A clause about the node, such as "its disk /var/lib/skep is read-only".
    pub cause: String,
    /// Further facts, such as the largest users of the disk.
    pub evidence: Vec<String>,
    /// Whether the test passes again, but not yet for long enough. The leader then keeps its taints, and adds none.
    pub is_recovering: bool,
    /// For [`ConditionKind::Tunnels`], some of the nodes that do not answer.
    pub peers: BTreeSet<NodeId>,
    /// For a fault of a disk: whether that is the disk with the containers and the cluster's state.
    pub is_of_data_root: bool,
}

impl Condition {
    /// Returns whether the node's own state cannot be written at the moment.
    #[must_use]
    pub const fn blocks_data_root(&self) -> bool {
        self.is_of_data_root && !self.is_recovering
    }

    #[must_use]
    pub fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), ..Self::default() }
    }
}

/// The work that the leader withholds from a node because of its conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Taints {
    /// Whether the node only gets the new tasks that fit nowhere else.
    pub is_last_resort: bool,
    /// Whether DNS, the floating address and load balancers should send visitors to other nodes.
    pub gets_no_visitors: bool,
    /// Whether the node counts as down although it has a session. Its tasks are replaced, and its volumes fail over.
    pub is_out_of_service: bool,
    /// The tasks that keep running and serving while the node is out of service, because nothing could replace them.
    pub kept_tasks: BTreeSet<TaskId>,
    /// The time at which the leader has learned of the fault that may take the node out of service.
    pub faulty_since: Option<crate::Timestamp>,
}
