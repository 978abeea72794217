//! The backup and the rehearsal that come before a release, and the patches that the cluster deploys by itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::preview::PendingDeployment;
use crate::schedule::Schedule;
use crate::units::Nanos;
use crate::{ReleaseId, TaskId, Timestamp};

/// A change that the leader has checked, and that waits for its backup or its rehearsal.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct PendingRelease {
    /// The ID of the release and of its operation. A plan only has the operation.
    pub id: ReleaseId,
    pub change: PendingChange,
    pub phase: PendingPhase,
    /// The time at which `phase` began.
    pub since: Timestamp,
    /// A digest of the new services, secrets and configs, by which a repeated command is recognized.
    pub fingerprint: String,
    /// The volumes of the phase `BackupForCopy`.
    pub copied_volumes: Vec<String>,
    /// The volumes of the phase `Backup`. Empty if the release needs no backup.
    pub saved_volumes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum PendingChange {
    Deployment(PendingDeployment),
    /// A deployment that is only rehearsed.
    Plan(PendingDeployment),
    Patch(Patch),
}

/// The phases of a [`PendingRelease`], in their order. Without a rehearsal, it only has the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum PendingPhase {
    BackupForCopy,
    Rehearsal,
    /// The backup for undoing the release. It comes after the rehearsal, so that a restore loses few writes.
    Backup,
}

/// The backup and the rehearsal of a release, which happen before it changes any service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Preparation {
    /// Whether the release has changed nothing: it waits for its backup or its rehearsal, or has ended there.
    pub is_held: bool,
    /// The name of the volume of each backup that was made for the release, by the ID of the backup.
    pub backups: BTreeMap<String, String>,
    pub rehearsal: Option<Rehearsal>,
    /// The time at which the release stopped waiting. `None` if it has not waited, or is still held.
    pub ended_at: Option<Timestamp>,
}

/// The progress and the result of a trial of a release on a copy of the data.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Rehearsal {
    /// The ID of its operation.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub operation: ReleaseId,
    /// The number of the release that was running.
    pub present_release: u64,
    /// See [`PendingRelease::fingerprint`].
    #[serde(skip)]
    pub fingerprint: String,
    pub stage: Stage,
    /// The time at which `stage` began, or at which the rehearsal ended.
    pub since: Timestamp,
    /// The stages and the jobs that have succeeded.
    pub steps: Vec<RehearsalStep>,
    /// The differences between the copy and the application that may change the result, as sentences.
    pub omissions: Vec<String>,
    /// `None` until the rehearsal has ended.
    pub result: Option<RehearsalResult>,
    /// The task whose log may explain the result.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub failed_task: Option<TaskId>,
}

/// The stages of a [`Rehearsal`], in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    Backup,
    Restore,
    /// The present release starts on the restored data.
    Present,
    /// The jobs of the new release run, and its services start.
    New,
    /// The present release starts on the data that the new one has left.
    WayBack,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct RehearsalStep {
    pub stage: Stage,
    /// The name of a job of that stage. `None` for the whole stage.
    pub job: Option<String>,
    pub duration: Nanos,
}

/// The result of a [`Rehearsal`]. Each text is the cause, and may come from a container.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum RehearsalResult {
    Passed,
    /// The copy cannot show whether the release works.
    Impossible(String),
    /// The new release does not work.
    Failed(String),
    /// The new release works, but the present one no longer works on its data.
    NoWayBack(String),
}

impl RehearsalResult {
    /// Returns a clause such as "the rehearsal has failed: …".
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Passed => "the rehearsal has passed".to_owned(),
            Self::Impossible(cause) => format!("cannot rehearse: {cause}"),
            Self::Failed(cause) => format!("the rehearsal has failed: {cause}"),
            Self::NoWayBack(cause) => {
                format!("in the rehearsal, the present release no longer worked on the new release's data: {cause}")
            }
        }
    }
}

impl RehearsalStep {
    /// Returns a sentence such as "The new release works (12.3 s)".
    #[must_use]
    pub fn describe(&self) -> String {
        let text = match (&self.job, self.stage) {
            (Some(job), _) => &format!("Job {job} has completed"),
            (None, Stage::Backup) => "The volumes are backed up",
            (None, Stage::Restore) => "The copy has the data",
            (None, Stage::Present) => "The present release works in the copy",
            (None, Stage::New) => "The new release works in the copy",
            (None, Stage::WayBack) => "The present release still works on the new release's data",
        };
        format!("{text} ({:.1} s)", self.duration.duration().as_secs_f64())
    }
}

/// The settings of `x-patches`.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct PatchPolicy {
    /// A cron expression for the times at which a window opens.
    pub window: String,
    /// The name of a time zone, such as `Europe/Berlin`. Empty for UTC.
    #[serde(default)]
    pub time_zone: String,
    /// The time for which a tag must have had its new digest.
    pub min_age: Nanos,
}

impl PatchPolicy {
    #[must_use]
    pub fn schedule(&self) -> Schedule {
        Schedule { cron: self.window.clone(), time_zone: self.time_zone.clone(), ..Schedule::default() }
    }
}

/// The replacement of the images that have one tag, or that were built on it.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Patch {
    /// The tag with its new digest, such as `postgres:17@sha256:…`.
    pub source: String,
    /// The new image, by the name of each service.
    pub images: BTreeMap<String, String>,
}

/// The last attempt at a [`Patch`].
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct PatchAttempt {
    /// See [`Patch::source`].
    pub source: String,
    pub at: Timestamp,
    /// Whether the digest has failed, or was deployed. Otherwise, the next window has another attempt.
    pub is_final: bool,
    /// The last error that was sent as an alert.
    pub reported: String,
}
