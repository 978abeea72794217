//! `skep upgrade`: replaces the `skep` binary on all nodes, one node at a time.

mod history;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::swarm::{Swarm, UnlockKey};
use skep_api_types::system::Info;
use skep_model::ClusterVersion;

use self::history::{History, PREVIOUS};
use crate::client::Client;
use crate::install::{Binaries, BinaryArgs, Processor, StagedBinary, reported_id};
use crate::output::print_line;
use crate::remote::{RootShell, line_as_input};

/// Time within which a node and its services must be healthy after an upgrade.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which an upgraded node and all services must stay healthy before the next node is
/// upgraded.
const STABLE_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
    #[arg(short, long)]
    port: Option<u16>,
}

/// Upgrades workers first, then managers, and the leader last. Stops at the first failure.
pub(crate) async fn run(client: &Client, args: UpgradeArgs) -> anyhow::Result<()> {
    let local_info: Info = client.get("/info").await?;
    ensure!(local_info.swarm.control_available, "this host is not a manager: run the command on a manager");
    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.sort_by_key(|node| (node.is_leader(), node.is_manager()));
    let down: Vec<&str> =
        nodes.iter().filter(|node| !node.is_ready()).map(|node| node.description.hostname.as_str()).collect();
    ensure!(down.is_empty(), "cannot upgrade while nodes are down: {}", down.join(", "));
    // Connect to all nodes before anything changes.
    let connect = |node| {
        let shell = connect(client, &args, &local_info, node).context("no node was changed")?;
        Ok((node, shell))
    };
    let mut targets = nodes.iter().map(connect).collect::<anyhow::Result<Vec<_>>>()?;
    let Swarm { cluster_version, .. } = client.get("/swarm").await?;
    let mut staged = Vec::new();
    if args.rollback {
        targets = nodes_to_roll_back(targets)?;
        for (node, shell) in &targets {
            let binary = format!("the previous binary on {}", node.description.hostname);
            let answer = shell.run(&format!("{PREVIOUS} cluster-version 2>/dev/null || true"), None)?;
            check_version(&binary, &answer, cluster_version).context("it is too late for a rollback")?;
        }
    } else {
        staged = stage(&args.binary, &targets).context("no node was changed")?;
        for binary in &staged {
            check_version("the new binary", &binary.run("cluster-version || true")?, cluster_version)?;
        }
        for ((_, shell), binary) in targets.iter().zip(&staged) {
            History::record(shell, &binary.digest).context("no node was changed")?;
        }
    }
    let mut staged = staged.into_iter();
    let UnlockKey { unlock_key } = client.find("/swarm/unlockkey").await?.unwrap_or_default();
    let missing_before = missing_tasks(client).await?;
    let total = targets.len();
    for (index, (node, shell)) in targets.iter().enumerate() {
        let name = &node.description.hostname;
        let changed = match staged.next() {
            Some(binary) => binary.install(),
            None => shell.run(&format!("{PREVIOUS} setup"), None).map(drop),
        };
        let hint = "'skep upgrade --rollback' undoes the upgrade";
        changed.with_context(|| match index {
            0 => "no node was changed".to_owned(),
            _ => format!(
                "cannot install the binary on node {name}; {index} of {total} nodes were already changed. {hint}"
            ),
        })?;
        if node.is_manager() && !unlock_key.is_empty() {
            unlock(shell, &unlock_key).with_context(|| format!("cannot unlock {name} after its restart"))?;
        }
        let healthy = wait_until_healthy(client, node, missing_before).await;
        healthy.with_context(|| {
            format!("upgrade stopped at {name}, which is unhealthy; {index} of {total} nodes were completed. {hint}")
        })?;
        let version = if args.rollback { "runs the previous version" } else { "runs the new version" };
        print_line(&format!("Node {name} {version} and is healthy."))?;
    }
    Ok(())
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

/// Copies to each node the binary for its processor, without installing it.
fn stage<'a>(args: &BinaryArgs, targets: &'a [(&Node, RootShell)]) -> anyhow::Result<Vec<StagedBinary<'a>>> {
    // Find all binaries before the first copy.
    let mut binaries = Binaries::new(args)?;
    let mut processors = Vec::new();
    for (node, shell) in targets {
        let processor = Processor::of_host(shell, &node.description.hostname)?;
        binaries.get(&node.description.hostname, processor)?;
        processors.push(processor);
    }
    let mut staged = Vec::new();
    for ((node, shell), processor) in targets.iter().zip(processors) {
        let name = &node.description.hostname;
        let copy = StagedBinary::copy(shell, binaries.get(name, processor)?);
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

/// Unlocks a manager after its restart, if autolock has locked it.
fn unlock(shell: &RootShell, key: &str) -> anyhow::Result<()> {
    // Send the key through standard input, because other users can see command lines.
    let input = line_as_input(key)?;
    shell.run("skep info | grep -q 'Swarm: locked' || exit 0; skep swarm unlock", Some(input)).map(drop)
}

/// Returns the number of desired tasks that are not running, summed over all services.
async fn missing_tasks(client: &Client) -> anyhow::Result<u64> {
    let services: Vec<Service> = client.get("/services?status=true").await?;
    Ok(services.iter().map(Service::missing_tasks).sum())
}

/// Waits until a node is ready and the number of tasks that are not running is at most
/// `missing_before`.
async fn wait_until_healthy(client: &Client, node: &Node, missing_before: u64) -> anyhow::Result<()> {
    let start = Instant::now();
    let mut healthy_since: Option<Instant> = None;
    loop {
        // Tolerate failed requests, because the leader may change during the upgrade.
        let state = match client.get::<Node>(&format!("/nodes/{}", node.id)).await {
            Ok(now) if now.is_ready() && now.is_manager() && !now.is_reachable_manager() => {
                "the node is not reachable as a manager".to_owned()
            }
            Ok(now) if now.is_ready() => match missing_tasks(client).await {
                Ok(missing) if missing <= missing_before => String::new(),
                Ok(missing) => format!("the node is ready, but {missing} service tasks are not running"),
                Err(error) => format!("the node is ready, but listing the services failed: {error:#}"),
            },
            Ok(now) => now.status.state,
            Err(error) => format!("cannot inspect the node: {error:#}"),
        };
        if state.is_empty() {
            if healthy_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_TIME {
                return Ok(());
            }
        } else {
            healthy_since = None;
            ensure!(
                start.elapsed() < HEALTH_TIMEOUT,
                "node {} did not become healthy: {state}",
                node.description.hostname
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_must_support_the_version_of_the_cluster() {
        let accepted = ["", "1\n", "2\n", "3\n"].map(|answer| check_version("it", answer, ClusterVersion(2)).is_ok());
        assert_eq!(accepted, [false, false, true, true]);
    }
}
