//! Upgrades a cluster of version 1, whose leader cannot do that itself. Delete this once that version is out of support.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::swarm::UnlockKey;
use skep_model::reboot::install_command;

use crate::client::Client;
use crate::output::{print_line, print_note};
use crate::remote::{RootShell, line_as_input};
use crate::watcher::Watcher;

/// Time within which a node and its services must be healthy after an upgrade.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which an upgraded node and all services must stay healthy before the next node is
/// upgraded.
const STABLE_TIME: Duration = Duration::from_secs(3);

/// Installs the binary with its digest in `binaries` on each node in turn. Stops at the first failure.
pub(super) async fn run(
    client: &Client,
    targets: &[(&Node, RootShell)],
    binaries: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    print_note("The cluster is too old to upgrade itself. Keep this command running, and reboot no node meanwhile.");

    let UnlockKey { unlock_key } = client.find("/swarm/unlockkey").await?.unwrap_or_default();
    let missing_before = missing_tasks(client).await?;
    let total = targets.len();
    for (index, (node, shell)) in targets.iter().enumerate() {
        let name = &node.description.hostname;
        ensure!(!super::is_series_running(client).await?, "a reboot has begun: repeat this command after it");
        // The key goes through standard input, because other users can see command lines.
        let key = line_as_input(if node.is_manager() { &unlock_key } else { "" })?;
        let script = format!("read -r SKEP_UNLOCK_KEY\n{}", install_command(&binaries[&node.id]));
        let stopped = || format!("the upgrade has stopped at {name}, after {index} of {total} nodes");
        shell.run(&script, Some(key)).with_context(stopped)?;
        wait_until_healthy(client, missing_before).await.with_context(stopped)?;
        print_line(&format!("{name}: runs the binary, and is healthy"))?;
    }
    Ok(())
}

/// Returns the number of desired tasks that are not running, summed over all services.
async fn missing_tasks(client: &Client) -> anyhow::Result<u64> {
    let services: Vec<Service> = client.get("/services?status=true").await?;
    Ok(services.iter().map(Service::missing_tasks).sum())
}

/// Waits until all nodes are ready, and at most `missing_before` tasks are not running. While any manager is away, the
/// restart of the next one could cost the quorum.
async fn wait_until_healthy(client: &Client, missing_before: u64) -> anyhow::Result<()> {
    let start = Instant::now();
    let mut last_trouble = start;
    let watcher = Watcher::with_farewell("Run 'skep upgrade' again for the other nodes.".to_owned());
    watcher
        .poll(async |_| {
            let nodes: Vec<Node> = client.get("/nodes").await?;
            let is_away = |node: &&Node| !node.is_ready() || (node.is_manager() && !node.is_reachable_manager());
            let trouble = if let Some(node) = nodes.iter().find(is_away) {
                format!("node {} is not ready", node.description.hostname)
            } else if missing_tasks(client).await? > missing_before {
                "some tasks of services are not running".to_owned()
            } else {
                return Ok((last_trouble.elapsed() >= STABLE_TIME).then_some(()));
            };
            ensure!(start.elapsed() < HEALTH_TIMEOUT, "{trouble}");
            last_trouble = Instant::now();
            Ok(None)
        })
        .await
}
