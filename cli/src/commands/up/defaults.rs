//! Prepares services as `docker compose` does: pulls their images, and makes the volumes that
//! images declare persistent.

use skep_api::container::{Mount, MountKind, VolumeOptions};
use skep_api::service::DependencyCondition;
use skep_engine_api::image::Image;
use skep_engine_api::volume::VolumeList;

use crate::client::Client;
use crate::commands::image;
use crate::commands::stack::project::ComposeProject;
use crate::commands::stack::scope::NAMESPACE_LABEL;
use crate::commands::stack::service::{ComposeService, PullPolicy};
use crate::output::print_line;

/// Pulls images that this node does not have. Adds named volumes for their `VOLUME` instructions,
/// because tasks would otherwise get new, empty volumes after each update.
pub(super) async fn prepare_images(client: &Client, project: &mut ComposeProject) -> anyhow::Result<()> {
    let stack = project.name.clone();
    let dependencies = project.services.iter().flat_map(|service| &service.spec.depends_on);
    let must_be_healthy: Vec<String> = dependencies
        .filter(|dependency| dependency.condition == DependencyCondition::ServiceHealthy)
        .map(|dependency| dependency.service.clone())
        .collect();
    for service in &mut project.services {
        if skep_images::builtin::is_builtin(&image::with_default_tag(&service.image)) {
            continue;
        }
        let path = format!("/images/{}/json", service.image);
        let mut found: Option<Image> = client.find(&path).await?;
        if found.is_none() && service.pull_policy != PullPolicy::Never {
            print_line(&format!("Pulling image {}", service.image))?;
            match image::pull_for_run(client, &service.image, "", true).await {
                Ok(()) => found = client.find(&path).await?,
                Err(error) => eprintln!("warning: {error:#}"),
            }
        }
        if must_be_healthy.contains(&service.spec.name)
            && found.as_ref().is_some_and(|image| !has_health_check(service, image))
        {
            eprintln!(
                "warning: service {} has no health check: service_healthy only waits until it runs",
                service.name()
            );
        }
        if let Some(image) = found.filter(|_| service.has_single_replica()) {
            // Add a named volume for each `VOLUME` instruction of the image.
            add_volumes(&stack, service, image.config.volumes.into_keys());
        }
    }
    Ok(())
}

fn has_health_check(service: &ComposeService, image: &Image) -> bool {
    let checks = [&service.spec.task_template.container.healthcheck, &image.config.healthcheck];
    checks.into_iter().flatten().find_map(|check| check.test.first()).is_some_and(|kind| kind != "NONE")
}

fn add_volumes(stack: &str, service: &mut ComposeService, targets: impl Iterator<Item = String>) {
    for target in targets {
        let is_same = |mount: &Mount| mount.target.trim_end_matches('/') == target.trim_end_matches('/');
        if service.mounts().iter().any(is_same) {
            continue;
        }
        let path = target.trim_matches('/').replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let labels = [(NAMESPACE_LABEL.to_owned(), stack.to_owned())].into();
        let mount = Mount {
            kind: MountKind::Volume,
            source: format!("{}_{path}", service.name()),
            volume_options: Some(VolumeOptions { labels, ..VolumeOptions::default() }),
            target,
            ..Mount::default()
        };
        service.task_mut().container.mounts.push(mount);
    }
}

/// Returns an error if an external volume does not exist. Without this check, the node would create
/// an empty volume.
pub(super) async fn check_external_volumes(client: &Client, project: &ComposeProject) -> anyhow::Result<()> {
    if project.external_volumes.is_empty() {
        return Ok(());
    }
    let existing: VolumeList = client.get("/volumes?nodes=all").await?;
    for name in &project.external_volumes {
        anyhow::ensure!(
            existing.volumes.iter().any(|volume| volume.name == *name),
            "volume {name} is declared as external, but does not exist: create it with 'skep volume create {name}'"
        );
    }
    Ok(())
}
