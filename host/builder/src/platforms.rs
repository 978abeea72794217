//! Multi-platform builds: builds one image per platform and combines them into one multi-platform
//! image.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use skep_engine::Engine;
use skep_images::store::Image;
use skep_images::{Platform, familiar, normalize};
use tokio::sync::mpsc;

use crate::error::BuildError;
use crate::events::{BuildEvent, BuildStep};
use crate::executor::build;
use crate::options::BuildOptions;
use crate::rights::BuildRights;

const QUEUED_EVENTS_MAX: usize = 64;

/// Builds an image for each platform, one after the other, like [`build`]. If there are several
/// platforms, the stage names in the events start with the platform. If `platforms` is empty,
/// builds for the platform of this host.
pub async fn build_for(
    engine: &Arc<Engine>,
    rights: &BuildRights,
    platforms: &[Platform],
    context: &Path,
    options: &BuildOptions,
    output: &mpsc::Sender<BuildEvent>,
) -> Result<Vec<Image>, BuildError> {
    let [_, _, ..] = platforms else {
        let options = BuildOptions { platform: platforms.first().cloned(), ..options.clone() };
        return Ok(vec![build(engine, rights, context, &options, output).await?]);
    };
    let mut images = Vec::new();
    for platform in platforms {
        // Build without tags: the images of all platforms are tagged together at the end.
        let options = BuildOptions { platform: Some(platform.clone()), tags: Vec::new(), ..options.clone() };
        let (sender, mut events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let relay = async {
            while let Some(event) = events.recv().await {
                if output.send(with_platform(event, platform)).await.is_err() {
                    // The client disconnected. The build stops when it sends its next event.
                    events.close();
                }
            }
        };
        let building = async {
            let built = build(engine, rights, context, &options, &sender).await;
            drop(sender);
            built
        };
        images.push(tokio::join!(building, relay).0?);
    }
    if !options.tags.is_empty() && !rights.is_confined() {
        join_variants(engine, &images, &options.tags)?;
    }
    for tag in &options.tags {
        let event = BuildEvent::Text(format!("Successfully tagged {}\n", familiar(tag)));
        output.send(event).await.map_err(|_| BuildError::Cancelled)?;
    }
    Ok(images)
}

/// Combines images for several platforms into one multi-platform image with these names.
pub fn join_variants(engine: &Engine, images: &[Image], names: &[String]) -> Result<(), BuildError> {
    let full = |name: &String| {
        normalize(name).ok_or_else(|| BuildError::Dockerfile(format!("invalid reference format: {name:?}")))
    };
    let full = names.iter().map(full).collect::<Result<BTreeSet<_>, _>>()?;
    let joined = engine.images().store().combine_variants(images, &full);
    joined.map_err(|error| BuildError::Step { step: "tagging the images".into(), reason: error.to_string() })?;
    for name in full.iter().filter(|_| !images.is_empty()) {
        engine.images().emit_event("tag", &images[0].id, name);
    }
    Ok(())
}

/// Adds the platform to the stage name in an event.
fn with_platform(event: BuildEvent, platform: &Platform) -> BuildEvent {
    match event {
        BuildEvent::Started(step) => {
            let stage = format!("{platform} {}", step.stage);
            BuildEvent::Started(BuildStep { stage: stage.trim_end().to_owned(), ..step })
        }
        other => other,
    }
}
