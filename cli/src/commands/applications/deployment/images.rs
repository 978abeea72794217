//! Chooses the images of a stack's services, and makes their volumes persistent.
//!
//! The images are pulled on the node that the client is connected to. Other nodes fetch them from
//! there, so they do not need the user's credentials.

use std::collections::BTreeMap;

use anyhow::Context as _;
use skep_api_types::image::{Image, LocalImageUse};
use skep_api_types::service::Service as StoredService;
use skep_compose::project::ComposeProject;
use skep_compose::service::{ComposeService, PullPolicy};
use skep_image_spec::name::{familiar, is_builtin, name_with_digest, with_default_tag};
use skep_model::container::Mount;
use skep_model::service::DependencyCondition;

use crate::client::Client;
use crate::commands::digests::{resolve_digest, with_digest};
use crate::commands::image::pull_for_run;
use crate::output::{print_line, print_warning};

/// The policy for resolving an image's name to its current digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ResolveImagePolicy {
    Always,
    /// Resolve the digest only if the image name in the Compose file has changed.
    Changed,
    Never,
    /// Query the registry only if the local node lacks the image; otherwise use the local digest.
    #[value(skip)]
    Missing,
}

/// Sets the image of each service, with a digest if possible, and names its anonymous volumes.
/// `default` applies to services without a `pull_policy`. `pinned` has the images that are already
/// chosen, by their tags.
pub(super) async fn prepare(
    client: &Client,
    project: &mut ComposeProject,
    deployed: &[StoredService],
    default: ResolveImagePolicy,
    pinned: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let dependencies = project.services.iter().flat_map(|service| &service.spec.depends_on);
    let must_be_healthy: Vec<String> = dependencies
        .filter(|dependency| dependency.condition == DependencyCondition::ServiceHealthy)
        .map(|dependency| dependency.service.clone())
        .collect();
    // Pull first. Otherwise, only the later services with the same tag would get the new image.
    let mut pulled = Vec::new();
    for service in &project.services {
        let settings = image_settings(service);
        if uses_local_image(default, service)
            && !pinned.contains_key(&settings.0)
            && !is_builtin(&settings.0)
            && !pulled.contains(&settings)
        {
            pull_by_policy(client, service, &settings.0).await?;
            pulled.push(settings);
        }
    }

    // Look up each image only once, because each request takes a round trip.
    let mut chosen = Vec::new();
    for index in 0..project.services.len() {
        project.inherit_volumes(index);
        let provides_volumes = project.provides_volumes(index);
        let mounts = project.services.iter().flat_map(ComposeService::mounts);
        let taken: Vec<String> = mounts.map(|mount| mount.source.clone()).collect();
        let service = &mut project.services[index];
        let existing = deployed.iter().find(|existing| existing.spec.name == service.name());
        let settings = image_settings(service);
        let known = chosen.iter().find(|(earlier, _)| *earlier == settings).map(|(_, choice)| choice);
        let (name, image) = match (known, pinned.get(&settings.0)) {
            (Some(choice), _) => Clone::clone(choice),
            (None, Some(name)) if name.contains("@sha256:") => (name.clone(), find(client, name).await?),
            (None, Some(name)) => (name.clone(), None),
            (None, None) => choose(client, default, service).await?,
        };
        if known.is_none() {
            chosen.push((settings, (name.clone(), image.clone())));
        }
        service.task_mut().container.image = name;
        if must_be_healthy.contains(&service.spec.name)
            && image.as_ref().is_some_and(|image| !has_health_check(service, image))
        {
            print_warning(format!(
                "service {} has no health check: service_healthy only waits until it runs. Add a healthcheck, or use the condition service_started",
                service.name()
            ));
        }
        // A job that only uses the tools of a database image must not be tied to a node.
        if !service.spec.mode.is_job() || provides_volumes {
            add_volumes_of_image(service, image, existing);
        }
        let named = service.spec.name_anonymous_volumes(&taken.iter().map(String::as_str).collect::<Vec<_>>());
        named.with_context(|| format!("cannot deploy service {}", service.name()))?;
    }
    Ok(())
}

/// Returns the settings that select a service's image: its tag, its pull policy, and whether it is built.
fn image_settings(service: &ComposeService) -> (String, PullPolicy, bool) {
    (with_default_tag(&service.image), service.pull_policy, service.build.is_some())
}

/// Returns whether a service gets the image that this node has after [`pull_by_policy`].
fn uses_local_image(default: ResolveImagePolicy, service: &ComposeService) -> bool {
    default == ResolveImagePolicy::Missing || !matches!(service.pull_policy, PullPolicy::Unset | PullPolicy::Build)
}

/// Returns the image name for the service's spec, and the image if this node has it or can pull it.
async fn choose(
    client: &Client,
    default: ResolveImagePolicy,
    service: &ComposeService,
) -> anyhow::Result<(String, Option<Image>)> {
    let tag = with_default_tag(&service.image);
    if is_builtin(&tag) {
        return Ok((tag, None));
    }
    let name = match default {
        _ if uses_local_image(default, service) => match find(client, &tag).await? {
            Some(_) => pin_local_image(client, service, &tag).await?,
            None if service.pull_policy == PullPolicy::Never => tag,
            // The registry may have the image for the platforms of other nodes.
            None => with_digest(client, &tag, LocalImageUse::Fallback).await,
        },
        ResolveImagePolicy::Always | ResolveImagePolicy::Changed | ResolveImagePolicy::Missing => {
            let name = with_digest(client, &tag, LocalImageUse::Fallback).await;
            // Pull by digest, which leaves the local tags as they are.
            if name.contains('@') && find(client, &name).await?.is_none() {
                pull_or_warn(client, &name_with_digest(&name).unwrap_or_default()).await?;
            }
            name
        }
        ResolveImagePolicy::Never => tag,
    };
    let image = find(client, &name).await?;
    Ok((name, image))
}

/// Pulls an image if the service's `pull_policy` asks for it. With `always`, a failure is an error,
/// unless the service can use an image that it has built.
async fn pull_by_policy(client: &Client, service: &ComposeService, tag: &str) -> anyhow::Result<()> {
    let is_missing = find(client, tag).await?.is_none();
    match service.pull_policy {
        PullPolicy::Always if service.build.is_none() => pull(client, tag).await.with_context(|| {
            format!("nothing was deployed, because the pull policy of service {} is \"always\"", service.name())
        }),
        PullPolicy::Always => pull_or_warn(client, tag).await,
        PullPolicy::Never => Ok(()),
        _ if is_missing => pull_or_warn(client, tag).await,
        // A stranger may have published an image under the name of a local one.
        PullPolicy::Refresh if !is_only_local(client, tag).await? => {
            pull(client, tag).await.context("nothing was deployed")
        }
        PullPolicy::Unset | PullPolicy::Missing | PullPolicy::Build | PullPolicy::Refresh => Ok(()),
    }
}

/// Returns whether the image with this tag was built, loaded or imported, and never pushed.
async fn is_only_local(client: &Client, tag: &str) -> anyhow::Result<bool> {
    let (_, unpublished_warning) = resolve_digest(client, tag, LocalImageUse::Any).await?;
    Ok(unpublished_warning.is_some())
}

/// Adds the digest to the tag of an image on this node.
async fn pin_local_image(client: &Client, service: &ComposeService, tag: &str) -> anyhow::Result<String> {
    let (name, warning) = resolve_digest(client, tag, LocalImageUse::Any).await?;
    // A service with a `build` section expects a local image.
    if let Some(warning) = warning.filter(|_| service.build.is_none() || service.pull_policy == PullPolicy::Always) {
        print_warning(warning);
    }
    Ok(name)
}

async fn find(client: &Client, image: &str) -> anyhow::Result<Option<Image>> {
    client.find(&format!("/images/{image}/json")).await
}

async fn pull(client: &Client, image: &str) -> anyhow::Result<()> {
    print_line(&format!("Pulling image {}", familiar(image)))?;
    pull_for_run(client, image, "", true).await
}

/// Pulls an image. A failure is only a warning, because other nodes may have the image.
async fn pull_or_warn(client: &Client, image: &str) -> anyhow::Result<()> {
    if let Err(error) = pull(client, image).await {
        print_warning(format!("{error:#}"));
    }
    Ok(())
}

fn has_health_check(service: &ComposeService, image: &Image) -> bool {
    let checks = [&service.spec.task_template.container.healthcheck, &image.config.healthcheck];
    checks.into_iter().flatten().find_map(|check| check.test.first()).is_some_and(|kind| kind != "NONE")
}

/// Adds a mount for each `VOLUME` instruction of the image. If this node does not have the image,
/// keeps the volumes of the deployed service.
fn add_volumes_of_image(service: &mut ComposeService, image: Option<Image>, existing: Option<&StoredService>) {
    let targets: Vec<String> = match (image, existing) {
        (Some(image), _) => image.config.volumes.into_keys().collect(),
        (None, Some(existing)) => existing.spec.named_anonymous_volumes().map(str::to_owned).collect(),
        (None, None) => Vec::new(),
    };
    for target in targets {
        if !service.spec.has_mount_at(&target) {
            service.task_mut().container.mounts.push(Mount { target, ..Mount::default() });
        }
    }
}
