//! Pulling images from a registry, with progress for the client.

use std::sync::Arc;

use axum::response::Response;
use skep_api_types::progress::Progress;
use skep_engine::Engine;
use skep_http::stream::progress_response;
use skep_http::{ApiError, State};
use skep_images::credentials::RegistryAccess;
use skep_images::pull::PullProgress;
use skep_images::store::Image;
use skep_images::{Platform, familiar};
use skep_model::owned_image::ImageOrigin;
use tokio::sync::{mpsc, oneshot};

use super::{QUEUED_PROGRESS_MAX, relay, step_line};
use crate::image_scope::{ImageScope, entry, explain_pull_error};

/// Pulls an image, or all tags of a repository if `name` has no tag. An error before the first
/// progress message is returned with an error status.
pub(super) async fn run(
    state: &State,
    scope: ImageScope,
    name: String,
    platform: Option<Platform>,
    access: RegistryAccess,
) -> Result<Response, ApiError> {
    let (lines, stream) = mpsc::channel::<Progress>(QUEUED_PROGRESS_MAX);
    let (first_result, started) = oneshot::channel();
    let engine = state.engine.clone();
    tokio::spawn(async move {
        let mut pull = PullJob { engine, scope, platform, access, lines, first_result: Some(first_result) };
        let failed = match pull.engine.images().names_in_registry(&name, &pull.access).await {
            Ok(names) => pull.all(&names).await.err(),
            Err(error) => Some(error.into()),
        };
        match (failed, pull.first_result) {
            (Some(error), Some(first_result)) => drop(first_result.send(Err(error))),
            (Some(error), None) => drop(pull.lines.send(Progress::failure(error.to_string())).await),
            (None, _) => {}
        }
    });
    match started.await {
        Ok(Err(error)) => Err(error),
        _ => Ok(progress_response(stream)),
    }
}

/// A running pull. It continues if the client disconnects.
struct PullJob {
    engine: Arc<Engine>,
    scope: ImageScope,
    platform: Option<Platform>,
    access: RegistryAccess,
    lines: mpsc::Sender<Progress>,
    /// Reports the first success or failure, which determines the status of the response. `None`
    /// once the result has been sent.
    first_result: Option<oneshot::Sender<Result<(), ApiError>>>,
}

impl PullJob {
    async fn all(&mut self, names: &[String]) -> Result<(), ApiError> {
        for name in names {
            self.one(name).await?;
        }
        Ok(())
    }

    async fn one(&mut self, name: &str) -> Result<(), ApiError> {
        let last = name.rsplit('/').next().unwrap_or(name);
        let tag = last.split_once(':').map_or("latest", |(_, tag)| tag);
        let repository = skep_images::repository_path(name).unwrap_or_default();
        let begin = Progress { id: tag.to_owned(), ..Progress::status(format!("Pulling from {repository}")) };
        let before =
            self.scope.find(name).and_then(|local| self.engine.images().get(&local)).ok().map(|image| image.id);
        let (progress, mut steps) = mpsc::channel::<PullProgress>(QUEUED_PROGRESS_MAX);
        let pulled = async {
            let pulled = self
                .engine
                .images()
                .pull(self.scope.recipient, name, self.platform.as_ref(), &self.access, &progress)
                .await;
            drop(progress);
            pulled
        };
        let first_result = &mut self.first_result;
        let relayed = async {
            let Some(first) = steps.recv().await else { return false };
            first_result.take().map(|first_result| first_result.send(Ok(())));
            drop(self.lines.send(begin.clone()).await);
            drop(self.lines.send(step_line(&first)).await);
            relay(steps, &self.lines).await;
            true
        };
        let (image, relayed) = tokio::join!(pulled, relayed);
        let recipient = self.scope.recipient;
        let image = image.map_err(|error| {
            explain_pull_error(&error, recipient).filter(|_| self.scope.is_confined()).unwrap_or_else(|| error.into())
        })?;
        if !skep_images::builtin::is_builtin(name) {
            self.scope
                .record(image.digests.iter().map(|pinned| entry(name, pinned, ImageOrigin::Registry)).collect())
                .await?;
        }
        if !relayed {
            self.first_result.take().map(|first_result| first_result.send(Ok(())));
            drop(self.lines.send(begin).await);
        }
        for line in last_lines(name, &image, before.as_ref() == Some(&image.id)) {
            drop(self.lines.send(line).await);
        }
        Ok(())
    }
}

fn last_lines(name: &str, image: &Image, was_present: bool) -> [Progress; 2] {
    let digests = image.digests.iter().filter_map(|pinned| pinned.split_once('@'));
    let digest = digests.map(|(_, digest)| digest).next_back();
    let summary = if was_present { "Image is up to date for" } else { "Downloaded newer image for" };
    [
        Progress::status(format!("Digest: {}", digest.unwrap_or(&image.id))),
        Progress::status(format!("Status: {summary} {}", familiar(name))),
    ]
}
