//! `skep upgrade`: replaces the `skep` binary on all nodes, one node at a time.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::swarm::{Swarm, UnlockKey};
use skep_api_types::system::Info;
use skep_model::ClusterVersion;

use super::node::install::{SkepBinary, install};
use crate::client::Client;
use crate::output::print_line;
use crate::remote::{RootShell, line_as_input};

/// Time within which a node and its services must be healthy after an upgrade.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which an upgraded node and all services must stay healthy before the next node is
/// upgraded.
const STABLE_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A shell command that prints the digests of the installed binary and of the previous one.
const DIGESTS_SCRIPT: &str =
    "sha256sum </usr/local/bin/skep; sha256sum </usr/local/lib/skep/previous 2>/dev/null || true";
/// A shell command that prints the highest cluster version that the previous binary supports.
const PREVIOUS_VERSION_SCRIPT: &str = "/usr/local/lib/skep/previous cluster-version 2>/dev/null || true";
/// A shell command that reinstalls the previous binary.
const ROLLBACK_SCRIPT: &str = "/usr/local/lib/skep/previous setup";

#[derive(clap::Args)]
pub(crate) struct UpgradeArgs {
    /// Skep binary to install on all nodes [default: the running binary]
    #[arg(long, value_name = "FILE", conflicts_with = "rollback")]
    program: Option<PathBuf>,
    /// Restore the binary that the last upgrade replaced
    #[arg(long)]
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
    // Even with --program, this host must be a node, and must be able to run the new binary.
    ensure!(cfg!(feature = "daemon"), "this skep binary only contains the client: run 'skep upgrade' on a manager");
    let local_info: Info = client.get("/info").await?;
    ensure!(local_info.swarm.control_available, "this host is not a manager: run the command on a manager");
    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.sort_by_key(|node| (node.is_leader(), node.is_manager()));
    let down: Vec<&str> =
        nodes.iter().filter(|node| !node.is_ready()).map(|node| node.description.hostname.as_str()).collect();
    ensure!(down.is_empty(), "cannot upgrade while nodes are down: {}", down.join(", "));
    // Connect to all nodes before anything changes.
    let connect = |node| {
        let shell = connect(&args, &local_info, node).context("no node was changed")?;
        Ok((node, shell))
    };
    let mut targets = nodes.iter().map(connect).collect::<anyhow::Result<Vec<_>>>()?;
    let Swarm { cluster_version, .. } = client.get("/swarm").await?;
    if args.rollback {
        targets = nodes_to_roll_back(targets)?;
        for (node, shell) in &targets {
            let binary = format!("the previous binary on {}", node.description.hostname);
            let checked = check_version(&binary, &shell.run(PREVIOUS_VERSION_SCRIPT, None)?, cluster_version);
            checked.context("it is too late for a rollback")?;
        }
    }
    let program = if args.rollback { None } else { Some(SkepBinary::read(args.program)?) };
    if let Some(program) = &program {
        let answer = std::process::Command::new(program.path()).arg("cluster-version").output();
        let answer = answer.with_context(|| format!("cannot run {}", program.path().display()))?;
        check_version("the new binary", &String::from_utf8_lossy(&answer.stdout), cluster_version)?;
    }
    let UnlockKey { unlock_key } = client.find("/swarm/unlockkey").await?.unwrap_or_default();
    let missing_before = missing_tasks(client).await?;
    let total = targets.len();
    for (index, (node, shell)) in targets.iter().enumerate() {
        let name = &node.description.hostname;
        let changed = match &program {
            Some(program) => install(shell, program),
            None => shell.run(ROLLBACK_SCRIPT, None).map(drop),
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

fn connect(args: &UpgradeArgs, local_info: &Info, node: &Node) -> anyhow::Result<RootShell> {
    if node.id == local_info.swarm.node_id {
        return RootShell::local();
    }
    RootShell::connect(&format!("{}@{}", args.user, node.status.addr), args.port)
}

/// Returns the nodes that run the newest version. Nodes that an interrupted upgrade did not reach
/// need no rollback.
fn nodes_to_roll_back(targets: Vec<(&Node, RootShell)>) -> anyhow::Result<Vec<(&Node, RootShell)>> {
    let mut found = Vec::new();
    for (node, shell) in targets {
        let output = shell.run(DIGESTS_SCRIPT, None)?;
        let mut digests = output.split_whitespace().filter(|word| word.len() == 64).map(str::to_owned);
        found.push((node, shell, digests.next(), digests.next()));
    }
    let current: BTreeSet<Option<String>> = found.iter().map(|(_, _, current, _)| current.clone()).collect();
    let is_upgraded = |current_here: &Option<String>, previous: &Option<String>| {
        current.len() == 1 || (previous != current_here && current.contains(previous))
    };
    found.retain(|(_, _, current, previous)| is_upgraded(current, previous));
    for (node, _, _, previous) in &found {
        ensure!(previous.is_some(), "there is no previous version on {}", node.description.hostname);
    }
    ensure!(
        !found.is_empty(),
        "the nodes run different versions: use --program to install the same binary on all nodes"
    );
    Ok(found.into_iter().map(|(node, shell, ..)| (node, shell)).collect())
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
