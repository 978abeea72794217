//! `skep up` and `skep down`: an application from a Compose file, as with `docker compose`.

mod addresses;
mod builds;
mod directories;
mod volumes;
mod watch;

use std::collections::BTreeSet;
use std::path::PathBuf;

use skep_api_types::node::Node;
use skep_api_types::system::Info;
use skep_compose::preflight;
use skep_compose::project::ComposeProject;
use skep_compose::scope::{ComposeConversionSettings, DefaultRestartCondition};
use skep_compose::service::PullPolicy;
use skep_compose::small_files::BindMountContext;
use tokio::signal::unix::{Signal, SignalKind, signal};
use watch::WatchedFiles;

use super::init::create_cluster;
use super::stack::deploy::{DeployOptions, deploy, writable_binds};
use super::stack::images::{self, ResolveImagePolicy};
use super::stack::payloads::remove_unused;
use super::stack::{ComposeProjectArgs, check_name, label, load_files, remove};
use crate::client::Client;
use crate::commands::stack::services;
use crate::converge::WaitArgs;
use crate::converge::stack::StackConvergenceWaiter;
use crate::local_files::{LocalFiles, distribute_files, open_sources};
use crate::output::{print_error, print_line};

const DOWN_BY_NAME_HINT: &str = "hint: 'skep down -p NAME' needs no Compose file. 'skep stack ls' lists the names.";

#[derive(clap::Args)]
pub(crate) struct UpArgs {
    /// Services to deploy, with those that they depend on [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Number of tasks of a service (repeatable)
    #[arg(long, value_name = "SERVICE=NUMBER")]
    scale: Vec<String>,
    #[command(flatten)]
    select: ProjectSelectionArgs,
    /// Rebuild images even if they already exist
    #[arg(long)]
    build: bool,
    /// When to pull images [default: each service's pull_policy, or missing]
    #[arg(long, value_name = "WHEN")]
    pull: Option<PullArg>,
    /// Send your registry credentials to the nodes that run the services. Only nodes with another
    /// CPU architecture need them: the others fetch the images from this node
    #[arg(long)]
    with_registry_auth: bool,
    /// Remove services that are no longer in the Compose files
    #[arg(long)]
    remove_orphans: bool,
    /// Build and deploy again whenever files of the project change
    #[arg(short, long, conflicts_with = "detach")]
    watch: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// The pull policies that `--pull` accepts.
#[derive(Clone, Copy, clap::ValueEnum)]
enum PullArg {
    Always,
    Missing,
    Never,
}

impl From<PullArg> for PullPolicy {
    fn from(arg: PullArg) -> Self {
        match arg {
            PullArg::Always => Self::Always,
            PullArg::Missing => Self::Missing,
            PullArg::Never => Self::Never,
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct DownArgs {
    #[command(flatten)]
    select: ProjectSelectionArgs,
    /// Also remove the application's volumes on this node, with their data, and list those on other
    /// nodes
    #[arg(short, long)]
    volumes: bool,
}

/// Options that select the Compose files and the project name.
#[derive(clap::Args)]
struct ProjectSelectionArgs {
    /// Compose file; later files override earlier ones (repeatable) [default: compose.yaml in this
    /// directory or a parent]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Name of the application [default: 'name' in the Compose file, or the name of its directory]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    #[command(flatten)]
    project: ComposeProjectArgs,
}

/// A parsed Compose project, and the files to watch for changes.
struct WatchedProject {
    project: ComposeProject,
    /// The files that `--watch` monitors.
    watched: WatchedFiles,
}

impl ProjectSelectionArgs {
    fn read(&self) -> anyhow::Result<WatchedProject> {
        let sources = open_sources(&self.file, &self.project.env_file)?.with_project_name(self.project_name.clone());
        let loaded = load_files(&sources, true)?;
        let name = sources.project_name(self.project_name.clone(), Some(&loaded))?;
        check_name(&name)?;
        let settings = ComposeConversionSettings {
            default_restart: DefaultRestartCondition::OnFailure,
            profiles: self.project.profiles(&sources),
        };
        let project = ComposeProject::read(&name, &sources, &settings, &loaded)?;
        let watched = WatchedFiles::new(&loaded, &project);
        Ok(WatchedProject { project, watched })
    }
}

pub(crate) async fn up(client: &Client, mut args: UpArgs) -> anyhow::Result<()> {
    let mut interrupts = signal(SignalKind::interrupt())?;
    let mut app = args.select.read()?;
    loop {
        match run(client, &args, app.project, &mut interrupts).await {
            Err(error) if args.watch => print_error(&error),
            result if !args.watch => return result.map(drop),
            Ok(DeployOutcome::Detached) => return Ok(()),
            Ok(DeployOutcome::Running) | Err(_) => {}
        }
        // Rebuild images on each change. The build cache provides the unchanged layers.
        args.build = true;
        app = loop {
            print_line("Watching for changes. Press Ctrl-C to stop watching; the application keeps running.")?;
            tokio::select! {
                () = app.watched.changed() => print_line("The files have changed.")?,
                _ = interrupts.recv() => return Ok(()),
            }
            match args.select.read() {
                Ok(app) => break app,
                Err(error) => print_error(&error),
            }
        };
    }
}

/// The result of deploying an application.
enum DeployOutcome {
    /// All services run.
    Running,
    /// The user passed `--detach` or pressed Ctrl-C, so services may still be starting.
    Detached,
}

/// Builds and deploys the application, and waits until it runs.
async fn run(
    client: &Client,
    args: &UpArgs,
    mut project: ComposeProject,
    interrupts: &mut Signal,
) -> anyhow::Result<DeployOutcome> {
    anyhow::ensure!(!project.services.is_empty(), "no service is enabled: select some with --profile");
    project.select(&args.services)?;
    project.scale(&args.scale)?;
    apply_pull_policy(&mut project, args);
    project
        .services
        .iter()
        .filter_map(|service| service.build.as_ref())
        .try_for_each(|build| build.check_context(&LocalFiles))?;
    let name = project.name.clone();
    let local_node = ensure_cluster(client).await?;
    let nodes: Vec<Node> = client.get("/nodes").await?;
    preflight::check_platforms(&project, &nodes)?;
    let is_local = client.socket().is_some();
    let is_only_node = is_local && nodes.len() == 1;
    let previous_writable_binds = services(client, &name).await?.iter().flat_map(writable_binds).collect();
    directories::upload(client, &mut project, false).await?;
    distribute_files(
        &mut project,
        &BindMountContext { is_only_node, local_node: is_local.then_some(local_node), previous_writable_binds },
    )?;
    let waiter = StackConvergenceWaiter::open(client, &label(&name), &format!("{name}_")).await?;
    let prepare_images = async {
        volumes::check_external(client, &project).await?;
        build_images(client, &project).await?;
        images::prepare(client, &mut project, ResolveImagePolicy::Missing).await
    };
    tokio::select! {
        prepared = prepare_images => prepared?,
        _ = interrupts.recv() => anyhow::bail!("interrupted: nothing was deployed"),
    }
    let options = DeployOptions {
        prune: args.remove_orphans,
        with_registry_auth: args.with_registry_auth,
        removes_registry_auth: true,
    };
    tokio::select! {
        orphans = deploy(client, &project, options) => for service in orphans? {
            eprintln!("warning: service {service} is no longer in the Compose files: --remove-orphans removes it");
        },
        _ = interrupts.recv() => anyhow::bail!("interrupted: run 'skep up' again to finish the deployment"),
    }
    let hint = format!("See 'skep stack ps {name}' for its progress.");
    if args.wait.detach {
        print_line(&format!("The application is starting in the background. {hint}"))?;
        return Ok(DeployOutcome::Detached);
    }
    let services = project.service_names();
    tokio::select! {
        waited = waiter.wait(client, &services, &args.wait) => waited?,
        _ = interrupts.recv() => {
            print_line(&format!("\nStopped waiting. The application continues to start in the background. {hint}"))?;
            return Ok(DeployOutcome::Detached);
        }
    }
    remove_unused(client, &name).await?;
    addresses::print(client, &name).await?;
    Ok(DeployOutcome::Running)
}

/// Applies `--pull`. An image that is built on request is not replaced by the registry's.
fn apply_pull_policy(project: &mut ComposeProject, args: &UpArgs) {
    for service in &mut project.services {
        let is_built = service.build.is_some() && (args.build || service.pull_policy == PullPolicy::Build);
        service.pull_policy =
            if is_built { PullPolicy::Build } else { args.pull.map_or(service.pull_policy, Into::into) };
    }
}

/// Returns the ID of the daemon's node. If the node is not in a cluster, creates one.
async fn ensure_cluster(client: &Client) -> anyhow::Result<String> {
    let mut info: Info = client.get("/info").await?;
    if info.swarm.local_node_state == "inactive" {
        create_cluster(client, String::new()).await?;
        print_line("This host is now a cluster of one. Add others with 'skep node add'.")?;
        info = client.get("/info").await?;
    }
    Ok(info.swarm.node_id)
}

/// Builds the project's missing images, and those with the pull policy `build`.
async fn build_images(client: &Client, project: &ComposeProject) -> anyhow::Result<()> {
    let mut seen = BTreeSet::new();
    for service in &project.services {
        let image = &service.image;
        if service.build.is_none() || !seen.insert(image) {
            continue;
        }
        if service.pull_policy != PullPolicy::Build && client.exists(&format!("/images/{image}/json")).await? {
            print_line(&format!("Using the existing image {image}. To build it again, add --build."))?;
            continue;
        }
        builds::build(client, project, service).await?;
    }
    Ok(())
}

pub(crate) async fn down(client: &Client, mut args: DownArgs) -> anyhow::Result<()> {
    args.select.project.profile = vec!["*".to_owned()];
    let (name, project) = match &args.select.project_name {
        Some(name) => (name.clone(), None),
        None => {
            let WatchedProject { project, .. } =
                args.select.read().map_err(|error| anyhow::anyhow!("{error:#}\n{DOWN_BY_NAME_HINT}"))?;
            (project.name.clone(), Some(project))
        }
    };
    let volumes = volumes::mounted_by_stack(client, &name, project.as_ref()).await?;
    let has_removed_services = remove(client, &name, false).await?;
    let has_removed_volumes = args.volumes && volumes::remove(client, &name, &volumes).await?;
    if !has_removed_services && !has_removed_volumes {
        print_line(&format!("Application {name} is not deployed: there is nothing to remove."))?;
    } else if !args.volumes && volumes.has_removable() {
        print_line("The volumes were kept. 'skep down --volumes' deletes them.")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::{connect, parse_args};

    #[tokio::test]
    async fn down_with_an_invalid_file_suggests_the_project_name() {
        let dir = tempfile::tempdir().unwrap();
        let client = connect(dir.path(), "[]", "unused");
        let file = dir.path().join("compose.yaml");
        std::fs::write(&file, "name: shop\nservices: {web: {image: a, colour: red}}").unwrap();
        let error = down(&client, parse_args(&["down", "-f", file.to_str().unwrap()])).await.unwrap_err().to_string();
        assert!(error.contains("unknown key") && error.contains("skep down -p NAME"), "{error}");
    }
}
