//! `skep stack …`: manages the services, networks, secrets and configs of a Compose file as a unit.

mod dialects;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;
use skep_api_types::application::Application;
use skep_api_types::service::Service;
use skep_compose::environment::Dialect;
use skep_compose::files::{ComposeSources, MergedComposeFiles};
use skep_compose::host::ComposeHost;
use skep_compose::project::ComposeProject;
use skep_compose::scope::{ComposeConversionSettings, DefaultRestartCondition, NAMESPACE_LABEL};
use tokio::signal::unix::{SignalKind, signal};

use crate::client::Client;
use crate::commands::deployment::{self, Options, ResolveImagePolicy, Style, removal};
use crate::commands::selection::{ComposeProjectArgs, check_name, load_files};
use crate::commands::service::{self as services, TaskListArgs, print_tasks};
use crate::converge::release;
use crate::converge::release::{RolloutArgs, application_path, short_name};
use crate::local_files::{RememberedFiles, local_host};
use crate::output::{Filters, ListArgs, print_aligned, print_text, print_warning};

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
        /// Do not wait for stack removal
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
#[command(mut_arg("env_file", |arg| arg.help("File with variables for the Compose files, such as .env (repeatable)")))]
pub(crate) struct ComposeFileArgs {
    /// Path to a Compose file, or - to read from stdin; later files override earlier ones
    /// (repeatable)
    #[arg(short, long = "compose-file", value_name = "FILE", required = true)]
    compose_file: Vec<PathBuf>,
    #[command(flatten)]
    project: ComposeProjectArgs,
}

impl ComposeFileArgs {
    fn open(&self, dialect: Dialect, host: &ComposeHost) -> anyhow::Result<ComposeSources> {
        ComposeSources::open_as(dialect, host.clone(), &self.compose_file, &self.project.env_file)
    }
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
    /// Make the stack trusted: it may then use hosts and other applications, and its deployers can only look
    /// at it (admins only)
    #[arg(long)]
    trust: bool,
    /// Deploy even if running values change only because a stack's files are not read as by 'skep up'
    #[arg(long)]
    accept_new_values: bool,
    #[command(flatten)]
    rollout: RolloutArgs,
    /// Name of the stack
    stack: String,
}

impl DeployArgs {
    fn convert(&self, sources: &ComposeSources, loaded: &MergedComposeFiles) -> anyhow::Result<ComposeProject> {
        let settings = ComposeConversionSettings {
            default_restart: DefaultRestartCondition::Always,
            profiles: self.files.project.profiles(sources),
        };
        let mut project = ComposeProject::read(&self.stack, sources, &settings, loaded)?;
        project.use_existing_images()?;
        Ok(project)
    }
}

/// Returns this host. A stack's files are read more than once, which a pipe would not allow.
fn host() -> anyhow::Result<ComposeHost> {
    Ok(ComposeHost { files: Arc::new(RememberedFiles::default()), ..local_host()? })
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
                let found = client.find::<Application>(&application_path(&stack)).await?.filter(removal::is_deployed);
                let application = found.ok_or_else(|| anyhow::anyhow!(not_found(&stack)))?;
                removal::remove(client, &application, &BTreeSet::new(), detach).await?;
            }
            Ok(())
        }
        StackCommand::Config { files, skip_interpolation } => {
            let sources = files.open(Dialect::Stack, &host()?)?;
            let loaded = load_files(&sources, !skip_interpolation)?;
            loaded.check_extensions()?.iter().for_each(print_warning);
            print_text(&loaded.to_yaml()?)
        }
    }
}

async fn deploy_stack(client: &Client, args: DeployArgs) -> anyhow::Result<()> {
    let stack = &args.stack;
    check_name(stack)?;
    let host = host()?;
    let sources = args.files.open(Dialect::Stack, &host)?;
    let project = args.convert(&sources, &load_files(&sources, true)?)?;
    let options = Options {
        style: Style::Stack(args.resolve_image),
        with_registry_auth: args.with_registry_auth,
        remove_orphans: args.prune,
        force: true,
        trust: args.trust,
        adopts: false,
        is_preview: false,
        answers: Default::default(),
        consent: Default::default(),
        force_recreate: None,
        project_id: String::new(),
        rollout: args.rollout.options(Some(&sources.dir))?,
        rehearse: deployment::Rehearse::AsInFiles,
        query: String::new(),
    };
    if !args.accept_new_values {
        dialects::refuse_changes(client, &args, &host, &options).await?;
    }
    let number = deployment::deploy(client, &project, &options).await?.release;
    release::wait(client, stack, number, &args.rollout, &mut signal(SignalKind::interrupt())?).await?;
    // With `--detach`, the last line is the ID of the operation.
    if args.rollout.quiet || args.rollout.detach { Ok(()) } else { print_routes(&project) }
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

/// Returns the user's `--filter` conditions, restricted to the objects of a stack.
fn stack_filters(args: &ListArgs, stack: &str) -> anyhow::Result<Filters> {
    let mut filters = args.filters()?;
    filters.add("label", &format!("{NAMESPACE_LABEL}={stack}"));
    Ok(filters)
}

/// Returns an error if a stack has no services.
async fn ensure_exists(client: &Client, stack: &str) -> anyhow::Result<()> {
    anyhow::ensure!(!deployment::services(client, stack).await?.is_empty(), "{}", not_found(stack));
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
