//! Builds the images of an application's services.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::Arc;

use anyhow::Context as _;
use clap::Parser as _;

use skep_compose::builds::BuildSection;
use skep_compose::environment::has_sealed_value;
use skep_compose::project::ComposeProject;
use skep_compose::service::{ComposeService, PullPolicy};
use skep_image_spec::name::with_default_tag;
use skep_image_spec::platform::Platform as ImagePlatform;
use skep_model::ServiceSpec;
use skep_model::resources::Platform;

use crate::client::Client;
use crate::commands::build::compact_progress::CompactProgress;
use crate::commands::build::inputs::LocalInputs;
use crate::commands::build::{BuildArgs, FilesRead, build_with_inputs};
use crate::file_tree::HashWriter;
use crate::output::print_line;

/// The command line of `skep build`.
#[derive(clap::Parser)]
struct BuildCommandLine {
    #[command(flatten)]
    args: BuildArgs,
}

/// Returns the SHA-256 of everything in the project that decides a service's image, in hexadecimal
/// digits. It is the same for two checkouts on different machines.
///
/// Returns `None` if the service has no `build`, or if a context is remote.
pub(super) fn input_digest(service: &ComposeService) -> anyhow::Result<Option<String>> {
    let Some(section) = &service.build else { return Ok(None) };
    digest(&service.image, section).with_context(|| format!("cannot build service {}", service.key))
}

/// Returns the digest of one build's inputs, including those of its bases.
fn digest(image: &str, section: &BuildSection) -> anyhow::Result<Option<String>> {
    let (args, inputs) = read(image, section)?;
    let mut hash = HashWriter::default();
    for (image, section) in &section.bases {
        let Some(base) = digest(image, section)? else { return Ok(None) };
        writeln!(hash, "{base}")?;
    }
    let is_complete = inputs.hash(&args, &mut hash)?;
    Ok(is_complete.then(|| hash.finish()))
}

/// Builds and tags the image of a service, after the images of other services that it needs. Does
/// nothing if the service has no `build`.
pub(super) async fn build(
    client: &Client,
    project: &ComposeProject,
    service: &ComposeService,
) -> anyhow::Result<FilesRead> {
    let mut read = FilesRead::Predicted;
    let Some(section) = &service.build else { return Ok(read) };
    let mut order = Vec::new();
    add_in_order(&service.image, section, &mut order);
    for (image, section) in order {
        print_line(&format!("Building image {image}"))?;
        let built = build_image(client, &project.name, image, section, service.pull_policy).await;
        let built = built.with_context(|| format!("cannot build image {image} of application {}", project.name))?;
        if built == FilesRead::More {
            read = built;
        }
    }
    Ok(read)
}

/// Lists in `spec` the platforms that a build would give the image `tag`, because a plan builds nothing.
/// `architecture` is that of the node that builds.
pub(super) fn predict_platforms(
    project: &ComposeProject,
    tag: &str,
    architecture: &str,
    spec: &mut ServiceSpec,
) -> anyhow::Result<()> {
    let mut users = project.services.iter().filter(|service| with_default_tag(&service.image) == tag);
    let Some(section) = users.find_map(|service| service.build.as_ref()) else { return Ok(()) };
    if !spec.task_template.placement.platforms.is_empty() {
        return Ok(());
    }
    let mut built =
        ImagePlatform::parse_list(if section.platforms.is_empty() { architecture } else { &section.platforms })?;
    // 64-bit nodes also run the 32-bit images of their family.
    let mut wider = ImagePlatform::parse_list("linux/amd64,linux/arm64")?;
    wider.retain(|node| built.iter().any(|image| node.accepts(image)));
    built.extend(wider);
    let names: BTreeSet<_> = built.into_iter().map(|platform| (platform.os, platform.architecture)).collect();
    let platforms = names.into_iter().map(|(os, architecture)| Platform { os, architecture });
    Arc::make_mut(&mut spec.task_template).placement.platforms = platforms.collect();
    Ok(())
}

/// Adds a build to `order` after its bases, unless it is already there.
fn add_in_order<'a>(image: &'a str, section: &'a BuildSection, order: &mut Vec<(&'a str, &'a BuildSection)>) {
    if order.iter().all(|(other, _)| *other != image) {
        section.bases.iter().for_each(|(image, section)| add_in_order(image, section, order));
        order.push((image, section));
    }
}

async fn build_image(
    client: &Client,
    application: &str,
    image: &str,
    section: &BuildSection,
    policy: PullPolicy,
) -> anyhow::Result<FilesRead> {
    anyhow::ensure!(
        !section.options.iter().any(|option| has_sealed_value(option)),
        "a build argument cannot be sealed, because the image would show it: use a secret of the build"
    );

    let (mut args, inputs) = read(image, section)?;
    application.clone_into(&mut args.application);
    // This is not part of the digest of the inputs, so the next deployment keeps the new image.
    args.pull |= policy == PullPolicy::Refresh;
    let mut progress = CompactProgress::new()?;
    let read = build_with_inputs(client, &args, inputs, |message| progress.show(message)).await?;
    progress.finish()?;
    Ok(read)
}

fn read(image: &str, section: &BuildSection) -> anyhow::Result<(BuildArgs, LocalInputs)> {
    let context = section.context.to_string_lossy();
    let words = ["build", "--tag", image].into_iter().chain(section.options.iter().map(String::as_str));
    let mut args = BuildCommandLine::try_parse_from(words.chain(["--", &context]))?.args;
    args.secret_values.clone_from(&section.secrets);
    args.value_files.clone_from(&section.value_files);
    let inputs = LocalInputs::read(&args, section.dockerfile_inline.as_deref())?;
    Ok((args, inputs))
}
