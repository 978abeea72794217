//! `skep upgrade`: copies a binary to all nodes, and asks the leader to install it on one at a time.

mod history;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use skep_api_types::maintenance::{RebootStatus, UpgradeRequest};
use skep_api_types::node::Node;
use skep_api_types::operation::Started;
use skep_api_types::swarm::Swarm;
use skep_api_types::system::Info;
use skep_model::ClusterVersion;
use skep_model::reboot::PREVIOUS;

use self::history::History;
use crate::client::Client;
use crate::commands::node::reboot::{self, REBOOTS_PATH};
use crate::install::{Architecture, Binaries, BinaryArgs, StagedBinary, reported_id};
use crate::output::print_line;
use crate::remote::RootShell;
use crate::watcher::DetachArg;

#[derive(clap::Args)]
pub(crate) struct UpgradeArgs {
    #[command(flatten)]
    binary: BinaryArgs,
    /// Restore the binary that the last upgrade replaced
    #[arg(long, conflicts_with = "program")]
    rollback: bool,
    /// SSH user on the other nodes
    #[arg(long, default_value = "root")]
    user: String,
    /// SSH port [default: as in your SSH configuration, or 22]
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    wait: DetachArg,
}

pub(crate) async fn run(client: &Client, args: UpgradeArgs) -> anyhow::Result<()> {
    let local_info: Info = client.get("/info").await?;
    ensure!(local_info.swarm.control_available, "this host is not a manager: run the command on a manager");
    let Swarm { cluster_version, .. } = client.get("/swarm").await?;
    ensure!(
        cluster_version >= ClusterVersion::FIRST,
        "cannot upgrade a cluster of a development build before Skep 0.1: create a new cluster. No node was changed"
    );

    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.sort_by_key(|node| (node.is_leader(), node.is_manager()));
    let down: Vec<&str> =
        nodes.iter().filter(|node| !node.is_ready()).map(|node| node.description.hostname.as_str()).collect();
    let is_busy = is_series_running(client).await?;
    ensure!(
        down.is_empty() || is_busy,
        "cannot upgrade while nodes are down: {}. Start them, or remove them. If an upgrade has broken a daemon, run \
         '{PREVIOUS} setup --force' on its host",
        down.join(", ")
    );
    ensure!(!(is_busy && args.rollback), "a reboot or an upgrade is running: see 'skep operation ls'");
    if is_busy {
        // The nodes may still need the files that they have. The leader refuses anything but the same upgrade.
        return start(client, digests(&args.binary, &nodes)?, args.wait).await;
    }

    // Connect to all nodes before anything changes.
    let connect = |node| {
        let shell = connect(client, &args, &local_info, node).context("no node was changed")?;
        Ok((node, shell))
    };
    let mut targets = nodes.iter().map(connect).collect::<anyhow::Result<Vec<_>>>()?;
    let mut binaries = BTreeMap::new();
    let mut staged = Vec::new();
    if args.rollback {
        targets = nodes_to_roll_back(targets)?;
        for (node, shell) in &targets {
            let binary = format!("the previous binary on {}", node.description.hostname);
            let answer = shell.run(&format!("{PREVIOUS} cluster-version 2>/dev/null || true"), None)?;
            check_version(&binary, &answer, cluster_version).context("it is too late for a rollback")?;
            binaries.insert(node.id.clone(), History::read(shell)?.previous.unwrap_or_default());
        }
    } else {
        staged = stage(&args.binary, &targets).context("no node was changed")?;
        for binary in &staged {
            check_version("the new binary", &binary.run("cluster-version || true")?, cluster_version)?;
        }
        for ((node, shell), binary) in targets.iter().zip(&staged) {
            binaries.insert(node.id.clone(), binary.digest.clone());
            History::record(shell, &binary.digest).context("no node was changed")?;
        }
    }

    staged.into_iter().for_each(StagedBinary::keep);
    drop(targets);
    start(client, binaries, args.wait).await
}

async fn is_series_running(client: &Client) -> anyhow::Result<bool> {
    let series: Vec<RebootStatus> = client.get(REBOOTS_PATH).await?;
    Ok(series.iter().any(|status| !status.phase.has_ended()))
}

/// Returns the SHA-256 of the binary for each node, by its ID.
fn digests(args: &BinaryArgs, nodes: &[Node]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut binaries = Binaries::new(args)?;
    let mut digests = BTreeMap::new();
    for node in nodes {
        let architecture = Architecture::from_name(&node.description.platform.architecture)
            .context("a node has an unknown CPU architecture")?;
        digests.insert(node.id.clone(), binaries.get(&node.description.hostname, architecture)?.digest.clone());
    }
    Ok(digests)
}

async fn start(client: &Client, binaries: BTreeMap<String, String>, wait: DetachArg) -> anyhow::Result<()> {
    let Started { id: batch } = client.post_json("/skep/v1/upgrade", &UpgradeRequest { binaries }).await?;
    if wait.detach { print_line(&batch) } else { reboot::watch(client, &batch).await }
}

/// Fails if a binary does not support the cluster's version. `answer` is its output for the command
/// `cluster-version`.
fn check_version(binary: &str, answer: &str, cluster: ClusterVersion) -> anyhow::Result<()> {
    let supported = ClusterVersion(answer.trim().parse().unwrap_or(0));
    ensure!(
        supported >= cluster,
        "{binary} supports cluster versions up to {supported}, but the cluster has risen to {cluster} and may have \
         stored data that only newer binaries can read. No node was changed"
    );
    Ok(())
}

/// Opens a shell on a node. If the client reaches its manager over SSH, the other nodes are reached through that
/// manager, because their addresses are often private.
fn connect(client: &Client, args: &UpgradeArgs, manager: &Info, node: &Node) -> anyhow::Result<RootShell> {
    let is_own = node.id == manager.swarm.node_id;
    let shell = match client.ssh_url() {
        Some(url) if is_own => RootShell::connect(url, None)?,
        None if is_own && client.socket().is_some() => RootShell::local()?,
        jump => RootShell::connect_through(jump, &format!("{}@{}", args.user, node.status.addr), args.port)?,
    };
    ensure!(
        reported_id(&shell)?.as_ref() == Some(&node.id),
        "the host that was reached for node {} is another one, or 'skep info' fails there for root: run the command on \
         a manager",
        node.description.hostname
    );
    Ok(shell)
}

/// Copies to each node the binary for its CPU architecture, without installing it.
fn stage<'a>(args: &BinaryArgs, targets: &'a [(&Node, RootShell)]) -> anyhow::Result<Vec<StagedBinary<'a>>> {
    // Find all binaries before the first copy.
    let mut binaries = Binaries::new(args)?;
    let mut architectures = Vec::new();
    for (node, shell) in targets {
        let architecture = Architecture::of_host(shell, &node.description.hostname)?;
        binaries.get(&node.description.hostname, architecture)?;
        architectures.push(architecture);
    }
    let mut staged = Vec::new();
    for ((node, shell), architecture) in targets.iter().zip(architectures) {
        let name = &node.description.hostname;
        let copy = StagedBinary::copy(shell, binaries.get(name, architecture)?);
        staged.push(copy.with_context(|| format!("cannot copy the binary to {name}"))?);
    }
    let versions: BTreeSet<&str> = staged.iter().map(|binary| binary.version.as_str()).collect();
    ensure!(versions.len() <= 1, "the binaries have different versions: {}", Vec::from_iter(versions).join(", "));
    Ok(staged)
}

/// Returns the nodes that run the newest version.
fn nodes_to_roll_back(targets: Vec<(&Node, RootShell)>) -> anyhow::Result<Vec<(&Node, RootShell)>> {
    let histories = targets.iter().map(|(_, shell)| History::read(shell)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut selected = Vec::new();
    for ((target, history), is_needed) in targets.into_iter().zip(&histories).zip(history::needs_rollback(&histories)?)
    {
        if is_needed {
            ensure!(history.has_previous(), "there is no previous version on {}", target.0.description.hostname);
            selected.push(target);
        }
    }
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_must_support_the_version_of_the_cluster() {
        // Development builds print nothing, or a number from 1 to 7.
        for (answer, is_accepted) in
            [("", false), ("1\n", false), ("2\n", false), ("7\n", false), ("10\n", true), ("11\n", true)]
        {
            assert_eq!(check_version("the binary", answer, ClusterVersion::FIRST).is_ok(), is_accepted, "{answer}");
        }
    }
}
