//! Chooses the digests for the images in a service's spec.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use skep_http::{ApiError, State, node_calls};
use skep_images::credentials::Credentials;
use skep_images::familiar;
use skep_images::store::Image;
use skep_model::container::{Mount, MountKind};
use skep_model::owned_image::ImageOrigin;
use skep_model::resources::Resources;
use skep_model::{Service, ServiceSpec, TaskState, Timestamp, with_causes};
use skep_raft_store::Tables;

use crate::image_scope::{Admission, ImageScope};
use crate::images::unpublished_warning;

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Adds the digest to the names of images that only this host has. All nodes then use exactly these
/// images, and fetch them from each other. Returns a warning that says so for the container's image.
///
/// In a confined scope, all images get digests, and become the application's.
pub async fn pin(state: &State, scope: &ImageScope, spec: &mut ServiceSpec) -> Result<Option<String>, ApiError> {
    if scope.is_confined() {
        return scope.record(scope.admit(spec, Admission::Pull).await?).await.map(|()| None);
    }
    for index in 0..spec.task_template.container.mounts.len() {
        let mount = &spec.task_template.container.mounts[index];
        if mount.kind == MountKind::Image && state.engine.images().is_unpublished(&mount.source) {
            let pinned = state.engine.images().pinned(&mount.source).await?;
            Arc::make_mut(&mut spec.task_template).container.mounts[index].source = pinned;
        }
    }
    let image = spec.task_template.container.image.clone();
    if !state.engine.images().is_unpublished(&image) {
        let of_deployer = scope.entry(&image).filter(|entry| matches!(entry.origin, ImageOrigin::User(_)));
        if let Some(entry) = of_deployer.filter(|_| state.engine.images().get(&image).is_err()) {
            return Err(ApiError::bad_request(format!(
                "only a deployer has an image {image}: build it yourself, or write {} to run theirs",
                familiar(&entry.reference)
            )));
        }
        return Ok(None);
    }
    Arc::make_mut(&mut spec.task_template).container.image = state.engine.images().pinned(&image).await?;
    Ok(Some(unpublished_warning(&image)))
}

/// Gives a forced update the images that their local tags have now, as after `docker build -t app .`.
/// Docker does the same, because it stores such tags without a digest. A tag that is older than
/// `chosen_at` may still name the image that a rollback has left, so it is ignored. Returns a warning in both cases.
pub(super) async fn follow_local_tags(
    state: &State,
    scope: &ImageScope,
    chosen_at: Timestamp,
    spec: &mut ServiceSpec,
    before: &ServiceSpec,
) -> Result<Vec<String>, ApiError> {
    let old = &before.task_template.container;
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    // An image that the update names itself stays as it is.
    let is_kept_image = |mount: &&mut Mount| mount.kind == MountKind::Image && old.mounts.contains(mount);
    let mounted = container.mounts.iter_mut().filter(is_kept_image).map(|mount| &mut mount.source);
    let mut names: Vec<&mut String> = mounted.collect();
    if container.image == old.image {
        names.push(&mut container.image);
    }

    let images = state.engine.images();
    let mut warnings = Vec::new();
    for name in names {
        let Some(tag) = local_tag(name, &images.variants(name).unwrap_or_default()) else { continue };
        let pinned = match scope.find(tag).as_deref().map(|found| found.split_once('@')) {
            Ok(Some((_, digest))) => format!("{tag}@{digest}"),
            Ok(None) if images.is_unpublished(tag) => images.pinned(tag).await?,
            Ok(None) | Err(_) => continue,
        };
        if pinned.split('@').nth(1) == name.split('@').nth(1) {
            continue;
        }
        if scope.tagged_at(tag) < chosen_at {
            warnings.push(format!("the service keeps its image, because {tag} on this host is from before its last deployment or rollback: to use it anyway, add --image {tag}"));
        } else {
            warnings.push(format!("the image {tag} has changed on this host: the service now uses {pinned}"));
            *name = pinned;
        }
    }
    Ok(warnings)
}

/// Returns the last known time at which a release or an update has chosen the image of a service.
pub(super) fn image_chosen_at(tables: &Tables, service: &Service) -> Timestamp {
    let image = &service.spec.task_template.container.image;
    let replaced = tables.tasks_of_service(service.id).filter(|task| task.spec.container.image != *image);
    let application = tables.application(service.owner);
    let releases =
        application.into_iter().flat_map(|application| skep_manager_core::applications::releases(tables, application));
    let times = replaced.map(|task| task.meta.created_at).chain(releases.map(|release| release.meta.created_at));
    times.max().unwrap_or_default()
}

/// Returns the tag in an image's reference, unless the reference has only a digest, or one from a
/// registry. `variants` are the images that this host has for the reference.
fn local_tag<'a>(reference: &'a str, variants: &[Image]) -> Option<&'a str> {
    let Some((name, digest)) = reference.split_once('@') else { return Some(reference) };
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let mut published = variants.iter().flat_map(|image| image.digests.difference(&image.unpublished));
    (has_tag && !published.any(|known| known.ends_with(digest))).then_some(name)
}

/// Fails if an update would stop a task for an image that cannot be pulled.
///
/// Usually, the new task gets its image first. That is impossible if it needs the port or the room of the old task.
pub async fn require_obtainable(
    state: &State,
    scope: &ImageScope,
    before: &Service,
    spec: &ServiceSpec,
) -> Result<(), ApiError> {
    let task = &spec.task_template;
    let image = &task.container.image;
    let competes = spec.host_ports().next().is_some()
        || task.placement.max_replicas != 0
        || task.resources.reserved() != Resources::default();
    let is_here = image.contains('@') && state.engine.images().get(image).is_ok();
    if !competes || is_here || *image == before.spec.task_template.container.image {
        return Ok(());
    }
    let running = scope
        .tables
        .tasks_of_service(before.id)
        .filter(|task| task.is_runnable() && task.status.state == TaskState::Running);
    let Some(node) = running.filter_map(|task| task.node_id).find_map(|id| scope.tables.nodes.get(id)) else {
        return Ok(());
    };

    let own = Credentials::from_header(task.container.registry_auth.expose()).unwrap_or_default();
    let resolving =
        async { state.engine.images().resolve_in_registry(image, &scope.registry_access(image, own).await).await };
    let cause = match tokio::time::timeout(REGISTRY_TIMEOUT, resolving).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => with_causes(&error),
        Err(_) => format!("the registry of image {image} does not answer"),
    };
    let found = node_calls::call(state, node, Method::GET, &format!("/images/{image}/json"), Body::empty()).await;
    found.map(drop).map_err(|_| {
        ApiError::bad_request(format!(
            "service {} stays as it is, because its tasks would have to stop first: {cause}",
            spec.name
        ))
    })
}
