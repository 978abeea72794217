//! Applications and their releases, below `/skep/v1/applications`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_model::application::{Origin, ReleaseReason, ReleaseState};
use skep_model::one_off::OneOffSpec;
use skep_model::preparation::{PatchPolicy, Preparation, Rehearsal};
use skep_model::project::{Project, UsedValues, VolumeQuestion};
use skep_model::risk::{Risk, RiskId};
use skep_model::units::Nanos;
use skep_model::{SecretBytes, ServiceSpec, Timestamp};

use crate::network::NetworkCreate;
use crate::payload::PayloadSpec;
use crate::volume::VolumeCreate;

/// The request for `POST /skep/v1/applications/{name}/deploy`, `…/plan` and `…/rehearse`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployRequest {
    /// The services to create or update.
    pub services: Vec<ServiceRequest>,
    /// The names of further services that stay as they are, even with `RemoveOrphans`.
    pub unselected: BTreeSet<String>,
    /// Whether to remove the other services of the application. Otherwise they stay as they are.
    pub remove_orphans: bool,
    /// The objects that belong to the application, each as in Docker's request to create it. Any
    /// other object must already exist.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub networks: Vec<NetworkCreate>,
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub volumes: Vec<VolumeCreate>,
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub secrets: Vec<PayloadSpec>,
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub configs: Vec<PayloadSpec>,
    /// The local volumes that some node must already have.
    pub external_volumes: BTreeSet<String>,
    /// Whether the sources of bind mounts are paths on the daemon's host, because the client runs there.
    pub has_host_files: bool,
    pub project: Project,
    /// Whether the client can answer the `Questions` and `Risks` in a response. Otherwise they are only warnings.
    pub answers_questions: bool,
    /// The `Source` of the predecessor that each new volume continues with, or null for none.
    pub answers: BTreeMap<String, Option<String>>,
    /// Whether replicas share their volumes and keep their host names, as in Compose. Default: as in Swarm.
    pub follows_compose: bool,
    /// Whether each replica gets its own volume, by the name of the volume. Default: see `FollowsCompose`.
    pub per_replica: BTreeMap<String, bool>,
    /// The names of the services whose tasks are replaced even if nothing has changed.
    pub force_recreate: BTreeSet<String>,
    /// Whether new volumes may start empty although Docker has volumes with their names.
    pub ignores_docker_volumes: bool,
    /// Whether services without `RegistryAuth` keep the credentials that they have.
    pub keep_registry_auth: bool,
    /// Whether to make the application trusted. Without this, a deployment that would take an application from
    /// its deployers gets status 428.
    pub trust: bool,
    /// The number of the newest release that the client knows, or 0. If there is a newer one, the
    /// response has status 503.
    pub based_on: u64,
    /// Whether to deploy even if there is a newer or an unfinished release.
    pub force: bool,
    /// Whether the application is a preview. The cluster then removes the settings that a preview cannot have.
    pub is_preview: bool,
    /// The names of the `Secrets` whose values the cluster generates. Only for a preview.
    pub generated_secrets: BTreeSet<String>,
    /// With these, the cluster asks before the application loses a value, or gets one of another environment.
    pub values: Option<UsedValues>,
    /// The client's own warnings. The release keeps them, so that the next deployment need not repeat them.
    pub warnings: BTreeSet<String>,
    pub options: RolloutOptions,
    /// The value of `x-rehearse`. Without it, the application keeps both this rule and its `Patches`.
    pub rehearses: Option<bool>,
    /// The settings of `x-patches`. Without them, the cluster does not deploy newer images.
    pub patches: Option<PatchPolicy>,
}

/// The request to run a service of a Compose file once.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RunRequest {
    #[serde(flatten)]
    pub container: OneOffSpec,
    /// The deployment of this service alone. The other services of the files are `Unselected`.
    pub deployment: DeployRequest,
}

/// Returns whether all networks of a service are among the `declared` ones, and are internal. `skep up` publishes no
/// port of such a service.
#[must_use]
pub fn has_only_internal_networks(spec: &ServiceSpec, declared: &[NetworkCreate]) -> bool {
    let is_internal = |name: &str| declared.iter().any(|network| network.name == name && network.internal);
    let networks = &spec.task_template.networks;
    !networks.is_empty() && networks.iter().all(|network| is_internal(&network.target))
}

/// A service of a deployment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceRequest {
    /// Docker's `ServiceSpec`. It refers to networks, secrets and configs by name. The IDs of secrets
    /// and configs are ignored.
    #[cfg_attr(feature = "schema", schemars(with = "crate::EngineApiObject"))]
    pub spec: ServiceSpec,
    /// The digest of the files and options from which the image is built, if it is.
    pub build_digest: Option<String>,
    /// Whether an image without a digest must not be replaced by the one that a release has for its tag.
    pub refresh_image: bool,
    /// Whether updates start new tasks first if that is safe. Default: true if the spec has no `UpdateConfig`.
    pub automatic_order: Option<bool>,
    /// Whether the service must run on the daemon's node, because it mounts files there. Needs `HasHostFiles`.
    pub needs_host_files: bool,
    /// Credentials for the nodes, in the format of the header `X-Registry-Auth`.
    pub registry_auth: SecretBytes,
}

/// The request for `POST /skep/v1/applications/{name}/images`. The response maps the tags whose images a
/// deployment would keep to these images, so that the client only builds or pulls the others.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageQuery {
    /// The tags, such as `shop-web:latest`, each with the `BuildDigest` of its service.
    pub images: BTreeMap<String, Option<String>>,
    /// Whether the images are for an adoption. Otherwise, the request fails while Docker runs the application.
    pub adopts: bool,
}

/// What an application may do. `GET /skep/v1/applications` returns a list of these.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Access {
    pub name: String,
    pub is_trusted: bool,
    /// The setting for which the application must be trusted, if any. Only admins and its deployers get it.
    pub reason: Option<String>,
    pub deployers: Vec<String>,
    /// The hosts that its routes may have.
    pub domains: Vec<String>,
    /// The ports that it may publish, as `[ADDRESS:]PORT[/PROTOCOL]`. 0 stands for automatic ports.
    pub ports: Vec<String>,
}

/// The request for `POST /skep/v1/applications/{name}/access`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AccessRequest {
    /// Whether the application becomes trusted or confined. Default: no change.
    pub trust: Option<bool>,
    /// Whether its tasks reach a cloud's metadata service, which needs trust. Default: no change.
    pub metadata: Option<bool>,
    pub add_domains: Vec<String>,
    pub remove_domains: Vec<String>,
    pub add_ports: Vec<String>,
    pub remove_ports: Vec<String>,
}

/// The settings of a new release.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RolloutOptions {
    pub origin: Origin,
    /// The release fails if it has not succeeded after this time. By default, it fails after 5 minutes without progress.
    pub timeout: Option<Nanos>,
    /// Whether the services stay as they are if the release fails.
    pub no_rollback: bool,
    /// The risks that the user accepts, each as `KIND:SUBJECT`, or as `KIND` if it has no subject.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub accept: BTreeSet<RiskId>,
}

/// The request for `POST /skep/v1/applications/{name}/rollback`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RollbackRequest {
    /// The number of the release. Default: the last successful one before the current one.
    pub to: Option<u64>,
    pub options: RolloutOptions,
    /// Whether only the code of the services returns. Their mounts, secrets, routes and replicas then stay.
    pub code_only: bool,
}

/// The request for `POST /skep/v1/secrets/{id}/rotate`, and the same for configs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RotateRequest {
    /// If present, the secret or config must belong to this application.
    pub application: Option<String>,
    pub data: SecretBytes,
    pub origin: Origin,
}

/// The response to a [`RotateRequest`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Rotation {
    /// The names of the services that use the new value.
    pub services: Vec<String>,
    /// The IDs of the releases and the updates that restart them.
    pub operations: Vec<String>,
    /// Whether it already had this value. `operations` are then those of the earlier rotation.
    pub is_unchanged: bool,
}

/// The response to a deployment, a plan or a rollback, and the difference between two releases.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Changes {
    /// The number of the release that has the requested spec. 0 in a plan.
    pub release: u64,
    /// Whether a new release was created, or would be.
    pub is_new: bool,
    /// All services of the application, sorted by name.
    pub services: Vec<ServiceChange>,
    pub warnings: Vec<String>,
    /// The services that stay on the node with the files of an earlier deployment.
    pub kept_files: BTreeSet<String>,
    /// Sentences that say where the files of the project's directories are.
    pub notes: Vec<String>,
    /// The questions that the request has not answered. If there are any, nothing was deployed.
    pub questions: Vec<VolumeQuestion>,
    /// The paths of the directories that need a `Seed`. If there are any, nothing was deployed.
    pub missing_seeds: BTreeSet<String>,
    /// The changes that can lose data or let someone in. If one is `open` or `refused`, nothing was deployed.
    pub risks: Vec<Risk>,
    /// The number of the release to which a rollback returns.
    pub rollback_target: Option<u64>,
    /// The ID of the operation that has begun, if any. A rehearsal without a deployment has no release.
    pub operation: String,
}

/// The output of `skep up`, `skep plan` and `skep preview up` with `--format json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Report {
    /// Empty if the Compose files could not be read.
    pub application: String,
    pub status: ReportStatus,
    /// The cause of a failure.
    pub error: Option<String>,
    /// Whether the same command may succeed later: a part of the cluster was unavailable, or another deployment ran.
    pub is_transient: bool,
    /// The number of the release. 0 in a plan, and if a failure has come before the release.
    pub release: u64,
    /// Whether anything has changed, or would change.
    pub has_changes: bool,
    pub commit: String,
    pub services: Vec<ServiceChange>,
    /// The addresses of the routes and published ports. That of a preview's main route comes first.
    #[serde(rename = "URLs")]
    pub urls: Vec<String>,
    pub warnings: Vec<String>,
    pub risks: Vec<Risk>,
    pub preview: Option<crate::preview::Preview>,
    pub rehearsal: Option<Rehearsal>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReportStatus {
    Planned,
    /// The user has passed `--detach`.
    Started,
    Succeeded,
    #[default]
    Failed,
}

/// The request for `POST /skep/v1/applications/{name}/seal`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct SealRequest {
    pub values: Vec<SecretBytes>,
    /// Whether the values are for the application's previews, instead of the application itself.
    pub for_previews: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Sealed {
    /// `SEALED[…]` for each value. A sealed value stays as it is, unless it has the key from before a rotation.
    pub values: Vec<String>,
    /// The public key for libsodium's sealed box, in Base64.
    pub recipient: String,
}

/// The request for `POST /skep/v1/sealing-key`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct SealingKeyRequest {
    /// Whether to delete the previous key. Otherwise, a new key is created.
    pub finish: bool,
}

/// The change of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceChange {
    pub name: String,
    pub action: ServiceAction,
    pub fields: Vec<FieldChange>,
    /// Number of running tasks that will stop. Only set in a plan, like the next three fields.
    pub stopped_tasks: u64,
    /// Number of new tasks, by the host name of their node.
    pub new_tasks: BTreeMap<String, u64>,
    /// The reason why a task will not get a node. Empty if all tasks fit.
    pub problem: String,
    /// Whether the service will have no running task for a moment, because its tasks stop before the new ones start.
    pub pauses: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ServiceAction {
    #[default]
    Keep,
    Create,
    Update,
    Remove,
}

/// A setting that differs. Values never contain secrets or passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct FieldChange {
    /// The name of the setting, such as `environment.DEBUG`.
    pub field: String,
    /// `None` if the setting is new.
    pub before: Option<String>,
    pub after: Option<String>,
    /// Whether `Before` and `After` only have a placeholder, because the value may be a password.
    pub is_hidden: bool,
}

/// The response to `GET /skep/v1/applications/{name}`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Application {
    pub name: String,
    /// The number of the release that the services run, or are being updated to. 0 if there is none.
    pub current: u64,
    /// Whether the cluster is still updating the services.
    pub is_rolling_out: bool,
    /// The releases that are kept, oldest first.
    pub releases: Vec<Release>,
    pub services: Vec<ServiceStatus>,
    /// Whether the cluster waits for the tasks of the removed application to stop.
    pub is_removing: bool,
    /// The networks, secrets and configs, such as `secret shop_key`. Only admins and its deployers get them.
    pub objects: Vec<String>,
    /// The names of the volumes, without those that a service declares as external.
    pub volumes: BTreeSet<String>,
    /// The services of those volumes that no Compose file names, by the name of the volume.
    pub anonymous_volumes: BTreeMap<String, String>,
    /// The paths in the project of the volumes that stand for a directory, by the name of the volume.
    pub directories: BTreeMap<String, String>,
    pub has_deployers: bool,
    /// The env files and the files of secrets that its releases have used, relative to the project.
    pub value_files: BTreeSet<String>,
    /// The warnings that the current release has caused. Only admins and its deployers get them.
    pub warnings: BTreeSet<String>,
    /// The rehearsal that runs, or else the last one.
    pub rehearsal: Option<Rehearsal>,
    /// The last log lines of the rehearsal's `FailedTask`, until the copy is removed. Only for admins and deployers.
    pub rehearsal_log: Vec<String>,
}

/// A release, without its spec.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Release {
    pub number: u64,
    /// The ID of the operation that deploys it.
    pub operation: String,
    pub created_at: Timestamp,
    pub origin: Origin,
    pub reason: ReleaseReason,
    pub state: ReleaseState,
    pub risks: Vec<Risk>,
    pub preparation: Preparation,
}

/// The progress of a service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStatus {
    pub name: String,
    pub state: ServiceState,
    /// Describes what a starting service is doing, or why a service has failed.
    pub detail: String,
    /// The tasks that have failed during the rollout, oldest first.
    pub failed_tasks: Vec<FailedTask>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ServiceState {
    #[default]
    Starting,
    Running,
    Finished,
    Scheduled,
    Stopped,
    Failed,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct FailedTask {
    #[serde(rename = "ID")]
    pub id: String,
    pub error: String,
}

impl Application {
    #[must_use]
    pub fn release(&self, number: u64) -> Option<&Release> {
        self.releases.iter().find(|release| release.number == number)
    }
}
