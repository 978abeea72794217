//! The target of backups, and the records of the backups in it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::id::{ClusterId, NodeId, OperationId, ids};
use crate::meta::Meta;
use crate::units::{ByteSize, Nanos};
use crate::volume_policy::Retention;
use crate::{SecretBytes, Timestamp};

/// How long a backup that a user has requested is kept, whatever the [`Retention`] says.
pub const MANUAL_KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
const SECONDS_PER_HOUR: i64 = 3600;
const SECONDS_PER_DAY: i64 = 24 * SECONDS_PER_HOUR;

ids! {
    /// The ID of the backup target.
    BackupTargetId,
}

/// The restic repository that receives all backups of the cluster. There is at most one.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct BackupTarget {
    pub id: BackupTargetId,
    pub meta: Meta,
    pub location: Location,
    /// The key that the user keeps: restic's password. It also encrypts the cluster's state inside
    /// the repository. Only managers know it.
    pub key: SecretBytes,
    /// The repository's master key, in restic's JSON format. A node gets it while it makes or
    /// restores a backup. It does not decrypt the cluster's state.
    pub master_key: SecretBytes,
    /// Whether the cluster is a drill: a restored copy of a cluster that may still run. It writes nothing to the
    /// target, runs no scheduled jobs, orders no certificates and sends no alerts.
    pub is_drill: bool,
    /// The backups of the cluster's state and images, oldest first.
    pub cluster_backups: Vec<Backup>,
    pub cluster_attempt: Attempt,
    pub prune_attempt: Attempt,
    pub verify_attempt: Attempt,
    /// See [`History::ancestors`].
    pub ancestors: BTreeMap<ClusterId, Timestamp>,
    /// The clusters whose backups are in the target, but not in this cluster's history. Each has the time of its
    /// latest backup.
    pub other_clusters: BTreeMap<ClusterId, Timestamp>,
    pub checks: Checks,
    /// The control addresses of the managers of the cluster from which this one was restored.
    // Some stored clusters of format 10 do not have this field.
    #[added]
    pub original_managers: Vec<String>,
}

impl BackupTarget {
    pub const ID: BackupTargetId = BackupTargetId::from_u128(1);

    /// Returns a target without backups. Its first pruning and its first check are a day after `now`.
    #[must_use]
    pub fn new(location: Location, key: SecretBytes, master_key: SecretBytes, now: Timestamp) -> Self {
        Self {
            id: Self::ID,
            meta: Meta::default(),
            location,
            key,
            master_key,
            is_drill: false,
            cluster_backups: Vec::new(),
            cluster_attempt: Attempt::default(),
            prune_attempt: Attempt { at: now, error: None },
            verify_attempt: Attempt { at: now, error: None },
            ancestors: BTreeMap::new(),
            other_clusters: BTreeMap::new(),
            checks: Checks::default(),
            original_managers: Vec::new(),
        }
    }
}

/// The backups that count as those of one cluster: its own, and those that it has inherited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct History {
    /// `None` while the store has no cluster yet.
    pub cluster: Option<ClusterId>,
    /// The clusters from which this one was restored, directly or not. Each has the time of the last backup that it
    /// had made by then. If it makes another one, the history has forked.
    pub ancestors: BTreeMap<ClusterId, Timestamp>,
}

impl History {
    /// Returns whether a backup is part of the history. One that names no cluster is part of no history.
    #[must_use]
    pub fn contains(&self, backup: &Backup) -> bool {
        let Some(cluster) = backup.cluster else { return false };
        self.cluster == Some(cluster) || self.ancestors.get(&cluster).is_some_and(|&last| backup.time <= last)
    }

    /// Returns the clusters that have made the other backups in `listing`, each with the time of its latest one.
    #[must_use]
    pub fn others(&self, listing: &[Backup]) -> BTreeMap<ClusterId, Timestamp> {
        let mut others = BTreeMap::new();
        for backup in listing.iter().filter(|backup| !self.contains(backup)) {
            if let Some(cluster) = backup.cluster {
                let latest = others.entry(cluster).or_insert(backup.time);
                *latest = backup.time.max(*latest);
            }
        }
        others
    }
}

/// The progress and the results of the checks of a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Checks {
    /// The part of the data that the next scheduled check reads.
    pub next_share: Share,
    /// Whether a check must run before its usual time, because a backup has noticed or repaired damage.
    pub is_due: bool,
    /// The IDs of the snapshots that cannot be restored, including those of which the cluster has no record.
    pub damaged_snapshots: BTreeSet<String>,
    /// The last time at which a check has found lost or damaged files.
    pub damage_found_at: Option<Timestamp>,
}

/// One of the equal parts into which the daily checks divide the data of a repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Share {
    number: u8,
}

impl Share {
    /// The number of shares, and so of the days in which all data is read.
    pub const COUNT: u8 = 32;

    #[must_use]
    pub const fn next(self) -> Self {
        Self { number: self.number.wrapping_add(1) % Self::COUNT }
    }

    /// Returns whether the file with this hash is in the share.
    #[must_use]
    pub const fn contains(self, hash: &[u8; 32]) -> bool {
        hash[0] % Self::COUNT == self.number
    }
}

/// The place of a repository.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum Location {
    /// An absolute path on a node.
    Directory {
        node: NodeId,
        path: String,
    },
    S3(S3Location),
}

/// A repository in a bucket of Amazon S3 or a compatible service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct S3Location {
    /// The scheme, host and port, such as `https://s3.eu-central-1.amazonaws.com`.
    pub endpoint: String,
    pub region: String,
    pub bucket: String,
    /// The path in the bucket, without a slash at either end. May be empty.
    pub prefix: String,
    pub access_key_id: String,
    pub secret_access_key: SecretBytes,
}

/// A backup of one copy of a volume, or of the cluster's state: a snapshot in restic's terms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Backup {
    /// The ID of the snapshot: 64 hexadecimal digits.
    pub snapshot: String,
    /// The name of the volume. Empty for the cluster's state.
    pub volume: String,
    /// See [`crate::managed_volume::VolumeCopy::replica`].
    pub replica: String,
    /// The time of the data. The backup has no write that came later.
    pub time: Timestamp,
    /// The total size of the files.
    pub size: ByteSize,
    /// The number of bytes that the backup added to the repository.
    pub added: ByteSize,
    /// The time for which the service was frozen.
    pub pause: Nanos,
    /// Whether a user or a release has requested the backup.
    pub is_manual: bool,
    /// The operation that has made the backup. The backups of one operation show the same instant, and are restored
    /// and deleted together.
    pub set: Option<OperationId>,
    /// Whether the backup was only made for a release, or because another volume of its set was due. It does not count
    /// towards the [`Retention`] of its own volume.
    pub is_companion: bool,
    /// The cluster that has made the backup. `None` if the snapshot names none.
    pub cluster: Option<ClusterId>,
    /// Whether the last check has found that the target lacks data of the backup.
    pub is_damaged: bool,
    /// The ID of the pause in which other sets of the same application were captured, too.
    pub joint_pause: Option<OperationId>,
}

impl Backup {
    /// Returns the start of the snapshot's ID, as restic shows it.
    #[must_use]
    pub fn short_id(&self) -> &str {
        self.snapshot.get(..8).unwrap_or(&self.snapshot)
    }
}

impl Retention {
    /// Returns the backups that are no longer needed. `backups` must be sorted oldest first. The
    /// backups of each replica count separately, and the newest one is always kept. A damaged
    /// backup never takes the place of an intact one.
    #[must_use]
    pub fn expired(self, backups: &[Backup], now: Timestamp) -> Vec<&Backup> {
        let replicas: BTreeSet<&str> = backups.iter().map(|backup| backup.replica.as_str()).collect();
        let mut expired = Vec::new();
        for replica in replicas {
            let counts = [self.hourly, self.daily, self.weekly, self.monthly, self.yearly];
            let mut rules = counts.map(|count| (count, None));
            let own = backups.iter().rev().filter(|backup| backup.replica == replica);
            let is_requested = |backup: &Backup| backup.is_manual && now.since(backup.time) < MANUAL_KEPT_FOR;
            expired.extend(own.clone().skip(1).filter(|backup| backup.is_companion && !is_requested(backup)));
            let mut newer = 0;
            for backup in own.filter(|backup| !backup.is_companion) {
                let mut is_kept = newer < self.last.max(1);
                newer += u32::from(!backup.is_damaged);
                is_kept |= is_requested(backup);
                for ((left, last), period) in rules.iter_mut().zip(periods(backup.time)) {
                    if *left > 0 && *last != Some(period) {
                        is_kept = true;
                        if !backup.is_damaged {
                            *left -= 1;
                            *last = Some(period);
                        }
                    }
                }
                if !is_kept {
                    expired.push(backup);
                }
            }
        }
        expired
    }
}

/// Returns the numbers of the hour, day, week, month and year of a time. Weeks begin on Monday.
fn periods(time: Timestamp) -> [i64; 5] {
    let second = time.as_nanos().div_euclid(1_000_000_000);
    let day = second.div_euclid(SECONDS_PER_DAY);
    let date = TimeZone::UTC.to_datetime(jiff::Timestamp::from_second(second).unwrap_or_default());
    let year = i64::from(date.year());
    // 1 January 1970 was a Thursday.
    [second.div_euclid(SECONDS_PER_HOUR), day, (day + 3).div_euclid(7), year * 12 + i64::from(date.month()), year]
}

/// The last attempt at a periodic operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Attempt {
    /// The time at which it was requested. [`Timestamp::NEVER`] if there was none.
    pub at: Timestamp,
    /// The error of the last attempt that has ended. `None` if it succeeded.
    pub error: Option<String>,
}

/// The differences between a restored cluster and the original.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreGaps {
    /// The volumes with a copy that has no backup. Their services start with an empty volume.
    pub empty_volumes: BTreeSet<String>,
    /// The volumes of global services that have backups. The user has to choose their nodes.
    pub skipped_volumes: BTreeSet<String>,
    /// The services with a constraint that this node does not satisfy, each with that constraint.
    pub unplaced_services: BTreeMap<String, String>,
    /// The paths on the host that each service mounts. Backups do not contain them.
    pub bind_mounts: BTreeMap<String, Vec<String>>,
    /// The jobs that were stopped, so that they do not run a second time.
    pub stopped_jobs: BTreeSet<String>,
    /// The services whose update had not completed. All of their tasks start with the new spec.
    pub unfinished_updates: BTreeSet<String>,
    /// A constraint in the settings for routes that keeps this node from serving them.
    pub route_constraint: Option<String>,
    /// The warnings about the restores of the volumes.
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the kept backups, out of one every half hour in the first 40 days of 2026.
    fn kept(keep: Retention, is_manual: bool) -> Vec<Timestamp> {
        let start = Timestamp::parse("2026-01-01T00:00:00Z").unwrap();
        let times = (0..40 * 48).map(|index| start.plus(Duration::from_secs(index * 1800)));
        let backups: Vec<_> = times.map(|time| Backup { time, is_manual, ..Backup::default() }).collect();
        let expired = keep.expired(&backups, backups.last().unwrap().time);
        let expired: BTreeSet<_> = expired.into_iter().map(|backup| backup.time).collect();
        backups.iter().map(|backup| backup.time).filter(|time| !expired.contains(time)).collect()
    }

    #[test]
    fn damaged_backup_does_not_replace_an_intact_one() {
        let backup = |time, is_damaged| Backup { time: Timestamp::from_nanos(time), is_damaged, ..Backup::default() };
        let backups = [backup(1, true), backup(2, false), backup(3, true)];
        let keep = Retention { last: 1, daily: 1, ..Retention::default() };
        assert_eq!(keep.expired(&backups, Timestamp::from_nanos(4)), [&backups[0]]);
    }

    #[test]
    fn backup_of_a_release_stays_for_a_week_and_displaces_no_other() {
        let at = |days: u64| Timestamp::NEVER.plus(Duration::from_hours(24 * days));
        let of_release = |day| Backup { time: at(day), is_manual: true, is_companion: true, ..Backup::default() };
        let backups = [Backup { time: at(1), ..Backup::default() }, of_release(2), of_release(3), of_release(4)];
        let keep = Retention { last: 1, ..Retention::default() };
        assert_eq!(keep.expired(&backups, at(8)), [&backups[0]; 0]);
        assert_eq!(keep.expired(&backups, at(9)), [&backups[1]]);
    }

    #[test]
    fn newest_backup_of_each_period_is_kept() {
        let none = Retention::default();
        let cases = [
            (none, vec!["02-09T23:30"]),
            (Retention { last: 2, ..none }, vec!["02-09T23:00", "02-09T23:30"]),
            (Retention { hourly: 2, daily: 2, ..none }, vec!["02-08T23:30", "02-09T22:30", "02-09T23:30"]),
            (Retention { weekly: 3, ..none }, vec!["02-01T23:30", "02-08T23:30", "02-09T23:30"]),
            (Retention { monthly: 9, yearly: 9, ..none }, vec!["01-31T23:30", "02-09T23:30"]),
        ];
        for (keep, times) in cases {
            let times: Vec<_> =
                times.iter().map(|time| Timestamp::parse(&format!("2026-{time}:00Z")).unwrap()).collect();
            assert_eq!(kept(keep, false), times, "{keep:?}");
        }
        assert_eq!(kept(none, true).len(), 7 * 48, "manual backups are kept for a week");
    }
}
