//! `skep stack …`: manages the services, networks, secrets and configs of a Compose file as a unit.

pub(super) mod deploy;
pub(super) mod images;
pub(super) mod payloads;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_api_types::network::Network;
use skep_api_types::node::Node;
use skep_api_types::payload::Payload;
use skep_api_types::service::Service;
use skep_api_types::task::Task;
use skep_api_types::volume::VolumeList;
use skep_compose::files::{ComposeSources, MergedComposeFiles};
use skep_compose::project::ComposeProject;
use skep_compose::scope::{ComposeConversionSettings, DefaultRestartCondition, NAMESPACE_LABEL};
use skep_compose::small_files::BindMountContext;

use self::deploy::DeployOptions;
use self::images::ResolveImagePolicy;
use super::releases::{application_path, short_name};
use super::service as services;
use super::service::{TaskListArgs, print_tasks};
use crate::client::{Client, is_not_found};
use crate::converge::WaitArgs;
use crate::converge::stack::StackConvergenceWaiter;
use crate::local_files::{distribute_files, open_sources};
use crate::output::{Filters, ListArgs, print_aligned, print_line, print_note, print_warning};

/// Interval for checking whether the tasks of a removed stack still exist.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait for the tasks of a removed stack.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Subcommand)]
pub(crate) enum StackCommand {
    /// Deploy a new stack or update an existing stack
    #[command(visible_alias = "up")]
    Deploy(DeployArgs),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks in the stack
    Ps {
        /// Name of the stack
        stack: String,
        #[command(flatten)]
        tasks: TaskListArgs,
    },
    /// List the services in the stack
    Services {
        /// Name of the stack
        stack: String,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Remove one or more stacks
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Do not wait for stack removal; networks that are still in use are kept
        #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", value_name = "BOOL", hide_default_value = true, hide_possible_values = true)]
        detach: bool,
        /// Names of the stacks
        #[arg(required = true)]
        stacks: Vec<String>,
    },
    /// Output the final Compose file, after doing merges and interpolations
    Config {
        #[command(flatten)]
        files: ComposeFileArgs,
        /// Skip interpolation and output only merged config
        #[arg(long)]
        skip_interpolation: bool,
    },
}

#[derive(clap::Args)]
pub(crate) struct ComposeFileArgs {
    /// Path to a Compose file, or - to read from stdin; later files override earlier ones
    /// (repeatable)
    #[arg(short, long = "compose-file", value_name = "FILE", required = true)]
    compose_file: Vec<PathBuf>,
    #[command(flatten)]
    project: ComposeProjectArgs,
}

/// Options of all commands that read Compose files.
#[derive(clap::Args)]
pub(crate) struct ComposeProjectArgs {
    /// File with variables for the Compose files (repeatable) [default: .env]
    #[arg(long, value_name = "FILE")]
    pub(super) env_file: Vec<PathBuf>,
    /// Also use services with this profile; * stands for all profiles (repeatable) [env:
    /// COMPOSE_PROFILES]
    #[arg(long, value_name = "PROFILE")]
    pub(super) profile: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    files: ComposeFileArgs,
    /// Prune services that are no longer referenced
    #[arg(long)]
    prune: bool,
    /// Send registry authentication details to the nodes
    #[arg(long)]
    with_registry_auth: bool,
    /// Query the registry to resolve image digests; "changed" only resolves changed image names
    #[arg(long, value_name = "WHEN", default_value = "always")]
    resolve_image: ResolveImagePolicy,
    #[command(flatten)]
    wait: WaitArgs,
    /// Name of the stack
    stack: String,
}

pub(crate) async fn run(client: &Client, command: StackCommand) -> anyhow::Result<()> {
    match command {
        StackCommand::Deploy(args) => deploy_stack(client, args).await,
        StackCommand::Ls(args) => list(client, &args).await,
        StackCommand::Ps { stack, tasks } => {
            ensure_exists(client, &stack).await?;
            print_tasks(client, &stack_filters(&tasks.list, &stack)?, &tasks).await
        }
        StackCommand::Services { stack, list } => {
            ensure_exists(client, &stack).await?;
            services::list(client, &stack_filters(&list, &stack)?, &list).await
        }
        StackCommand::Rm { detach, stacks } => {
            for stack in stacks {
                anyhow::ensure!(remove(client, &stack, detach).await?, "{}", not_found(&stack));
            }
            Ok(())
        }
        StackCommand::Config { files, skip_interpolation } => {
            let sources = open_sources(&files.compose_file, &files.project.env_file)?;
            let loaded = load_files(&sources, !skip_interpolation)?;
            loaded.check_extensions()?.iter().for_each(print_warning);
            print_line(&loaded.to_yaml()?)
        }
    }
}

impl ComposeProjectArgs {
    /// Returns the names of the enabled profiles.
    pub(super) fn profiles(&self, sources: &ComposeSources) -> Vec<String> {
        sources.profiles(&self.profile)
    }
}

/// Reads and merges Compose files, and warns about variables that are not set.
pub(super) fn load_files(sources: &ComposeSources, interpolates: bool) -> anyhow::Result<MergedComposeFiles> {
    let loaded = sources.load(interpolates)?;
    for name in &loaded.unset_variables {
        print_note(format!("variable {name} is not set: using an empty string"));
    }
    loaded.warnings.iter().for_each(print_warning);
    Ok(loaded)
}

/// Returns the number of nodes in the cluster.
async fn count_nodes(client: &Client) -> anyhow::Result<usize> {
    Ok(client.get::<Vec<Node>>("/nodes").await?.len())
}

async fn deploy_stack(client: &Client, args: DeployArgs) -> anyhow::Result<()> {
    let stack = &args.stack;
    check_name(stack)?;
    let sources =
        open_sources(&args.files.compose_file, &args.files.project.env_file)?.with_project_name(Some(stack.clone()));
    let settings = ComposeConversionSettings {
        default_restart: DefaultRestartCondition::Always,
        profiles: args.files.project.profiles(&sources),
    };
    let mut project = ComposeProject::read(stack, &sources, &settings, &load_files(&sources, true)?)?;
    project.use_existing_images()?;
    let is_only_node = client.socket().is_some() && count_nodes(client).await? == 1;
    distribute_files(&mut project, &BindMountContext { is_only_node, ..BindMountContext::default() })?;
    let waiter = StackConvergenceWaiter::open(client, &label(stack), &format!("{stack}_")).await?;
    let (prune, with_registry_auth) = (args.prune, args.with_registry_auth);
    let options = DeployOptions { prune, with_registry_auth };
    images::prepare(client, &mut project, args.resolve_image, &BTreeMap::new()).await?;
    deploy::deploy(client, &project, options).await?;
    if !args.wait.detach {
        waiter.wait(client, &project.service_names(), &args.wait).await?;
        payloads::remove_unused(client, stack).await?;
    }
    if args.wait.quiet { Ok(()) } else { print_routes(&project) }
}

/// Prints the address of each route. Its certificate may still be pending.
fn print_routes(project: &ComposeProject) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for service in &project.services {
        let short = short_name(&project.name, &service.spec.name);
        rows.extend(service.spec.routes.iter().map(|route| vec![short.to_owned(), route.url()]));
    }
    print_aligned(&rows)
}

/// Returns an error if a stack cannot have this name.
pub(super) fn check_name(stack: &str) -> anyhow::Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    anyhow::ensure!(
        stack.chars().all(is_allowed) && stack.starts_with(|c: char| c.is_ascii_alphanumeric()),
        "invalid stack name {stack:?}: use letters, digits, - and _, and start with a letter or digit"
    );
    Ok(())
}

/// Returns the label filter that selects all objects of a stack.
pub(super) fn label(stack: &str) -> String {
    format!("{NAMESPACE_LABEL}={stack}")
}

/// Returns the user's `--filter` conditions, restricted to the objects of a stack.
fn stack_filters(args: &ListArgs, stack: &str) -> anyhow::Result<Filters> {
    let mut filters = args.filters()?;
    filters.add("label", &label(stack));
    Ok(filters)
}

/// Returns the objects of one kind that belong to a stack.
async fn list_stack_objects<T: DeserializeOwned>(client: &Client, kind: &str, stack: &str) -> anyhow::Result<Vec<T>> {
    client.get(&format!("/{kind}?{}", Filters::single("label", &label(stack)).query())).await
}

/// Returns an error if a stack has no services.
async fn ensure_exists(client: &Client, stack: &str) -> anyhow::Result<()> {
    let services: Vec<Service> = list_stack_objects(client, "services", stack).await?;
    anyhow::ensure!(!services.is_empty(), "{}", not_found(stack));
    Ok(())
}

fn not_found(stack: &str) -> String {
    format!("nothing found in stack {stack}: run 'skep stack ls' to list all stacks")
}

/// A table row of `skep stack ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StackRow {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    services: String,
    orchestrator: &'static str,
}

async fn list(client: &Client, args: &ListArgs) -> anyhow::Result<()> {
    let filters = Filters::single("label", NAMESPACE_LABEL).query();
    let services: Vec<Service> = client.get(&format!("/services?{filters}")).await?;
    let mut stacks: BTreeMap<&str, usize> = BTreeMap::new();
    for service in &services {
        *stacks.entry(service.spec.labels.get(NAMESPACE_LABEL).map_or("", String::as_str)).or_default() += 1;
    }
    let row = |(name, count): (&str, usize)| StackRow {
        id: name.to_owned(),
        name: name.to_owned(),
        services: count.to_string(),
        orchestrator: "Swarm",
    };
    let rows: Vec<StackRow> = stacks.into_iter().map(row).collect();
    args.print_sorted("Name", &[("Name", "NAME"), ("Services", "SERVICES")], &rows)
}

/// Removes the services, networks, secrets and configs of a stack. Returns whether there were any.
pub(super) async fn remove(client: &Client, stack: &str, detach: bool) -> anyhow::Result<bool> {
    let services: Vec<Service> = list_stack_objects(client, "services", stack).await?;
    // List the tasks first: the API no longer finds them by stack once the services are removed.
    let tasks: Vec<Task> = list_stack_objects(client, "tasks", stack).await?;
    let needed_secrets = secrets_of_volumes(client).await?;
    let objects = other_objects(client, stack).await?;
    // The leader removes an application by itself. A stack without releases has to be removed here.
    let is_application = match client.delete(&application_path(stack)).await {
        Err(error) if is_not_found(&error) => false,
        removed => removed.map(|()| true)?,
    };
    for service in &services {
        remove_object(client, "service", &service.id, &service.spec.name).await?;
    }
    if !detach {
        let tasks = tasks.iter().map(|task| format!("/tasks/{}", task.id));
        wait_until_removed(client, stack, tasks.chain(is_application.then(|| application_path(stack)))).await?;
    } else if is_application {
        return Ok(true);
    }
    // For an application, this only reports the objects that the leader had to keep.
    for (kind, id, name) in &objects {
        match needed_secrets.get(id) {
            Some(volume) => print_line(&format!("Keeping {kind} {name}, which volume {volume} needs"))?,
            None => match remove_object(client, kind, id, name).await {
                // A deployer is refused even if the leader has already removed the object.
                Err(error) if is_application => {
                    if client.find::<serde::de::IgnoredAny>(&format!("/{kind}s/{id}")).await?.is_some() {
                        print_warning(format!("{kind} {name} was kept: {error}"));
                    }
                }
                removed => removed?,
            },
        }
    }
    Ok(is_application || !services.is_empty() || !objects.is_empty())
}

/// Returns the kind, ID and name of each secret, config and network of a stack.
async fn other_objects(client: &Client, stack: &str) -> anyhow::Result<Vec<(&'static str, String, String)>> {
    let mut objects = Vec::new();
    for kind in ["secret", "config"] {
        let payloads: Vec<Payload> = list_stack_objects(client, &format!("{kind}s"), stack).await?;
        objects.extend(payloads.into_iter().map(|payload| (kind, payload.id, payload.spec.name)));
    }
    let networks: Vec<Network> = list_stack_objects(client, "networks", stack).await?;
    objects.extend(networks.into_iter().map(|network| ("network", network.id, network.name)));
    Ok(objects)
}

async fn remove_object(client: &Client, kind: &str, id: &str, name: &str) -> anyhow::Result<()> {
    print_line(&format!("Removing {kind} {name}"))?;
    match client.delete(&format!("/{kind}s/{id}")).await {
        Err(error) if is_not_found(&error) => Ok(()),
        removed => removed,
    }
}

/// Returns the IDs of secrets that CSI drivers need to access cluster volumes, each with the name
/// of such a volume. These secrets are kept, because the volumes and their data are kept, too.
async fn secrets_of_volumes(client: &Client) -> anyhow::Result<BTreeMap<String, String>> {
    let VolumeList { volumes, .. } = client.get("/volumes").await?;
    let mut needed_secrets = BTreeMap::new();
    for volume in volumes {
        for secret in volume.cluster_volume.into_iter().flat_map(|cluster| cluster.spec.secrets) {
            needed_secrets.insert(secret.secret, volume.name.clone());
        }
    }
    Ok(needed_secrets)
}

/// Waits until the objects with these API paths are removed.
async fn wait_until_removed(client: &Client, stack: &str, paths: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    for path in paths {
        while client.exists(&path).await? {
            anyhow::ensure!(
                Instant::now() < deadline,
                "timed out after {REMOVAL_TIMEOUT:?} waiting for the tasks of stack {stack} to stop: check 'skep node ls' and try again"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the services of a stack.
pub(in crate::commands) async fn services(client: &Client, stack: &str) -> anyhow::Result<Vec<Service>> {
    list_stack_objects(client, "services", stack).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_filter_is_combined_with_the_stack_label() {
        use clap::{Args as _, FromArgMatches as _};
        let matches =
            ListArgs::augment_args(clap::Command::new("ps")).get_matches_from(["ps", "--filter", "label=tier"]);
        let query = stack_filters(&ListArgs::from_arg_matches(&matches).unwrap(), "shop").unwrap().query();
        assert!(query.contains("tier") && query.contains("shop"), "{query}");
    }
}
