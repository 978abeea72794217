//! Applications and their releases.
//!
//! An application's current release determines its services. The leader changes all of them in one
//! transaction, and then watches the [`Rollout`] until they run or one of them fails.

pub mod preparation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use self::preparation::{PatchAttempt, PatchPolicy, PendingRelease, Preparation, Rehearsal};
use crate::backup_test::{BackupTests, TestRun};
use crate::entry_points::EntryPoints;
use crate::id::{TaskId, ids};
use crate::meta::Meta;
use crate::owned_image::OwnedImage;
use crate::owner::{ApplicationId, Grants, Owner, Trust};
use crate::preview::{Preview, PreviewSettings};
use crate::problem::WayBack;
use crate::project::UsedValues;
use crate::registry_login::RegistryLogin;
use crate::remedy::Remedy;
use crate::risk::Risk;
use crate::task::Slot;
use crate::units::Nanos;
use crate::{CsiVolumeSpec, NetworkSpec, ServiceSpec, Timestamp};

ids! {
    /// The ID of a release. Users know a release by its number.
    ReleaseId,
}

/// Number of releases that are kept for each application. The last successful one is kept in addition.
pub const RELEASES_MAX: usize = 10;
/// The default for [`Rollout::timeout`].
pub const TIMEOUT_DEFAULT: Nanos = Nanos::from_secs(300);
/// The length of a [`MonitoringWindow`].
pub const MONITORING_PERIOD: Duration = Duration::from_secs(300);

/// A group of services that are deployed and rolled back together, and the owner of their objects. It exists
/// while it has any object, release or deployer.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Application {
    pub id: ApplicationId,
    pub meta: Meta,
    pub name: String,
    pub kind: ApplicationKind,
    pub trust: Trust,
    pub grants: Grants,
    /// The number of the release that the services run, or are being updated to. Zero if there is no release,
    /// as in a stack from `docker stack deploy`.
    pub current: u64,
    /// `None` once the services have reached the current release, or the cluster has given up.
    pub rollout: Option<Rollout>,
    /// The releases that have succeeded recently, oldest first.
    pub monitoring_windows: Vec<MonitoringWindow>,
    /// Present until the tasks of a removed application have stopped. Its networks, secrets and configs are
    /// deleted then.
    pub removal: Option<Removal>,
    /// The [`Project::id`](crate::project::Project::id) of an admin's last deployment that had one.
    pub project_id: String,
    pub backup_tests: BackupTests,
    /// Present if an admin has allowed previews of this application.
    pub preview_settings: Option<PreviewSettings>,
    pub host_names: HostNames,
    /// The images that its deployers have got, oldest first. They may also use those of its services and releases.
    pub images: Vec<OwnedImage>,
    pub registry_logins: Vec<RegistryLogin>,
    /// The jobs whose work a restore or a promotion may have undone. The next deployment runs them again.
    pub undone_jobs: BTreeSet<crate::id::ServiceId>,
    /// All that has identified the Git repositories of its deployments. See [`crate::project::Project::repository`].
    pub repositories: BTreeSet<String>,
    /// The digests of the directories that are volumes, by their paths, as the last pushes had them.
    pub directory_digests: BTreeMap<String, String>,
    /// The routes and ports as admins have last set them. A deployer cannot weaken their protection.
    pub admin_protection: EntryPoints,
    /// The next release, while it waits for its backup or its rehearsal.
    #[added]
    pub pending: Option<PendingRelease>,
    /// The running rehearsal, or else the last one.
    #[added]
    pub rehearsal: Option<Rehearsal>,
    /// The settings of `x-patches`, if the application has that key.
    #[added]
    pub patches: Option<PatchPolicy>,
    /// The digests that `x-patches` has tried, oldest first.
    #[added]
    pub patch_attempts: Vec<PatchAttempt>,
    /// The value of `x-rehearse`. It also holds for clients that do not know that key.
    #[added]
    pub requires_rehearsal: bool,
}

impl Application {
    /// Returns a confined application with a new ID, which has nothing yet.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            id: ApplicationId::random(),
            meta: Meta::default(),
            name: name.to_owned(),
            kind: ApplicationKind::Regular,
            trust: Trust::Confined,
            grants: Grants::default(),
            current: 0,
            rollout: None,
            monitoring_windows: Vec::new(),
            removal: None,
            project_id: String::new(),
            backup_tests: BackupTests::default(),
            preview_settings: None,
            images: Vec::new(),
            registry_logins: Vec::new(),
            undone_jobs: BTreeSet::new(),
            repositories: BTreeSet::new(),
            directory_digests: BTreeMap::new(),
            admin_protection: EntryPoints::default(),
            host_names: HostNames::PerTask,
            pending: None,
            rehearsal: None,
            patches: None,
            patch_attempts: Vec::new(),
            requires_rehearsal: false,
        }
    }

    /// Returns the owner that the application's objects have.
    #[must_use]
    pub const fn owner(&self) -> Owner {
        Owner::Application(self.id)
    }

    /// Returns the application of which this one is a temporary copy.
    #[must_use]
    pub const fn original(&self) -> Option<ApplicationId> {
        match self.kind {
            ApplicationKind::Regular => None,
            ApplicationKind::BackupTest { original, .. } | ApplicationKind::Preview { original, .. } => Some(original),
        }
    }

    #[must_use]
    pub const fn preview(&self) -> Option<&Preview> {
        match &self.kind {
            ApplicationKind::Preview { preview, .. } => Some(preview),
            ApplicationKind::Regular | ApplicationKind::BackupTest { .. } => None,
        }
    }

    pub const fn preview_mut(&mut self) -> Option<&mut Preview> {
        match &mut self.kind {
            ApplicationKind::Preview { preview, .. } => Some(preview),
            ApplicationKind::Regular | ApplicationKind::BackupTest { .. } => None,
        }
    }

    /// Returns this application with another state of its preview. Panics unless it is a preview.
    #[must_use]
    pub fn with_preview(&self, preview: Preview) -> Self {
        let mut changed = self.clone();
        *changed.preview_mut().expect("the application is a preview") = preview;
        changed
    }

    /// Returns the run that restores backups into this application: a test, or the preparation of a preview's data.
    #[must_use]
    pub const fn test_run(&self) -> Option<&TestRun> {
        match &self.kind {
            ApplicationKind::Regular => None,
            ApplicationKind::BackupTest { run, .. } => Some(run),
            ApplicationKind::Preview { preparation, .. } => preparation.as_ref(),
        }
    }

    /// Returns whether this application is the copy in which a release is rehearsed.
    #[must_use]
    pub fn is_rehearsal(&self) -> bool {
        self.test_run().is_some_and(|run| run.rehearses.is_some())
    }

    /// Returns this application with another state of that run. Panics unless it is a temporary copy.
    #[must_use]
    pub fn with_test_run(&self, new: TestRun) -> Self {
        let mut changed = self.clone();
        match &mut changed.kind {
            ApplicationKind::Regular => panic!("backups are only tested in a copy"),
            ApplicationKind::BackupTest { run, .. } => *run = new,
            ApplicationKind::Preview { preparation, .. } => *preparation = Some(new),
        }
        changed
    }
}

/// The purpose of an application. All kinds but the first are temporary copies of an `original`. Such a copy has no backups
/// and no problems, and its data is deleted with it.
#[derive(Clone, Debug, PartialEq, Extensible)]
#[expect(clippy::large_enum_variant, reason = "the store shares each application through an `Arc`")]
pub enum ApplicationKind {
    Regular,
    /// A copy that exists for one test of the original's backups, or for one rehearsal.
    BackupTest {
        original: ApplicationId,
        run: TestRun,
    },
    Preview {
        original: ApplicationId,
        preview: Preview,
        /// Present while the preview's data is restored and cleaned.
        preparation: Option<TestRun>,
    },
}

/// The host names of the containers whose services set none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub enum HostNames {
    /// Each task has the short ID of its container, as in Swarm.
    #[default]
    PerTask,
    /// Each replica keeps its name. The map has the names that replicas had before, by the key of the service in the
    /// Compose file and the slot. All other names are derived from these two.
    PerReplica(BTreeMap<(String, Slot), String>),
}

/// The request to remove an application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Removal {
    pub operation: crate::OperationId,
    /// The names of the volumes that the user has agreed to delete.
    pub volumes: BTreeSet<String>,
}

/// The time after a successful rollout in which crashes or failing requests still fail the release.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct MonitoringWindow {
    /// The number of the release.
    pub release: u64,
    pub started_at: Timestamp,
    /// The names of the services that the release has changed.
    pub services: BTreeSet<String>,
    /// The state to return to if the release fails. `None` keeps the failed state.
    pub fallback: Option<Fallback>,
    /// Present while more requests fail than before the release.
    pub failing_requests: Option<FailingRequests>,
    /// Whether a node has a condition that makes programs fail. The window begins again when that ends.
    #[added]
    pub is_suspended: bool,
}

/// The finding that a service has failed more requests since a release.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct FailingRequests {
    pub service: String,
    /// A sentence with the figures.
    pub cause: String,
    /// Whether none of the recent requests has succeeded.
    pub is_outage: bool,
}

/// The update of an application's services to its current release.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Rollout {
    pub started_at: Timestamp,
    /// The rollout fails if no task starts to run or completes for this long.
    pub timeout: Nanos,
    /// The names of the services that must become ready. Problems of others do not fail the rollout.
    pub services: BTreeSet<String>,
    /// The state to return to if the rollout fails. `None` keeps the failed state.
    pub fallback: Option<Fallback>,
    /// The number of the failed release, if this rollout is the return from it.
    pub undoes: Option<u64>,
    /// Whether `timeout` counts from the start of the release, whatever the tasks do.
    pub has_deadline: bool,
    /// The changes that wait until the other ones work.
    pub deferred: Option<DeferredChanges>,
}

/// The changes of a release that come last, so that traffic only moves to something that works.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct DeferredChanges {
    /// The released specs of the services that do not have them yet, or have routes and ports that are still closed.
    pub specs: Vec<ServiceSpec>,
    /// The names of the services that keep their earlier version, because they hand routes or ports over.
    pub waiting: BTreeSet<String>,
    /// The names of the services that the release removes, and that still run.
    pub leaving: BTreeSet<String>,
}

/// The state of an application before a release.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Fallback {
    pub release: u64,
    /// The spec of that release, with later changes such as `service scale`.
    pub spec: Arc<ApplicationSpec>,
    /// The names of the services that had stopped working. If one of them fails again, the return would not help.
    pub failing: BTreeSet<String>,
    /// The names of the services that were stopped before the deployment. If the rollout fails, they are stopped again.
    pub stopped: BTreeSet<String>,
    /// The names of the jobs that have completed since. Their work, such as a migration, may not suit the earlier code.
    pub jobs: BTreeSet<String>,
    /// The value of [`Application::admin_protection`] at that time.
    pub admin_protection: EntryPoints,
}

/// One version of an application.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Release {
    pub id: ReleaseId,
    pub meta: Meta,
    pub application: ApplicationId,
    /// Counts the releases of the application, from 1.
    pub number: u64,
    pub spec: Arc<ApplicationSpec>,
    pub origin: Origin,
    pub reason: ReleaseReason,
    pub state: ReleaseState,
    /// The metadata from before `skep recover`, which creates all objects anew.
    pub original_meta: Option<Meta>,
    /// The risks that its author has accepted, or was told about.
    pub risks: Vec<Risk>,
    /// The warnings that its deployment has caused. The next deployment does not repeat them.
    pub warnings: BTreeSet<String>,
    /// The names of the services that were failing when it began.
    #[added]
    pub failing_before: BTreeSet<String>,
    #[added]
    pub preparation: Preparation,
}

impl Release {
    /// Returns whether the rollout has succeeded, even if the release has failed since.
    #[must_use]
    pub const fn has_ever_succeeded(&self) -> bool {
        match &self.state {
            ReleaseState::Succeeded => true,
            ReleaseState::Failed(failure) => failure.is_late,
            ReleaseState::Deploying | ReleaseState::Replaced => false,
        }
    }

    /// Returns the time at which the deployment began, also if that was in a lost cluster.
    #[must_use]
    pub fn created_at(&self) -> Timestamp {
        self.original_meta.unwrap_or(self.meta).created_at
    }

    /// Returns the time at which the release got its state, also if that was in a lost cluster.
    #[must_use]
    pub fn updated_at(&self) -> Timestamp {
        self.original_meta.unwrap_or(self.meta).updated_at
    }
}

/// Everything that is needed to deploy an application again.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct ApplicationSpec {
    pub services: Vec<ApplicationService>,
    /// The networks to create if they do not exist. External ones are not listed.
    pub networks: Vec<NetworkSpec>,
    /// The cluster volumes to create if they do not exist.
    pub volumes: Vec<CsiVolumeSpec>,
    /// `None` if the client has not reported them.
    pub values: Option<UsedValues>,
    /// Whether it comes from `skep up`, and not from `stack deploy`.
    pub follows_compose: bool,
    /// The volumes for which the Compose file says whether replicas share them.
    pub decided_volumes: BTreeSet<String>,
}

/// A service of a release.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct ApplicationService {
    /// Refers to secrets and configs by ID, because that selects their version. Refers to networks
    /// by name, so that they can be created again. Has no registry credentials.
    pub spec: ServiceSpec,
    /// The client's digest of the files and options from which it has built the image. `None` if the
    /// image was not built.
    pub build_digest: Option<String>,
    /// The deployer who has sent `build_digest`, which the cluster cannot verify. `None` for an admin.
    pub built_by: Option<crate::UserId>,
}

/// The author of a release, as reported by the client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Origin {
    /// `USER@HOST`.
    pub user: String,
    /// The Git commit, with the suffix `-dirty` if files differ from it. Empty outside of a repository.
    pub commit: String,
    /// The first line of the commit's message.
    pub subject: String,
    /// The options of `skep up` that have selected the files and the application, such as `--env=staging`.
    pub selection: Vec<String>,
}

/// The command that created a release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum ReleaseReason {
    #[default]
    Deployment,
    /// A return to the release with this number.
    Rollback(u64),
    /// A new version of the secret with this name.
    SecretRotation(String),
    /// A return to the code of the release with this number. All other settings have stayed.
    CodeRollback(u64),
    /// The cluster has deployed a new digest of the image with this tag, or has built on it.
    Patch(String),
}

impl ReleaseReason {
    /// Returns the number of the release to which a rollback of either kind returns.
    #[must_use]
    pub const fn rollback_target(&self) -> Option<u64> {
        match *self {
            Self::Rollback(number) | Self::CodeRollback(number) => Some(number),
            Self::Deployment | Self::SecretRotation(_) | Self::Patch(_) => None,
        }
    }

    /// Returns a phrase such as "rollback to release 2", or `None` for a deployment.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        match self {
            Self::Deployment => None,
            Self::Rollback(number) => Some(format!("rollback to release {number}")),
            Self::CodeRollback(number) => Some(format!("rollback to the code of release {number}")),
            Self::SecretRotation(secret) => Some(format!("new value of secret {secret}")),
            Self::Patch(tag) => Some(format!("patch of {tag}")),
        }
    }
}

/// The result of a release's rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[expect(clippy::large_enum_variant, reason = "an application has about ten releases")]
pub enum ReleaseState {
    #[default]
    Deploying,
    Succeeded,
    Failed(ReleaseFailure),
    /// A later release began before this one had succeeded or failed.
    Replaced,
}

/// The reason why a release failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseFailure {
    pub cause: String,
    /// The name of the service that has failed, or has not become ready.
    pub service: Option<String>,
    /// The error with which that service has failed. `None` after a timeout.
    pub service_error: Option<String>,
    /// The task whose log may explain the failure.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub task: Option<TaskId>,
    /// The reason why the cluster has not rolled the release back, or why that has failed, too.
    pub rollback_error: Option<String>,
    /// The problem that the failed service had. A rollback usually ends it.
    pub problem: Option<Box<crate::problem::Problem>>,
    /// The number of the release to which the cluster has returned, or else of the last good one. `None` if no release ran
    /// before, or if the user has turned rollbacks off.
    pub fallback: Option<u64>,
    /// Sentences about the jobs that have run, and about the changes to access and values that were undone.
    pub notes: Vec<String>,
    /// Whether the release had succeeded before it failed.
    pub is_late: bool,
    pub rollback: AutomaticRollback,
    /// The number of the last release in which the failed service worked, unless the cluster has returned to it.
    #[added]
    pub last_working: Option<u64>,
    /// The commands that return to the backup from before the release. Empty if there is none.
    #[added]
    pub restore: Remedy,
}

/// The cluster's response to the failure of a release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum AutomaticRollback {
    /// It has changed nothing.
    #[default]
    None,
    /// It has returned to the state before the release.
    Whole,
    /// It has created a release in which the services with these names have their earlier code.
    Code(Vec<String>),
}

impl ReleaseFailure {
    /// Returns the rollback that is likely to help.
    #[must_use]
    pub fn way_back(&self, application: &str) -> Option<WayBack> {
        self.last_working.map(|release| WayBack { application: application.to_owned(), release })
    }

    /// Returns the commands that go back and forward.
    pub fn advice(&self, application: &str) -> Remedy {
        let back = self.way_back(application).map(|way| way.remedy()).unwrap_or_default();
        back.and(self.restore.clone()).and(Remedy::run("To go forward, fix the cause, and deploy", "skep up"))
    }
}

impl ApplicationSpec {
    /// Returns the service with this name, which includes the prefix of the application.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<&ApplicationService> {
        self.services.iter().find(|service| service.spec.name == name)
    }
}
