//! Endpoints that read from the Docker Engine on this host, for `skep adopt`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path as FilePath;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::Method;
use futures::{TryFutureExt as _, TryStreamExt as _};
use serde::Deserialize;
use skep_api_types::docker::{Claim, Details, DetailsRequest, ImageImport, Inventory};
use skep_docker::{Docker, DockerError, Installation};
use skep_http::json::{JsonBody, parse};
use skep_http::query::Query;
use skep_http::stream::read_body;
use skep_http::{ApiError, State, lookup, node_calls};
use skep_image_spec::name::{familiar, with_default_tag};
use skep_model::SecretBytes;

/// The time after which a size is left out. It is only for display.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails with status 404 if the host has no Docker.
pub(super) async fn inventory() -> Result<Json<Inventory>, ApiError> {
    match Docker::connect().await {
        Err(DockerError::NotRunning) if !Installation::find().is_some_and(|docker| docker.has_data()) => {
            Err(ApiError::not_found("this host has no Docker"))
        }
        docker => {
            let mut inventory = docker?.inventory().await?;
            for container in inventory.containers.iter().filter(|container| container.state.pid != 0) {
                inventory
                    .listening_ports
                    .insert(container.id.clone(), skep_worker::reachable_ports(container.state.pid).await);
            }
            Ok(Json(inventory))
        }
    }
}

pub(super) async fn claims() -> Result<String, ApiError> {
    let claims = match Docker::connect().await {
        Err(DockerError::NotRunning) => {
            let Some(docker) = Installation::find() else { return Ok(String::new()) };
            let volumes = docker.filled_volumes().into_iter().map(Claim::Volume);
            volumes.chain(docker.stopped_containers().into_iter().map(Claim::Workload)).collect()
        }
        docker => docker?.claims().await?,
    };
    let line = |claim: &Claim| Ok(serde_json::to_string(claim).map_err(ApiError::internal)? + "\n");
    claims.iter().map(line).collect()
}

#[derive(Deserialize)]
pub(super) struct FileQuery {
    path: String,
}

pub(super) async fn files(
    Path(id): Path<String>,
    Query(query): Query<FileQuery>,
) -> Result<Json<BTreeMap<String, SecretBytes>>, ApiError> {
    Ok(Json(Docker::connect().await?.files(&id, &query.path).await?))
}

pub(super) async fn secret(Path((id, secret)): Path<(String, String)>) -> Result<Json<SecretBytes>, ApiError> {
    Ok(Json(Docker::connect().await?.secret(&id, &secret).await?))
}

/// Ends a measurement at a deadline.
struct Until(std::time::Instant);

impl skep_volume_copy::Observer for Until {
    fn is_cancelled(&self) -> bool {
        std::time::Instant::now() > self.0
    }

    fn set_progress(&self, _: u64, _: u64) {}
}

pub(super) async fn details(body: JsonBody) -> Result<Json<Details>, ApiError> {
    let request: DetailsRequest = parse(&body)?;
    let docker = Docker::connect().await?;
    let mut details = Details::default();
    for id in request.containers {
        details.written.insert(id.clone(), docker.written_files(&id).await?);
    }
    let deadline = Until(std::time::Instant::now() + MEASURE_TIMEOUT);
    let measure =
        move |path: String| Some((path.clone(), skep_volume_copy::disk_usage(FilePath::new(&path), &deadline).ok()?));
    let measuring = tokio::task::spawn_blocking(move || request.directories.into_iter().filter_map(measure).collect());
    details.sizes = measuring.await.map_err(ApiError::internal)?;
    Ok(Json(details))
}

pub(super) async fn save_image(Path(id): Path<String>) -> Result<Body, ApiError> {
    let docker = Docker::connect().await?;
    // Docker writes a large image to disk before it answers, and the caller does not wait that long for a response.
    let saving = async move { docker.save_image(&id).await.map_err(io::Error::other) };
    let chunks = saving.map_ok(|archive| Body::new(archive).into_data_stream().map_err(io::Error::other));
    Ok(Body::from_stream(chunks.try_flatten_stream()))
}

pub(super) async fn import_image(state: State, body: JsonBody) -> Result<Json<String>, ApiError> {
    let ImageImport { node, image, name } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let node = lookup::find_node(&*manager.read().await?, &node)?.clone();
    if !image.strip_prefix("sha256:").is_some_and(skep_model::id::is_container_id) {
        return Err(ApiError::bad_request(format!("invalid image ID {image:?}")));
    }

    let mut id = image.clone();
    if state.engine.images().get(&image).is_err() {
        let archive = if node.id == manager.node() {
            save_image(Path(image)).await?
        } else {
            node_calls::call(&state, &node, Method::GET, &format!("/skep/v1/docker/images/{image}"), Body::empty())
                .await?
        };
        let engine = state.engine.clone();
        id = read_body(archive, move |archive| engine.images().load_untagged(archive))
            .await
            .map_err(ApiError::internal)??;
    }
    // The next deployment of a service follows its tag.
    let has_tag =
        |image: &str| image.split('@').next().map(with_default_tag).as_deref().map(familiar) == Some(familiar(&name));
    let tables = manager.read().await?;
    if !tables.services.iter().any(|service| !service.removed && has_tag(&service.spec.task_template.container.image)) {
        state.engine.images().tag(&id, &name)?;
    }
    Ok(Json(state.engine.images().pinned_as(&[&id], &name).await?))
}
