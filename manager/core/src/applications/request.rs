//! A request to deploy an application, and the choices that the leader makes for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::application::{ApplicationService, ApplicationSpec, Origin};
use skep_model::container::{Mount, MountKind};
use skep_model::owner::Author;
use skep_model::preparation::PatchPolicy;
use skep_model::project::{Project, UsedValues, VolumeQuestion};
use skep_model::risk::{Risk, RiskId, RiskKind};
use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::units::Nanos;
use skep_model::{
    Application, ConfigSpec, CsiVolumeSpec, Extensible, NetworkSpec, NodeId, SecretSpec, ServiceMode, ServiceSpec,
    Timestamp,
};
use skep_tables::Tables;

use super::directory_mounts::DirectoryVolumes;
use super::{host_files, internal_networks};
use crate::access::{Rights, owned_images};
use crate::applications::choices::{
    Destination, Dialect, MissingCredentials, OnConflict, Orphans, Questions, TrustChange,
};
use crate::outcome::ControlError;
use crate::queries::releases::{release, releases, services_of};
use crate::services::network::PREDEFINED;

/// A request to deploy an application, after the manager that received it has checked and completed it.
///
/// The API has a type of its own. That one has Docker's types, and lacks what no client may choose, such as `host_node`.
/// This one is stored, so the order of its fields is fixed.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct Deployment {
    pub application: String,
    /// The services to create or update.
    pub services: Vec<ServiceRequest>,
    /// The names of the services that stay as they are, because the user has not selected them.
    pub unselected: BTreeSet<String>,
    pub orphans: Orphans,
    /// The objects that belong to the application. Any other object must exist.
    pub networks: Vec<NetworkSpec>,
    pub volumes: Vec<CsiVolumeSpec>,
    pub secrets: Vec<SecretSpec>,
    pub configs: Vec<ConfigSpec>,
    /// The local volumes that some node must have. A node would create a missing one without data.
    pub external_volumes: BTreeSet<String>,
    /// The node on which an admin has read the Compose files, if any.
    pub host_node: Option<NodeId>,
    pub project: Project,
    pub questions: Questions,
    /// The source of the predecessor that each new volume continues with, or `None` if it starts without one.
    pub answers: BTreeMap<String, Option<String>>,
    pub missing_credentials: MissingCredentials,
    /// The number of the newest release when the client began, or 0. If there is a newer one, the
    /// deployment is refused.
    pub based_on: u64,
    pub on_conflict: OnConflict,
    pub trust: TrustChange,
    pub options: RolloutOptions,
    pub destination: Destination,
    /// The names of the `secrets` of a preview whose values the leader generates.
    pub generated_secrets: BTreeSet<String>,
    pub dialect: Dialect,
    /// The value of `x-per-replica`, by the name of each volume that has this key.
    pub per_replica: BTreeMap<String, bool>,
    /// The names of the services that get new tasks even if nothing has changed.
    pub force_recreate: BTreeSet<String>,
    pub values: Option<UsedValues>,
    /// The images that the manager has just got for a deployer or a preview.
    pub images: Vec<skep_model::owned_image::OwnedImage>,
    #[added]
    pub rehearse: Rehearse,
    /// The value of `x-patches`.
    #[added]
    pub patches: Option<PatchPolicy>,
    /// The value of `x-rehearse`.
    #[added]
    pub requires_rehearsal: bool,
}

/// Whether a deployment is tried on a copy of the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum Rehearse {
    #[default]
    No,
    /// It is deployed after a pass.
    First,
    /// It is not deployed at all.
    Only,
}

/// A service of a [`Deployment`].
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct ServiceRequest {
    /// Refers to networks, secrets and configs by name, and may have registry credentials.
    pub spec: ServiceSpec,
    /// See [`ApplicationService::build_digest`].
    pub build_digest: Option<String>,
    /// Present if the service may keep the image of a release, instead of the one that its tag has now.
    pub keeps_image: Option<LocalTag>,
    /// Whether the leader chooses the order of updates.
    pub automatic_order: bool,
    /// Whether the user has chosen the platforms in the spec. Otherwise they are those of its image.
    pub requires_platform: bool,
    /// Whether the service needs files of the host in [`Deployment::host_node`].
    pub needs_host_files: bool,
    /// The node that has these files instead, because Docker has run the service there.
    pub files_node: Option<NodeId>,
}

/// The tag of an image on the node that has received a deployment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Extensible)]
pub struct LocalTag {
    /// The time at which the node's image got the tag. [`Timestamp::NEVER`] if it has no such image.
    pub tagged_at: Timestamp,
}

/// The settings that all new releases have.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct RolloutOptions {
    pub origin: Origin,
    /// The time after which the release fails. By default, it fails after 5 minutes without progress.
    pub timeout: Option<Nanos>,
    /// Whether the services stay as they are if the release fails.
    pub no_rollback: bool,
    /// The risks that the user accepts.
    pub accepted: BTreeSet<RiskId>,
    /// Whether a rollback only returns the code of the services.
    pub code_only: bool,
    /// See [`skep_model::Release::warnings`].
    pub warnings: BTreeSet<String>,
}

/// The leader's messages to the user about a deployment.
#[derive(Debug, Default)]
pub struct Notes {
    pub warnings: Vec<String>,
    /// The services that keep the files of an earlier deployment, and ignore those of this one.
    pub kept_files: BTreeSet<String>,
    /// Sentences that need no action. Most say where the files of volumes are.
    pub files: Vec<String>,
    pub questions: Vec<VolumeQuestion>,
    /// The paths of the project's directories whose content the client has to upload.
    pub missing_seeds: BTreeSet<String>,
    pub risks: Vec<Risk>,
    /// The number of the release that already has this deployment, and waits for its backup or its rehearsal.
    pub held_release: Option<u64>,
}

impl Notes {
    /// Returns whether the deployment has to wait for an answer or an upload of the client.
    #[must_use]
    pub fn needs_client(&self) -> bool {
        !self.questions.is_empty() || !self.missing_seeds.is_empty() || self.risks.iter().any(Risk::prevents_release)
    }
}

/// The image that a service of a deployment asks for.
#[derive(Clone, Copy, Debug)]
pub struct WantedImage<'a> {
    /// The name of the service, or empty for any service.
    pub service: &'a str,
    /// Such as `shop-web:latest`.
    pub tag: &'a str,
    pub build_digest: Option<&'a str>,
}

/// Returns the service of a release whose image stays in use for a tag.
///
/// An image that was built stays while its inputs are the same. Any other stays until the node gets a later one
/// with its tag, so an older image on one manager never replaces a newer one. If the tag stands for several images, as
/// after an adoption, `service` keeps its own.
///
/// A deployer can give any image any tag and any build digest. So an admin keeps nothing on a deployer's word, and
/// nobody keeps the build of a removed user.
#[must_use]
pub fn kept_image<'a>(
    tables: &'a Tables,
    application: &Application,
    rights: &Rights,
    WantedImage { service, tag, build_digest }: WantedImage<'_>,
    local: LocalTag,
) -> Option<&'a ApplicationService> {
    let image = |service: &'a ApplicationService| service.spec.task_template.container.image.as_str();
    let has_tag =
        |service: &&'a ApplicationService| image(service).split_once('@').is_some_and(|(name, _)| name == tag);
    let is_admin = rights.author() == Author::Admin;
    let all = releases(tables, application);
    let current = release(tables, application, application.current);
    if build_digest.is_some() {
        let services = current.into_iter().chain(all.into_iter().rev()).flat_map(|release| &release.spec.services);
        let is_credible = |service: &&ApplicationService| match service.built_by {
            None => !is_admin || service.spec.author == Author::Admin,
            Some(user) => !is_admin && tables.users.contains(user),
        };
        return services
            .filter(has_tag)
            .filter(is_credible)
            .find(|service| service.build_digest.as_deref() == build_digest);
    }
    let used = current?.spec.services.iter().filter(has_tag).min_by_key(|other| other.spec.name != service)?;
    let mut released = all.iter().flat_map(|release| &release.spec.services);
    let is_from_admin = released.any(|other| image(other) == image(used) && other.spec.author == Author::Admin);
    if is_admin && !is_from_admin && !owned_images::is_genuine(tables, application, image(used)) {
        return None;
    }
    let first =
        all.into_iter().find(|release| release.spec.services.iter().any(|service| image(service) == image(used)))?;
    (local.tagged_at <= first.meta.created_at).then_some(used)
}

/// Checks a deployment against the cluster, and returns the spec with all choices made.
pub(super) fn complete(
    tables: &Tables,
    application: &Application,
    deployment: &Deployment,
    rights: &Rights,
    notes: &mut Notes,
) -> Result<ApplicationSpec, ControlError> {
    for name in &deployment.external_volumes {
        if tables.nodes.iter().all(|node| node.description.volume(name).is_none()) {
            return Err(ControlError::invalid(format!(
                "volume {name} is declared as external, but does not exist: create it with 'skep volume create {name}'"
            )));
        }
    }

    let running: Vec<_> = services_of(tables, application).collect();
    let directories = DirectoryVolumes::new(&application.name, &deployment.project)?;
    let mut names = BTreeSet::new();
    let mut services = Vec::new();
    for request in &deployment.services {
        let mut spec = ServiceSpec { author: rights.author(), ..request.spec.clone() };
        if spec.name.is_empty() || !names.insert(spec.name.to_lowercase()) {
            return Err(ControlError::invalid(format!("invalid service name {:?}: must be set and unique", spec.name)));
        }
        if request.requires_platform {
            check_platform(tables, &spec)?;
        }
        check_external_networks(tables, deployment, &spec)?;
        if deployment.dialect == Dialect::Compose {
            let owner = application.owner();
            internal_networks::close(tables, owner, &deployment.networks, &mut spec, &mut notes.warnings)?;
        }
        directories.replace_binds(&mut spec)?;
        let before = running.iter().map(|service| &service.spec).find(|before| before.name == spec.name);

        let tag = &request.spec.task_template.container.image;
        let wanted = WantedImage { service: &spec.name, tag, build_digest: request.build_digest.as_deref() };
        let find = |local| kept_image(tables, application, rights, wanted, local);
        let mut built_by = rights.deployer();
        if let Some(kept) = request.keeps_image.and_then(find) {
            Arc::make_mut(&mut spec.task_template).container.image.clone_from(&kept.spec.task_template.container.image);
            built_by = kept.built_by;
        }
        let mut earlier = running.clone();
        earlier.retain(|old| old.spec.name == spec.name || !deployment.contains(&old.spec.name));
        let found_on = request.files_node.or_else(|| deployment.host_node.filter(|_| request.needs_host_files));
        if let Some(node) = host_files::place(tables, found_on, &mut spec, &earlier) {
            let name = &spec.name;
            let host = node.display_name();
            notes.warnings.push(format!("service {name} keeps the files that it uses on node {host}"));
            notes.kept_files.insert(name.clone());
        }
        if request.automatic_order {
            choose_update_order(&mut spec);
        }
        if let Some(before) = before.filter(|before| loses_registry_auth(before, &spec)) {
            match deployment.missing_credentials {
                MissingCredentials::Keep => spec.keep_registry_auth(before),
                MissingCredentials::Remove => {
                    notes.warnings.push(format!("service {} loses the registry credentials that it had", spec.name))
                }
            }
        }
        services.push(ApplicationService {
            spec,
            build_digest: request.build_digest.clone(),
            built_by: built_by.filter(|_| request.build_digest.is_some()),
        });
    }
    Ok(ApplicationSpec {
        services,
        networks: deployment.networks.clone(),
        volumes: deployment.volumes.clone(),
        values: deployment.values.clone(),
        follows_compose: deployment.dialect == Dialect::Compose,
        decided_volumes: deployment.per_replica.keys().cloned().collect(),
    })
}

impl Deployment {
    /// Returns whether the user accepts a risk that has no subject.
    pub(super) fn accepts(&self, kind: RiskKind) -> bool {
        self.options.accepted.iter().any(|risk| risk.kind == kind)
    }

    /// Returns whether the user's files have the service with this name.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.unselected.contains(name) || self.services.iter().any(|service| service.spec.name == name)
    }
}

fn loses_registry_auth(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    !before.task_template.container.registry_auth.is_empty() && after.task_template.container.registry_auth.is_empty()
}

fn check_external_networks(tables: &Tables, deployment: &Deployment, spec: &ServiceSpec) -> Result<(), ControlError> {
    for name in
        spec.task_template.networks.iter().filter(|network| network.provider().is_none()).map(|network| &network.target)
    {
        let is_declared = deployment.networks.iter().any(|network| network.name == *name);
        let exists =
            tables.networks.by_name(name).is_some() || name.parse().is_ok_and(|id| tables.networks.contains(id));
        if !is_declared && !exists && !PREDEFINED.contains(&name.as_str()) {
            return Err(ControlError::invalid(format!(
                "network {name} is declared as external, but could not be found: create it with \
                 'skep network create -d overlay {name}'"
            )));
        }
    }
    Ok(())
}

/// Fails if a service needs a platform that no node has, because its tasks would wait for ever.
fn check_platform(tables: &Tables, spec: &ServiceSpec) -> Result<(), ControlError> {
    let platforms = &spec.task_template.placement.platforms;
    // These services are ready even if no task runs.
    let needs_task = !matches!(spec.mode, ServiceMode::Global | ServiceMode::Replicated { replicas: 0 });
    let Some(first) = platforms.first().filter(|_| needs_task) else { return Ok(()) };
    if tables.nodes.iter().any(|node| crate::queries::platforms::can_run(&spec.task_template, node)) {
        return Ok(());
    }
    let available = tables.nodes.iter().map(|node| &node.description.platform);
    let available: BTreeSet<String> = available
        .map(|platform| {
            format!("{}/{}", platform.os, platform.architecture).replace("x86_64", "amd64").replace("aarch64", "arm64")
        })
        .collect();
    Err(ControlError::invalid(format!(
        "cannot deploy service {}: no node has the platform {}/{} (available: {}): add such a node, or change or \
         remove 'platform'",
        spec.name,
        first.os,
        first.architecture,
        Vec::from_iter(available).join(", ")
    )))
}

/// Returns whether two tasks of a service can run side by side: they share no data that they write, no fixed
/// address, and no port or device of a host.
pub(super) fn can_run_twice(spec: &ServiceSpec) -> bool {
    let container = &spec.task_template.container;
    let is_writable = |mount: &Mount| !mount.read_only && mount.kind != MountKind::Tmpfs;
    !spec.mode.is_job()
        && !container.mounts.iter().any(is_writable)
        && container.devices.is_empty()
        && spec.host_ports().next().is_none()
        && !spec.uses_host_network()
        && !spec.gives_address_to_task()
}

/// Starts new tasks before the old ones stop, if that is safe.
fn choose_update_order(spec: &mut ServiceSpec) {
    if can_run_twice(spec) {
        let start_first = |config| UpdateConfig { order: UpdateOrder::StartFirst, stop_first_if_full: true, ..config };
        spec.update_config = Some(start_first(spec.update_config.take().unwrap_or(UpdateConfig::ABSENT)));
        spec.rollback_config.get_or_insert_with(|| start_first(UpdateConfig::ABSENT));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_services_without_shared_data_or_ports_run_twice() {
        for (container, rest, expected) in [
            ("", "", true),
            (r#""Mounts":[{"Type":"tmpfs"},{"Type":"bind","ReadOnly":true}]"#, "", true),
            ("", r#","EndpointSpec":{"Ports":[{"TargetPort":80}]}"#, true),
            (r#""Mounts":[{"Type":"bind"}]"#, "", false),
            (r#""Mounts":[{"Type":"volume"}]"#, "", false),
            ("", r#","EndpointSpec":{"Ports":[{"PublishMode":"host"}]}"#, false),
            ("", r#","Mode":{"ReplicatedJob":{}}"#, false),
        ] {
            let json = format!(r#"{{"TaskTemplate":{{"ContainerSpec":{{{container}}}}}{rest}}}"#);
            let mut spec: ServiceSpec = serde_json::from_str(&json).unwrap();
            choose_update_order(&mut spec);
            assert_eq!(spec.update_config.is_some_and(|it| it.order == UpdateOrder::StartFirst), expected, "{json}");
        }
    }
}
