//! The settings of a service for protecting its data: backups, standby copies and leases.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::schedule::Schedule;
use crate::units::Nanos;

/// How long the lease of an exclusive task lasts, from the moment at which its node asked for it.
pub const LEASE_PERIOD: Duration = Duration::from_secs(15);
/// The interval at which a node renews the leases of its tasks.
pub const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node must be down before the leader takes its leases as ended. The difference from
/// [`LEASE_PERIOD`] allows the clocks' rates to differ by 10 %, and leaves half a second for the kill.
pub const LEASE_WAIT: Duration = Duration::from_secs(17);
/// The default for the longest time for which a backup or a standby copy may freeze a service.
pub const PAUSE_MAX_DEFAULT: Nanos = Nanos::from_secs(10);

/// The settings for one volume of a service. Changing them does not replace any task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct VolumePolicy {
    /// The source of one of the service's mounts.
    pub volume: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyPolicy>,
}

/// The times and the method of a volume's backups. `schedule`, `keep` and `disabled` are only a request for the
/// volume's [`BackupPlan`](crate::backup_plan::BackupPlan).
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct BackupPolicy {
    /// `None`: daily.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// `None`: [`Retention::DEFAULT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<Retention>,
    /// Whether the files are read while the service writes to them. Such a backup needs no pause
    /// and no disk space, but is not consistent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub live: bool,
    /// `None`: [`PAUSE_MAX_DEFAULT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pause: Option<Nanos>,
    /// A command that runs in the service's task first. The backup fails if it does.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// A command that runs in the task afterwards, also if the backup has failed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// Whether the volume is only backed up if `skep backup now` names it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
}

/// The backups to keep, as in `restic forget`: the `last` ones, and the newest one of each of the
/// latest hours, days and so on that have a backup. Periods are in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

impl Retention {
    pub const DEFAULT: Self = Self { last: 3, hourly: 24, daily: 14, weekly: 8, monthly: 12, yearly: 0 };
    /// The highest sum of all counts. The store has a record for each backup.
    pub const TOTAL_MAX: u64 = 1000;

    pub(crate) fn total(self) -> u64 {
        [self.last, self.hourly, self.daily, self.weekly, self.monthly, self.yearly].map(u64::from).iter().sum()
    }
}

/// The settings for a volume's standby copy. They also apply to the other volumes of its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct StandbyPolicy {
    /// The interval between the starts of two updates.
    pub every: Nanos,
    /// `None`: [`PAUSE_MAX_DEFAULT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pause: Option<Nanos>,
    /// If set, the leader promotes the standby copy when the node is lost, unless that would lose
    /// the writes of a longer time than this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_max_loss: Option<Nanos>,
}
