//! Tests of backups, which start a temporary copy of an application on its restored volumes.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::schedule::Schedule;
use crate::units::Nanos;
use crate::{ApplicationId, TaskId, Timestamp};

/// The default for [`TestSpec::timeout`].
pub const TEST_TIMEOUT_DEFAULT: Nanos = Nanos::from_secs(600);

/// The settings of a test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct TestSpec {
    /// A command that must succeed once all services are healthy. May be empty.
    pub command: Vec<String>,
    /// The service in which the command runs. Default: the only one that writes to a restored volume.
    pub service: Option<String>,
    /// The time that the services have to become healthy, and that the command has after that.
    pub timeout: Option<Nanos>,
}

/// The schedule and the results of the tests of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct BackupTests {
    pub scheduled: Option<ScheduledTest>,
    pub last: Option<TestResult>,
    pub last_success: Option<TestResult>,
}

/// A test that the leader repeats.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ScheduledTest {
    pub schedule: Schedule,
    pub spec: TestSpec,
    /// The time up to which the schedule has been carried out.
    pub done_until: Timestamp,
}

/// The result of a test.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct TestResult {
    /// The ID of the temporary application, which also identifies the test.
    pub id: ApplicationId,
    pub ended_at: Timestamp,
    /// See [`TestRun::backup_time`].
    pub backup_time: Timestamp,
    /// `None` if the test has succeeded. May contain text from a node or a container.
    pub error: Option<String>,
}

/// The state of a test. It is stored in the temporary application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct TestRun {
    /// The settings. If there is a command, `service` is the name of a temporary service.
    pub spec: TestSpec,
    pub phase: TestPhase,
    /// The time at which `phase` began.
    pub since: Timestamp,
    /// The time of the oldest backup that the test restores.
    pub backup_time: Timestamp,
    /// The differences from the original application that may change the result, as sentences for the user.
    pub omissions: Vec<String>,
    /// The task whose log may explain why the test has failed.
    pub failed_task: Option<TaskId>,
    /// The result, from the phase `Removing` on. The operation ends with it once the copy is removed.
    /// In the phase `Switching`, it is the result of the last version, until the rehearsal has taken it.
    pub result: Option<crate::operation::OperationResult>,
    /// Present if the run is a part of a rehearsal.
    #[added]
    pub rehearses: Option<RehearsedVersion>,
}

/// The version of an application that runs in the copy of a rehearsal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum RehearsedVersion {
    Present,
    /// It has the time limit of its release: this timeout, or else the default time without progress.
    New(Option<Nanos>),
}

impl TestRun {
    /// Returns a run that has yet to choose its backups.
    #[must_use]
    pub const fn new(spec: TestSpec, now: Timestamp) -> Self {
        let backup_time = Timestamp::NEVER;
        Self {
            spec,
            phase: TestPhase::Restoring,
            since: now,
            backup_time,
            omissions: Vec::new(),
            failed_task: None,
            result: None,
            rehearses: None,
        }
    }
}

/// The phase of a [`TestRun`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum TestPhase {
    /// The volumes are being restored.
    Restoring,
    /// The services are not healthy yet.
    Starting,
    /// The command runs.
    Checking,
    /// The result is stored, and the temporary application is being removed.
    Removing,
    /// The copy of a rehearsal has a result for one version, and gets the next one.
    Switching,
}
