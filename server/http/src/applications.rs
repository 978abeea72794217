//! Endpoints for applications and their releases.

mod differences;

use std::sync::Arc;
use std::time::SystemTime;

use axum::Json;
use axum::extract::Path;
use differences::Values;
use serde::Deserialize;
use skep_api_types::application as api;
use skep_api_types::payload::PayloadSpec;
use skep_images::credentials::Credentials;
use skep_manager_core::applications;
use skep_manager_core::applications::{Deployment, Preview, Readiness, RolloutOptions};
use skep_manager_core::control::Command;
use skep_manager_core::outcome::Outcome;
use skep_manager_core::problems::{socket_warning, waiting_reason};
use skep_model::application::{ApplicationService, ApplicationSpec};
use skep_model::user::Principal;
use skep_model::{Application, ConfigSpec, NetworkSpec, NodeId, Release, SecretId, SecretSpec, ServiceSpec, Timestamp};
use skep_raft_store::Tables;

use crate::json::{JsonBody, normalize_service, parse};
use crate::query::{Query, is_on};
use crate::{ApiError, Caller, State, networks, routes, services, volumes};

/// The label with the name of a service's image in its Compose file.
const IMAGE_LABEL: &str = "com.docker.stack.image";

/// The query of the operations that return differences.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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

fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

fn find<'a>(tables: &'a Tables, name: &str) -> Result<&'a Arc<Application>, ApiError> {
    let not_found = || ApiError::not_found(format!("application {name} has no releases: 'skep up' creates the first"));
    tables.applications.by_name(name).ok_or_else(not_found)
}

pub(super) async fn inspect(state: State, Path(name): Path<String>) -> Result<Json<api::Application>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    Ok(Json(describe_application(&tables, find(&tables, &name)?)))
}

/// Returns an application with its releases and the progress of its services.
#[must_use]
pub fn describe_application(tables: &Tables, application: &Application) -> api::Application {
    let mut services = Vec::new();
    for (service, progress) in applications::progress(tables, application, now()) {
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
        let (name, failed_tasks) = (service.spec.name.clone(), failed.collect());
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
    }
}

fn describe(release: &Release) -> api::Release {
    let image = |service: &ApplicationService| api::ReleaseImage {
        name: service.spec.labels.get(IMAGE_LABEL).cloned().unwrap_or_default(),
        pinned: service.spec.task_template.container.image.clone(),
        build_digest: service.build_digest.clone(),
    };
    api::Release {
        number: release.number,
        created_at: release.meta.created_at,
        origin: release.origin.clone(),
        reason: release.reason.clone(),
        state: release.state.clone(),
        images: release.spec.services.iter().map(image).collect(),
    }
}

fn options(api::RolloutOptions { origin, timeout, no_rollback }: api::RolloutOptions) -> RolloutOptions {
    RolloutOptions { origin, timeout, no_rollback }
}

/// Converts a request, and checks it against this host: its networks, and the ports of its programs.
async fn read_deployment(
    state: &State,
    tables: &Tables,
    name: String,
    body: &JsonBody,
) -> Result<Deployment, ApiError> {
    let request: api::DeployRequest = parse(body)?;
    let running: Vec<&ServiceSpec> = applications::services_of(tables, &name).map(|service| &service.spec).collect();
    let mut spec = ApplicationSpec::default();
    for api::ServiceRequest { spec: mut service, build_digest, registry_auth } in request.services {
        Credentials::from_header(registry_auth.expose()).map_err(ApiError::bad_request)?;
        normalize_service(&mut service)?;
        crate::setting_labels::apply_to_service(&mut service)?;
        service.name_anonymous_volumes(&[]).map_err(ApiError::bad_request)?;
        services::check_ports(state, &service, &running)?;
        services::platforms::restrict(state, tables, &mut service).await;
        Arc::make_mut(&mut service.task_template).container.registry_auth = registry_auth;
        spec.services.push(ApplicationService { spec: service, build_digest });
    }
    for network in request.networks {
        if state.engine.networks().list().iter().any(|local| local.name == network.name)
            && tables.networks.by_name(&network.name).is_none()
        {
            return Err(ApiError::conflict(format!("network with name {} already exists on this host", network.name)));
        }
        spec.networks.push(networks::create::overlay_spec(state, network)?);
    }
    spec.volumes = request.volumes.into_iter().map(volumes::cluster::spec).collect();
    let secret =
        |PayloadSpec { name, labels, data, templating }| SecretSpec { name, labels, data, templating, driver: None };
    let config = |PayloadSpec { name, labels, data, templating }| ConfigSpec { name, labels, data, templating };
    Ok(Deployment {
        application: name,
        spec,
        secrets: request.secrets.into_iter().map(secret).collect(),
        configs: request.configs.into_iter().map(config).collect(),
        removed: request.removed,
        based_on: request.based_on,
        force: request.force,
        options: options(request.options),
    })
}

/// Returns the version and the name of each secret that a service's tasks or routes use.
fn used_secrets(spec: &ServiceSpec) -> impl Iterator<Item = (SecretId, &String)> {
    let mounted = spec.task_template.container.secrets.iter().map(|secret| (secret.secret_id, &secret.secret_name));
    mounted.chain(spec.route_secrets().filter_map(|secret| Some((secret.id?, &secret.name))))
}

/// Checks a deployment, and describes its changes. `node` is the ID of this node.
fn preview(
    tables: &Tables,
    caller: &Caller,
    node: NodeId,
    deployment: &Deployment,
    values: Values,
) -> Result<(Preview, api::Changes), ApiError> {
    let preview = applications::preview(tables, caller.principal(), deployment.clone(), now())?;
    let mut warnings = routes::port_warnings(tables, node, &deployment.spec);
    for wanted in &deployment.spec.networks {
        let differs = |found: &NetworkSpec| NetworkSpec { labels: wanted.labels.clone(), ..found.clone() } != *wanted;
        if tables.networks.by_name(&wanted.name).is_some_and(|found| differs(&found.spec)) {
            let (name, application) = (&wanted.name, &deployment.application);
            warnings
                .push(format!("network {name} exists with other settings: 'skep down -p {application}' removes it"));
        }
    }
    for service in &preview.after.services {
        let before = preview.before.service(&service.spec.name);
        for (id, name) in used_secrets(&service.spec) {
            let is_used = before.is_none_or(|before| used_secrets(&before.spec).any(|(used, _)| used == id));
            if !is_used && tables.secrets.get(id).is_some_and(|it| it.spec.name != *name) {
                warnings
                    .push(format!("secret {name} returns to an earlier value: if it was rotated, update its source"));
            }
        }
        warnings.extend(service.spec.warnings());
        warnings.extend(skep_manager_core::managed_volumes::empty_start_warnings(tables, &service.spec));
    }
    let deployed = applications::services_of(&preview.tables, &deployment.application);
    warnings.extend(deployed.filter_map(|service| socket_warning(&preview.tables, &service.spec)));
    warnings.sort();
    warnings.dedup();
    let services = differences::compare(&preview.before, &preview.after, values);
    let changes = api::Changes { release: 0, is_new: preview.is_needed, services, warnings };
    Ok((preview, changes))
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
    let mut deployment = read_deployment(&state, &tables, name, &body).await?;
    // A plan is also useful while another release is being deployed.
    deployment.force = tables.applications.by_name(&deployment.application).is_some_and(|it| it.rollout.is_some());
    let (preview, mut changes) = preview(&tables, &caller, manager.node(), &deployment, query.values())?;
    let mut forecasts = tokio::task::spawn_blocking(move || preview.forecast()).await.map_err(ApiError::internal)?;
    for service in &mut changes.services {
        if let Some(forecast) = forecasts.remove(&service.name) {
            (service.stopped_tasks, service.new_tasks) = (forecast.stopped, forecast.started);
            service.problem = forecast.problem;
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
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let mut deployment = Box::new(read_deployment(&state, &tables, name.clone(), &body).await?);
    sign(&mut deployment.options.origin, &caller);
    let (_, changes) = preview(&tables, &caller, manager.node(), &deployment, query.values())?;
    let outcome = if changes.is_new {
        manager.execute(caller.principal(), Command::Deploy { deployment }).await?
    } else {
        Outcome::Done
    };
    let tables = manager.read().await?;
    let created = created_release(&tables, outcome);
    let release = created.map_or_else(|| find(&tables, &name).map(|found| found.current), |new| Ok(new.number))?;
    Ok(Json(api::Changes { release, is_new: created.is_some(), ..changes }))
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
    let before = applications::release(&tables, application, application.current).map(|found| found.spec.clone());
    let mut options = options(request.options);
    sign(&mut options.origin, &caller);
    let command = Command::RollBackApplication { name: name.clone(), to: request.to, options };
    let outcome = manager.execute(caller.principal(), command).await?;
    let tables = manager.read().await?;
    let removed = || ApiError::conflict(format!("application {name} was removed in the meantime"));
    let release = created_release(&tables, outcome).ok_or_else(removed)?;
    let services = differences::compare(&before.unwrap_or_default(), &release.spec, query.values());
    Ok(Json(api::Changes { release: release.number, is_new: true, services, warnings: Vec::new() }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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

pub(super) async fn remove(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    find(&*manager.read().await?, &name)?;
    manager.execute(caller.principal(), Command::RemoveApplication { name }).await?;
    Ok(())
}
