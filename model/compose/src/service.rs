//! Converts a service of a Compose file to a service spec.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_model::container::{Driver, FileTarget, Mount};
use skep_model::expansion::TemplateContext;
use skep_model::mode::ServiceMode;
use skep_model::service::EndpointSpec;
use skep_model::task::{RestartCondition, RestartPolicy};
use skep_model::{ServiceSpec, TaskSpec};

use crate::builds::{self, BuildSection};
use crate::dependencies::{self, ServiceDependency};
use crate::document::{YamlField, YamlMapReader, YamlValue};
use crate::extensions::shape::Keys as _;
use crate::extensions::syntax::ServiceExtensions;
use crate::mounts::LocalBindMount;
use crate::references::{SecretOrConfigMount, reference};
use crate::scope::{ComposeContext, DefaultRestartCondition};
use crate::sharing::{self, VolumesFrom};
use crate::workloads::{Workload, WorkloadKind};
use crate::{autoscale, container, networks, ports, routes, schedule, scheduling};

/// Keys that have no effect, each with the reason. None of them restricts a container on Linux.
const UNSUPPORTED_KEYS: [(&str, &str); 11] = [
    ("cpu_count", "it only applies to Windows; use cpus"),
    ("cpu_percent", "it only applies to Windows; use cpus"),
    ("cpu_rt_period", "tasks cannot have real-time priority"),
    ("cpu_rt_runtime", "tasks cannot have real-time priority"),
    ("cgroupns_mode", "use cgroup"),
    ("external_links", "use a common network"),
    ("mac_address", "the cluster chooses the addresses of tasks"),
    ("models", "the cluster does not run language models"),
    ("pull_refresh_after", "images are only pulled during a deployment"),
    ("use_api_socket", "mount the socket of the daemon"),
    ("credential_spec", "credential specs only exist on Windows"),
];
/// Compose service keys that are skipped without a warning, because they are irrelevant in a swarm
/// or are read elsewhere.
const IGNORED_KEYS: [&str; 4] = ["attach", "develop", "expose", "profiles"];
/// Label with the image name as written in the file. The image in the service spec can also contain
/// a digest.
pub(crate) const IMAGE_LABEL: &str = "com.docker.stack.image";

/// A service defined in a Compose file.
#[derive(Clone, Debug)]
pub struct ComposeService {
    /// The key of the service in the Compose file, without the prefix of the stack.
    pub key: String,
    pub(crate) kind: WorkloadKind,
    /// The image as written in the file, or the name for the image to build.
    pub image: String,
    pub pull_policy: PullPolicy,
    pub build: Option<BuildSection>,
    /// Whether the file sets `deploy.update_config.order`.
    pub has_update_order: bool,
    /// Whether the service must run on this host, because it mounts files that other nodes do not get.
    pub needs_host_files: bool,
    /// Differences from Compose that are good to know, but need no action.
    pub remarks: Vec<String>,
    /// The service spec without secrets, configs and dependencies. Networks have names instead of
    /// IDs.
    pub spec: ServiceSpec,
    pub secrets: Vec<SecretOrConfigMount>,
    pub configs: Vec<SecretOrConfigMount>,
    pub(crate) depends_on: Vec<ServiceDependency>,
    /// The bind mounts whose sources may exist only on the client's host.
    pub(crate) local_binds: Vec<LocalBindMount>,
    pub(crate) volumes_from: Vec<VolumesFrom>,
}

/// The Compose `pull_policy`, which decides when an image is pulled or built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// The service has no `pull_policy`, so the command's default applies.
    #[default]
    Unset,
    Always,
    Missing,
    Never,
    Build,
    /// Gets the latest image, or builds on the latest bases. Only `skep up --refresh` sets it.
    Refresh,
}

impl ComposeService {
    /// Returns the name of the swarm service, including the stack prefix.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the names of the service's networks.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &str> {
        self.spec.task_template.networks.iter().map(|network| network.target.as_str())
    }

    pub fn mounts(&self) -> &[Mount] {
        &self.spec.task_template.container.mounts
    }

    /// Returns whether the service is global or has placement constraints.
    pub(crate) fn has_placement(&self) -> bool {
        let is_global = matches!(self.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
        is_global || !self.spec.task_template.placement.constraints.is_empty()
    }

    /// Returns whether the service needs the secret with this name in the cluster.
    pub(crate) fn uses_secret(&self, name: &str) -> bool {
        self.secrets.iter().any(|mount| mount.name == name) || self.spec.route_secrets().any(|it| it.name == name)
    }

    pub fn task_mut(&mut self) -> &mut TaskSpec {
        Arc::make_mut(&mut self.spec.task_template)
    }
}

pub(crate) fn read(scope: &ComposeContext<'_>, workload: &Workload) -> anyhow::Result<ComposeService> {
    let key = workload.key.as_str();
    let field = &workload.field();
    // A step of `pre_start` shares the built image and the warnings of its service.
    let owner = if let WorkloadKind::PreStart(service) = &workload.kind { service } else { key };
    scope.current_service.replace(Some((owner.to_owned(), field.path.clone())));

    let mut keys = field.keys()?;
    skip_unsupported(scope, &mut keys)?;
    skip_float_sizes(scope, field, &mut keys)?;
    let image = keys.text("image")?.filter(|image| !image.is_empty());
    let mut build = keys.take("build").map(|field| builds::read(scope, &field, image.is_some(), &[key])).transpose()?;
    let image = match (image, &build) {
        (Some(image), _) => scope.own_image(image),
        (None, Some(_)) => scope.default_image(owner),
        (None, None) => return Err(field.error_here("image is missing: set 'image' or 'build'")),
    };
    let mode = networks::mode(scope, &mut keys)?;
    let mut spec = ServiceSpec { name: scope.service_name(key), ..ServiceSpec::default() };
    let mut task = TaskSpec { container: container::read(scope, &mut keys)?, ..TaskSpec::default() };
    let mut labels = BTreeMap::new();
    let deploy = keys.take("deploy");
    if let Some(deploy) = &deploy {
        labels = scheduling::apply_deploy(&mut spec, &mut task, deploy.keys()?)?;
    }
    scheduling::apply_service_keys(&mut spec, &mut task, &mut keys)?;
    let extensions = ServiceExtensions::take(field, &mut keys)?;
    if let Some(value) = &extensions.schedule {
        schedule::apply(&mut spec, value)?;
    }
    if workload.kind == WorkloadKind::Job {
        schedule::apply_triggers(&mut spec, field, &mut keys)?;
    }
    task.exclusive = extensions.exclusive;
    spec.restart_unhealthy = extensions.restart_unhealthy;
    if let Some(build) = &mut build {
        build.set_default_platform(field.keys()?.text("platform")?.unwrap_or_default());
    }
    set_restart_policy(scope, key, &mut spec, &mut task, &mut keys)?;
    if let Some(deploy) = deploy.filter(|_| spec.mode.is_job()) {
        skip_update_config(scope, &deploy, &mut spec)?;
    }
    labels.insert(IMAGE_LABEL.to_owned(), image.clone());
    spec.labels = scope.with_stack_label(labels);
    spec.autoscale = extensions.autoscale.as_ref().map(autoscale::convert).transpose()?;
    let endpoint = spec.endpoint_spec.get_or_insert_with(EndpointSpec::default);
    endpoint.ports = ports::read(scope, &mut keys, mode.as_ref())?;
    spec.routes = extensions.routes.iter().map(|route| routes::convert(scope, route)).collect::<Result<_, _>>()?;
    task.ready = extensions.ready.as_ref().map(|keys| crate::readiness::convert(keys, &spec)).transpose()?;
    task.networks = networks::attachments(scope, key, &task.container.hostname, &mut keys, mode.as_ref())?;
    task.log_driver = keys.take("logging").map(|field| log_driver(&field)).transpose()?;
    let (local_binds, mounts) = crate::mounts::read(scope, &mut keys, &mut task.container.extra)?;
    // A mount at `/dev/shm` takes precedence over `shm_size`.
    task.container.mounts.retain(|own| mounts.iter().all(|mount| mount.target != own.target));
    task.container.mounts.extend(mounts);
    if owner != key && task.container.mounts.extract_if(.., |mount| mount.is_anonymous_volume()).count() > 0 {
        scope.warn(field, "does not get the anonymous volumes of its service: give them a name");
    }
    let secrets = references(scope, &mut keys, "secrets", &scope.secrets)?;
    let configs = references(scope, &mut keys, "configs", &scope.configs)?;
    let volumes_from = sharing::volumes_from(scope, &mut keys, &mut task)?;
    for provider in task.container.extra.namespace_providers() {
        if !task.colocated_with.contains(provider) {
            task.colocated_with.push(provider.clone());
        }
    }
    let mut depends_on = dependencies::read(&mut keys)?;
    sharing::add_dependencies(scope, &mut depends_on, &volumes_from, mode.as_ref(), field);
    let pull_policy = keys.take("pull_policy").map(|field| pull_policy(&field)).transpose()?.unwrap_or_default();
    keys.finish()?;
    task.container.image.clone_from(&image);
    if scope.settings.follows_compose() {
        task.container.escape_foreign_templates(&TemplateContext::sample(&spec.name, &spec.labels));
    }
    spec.task_template = Arc::new(task);
    field.with_location(spec.validate().map_err(Into::into))?;
    scope.current_service.take();
    Ok(ComposeService {
        kind: workload.kind.clone(),
        key: key.to_owned(),
        image,
        pull_policy,
        build,
        has_update_order: has_update_order(field),
        needs_host_files: false,
        remarks: scope.remarks.take(),
        spec,
        secrets,
        configs,
        depends_on,
        local_binds,
        volumes_from,
    })
}

/// Warns about the keys that have no effect, and fails for those that cannot be ignored.
fn skip_unsupported(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<()> {
    for (key, reason) in UNSUPPORTED_KEYS {
        if let Some(field) = keys.take(key) {
            scope.warn(&field, format_args!("has no effect: {reason}"));
        }
    }
    // `workloads` has removed this key from services. Listing it lets errors suggest it.
    if let Some(field) = keys.take("pre_start") {
        return Err(field.error_here("only a service can have this key"));
    }
    for key in IGNORED_KEYS {
        keys.ignore(key);
    }
    if let Some(field) = keys.take("provider") {
        return Err(field.error_here("not supported: the cluster only runs containers"));
    }
    Ok(())
}

/// Warns about sizes that YAML reads as floating-point numbers, such as `1e9`. Compose ignores them.
fn skip_float_sizes(
    scope: &ComposeContext<'_>,
    service: &YamlField<'_>,
    keys: &mut YamlMapReader<'_>,
) -> anyhow::Result<()> {
    for (key, field) in service.entries()? {
        let is_float = matches!(&field.node.kind, YamlValue::Scalar(value) if value.is_f64());
        if is_float && ["mem_limit", "mem_reservation", "memswap_limit", "shm_size"].contains(&key) {
            scope.warn(&field, "has no effect, as in docker compose: use a whole number, or a size such as 1g");
            keys.ignore(key);
        }
    }
    Ok(())
}

/// Removes the update and rollback settings of a job, with a warning.
fn skip_update_config(
    scope: &ComposeContext<'_>,
    deploy: &YamlField<'_>,
    spec: &mut ServiceSpec,
) -> anyhow::Result<()> {
    spec.update_config = None;
    spec.rollback_config = None;
    let mut keys = deploy.keys()?;
    for field in ["update_config", "rollback_config"].into_iter().filter_map(|key| keys.take(key)) {
        scope.warn(&field, "has no effect on a job: an update runs the job again");
    }
    Ok(())
}

fn has_update_order(service: &YamlField<'_>) -> bool {
    ["deploy", "update_config", "order"].into_iter().try_fold(service.node, |node, key| node.map()?.get(key)).is_some()
}

/// Sets the restart policy from `restart`, unless `deploy` contains one. A service becomes a job if
/// another service depends on its completion.
fn set_restart_policy(
    scope: &ComposeContext<'_>,
    key: &str,
    spec: &mut ServiceSpec,
    task: &mut TaskSpec,
    keys: &mut YamlMapReader<'_>,
) -> anyhow::Result<()> {
    let restart = keys
        .take("restart")
        .filter(|field| !field.text().is_ok_and(|text| text.is_empty()))
        .map(|field| restart_policy(&field))
        .transpose()?;
    let is_job = scope.awaited_jobs.contains(key) && spec.mode == ServiceMode::default();
    if is_job {
        spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    }
    if task.restart_policy.is_some() {
        return Ok(());
    }
    let with = |condition| RestartPolicy { condition, ..RestartPolicy::default() };
    task.restart_policy = match (restart, scope.settings.default_restart) {
        (Some(restart), _) => Some(restart),
        (None, _) if is_job || spec.schedule.is_some() => Some(with(RestartCondition::None)),
        (None, DefaultRestartCondition::Always) => None,
        (None, DefaultRestartCondition::OnFailure) => Some(with(RestartCondition::OnFailure)),
    };
    Ok(())
}

/// Converts the `restart` key of a service to a restart policy for tasks.
fn restart_policy(field: &YamlField<'_>) -> anyhow::Result<RestartPolicy> {
    let text = field.text()?;
    let (policy, attempts) =
        text.split_once(':').map_or((text.as_str(), None), |(policy, attempts)| (policy, Some(attempts)));
    let condition = match policy {
        "no" | "false" | "none" => RestartCondition::None,
        "always" | "unless-stopped" => RestartCondition::Any,
        "on-failure" => RestartCondition::OnFailure,
        _ => {
            return Err(field.error_here(format_args!(
                "invalid restart policy {text:?}: use no, always, on-failure or unless-stopped"
            )));
        }
    };
    let invalid = |attempts| field.error_here(format_args!("invalid number of restart attempts {attempts:?}"));
    let max_attempts = attempts.map(|attempts| attempts.parse().map_err(|_| invalid(attempts))).transpose()?;
    Ok(RestartPolicy { condition, max_attempts, ..RestartPolicy::default() })
}

fn pull_policy(field: &YamlField<'_>) -> anyhow::Result<PullPolicy> {
    let text = field.text()?;
    match text.as_str() {
        "always" | "refresh" | "daily" | "weekly" => Ok(PullPolicy::Always),
        "missing" | "if_not_present" => Ok(PullPolicy::Missing),
        "never" => Ok(PullPolicy::Never),
        "build" => Ok(PullPolicy::Build),
        text if text.starts_with("every_") => Ok(PullPolicy::Always),
        _ => Err(field.error_here(format_args!("invalid policy {text:?}: use always, missing, never or build"))),
    }
}

fn log_driver(field: &YamlField<'_>) -> anyhow::Result<Driver> {
    let mut keys = field.keys()?;
    let driver = Driver { name: keys.text("driver")?.unwrap_or_default(), options: keys.labels("options")? };
    keys.finish()?;
    Ok(driver)
}

/// Reads the `secrets` or `configs` of a service. `known` maps the top-level Compose keys to object
/// names in the cluster.
fn references(
    scope: &ComposeContext<'_>,
    keys: &mut YamlMapReader<'_>,
    kind: &'static str,
    known: &BTreeMap<String, String>,
) -> anyhow::Result<Vec<SecretOrConfigMount>> {
    let items = keys.items(kind)?;
    let mut references = items.iter().map(|field| reference(field, kind, known)).collect::<anyhow::Result<Vec<_>>>()?;

    // Compose mounts the file itself, with its owner and mode. One remark for each service is enough.
    let differs = |mount: &SecretOrConfigMount| {
        let default = FileTarget { name: mount.target.name.clone(), ..FileTarget::default() };
        mount.target == default && scope.from_files.contains(&(kind, mount.name.clone()))
    };
    if let Some(index) = references.iter().position(differs)
        && scope.settings.follows_compose()
    {
        scope.remark(
            &items[index],
            "the copy of the file belongs to root and has mode 0444, unless you set uid or mode",
        );
    }

    references.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(references)
}
