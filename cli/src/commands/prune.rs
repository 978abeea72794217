//! `skep system prune`, and the `prune` commands for each type of object.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use hyper::Method;
use serde::de::DeserializeOwned;
use skep_api_types::{build_cache, container, image, network, volume};

use crate::client::{Client, read_json};
use crate::output::{Filters, bytes, print_line};

/// A type of object that can be pruned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PruneKind {
    Containers,
    Networks,
    Volumes,
    Images,
    Builds,
}

impl PruneKind {
    /// Describes the objects for the confirmation prompt.
    const fn description(self) -> &'static str {
        match self {
            Self::Containers => "all stopped containers",
            Self::Networks => "all networks not used by at least one container",
            Self::Volumes => "unused volumes",
            Self::Images => "unused images",
            Self::Builds => "the build cache",
        }
    }
}

/// The objects removed by a prune request.
struct PruneResult {
    names: Vec<String>,
    /// The reclaimed space in bytes.
    space: u64,
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct PruneArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Only remove matching objects, such as until=24h or label=KEY (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct PruneAllArgs {
    /// Remove all unused images, not just dangling ones
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    prune: PruneArgs,
}

#[derive(clap::Args)]
pub(crate) struct PruneSystemArgs {
    /// Remove all unused images, not just dangling ones
    #[arg(short, long)]
    all: bool,
    /// Also remove unused anonymous volumes
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    prune: PruneArgs,
}

/// Asks the user for confirmation, unless `force` is set. Fails if standard input is not a
/// terminal.
pub(crate) fn confirm(force: bool, what: &[&str]) -> anyhow::Result<bool> {
    if force {
        return Ok(true);
    }
    anyhow::ensure!(
        std::io::stdin().is_terminal(),
        "this command removes {}: use --force to confirm, because standard input is not a terminal",
        what.join(", ")
    );
    write!(
        std::io::stderr(),
        "WARNING! This will remove: {}. Are you sure you want to continue? [y/N] ",
        what.join(", ")
    )?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

pub(crate) async fn run(client: &Client, kind: PruneKind, args: &PruneArgs) -> anyhow::Result<()> {
    run_with(client, kind, args, "").await
}

/// Prunes the build cache, but keeps `keep_bytes` of it.
pub(crate) async fn run_builds(client: &Client, args: &PruneArgs, keep_bytes: Option<i64>) -> anyhow::Result<()> {
    run_with(
        client,
        PruneKind::Builds,
        args,
        &keep_bytes.map(|bytes| format!("&keep-storage={bytes}")).unwrap_or_default(),
    )
    .await
}

async fn run_with(client: &Client, kind: PruneKind, args: &PruneArgs, query: &str) -> anyhow::Result<()> {
    if confirm(args.force, &[kind.description()])? {
        let freed = prune(client, kind, &Filters::parse(&args.filter)?, query).await?;
        print_line(&format!("Total reclaimed space: {}", bytes(freed)))?;
    }
    Ok(())
}

/// Prunes anonymous volumes or, with `--all`, all unused ones.
pub(crate) async fn run_volumes(client: &Client, args: &PruneAllArgs) -> anyhow::Result<()> {
    run(client, PruneKind::Volumes, &with_filter(&args.prune, args.all, "all=true")).await
}

/// Prunes dangling images or, with `--all`, all unused ones.
pub(crate) async fn run_images(client: &Client, args: &PruneAllArgs) -> anyhow::Result<()> {
    run(client, PruneKind::Images, &with_filter(&args.prune, args.all, "dangling=false")).await
}

fn with_filter(args: &PruneArgs, wanted: bool, filter: &str) -> PruneArgs {
    let mut args = args.clone();
    if wanted {
        args.filter.push(filter.to_owned());
    }
    args
}

pub(crate) async fn run_system(client: &Client, args: &PruneSystemArgs) -> anyhow::Result<()> {
    // The API has no such filter for volumes. Ignoring it would delete volumes that the user wants to keep.
    let has_until = args.prune.filter.iter().any(|filter| filter.to_lowercase().starts_with("until="));
    anyhow::ensure!(!(args.volumes && has_until), "the \"until\" filter is not supported with \"--volumes\"");
    let kinds: Vec<PruneKind> = [PruneKind::Containers, PruneKind::Networks]
        .into_iter()
        .chain(args.volumes.then_some(PruneKind::Volumes))
        .chain([PruneKind::Images, PruneKind::Builds])
        .collect();
    if !confirm(args.prune.force, &kinds.iter().map(|kind| kind.description()).collect::<Vec<_>>())? {
        return Ok(());
    }
    let mut freed = 0;
    for kind in kinds {
        let args = with_filter(&args.prune, kind == PruneKind::Images && args.all, "dangling=false");
        freed += prune(client, kind, &Filters::parse(&args.filter)?, "").await?;
    }
    print_line(&format!("Total reclaimed space: {}", bytes(freed)))
}

/// Removes unused objects of one kind and prints their names. Returns the reclaimed space in bytes.
async fn prune(client: &Client, kind: PruneKind, filters: &Filters, query: &str) -> anyhow::Result<u64> {
    let query = format!("{}{query}", filters.query());
    let pruned = match kind {
        PruneKind::Containers => {
            let container::PruneResponse { containers_deleted, space_reclaimed } =
                send(client, "containers", &query).await?;
            PruneResult { names: containers_deleted, space: space_reclaimed }
        }
        PruneKind::Networks => {
            let network::PruneResponse { networks_deleted } = send(client, "networks", &query).await?;
            PruneResult { names: networks_deleted, space: 0 }
        }
        PruneKind::Volumes => {
            let volume::PruneResponse { volumes_deleted, space_reclaimed } = send(client, "volumes", &query).await?;
            PruneResult { names: volumes_deleted, space: space_reclaimed }
        }
        PruneKind::Images => {
            let image::PruneResponse { images_deleted, space_reclaimed } = send(client, "images", &query).await?;
            PruneResult { names: images_deleted.iter().map(ToString::to_string).collect(), space: space_reclaimed }
        }
        PruneKind::Builds => {
            let build_cache::PruneResponse { caches_deleted, space_reclaimed } = send(client, "build", &query).await?;
            PruneResult { names: caches_deleted, space: space_reclaimed }
        }
    };
    pruned.names.iter().try_for_each(|name| print_line(name))?;
    Ok(pruned.space)
}

async fn send<T: DeserializeOwned>(client: &Client, path: &str, query: &str) -> anyhow::Result<T> {
    read_json(client.send(Method::POST, &format!("/{path}/prune?{query}")).await?).await
}
