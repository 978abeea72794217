//! Deploys applications, watches their rollouts, and rolls them back.
//!
//! - `request` makes the choices that a deployment leaves open, and `host_files` one of them.
//! - `directory_mounts` and `directories` make `./data` a volume. `predecessors` asks before a volume starts empty.
//! - `sharing` decides which replicas share a volume.
//! - `internal_networks` closes the services whose networks are all internal.
//! - `deployment` turns the files of a user into a release, and `rotation` does so for a new secret.
//! - [`preparation`] lets a release wait for a backup and a rehearsal, and deploys patches.
//! - `runs` runs one service of the files once, without a release.
//! - `rollback` returns to an earlier release or to its code, for a user or after a failure.
//! - `traffic` defers the changes that would send traffic to something that does not work yet.
//! - `versions` keeps the versions of secrets and configs.
//! - `services` changes the services of an application to match a spec.
//! - [`rollout`] decides when a release has succeeded or failed.
//! - `monitoring` finds the services that crash soon after their release has succeeded.
//! - [`failing_requests`] compares the requests after a release with those before it.
//! - `removal` removes an application with its networks, secrets and configs.
//! - `temporary` creates an isolated copy of an application, and removes it.
//! - `previews` removes the settings that a preview cannot have.
//! - [`dry_run()`] predicts the effect of a deployment.
//!
//! `adoptions`, `backup_tests`, `git` and `previews` are operations that build on deployments.
//!
//! `docs/design/applications.md` explains the design.

pub mod adoptions;
pub mod backup_tests;
pub mod choices;
pub(crate) mod deployment;
mod directories;
mod directory_mounts;
pub(crate) mod dry_run;
pub mod failing_requests;
pub mod git;
mod host_files;
pub mod image_check;
pub(crate) mod internal_networks;
mod monitoring;
mod predecessors;
pub mod preparation;
pub(crate) mod preview_deployment;
pub mod previews;
pub(crate) mod removal;
mod request;
pub(crate) mod rollback;
pub mod rollout;
pub(crate) mod rotation;
pub(crate) mod runs;
pub(crate) mod services;
mod sharing;
pub(crate) mod temporary;
#[cfg(test)]
mod tests;
pub(crate) mod traffic;
mod versions;

pub use self::dry_run::{DryRun, dry_run, dry_run_one_off, dry_run_rollback};
pub use self::removal::volumes_of;
pub use self::request::{
    Deployment, LocalTag, Notes, Rehearse, RolloutOptions, ServiceRequest, WantedImage, kept_image,
};
pub use self::rollback::default_target;
pub use self::rollout::progress;
pub use self::services::running_spec;
pub use crate::queries::releases::{applied_releases, changes_since, follows_compose, release, releases, services_of};
pub use crate::services::forecast::ServiceForecast;
pub use skep_orchestrator::readiness::{Readiness, ServiceProgress};
