//! Endpoints for applications and their releases.

pub(crate) mod access;
mod differences;
mod directories;
pub(crate) mod docker_conflicts;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use axum::Json;
use axum::extract::Path;
use differences::Values;
use serde::Deserialize;
use skep_api_types::application as api;
use skep_api_types::network::NetworkCreate;
use skep_api_types::payload::PayloadSpec;
use skep_docker_api::image_scope::{Admission, ImageScope};
use skep_docker_api::{networks, services, volumes};
use skep_http::json::{JsonBody, normalize_service, parse};
use skep_http::query::{Query, is_on};
use skep_http::{ApiError, Caller, State};
use skep_image_spec::name::with_default_tag;
use skep_images::credentials::Credentials;
use skep_manager_core::access::Rights;
use skep_manager_core::applications::choices::{
    Destination, Dialect, MissingCredentials, OnConflict, Orphans, Questions, TrustChange,
};
use skep_manager_core::applications::{
    self, Deployment, DryRun, LocalTag, Readiness, Rehearse, RolloutOptions, ServiceRequest, WantedImage,
};
use skep_manager_core::control::Command;
use skep_manager_core::outcome::Outcome;
use skep_manager_core::problems::{exclusive_warning, socket_warning, waiting_reason};
use skep_model::application::ApplicationSpec;
use skep_model::owned_image::OwnedImage;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::port::PortConfig;
use skep_model::risk::Risk;
use skep_model::service::EndpointSpec;
use skep_model::user::{Principal, Role};
use skep_model::{Application, ConfigSpec, NetworkSpec, NodeId, Release, SecretId, SecretSpec, ServiceSpec, Timestamp};
use skep_raft_store::{Key, Tables};

use crate::routes;

/// The query of the operations that return differences.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(super) struct ValuesQuery {
    /// Whether to show the values of variables, commands and labels. Only for admins.
    values: String,
}

impl ValuesQuery {
    fn values(&self) -> Values {
        if is_on(&self.values) { Values::All } else { Values::Harmless }
    }
}

pub(crate) fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

fn find<'a>(tables: &'a Tables, name: &str) -> Result<&'a Arc<Application>, ApiError> {
    let not_found = || ApiError::not_found(format!("application {name} does not exist: 'skep up' creates it"));
    tables.applications.by_name(name).ok_or_else(not_found)
}

pub(super) async fn inspect(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<api::Application>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let application = find(&tables, &name)?;
    let mut described = describe_application(&tables, application);
    if caller.may_see_details(&tables, application.owner()) {
        let key = || Key::Owner(application.owner());
        described.objects.extend(
            tables.secrets.find(key()).filter(|it| !it.is_external).map(|it| format!("secret {}", it.spec.name)),
        );
        described.objects.extend(
            tables.configs.find(key()).filter(|it| !it.is_external).map(|it| format!("config {}", it.spec.name)),
        );
        described.objects.extend(tables.networks.find(key()).map(|it| format!("network {}", it.spec.name)));
        let current = applications::release(&tables, application, application.current);
        described.warnings = current.map(|current| current.warnings.clone()).unwrap_or_default();
        if let Some(task) = described.rehearsal.as_ref().and_then(|rehearsal| rehearsal.failed_task) {
            described.rehearsal_log = skep_monitoring::problems::last_lines(&state, &tables, &task.to_string()).await;
        }
    }
    described.volumes = applications::volumes_of(&tables, application);
    let mounts = applications::services_of(&tables, application).flat_map(|service| service.spec.named_volumes());
    for (name, _) in mounts.filter(|(_, mount)| !mount.is_declared_volume()) {
        described.volumes.remove(&name);
    }
    for volume in tables.managed_volumes.find(Key::Owner(application.owner())) {
        if let Some(service) = volume.labels.get(skep_model::anonymous_volumes::SERVICE_LABEL) {
            described.anonymous_volumes.insert(volume.name.clone(), service.clone());
        }
        if let Some(path) = volume.project_path.as_ref().filter(|_| volume.has_data()) {
            described.directories.insert(volume.name.clone(), path.clone());
        }
    }
    let values = applications::releases(&tables, application).into_iter().flat_map(|release| &release.spec.values);
    described.value_files = values.flat_map(|values| values.files.clone()).collect();
    described.has_deployers =
        skep_manager_core::access::ownership::deployers(&tables, application.owner()).next().is_some();
    Ok(Json(described))
}

/// Returns an application with its releases and the progress of its services.
#[must_use]
pub fn describe_application(tables: &Tables, application: &Application) -> api::Application {
    let mut services = Vec::new();
    for (service, mut progress) in applications::progress(tables, application, now()) {
        let is_awaited =
            application.rollout.as_ref().is_some_and(|rollout| rollout.services.contains(&service.spec.name));
        if let Some((closed, _)) =
            progress.closed_port.filter(|_| is_awaited && progress.readiness != Readiness::Failed)
        {
            progress.readiness = Readiness::Starting;
            progress.detail = closed.to_string();
        }
        let state = match progress.readiness {
            Readiness::Starting => api::ServiceState::Starting,
            Readiness::Running => api::ServiceState::Running,
            Readiness::Finished => api::ServiceState::Finished,
            Readiness::Scheduled => api::ServiceState::Scheduled,
            Readiness::Stopped => api::ServiceState::Stopped,
            Readiness::Failed => api::ServiceState::Failed,
        };
        let failed = progress.failed.iter();
        let failed = failed.map(|task| api::FailedTask { id: task.id.to_string(), error: task.status.error.clone() });
        let name = service.spec.name.clone();
        let failed_tasks = failed.collect();
        let waiting = (state == api::ServiceState::Starting).then(|| waiting_reason(tables, &service)).flatten();
        let detail = waiting.map_or(progress.detail, |it| it.cause);
        services.push(api::ServiceStatus { name, state, detail, failed_tasks });
    }
    services.sort_by(|a, b| a.name.cmp(&b.name));
    api::Application {
        name: application.name.clone(),
        current: application.current,
        is_rolling_out: application.rollout.is_some(),
        releases: applications::releases(tables, application).into_iter().map(|found| describe(found)).collect(),
        services,
        // A rehearsal that was cancelled or replaced has no result.
        rehearsal: application.rehearsal.clone().filter(|rehearsal| {
            rehearsal.result.is_some() || application.pending.as_ref().is_some_and(|it| it.id == rehearsal.operation)
        }),
        is_removing: application.removal.is_some() || application.preview().is_some_and(|it| it.is_removing()),
        ..api::Application::default()
    }
}

fn describe(release: &Release) -> api::Release {
    api::Release {
        number: release.number,
        operation: release.id.to_string(),
        created_at: release.created_at(),
        origin: release.origin.clone(),
        reason: release.reason.clone(),
        state: release.state.clone(),
        risks: release.risks.clone(),
        preparation: release.preparation.clone(),
    }
}

fn options(api::RolloutOptions { origin, timeout, no_rollback, accept }: api::RolloutOptions) -> RolloutOptions {
    RolloutOptions { origin, timeout, no_rollback, accepted: accept, ..RolloutOptions::default() }
}

/// Returns the image that a deployment would keep for a tag.
fn kept_image(scope: &ImageScope, wanted: WantedImage<'_>) -> Option<String> {
    let rights = scope.deployer.clone().map_or(Rights::Admin, Rights::Deployer);
    let local = LocalTag { tagged_at: scope.tagged_at(wanted.tag) };
    let kept = applications::kept_image(&scope.tables, scope.application().ok()?, &rights, wanted, local)?;
    Some(kept.spec.task_template.container.image.clone())
}

pub(super) async fn kept_images(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<Json<BTreeMap<String, String>>, ApiError> {
    let api::ImageQuery { images, adopts } = parse(&body)?;
    let tables = state.swarm.manager().await?.read().await?;
    // Clients ask this first, so they stop before they build or pull anything.
    if !adopts {
        docker_conflicts::check_project(&state, &tables, &name).await?;
    }
    let scope = ImageScope::new(&state, tables, &caller, &name)?;
    let find = |(tag, digest): (String, Option<String>)| {
        let wanted = WantedImage { service: "", tag: &tag, build_digest: digest.as_deref() };
        let image = kept_image(&scope, wanted)?;
        Some((tag, image))
    };
    Ok(Json(images.into_iter().filter_map(find).collect()))
}

/// The reason for reading a deployment.
pub(crate) enum Purpose {
    Deploy,
    Plan,
    /// Docker is going to close these ports.
    Adopt(Vec<PortConfig>),
}

/// Converts a service of the application `name`, and chooses its images. Also returns the new entries for them.
async fn read_service(
    state: &State,
    scope: &ImageScope,
    name: &str,
    service: api::ServiceRequest,
    released: &[&ServiceSpec],
    admission: Admission,
) -> Result<(ServiceRequest, Vec<OwnedImage>), ApiError> {
    let api::ServiceRequest { mut spec, build_digest, refresh_image, automatic_order, needs_host_files, registry_auth } =
        service;
    let automatic_order = automatic_order.unwrap_or_else(|| spec.update_config.is_none());
    let requires_platform = !spec.task_template.placement.platforms.is_empty();
    Credentials::from_header(registry_auth.expose()).map_err(ApiError::bad_request)?;
    normalize_service(&mut spec)?;
    services::check_version(&scope.tables, &spec)?;
    skep_docker_api::setting_labels::apply_to_service(&mut spec)?;
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), name.to_owned());
    spec.name_anonymous_volumes(&[]).map_err(ApiError::bad_request)?;

    // The leader decides again whether the image stays. The platforms must be those of the same image.
    let tag = with_default_tag(&spec.task_template.container.image);
    let wanted = WantedImage { service: &spec.name, tag: &tag, build_digest: build_digest.as_deref() };
    let kept = kept_image(scope, wanted).filter(|_| !refresh_image);
    let keeps_image = kept.is_some().then(|| LocalTag { tagged_at: scope.tagged_at(&tag) });
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    container.registry_auth = registry_auth;
    if let Some(image) = kept {
        container.image = image;
    }
    let mut entries = Vec::new();
    if scope.is_confined() {
        entries = scope.admit(&mut spec, admission).await?;
    } else if keeps_image.is_none() {
        services::images::pin(state, scope, &mut spec).await?;
        if let Some(before) = scope.tables.services.by_name(&spec.name).filter(|_| admission == Admission::Pull) {
            services::images::require_obtainable(state, scope, before, &spec).await?;
        }
    }
    services::platforms::restrict(state, released, &mut spec).await?;
    if keeps_image.is_some() {
        Arc::make_mut(&mut spec.task_template).container.image = tag;
    }
    let request = ServiceRequest {
        spec,
        build_digest,
        keeps_image,
        automatic_order,
        requires_platform,
        needs_host_files,
        files_node: None,
    };
    Ok((request, entries))
}

/// Converts a request, and adds what only this host knows: its images, volumes and files. Also checks it against
/// the host's networks, and the ports of its programs.
pub(crate) async fn read_deployment(
    state: &State,
    caller: &Caller,
    tables: &Tables,
    name: String,
    mut request: api::DeployRequest,
    purpose: Purpose,
) -> Result<Deployment, ApiError> {
    let scope = ImageScope::new(state, Arc::new(tables.clone()), caller, &name)?;
    let (admission, adopted_ports) = match purpose {
        Purpose::Deploy => (Admission::Pull, Vec::new()),
        Purpose::Plan => (Admission::Plan, Vec::new()),
        Purpose::Adopt(ports) => (Admission::Pull, ports),
    };
    skep_http::sealing::open(tables, &name, &mut request)?;
    // The pattern names each field, so that a new one cannot be forgotten here.
    let api::DeployRequest {
        services: wanted_services,
        unselected,
        remove_orphans,
        networks: wanted_networks,
        volumes,
        secrets,
        configs,
        mut external_volumes,
        has_host_files,
        mut project,
        answers_questions,
        answers,
        follows_compose,
        per_replica,
        force_recreate,
        ignores_docker_volumes: _,
        keep_registry_auth,
        trust,
        based_on,
        force,
        is_preview,
        generated_secrets,
        values,
        warnings,
        options: rollout,
        rehearses,
        patches,
    } = request;
    let running = tables.applications.by_name(&name).into_iter().flat_map(|it| applications::services_of(tables, it));
    let endpoint_spec = Some(EndpointSpec { ports: adopted_ports, ..EndpointSpec::default() });
    let adopted = ServiceSpec { endpoint_spec, ..ServiceSpec::default() };
    let running: Vec<&ServiceSpec> = running.map(|service| &service.spec).chain([&adopted]).collect();
    let releases = tables.applications.by_name(&name).map(|it| applications::releases(tables, it)).unwrap_or_default();
    let released = releases.iter().rev().flat_map(|release| &release.spec.services);
    let released: Vec<&ServiceSpec> = released.map(|service| &service.spec).collect();
    let mut services = Vec::new();
    let mut images = Vec::new();
    for service in wanted_services {
        let (service, entries) = read_service(state, &scope, &name, service, &released, admission).await?;
        images.extend(entries);
        let is_closed = follows_compose && api::has_only_internal_networks(&service.spec, &wanted_networks);
        if !is_preview && !is_closed {
            services::check_ports(state, &service.spec, &running)?;
        }
        services.push(service);
    }
    let networks = read_networks(state, tables, wanted_networks)?;

    // This node may not have reported a new volume yet.
    external_volumes.retain(|name| state.engine.volumes().get(name).is_err());
    let own_node = state.swarm.manager().await?.node();
    let host_node = (has_host_files && caller.role() == Role::Admin).then_some(own_node);
    if let Some(node) = host_node {
        directories::locate(&mut project, node);
        directories::find_lost_places(tables, &name, &mut project, node);
    }

    // A client that does not know these settings must not switch them off.
    let kept = tables.applications.by_name(&name).filter(|_| rehearses.is_none());
    Ok(Deployment {
        application: name,
        services,
        unselected,
        orphans: if remove_orphans { Orphans::Remove } else { Orphans::Keep },
        networks,
        volumes: volumes.into_iter().map(volumes::cluster::spec).collect(),
        secrets: secrets.into_iter().map(secret_spec).collect(),
        configs: configs.into_iter().map(config_spec).collect(),
        external_volumes,
        host_node,
        project,
        questions: if answers_questions { Questions::Ask } else { Questions::Warn },
        answers,
        missing_credentials: if keep_registry_auth { MissingCredentials::Keep } else { MissingCredentials::Remove },
        based_on,
        on_conflict: if force { OnConflict::Replace } else { OnConflict::Refuse },
        trust: if trust { TrustChange::Grant } else { TrustChange::Keep },
        options: RolloutOptions { warnings, ..options(rollout) },
        destination: if is_preview { Destination::Preview } else { Destination::Application },
        generated_secrets,
        dialect: if follows_compose { Dialect::Compose } else { Dialect::Swarm },
        per_replica,
        force_recreate,
        values,
        images,
        rehearse: Rehearse::No,
        patches: patches.or_else(|| kept?.patches.clone()),
        requires_rehearsal: rehearses == Some(true) || kept.is_some_and(|kept| kept.requires_rehearsal),
    })
}

fn read_networks(state: &State, tables: &Tables, wanted: Vec<NetworkCreate>) -> Result<Vec<NetworkSpec>, ApiError> {
    let mut networks = Vec::new();
    for network in wanted {
        if state.engine.networks().list().iter().any(|local| local.name == network.name)
            && tables.networks.by_name(&network.name).is_none()
        {
            return Err(ApiError::conflict(format!("network with name {} already exists on this host", network.name)));
        }
        networks.push(networks::create::overlay_spec(state, network)?);
    }
    Ok(networks)
}

pub(crate) fn secret_spec(PayloadSpec { name, labels, data, templating }: PayloadSpec) -> SecretSpec {
    SecretSpec { name, labels, data, templating, driver: None }
}

pub(crate) fn config_spec(PayloadSpec { name, labels, data, templating }: PayloadSpec) -> ConfigSpec {
    ConfigSpec { name, labels, data, templating }
}

/// Returns the version and the name of each secret that a service's tasks or routes use.
fn used_secrets(spec: &ServiceSpec) -> impl Iterator<Item = (SecretId, &String)> {
    let mounted = spec.task_template.container.secrets.iter().map(|secret| (secret.secret_id, &secret.secret_name));
    mounted.chain(spec.route_secrets().filter_map(|secret| Some((secret.id?, &secret.name))))
}

/// Checks a deployment, and describes its changes. `node` is the ID of this node.
fn dry_run(
    tables: &Tables,
    caller: &Caller,
    node: NodeId,
    deployment: &Deployment,
    values: Values,
) -> Result<(DryRun, api::Changes), ApiError> {
    let dry_run = applications::dry_run(tables, caller.principal(), deployment, now())?;
    let mut warnings = routes::port_warnings(tables, node, &dry_run.after);
    warnings.extend(routes::firewall_warnings(&dry_run.tables, &dry_run.after));
    warnings.extend(dry_run.notes.warnings.iter().cloned());
    warnings.extend(services::warnings::trust_warnings(tables, &dry_run.tables));
    for wanted in &deployment.networks {
        let differs = |found: &NetworkSpec| NetworkSpec { labels: wanted.labels.clone(), ..found.clone() } != *wanted;
        if dry_run.tables.networks.by_name(&wanted.name).is_some_and(|found| differs(&found.spec)) {
            let name = &wanted.name;
            let application = &deployment.application;
            warnings
                .push(format!("network {name} exists with other settings: 'skep down -p {application}' removes it"));
        }
    }
    for service in &dry_run.after.services {
        let before = dry_run.before.service(&service.spec.name);
        for (id, name) in used_secrets(&service.spec) {
            let is_used = before.is_none_or(|before| used_secrets(&before.spec).any(|(used, _)| used == id));
            if !is_used && tables.secrets.get(id).is_some_and(|it| it.spec.name != *name) {
                warnings
                    .push(format!("secret {name} returns to an earlier value: if it was rotated, update its source"));
            }
        }
        warnings.extend(service.spec.warnings());
        warnings.extend(skep_manager_core::managed_volumes::empty_start_warnings(&dry_run.tables, &service.spec));
    }
    let specs: Vec<&ServiceSpec> = dry_run.after.services.iter().map(|service| &service.spec).collect();
    warnings.extend(skep_manager_core::managed_volumes::plan_warnings(tables, &specs));
    warnings.extend(specs.iter().filter_map(|spec| exclusive_warning(tables, spec)));
    let deployed = applications::services_of(&dry_run.tables, &dry_run.application);
    warnings.extend(deployed.filter_map(|service| socket_warning(&dry_run.tables, service.owner, &service.spec)));
    warnings.sort();
    warnings.dedup();
    let services = differences::compare(&dry_run.before, &dry_run.after, values);
    let changes = api::Changes {
        is_new: dry_run.is_needed,
        services,
        warnings,
        kept_files: dry_run.notes.kept_files.clone(),
        notes: dry_run.notes.files.clone(),
        questions: dry_run.notes.questions.clone(),
        missing_seeds: dry_run.notes.missing_seeds.clone(),
        risks: dry_run.notes.risks.clone(),
        ..api::Changes::default()
    };
    Ok((dry_run, changes))
}

pub(super) async fn plan(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<ValuesQuery>,
    body: JsonBody,
) -> Result<Json<api::Changes>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let request: api::DeployRequest = parse(&body)?;
    let ignores_volumes = request.ignores_docker_volumes;
    let mut deployment = read_deployment(&state, &caller, &tables, name, request, Purpose::Plan).await?;
    // A plan is also useful while a deployment would have to wait.
    let resource = tables
        .applications
        .by_name(&deployment.application)
        .map(|found| skep_model::operation::Resource::Application(found.id));
    deployment.on_conflict =
        if resource.is_some_and(|resource| skep_manager_core::operations::holder_of(&tables, resource).is_some()) {
            OnConflict::Replace
        } else {
            OnConflict::Refuse
        };
    let (dry_run, mut changes) = dry_run(&tables, &caller, manager.node(), &deployment, query.values())?;
    docker_conflicts::check(&state, &tables, &deployment, &dry_run, ignores_volumes).await?;
    changes.notes.extend(deployment.services.iter().filter_map(|service| services::platforms::note(&tables, service)));
    let mut forecasts = tokio::task::spawn_blocking(move || dry_run.forecast()).await.map_err(ApiError::internal)?;
    for service in &mut changes.services {
        if let Some(forecast) = forecasts.remove(&service.name) {
            service.stopped_tasks = forecast.stopped;
            service.new_tasks = forecast.started;
            service.problem = forecast.problem;
            service.pauses = forecast.pauses;
        }
    }
    Ok(Json(changes))
}

/// Replaces the author that the client has reported, if the cluster knows the user.
pub(crate) fn sign(origin: &mut skep_model::application::Origin, caller: &Caller) {
    if caller.principal() != Principal::Root || origin.user.is_empty() {
        origin.user = caller.name();
    }
}

pub(super) async fn deploy(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<ValuesQuery>,
    body: JsonBody,
) -> Result<Json<api::Changes>, ApiError> {
    submit(state, caller, name, query.values(), body, Rehearse::No).await
}

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(super) struct RehearseQuery {
    /// Whether to deploy after a pass.
    deploy: String,
    /// Whether to show the values of variables, commands and labels. Only for admins.
    values: String,
}

pub(super) async fn rehearse(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    Query(RehearseQuery { deploy, values }): Query<RehearseQuery>,
    body: JsonBody,
) -> Result<Json<api::Changes>, ApiError> {
    let rehearse = if is_on(&deploy) { Rehearse::First } else { Rehearse::Only };
    submit(state, caller, name, ValuesQuery { values }.values(), body, rehearse).await
}

async fn submit(
    state: State,
    caller: Caller,
    name: String,
    values: Values,
    body: JsonBody,
    rehearse: Rehearse,
) -> Result<Json<api::Changes>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let request: api::DeployRequest = parse(&body)?;
    let ignores_volumes = request.ignores_docker_volumes;
    let mut deployment =
        Box::new(read_deployment(&state, &caller, &tables, name.clone(), request, Purpose::Deploy).await?);
    let can_rehearse = deployment.dialect == Dialect::Compose && deployment.destination == Destination::Application;
    if rehearse != Rehearse::No && !can_rehearse {
        return Err(ApiError::bad_request("only a deployment of 'skep up' can be rehearsed, and no preview or stack"));
    }
    let follows_rule = rehearse == Rehearse::No && can_rehearse && deployment.requires_rehearsal;
    deployment.rehearse = if follows_rule { Rehearse::First } else { rehearse };
    sign(&mut deployment.options.origin, &caller);
    let (dry_run, mut changes) = dry_run(&tables, &caller, manager.node(), &deployment, values)?;
    let is_changed =
        |name: &str| changes.services.iter().any(|it| it.name == name && it.action != api::ServiceAction::Keep);
    let changed = deployment.services.iter().filter(|service| is_changed(&service.spec.name));
    changes.notes.extend(changed.filter_map(|service| services::platforms::note(&tables, service)));
    docker_conflicts::check(&state, &tables, &deployment, &dry_run, ignores_volumes).await?;
    if dry_run.notes.needs_client() {
        return Ok(Json(api::Changes { is_new: false, ..changes }));
    }
    let outcome = if changes.is_new {
        deployment.options.warnings.extend(changes.warnings.iter().cloned());
        manager.execute(caller.principal(), Command::Deploy { deployment }).await?
    } else {
        Outcome::Done
    };
    let tables = manager.read().await?;
    let operation = services::created(outcome.clone());
    let release = match created_release(&tables, outcome).map(|new| new.number).or(dry_run.notes.held_release) {
        Some(number) => number,
        None if rehearse == Rehearse::Only => 0,
        None => find(&tables, &name)?.current,
    };
    Ok(Json(api::Changes { release, is_new: !operation.is_empty(), operation, ..changes }))
}

fn created_release(tables: &Tables, outcome: Outcome) -> Option<&Arc<Release>> {
    tables.releases.get(services::created(outcome).parse().ok()?)
}

pub(super) async fn roll_back(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<ValuesQuery>,
    body: JsonBody,
) -> Result<Json<api::Changes>, ApiError> {
    let request: api::RollbackRequest = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let application = find(&tables, &name)?;
    let before = applications::running_spec(&tables, application);
    let mut options = RolloutOptions { code_only: request.code_only, ..options(request.options) };
    sign(&mut options.origin, &caller);
    let planned = applications::dry_run_rollback(&tables, caller.principal(), &name, request.to, &options, now())?;
    let mut changes = api::Changes {
        services: differences::compare(&before, &planned.spec, query.values()),
        risks: planned.risks.clone(),
        rollback_target: planned.reason.rollback_target(),
        ..api::Changes::default()
    };
    if changes.risks.iter().any(Risk::prevents_release) {
        return Ok(Json(changes));
    }

    let command = Command::RollBackApplication { name: name.clone(), to: changes.rollback_target, options };
    let outcome = manager.execute(caller.principal(), command).await?;
    let after = manager.read().await?;
    let removed = || ApiError::conflict(format!("application {name} was removed in the meantime"));
    let release = created_release(&after, outcome).ok_or_else(removed)?;
    changes.warnings = services::warnings::trust_warnings(&tables, &after);
    if applications::git::source_of(&after, release.application).is_some() {
        changes.notes.push(format!("Pushes are not deployed until you run 'skep git resume -p {name}'."));
    }
    Ok(Json(api::Changes { release: release.number, is_new: true, ..changes }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub(super) struct DiffQuery {
    from: u64,
    to: u64,
    /// Whether to show the values of variables, commands and labels. Only for admins.
    #[serde(default)]
    values: String,
}

pub(super) async fn diff(
    state: State,
    Path(name): Path<String>,
    Query(DiffQuery { from, to, values }): Query<DiffQuery>,
) -> Result<Json<api::Changes>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let application = find(&tables, &name)?;
    let spec = |number| {
        let found = applications::release(&tables, application, number).map(|release| &release.spec);
        found.ok_or_else(|| ApiError::not_found(format!("application {name} has no release {number}")))
    };
    let services = differences::compare(spec(from)?, spec(to)?, ValuesQuery { values }.values());
    Ok(Json(api::Changes { release: to, services, ..api::Changes::default() }))
}

/// Returns the changed settings of a release, without their values: `web: image, environment; db added`.
#[must_use]
pub fn summarize_release(application: &str, before: &ApplicationSpec, after: &ApplicationSpec) -> String {
    let describe = |change: api::ServiceChange| {
        let name =
            change.name.strip_prefix(application).and_then(|rest| rest.strip_prefix('_')).unwrap_or(&change.name);
        let mut keys: Vec<&str> =
            change.fields.iter().filter_map(|it| it.field.split(['.', '[', ' ']).next()).collect();
        keys.dedup();
        match change.action {
            api::ServiceAction::Keep => None,
            api::ServiceAction::Create => Some(format!("{name} added")),
            api::ServiceAction::Remove => Some(format!("{name} removed")),
            api::ServiceAction::Update if keys.is_empty() => Some(format!("{name} changed")),
            api::ServiceAction::Update => Some(format!("{name}: {}", keys.join(", "))),
        }
    };
    let changes = differences::compare(before, after, Values::Harmless);
    changes.into_iter().filter_map(describe).collect::<Vec<_>>().join("; ")
}

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(super) struct RemoveQuery {
    /// The volumes of the application to put into the trash, separated by commas. Their backups stay.
    volumes: String,
}

pub(super) async fn remove(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<Json<skep_api_types::operation::Started>, ApiError> {
    let volumes = query.volumes.split_terminator(',').map(str::to_owned).collect();
    crate::operations::start(&state, &caller, Command::RemoveApplication { name, volumes }).await
}
