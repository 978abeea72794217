//! Endpoints that move applications from Docker, and back.

use axum::Json;
use axum::extract::Path;
use skep_api_types::adoption as api;
use skep_docker_api::networks;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::applications::adoptions::{self, AdoptionRequest};
use skep_manager_core::applications::choices::{Dialect, Questions};
use skep_manager_core::applications::services_of;
use skep_manager_core::control::Command;
use skep_model::Adoption;
use skep_model::adoption::{AdoptedCopy, AdoptionPhase};
use skep_model::port::{PortConfig, PublishMode};
use skep_model::work::Progress;
use skep_raft_store::Tables;

use crate::applications::{config_spec, now, read_deployment, secret_spec, sign};
use crate::volume_operations;

async fn read_request(
    state: &State,
    caller: &Caller,
    tables: &Tables,
    name: String,
    body: &JsonBody,
) -> Result<AdoptionRequest, ApiError> {
    let mut request: api::AdoptRequest = parse(body)?;
    let others = std::mem::take(&mut request.others);
    let all = || others.iter().map(|other| &other.request).chain([&request]);
    if all().any(|part| !part.others.is_empty()) {
        return Err(ApiError::bad_request("only the first application of an adoption can have Others"));
    }
    let ports = all().flat_map(|part| part.docker.hosts.values()).flat_map(|host| &host.ports);
    let ports = Vec::from_iter(ports.map(|port| PortConfig { publish_mode: PublishMode::Ingress, ..port.clone() }));

    let mut first = read_application(state, caller, tables, name, request, ports.clone()).await?;
    for api::OtherApplication { name, request } in others {
        first.others.push(read_application(state, caller, tables, name, request, ports.clone()).await?);
    }
    Ok(first)
}

/// `ports` are those that Docker is going to close.
async fn read_application(
    state: &State,
    caller: &Caller,
    tables: &Tables,
    name: String,
    request: api::AdoptRequest,
    ports: Vec<PortConfig>,
) -> Result<AdoptionRequest, ApiError> {
    let mut deployment =
        read_deployment(state, caller, tables, name, request.deployment, crate::applications::Purpose::Adopt(ports))
            .await?;
    sign(&mut deployment.options.origin, caller);
    // The leader deploys later, without a client that could answer questions or upload files.
    deployment.questions = Questions::Warn;
    // The volumes of Docker's swarm keep their meaning.
    if !request.docker.services.is_empty() {
        deployment.dialect = Dialect::Swarm;
    }
    deployment.project.directories.iter_mut().for_each(|directory| directory.has_files = false);

    let networks = request.networks.into_iter().map(|network| networks::create::overlay_spec(state, network));
    Ok(AdoptionRequest {
        deployment,
        docker: request.docker,
        sources: request.sources,
        node_labels: request.node_labels,
        networks: networks.collect::<Result<_, _>>()?,
        secrets: request.secrets.into_iter().map(secret_spec).collect(),
        configs: request.configs.into_iter().map(config_spec).collect(),
        shared: request.shared,
        certificates: request.certificates,
        others: Vec::new(),
    })
}

fn describe_copies(tables: &Tables, copies: &[AdoptedCopy]) -> Vec<api::PlannedCopy> {
    let describe = |copy: &AdoptedCopy| api::PlannedCopy {
        volume: copy.volume.clone(),
        node_id: copy.node.to_string(),
        node: tables.nodes.get(copy.node).map(|node| node.display_name()).unwrap_or_default(),
        source: copy.source.clone(),
        services: copy.users.iter().map(|user| user.service.clone()).collect(),
    };
    copies.iter().map(describe).collect()
}

pub(super) async fn plan(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<Json<api::AdoptionPlan>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let request = read_request(&state, &caller, &tables, name, &body).await?;
    let adoptions::AdoptionPlan { copies, warnings, deployed } = adoptions::dry_run(&tables, &request, now())?;
    let forecast = move || Vec::from_iter(deployed.into_iter().flat_map(|one| one.forecast()));
    let forecasts = tokio::task::spawn_blocking(forecast).await.map_err(ApiError::internal)?;
    let problems = forecasts.into_iter().map(|(name, forecast)| (name, forecast.problem));
    let problems = problems.filter(|(_, problem)| !problem.is_empty()).collect();
    Ok(Json(api::AdoptionPlan { copies: describe_copies(&tables, &copies), warnings, problems }))
}

pub(super) async fn start(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<Json<skep_api_types::operation::Started>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let request = Box::new(read_request(&state, &caller, &tables, name, &body).await?);
    crate::operations::start(&state, &caller, Command::Adopt { request }).await
}

pub(super) async fn undo(
    state: State,
    caller: Caller,
    Path(application): Path<String>,
) -> Result<Json<skep_api_types::operation::Started>, ApiError> {
    crate::operations::start(&state, &caller, Command::UndoAdoption { application }).await
}

pub(super) async fn list(state: State) -> Result<Json<Vec<api::Adoption>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let mut all = Vec::new();
    for adoption in tables.adoptions.iter() {
        let mut applications = adoptions::applications_of(&tables, adoption);
        all.push(api::Adoption {
            id: adoption.id.to_string(),
            operation: skep_manager_core::operations::adoption_id(adoption).to_string(),
            applications: adoption.applications().cloned().collect(),
            phase: adoption.phase,
            blocker: adoption.blocker.clone(),
            error: adoption.error.clone(),
            stopped_at: adoption.stopped_at,
            downtime: adoption.downtime,
            copies: describe_copies(&tables, &adoption.copies),
            parts: adoption.docker.ids().cloned().collect(),
            has_services: applications.any(|found| services_of(&tables, found).next().is_some()),
            progress: progress(&state, &tables, adoption).await,
        });
    }
    Ok(Json(all))
}

/// Adds up the progress of the nodes that are still copying.
async fn progress(state: &State, tables: &Tables, adoption: &Adoption) -> Option<Progress> {
    let mut sum: Option<Progress> = None;
    for &node in adoption.steps.keys().filter(|_| adoption.phase == AdoptionPhase::Copying) {
        let Some(work) = adoptions::work_id(adoption, node) else { continue };
        let Some(part) = volume_operations::progress_on(state, tables, node, work.operation).await else { continue };
        let sum = sum.get_or_insert_default();
        sum.done_bytes = sum.done_bytes.saturating_add(part.done_bytes);
        sum.total_bytes = sum.total_bytes.saturating_add(part.total_bytes);
    }
    sum
}
