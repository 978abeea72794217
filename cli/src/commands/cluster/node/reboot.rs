//! `skep node reboot`: asks the cluster to reboot nodes one at a time, and shows the progress.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail};
use skep_api_types::maintenance::{RebootPlan, RebootRequest, RebootStatus};
use skep_api_types::operation::Started;
use skep_model::reboot::{MaintenancePhase, RebootOptions};
use skep_model::units::Nanos;

use crate::client::Client;
use crate::commands::values::duration;
use crate::confirmation::confirm;
use crate::operations;
use crate::output::problems::wrapped;
use crate::output::{OutputArg, Tone, escape_controls, print_line, print_prose, print_warning};
use crate::watcher::{DetachArg, Watcher};

pub(crate) const REBOOTS_PATH: &str = "/skep/v1/reboots";
/// How long the client waits for its manager, which may be the node that reboots.
const OUTAGE_MAX: Duration = Duration::from_secs(30 * 60);

#[derive(clap::Args)]
#[command(after_help = "Without nodes, shows the progress of the current reboots or upgrade, or the last result.")]
#[command(group = clap::ArgGroup::new("selection").args(["all", "nodes"]))]
pub(crate) struct NodeRebootArgs {
    /// Reboot all nodes
    #[arg(long)]
    all: bool,
    /// Shell command to run as root on each node before its reboot
    #[arg(long, value_name = "COMMAND", requires = "selection")]
    run: Option<String>,
    /// Move volumes to other nodes, so that their services need not wait for the node
    #[arg(long, requires = "selection")]
    move_volumes: bool,
    /// Go on although a node is down, or the cluster has fewer than three managers
    #[arg(long, requires = "selection")]
    force: bool,
    /// Maximum time for each step, such as the command or the reboot
    #[arg(long, value_name = "TIME", default_value = "30m")]
    timeout: String,
    /// Only show what the reboots would interrupt
    #[arg(long, requires = "selection")]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: DetachArg,
    #[command(flatten)]
    format: OutputArg,
    /// Names or IDs of the nodes, in their order
    nodes: Vec<String>,
}

pub(super) async fn run(client: &Client, args: NodeRebootArgs) -> anyhow::Result<()> {
    if !args.all && args.nodes.is_empty() {
        let series: Vec<RebootStatus> = client.get(REBOOTS_PATH).await?;
        if !args.format.is_for_people() {
            return args.format.list().print(&[], &series);
        }
        let first = series.first().context("no node has been rebooted yet: name the nodes, or use --all")?;
        return watch(client, &first.batch).await;
    }

    let mut nodes = Vec::new();
    for node in &args.nodes {
        nodes.push(super::resolve(client, node).await?);
    }
    let options = RebootOptions {
        command: args.run.unwrap_or_default(),
        move_volumes: args.move_volumes,
        force: args.force,
        timeout: Nanos(duration(&args.timeout)?),
    };
    let request = RebootRequest { nodes, all: args.all, options };
    let plan: RebootPlan = client.post_json(&format!("{REBOOTS_PATH}/plan"), &request).await?;
    if !args.format.is_for_people() {
        anyhow::ensure!(args.dry_run, "--format needs --dry-run, or no nodes");
        return args.format.print(&plan);
    }
    print_plan(client, &plan)?;
    if args.dry_run {
        return Ok(());
    }
    let names: Vec<&str> = plan.nodes.iter().map(|it| it.node.as_str()).collect();
    confirm(args.yes, &format!("This reboots {}.", names.join(", then ")))?;
    let started: Started = client.post_json(REBOOTS_PATH, &request).await?;
    if args.wait.detach {
        return print_line(&started.id);
    }
    watch(client, &started.id).await
}

fn print_plan(client: &Client, plan: &RebootPlan) -> anyhow::Result<()> {
    for node in &plan.nodes {
        let name = Tone::Plain.paint(escape_controls(&node.node)).bold();
        if node.effects.is_empty() {
            print_line(&format!("{name}: nothing is interrupted"))?;
        } else {
            print_line(&format!("{name}:"))?;
            node.effects.iter().flat_map(|effect| wrapped("  - ", effect)).try_for_each(|line| print_line(&line))?;
        }
    }
    plan.warnings.iter().for_each(|warning| print_warning(escape_controls(warning)));
    if let Some(local) = plan.nodes.iter().find(|node| node.is_local && client.socket().is_some()) {
        let name = escape_controls(&local.node);
        print_prose(&format!("This command ends with the reboot of {name}, but the cluster goes on."))?;
    }
    print_line("")
}

/// Shows a series of reboots or an upgrade until it has ended. Fails unless all nodes are done.
pub(crate) async fn watch(client: &Client, batch: &str) -> anyhow::Result<()> {
    let mut printed = BTreeSet::new();
    let series = Watcher::of_operation(batch)
        .outage_max(OUTAGE_MAX)
        .run(async |display| {
            let mut series: Vec<RebootStatus> = client.get(REBOOTS_PATH).await?;
            series.retain(|status| status.batch == batch);
            for (position, status) in series.iter().enumerate() {
                let node = escape_controls(&status.node);
                if status.phase == MaintenancePhase::Done && printed.insert(position) {
                    let result = if status.is_upgrade { "runs the binary, and is healthy" } else { "rebooted" };
                    display.suspend(|| print_line(&format!("{node}: {result}")))?;
                } else if !status.phase.has_ended() && !status.message.is_empty() {
                    display.show(&node, &format!("{node}: {}", status.message));
                }
            }
            Ok(series.iter().all(|status| status.phase.has_ended()).then_some(series))
        })
        .await?;

    let is_upgrade =
        series.first().context("another series has begun since: see 'skep operation ls --all'")?.is_upgrade;
    let (noun, verb) = if is_upgrade { ("upgrade", "changed") } else { ("reboot", "rebooted") };
    let skipped = series.iter().filter(|status| status.phase == MaintenancePhase::Skipped);
    let skipped = skipped.map(|status| status.node.as_str()).collect::<Vec<_>>().join(", ");
    let rest = if skipped.is_empty() { String::new() } else { format!(". Not {verb}: {skipped}") };
    match series.iter().find(|status| status.phase == MaintenancePhase::Failed) {
        Some(failed) => {
            bail!(escape_controls(&format!("the {noun} of {} has failed: {}{rest}", failed.node, failed.message)))
        }
        None if skipped.is_empty() => Ok(()),
        // A node whose failure was dismissed also counts as skipped. The operation knows the difference.
        None => {
            let ended = operations::result(client, batch, None).await?;
            let error = ended.and_then(|operation| operations::require_success(&operation).err());
            let cause = error.map_or_else(|| format!("the {noun} was cancelled"), |error| error.to_string());
            bail!("{cause}{}", escape_controls(&rest))
        }
    }
}
