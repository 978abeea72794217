//! `skep stats`

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use futures::future::join_all;
use serde::Serialize;
use skep_api_types::commands::TaskContainer;
use skep_api_types::container::ContainerSummary;
use skep_api_types::stats::Stats;

use crate::client::{Client, escape, is_not_found};
use crate::names::{Names, Target};
use crate::output::{ListArgs, bytes, print_note, short_id};

#[derive(clap::Args)]
pub(crate) struct StatsArgs {
    /// Show all containers of this host [default: only running ones]
    #[arg(short, long)]
    all: bool,
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    list: ListArgs,
    /// Containers, services or replicas to show [default: the running containers of this host, and the
    /// tasks of all nodes]
    containers: Vec<String>,
}

pub(crate) async fn stats(client: &Client, args: &StatsArgs) -> anyhow::Result<()> {
    let names = Names::new(client);
    loop {
        let containers = if args.containers.is_empty() {
            all(client, args.all).await?
        } else {
            named(&names, &args.containers).await?
        };
        // Each request takes a second: the daemon takes two samples to calculate the CPU usage.
        let results = join_all(containers.iter().map(|container| fetch_row(client, container, args.no_trunc))).await;
        let mut rows = Vec::new();
        let mut warnings = BTreeSet::new();
        for (container, result) in containers.iter().zip(results) {
            match result {
                Ok(row) => rows.push(row),
                Err(error) if args.containers.contains(&container.name) => return Err(error),
                // The container was removed after the list was requested.
                Err(error) if is_not_found(&error) => {}
                Err(error) => drop(warnings.insert(format!("warning: {error:#}"))),
            }
        }
        if !args.no_stream && std::io::stdout().is_terminal() {
            console::Term::stdout().clear_screen()?;
        }
        let mut columns = vec![
            ("ID", "CONTAINER ID"),
            ("Name", "NAME"),
            ("CPUPerc", "CPU %"),
            ("MemUsage", "MEM USAGE / LIMIT"),
            ("MemPerc", "MEM %"),
            ("NetIO", "NET I/O"),
            ("BlockIO", "BLOCK I/O"),
            ("PIDs", "PIDS"),
        ];
        if rows.iter().any(|row| !row.node.is_empty()) {
            columns.push(("Node", "NODE"));
        }
        args.list.print(&columns, &rows)?;
        warnings.iter().for_each(print_note);
        if args.no_stream {
            return Ok(());
        }
        if rows.is_empty() {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    }
}

/// Returns the containers of the daemon's host. On a manager, adds those of the tasks on all nodes.
async fn all(client: &Client, all: bool) -> anyhow::Result<Vec<TaskContainer>> {
    let local: Vec<ContainerSummary> = client.get(&format!("/containers/json?all={all}")).await?;
    let tasks = if client.has_node() { None } else { client.find("/skep/v1/task-containers").await? };
    let tasks: Vec<TaskContainer> = tasks.unwrap_or_default();
    let others = local.into_iter().filter(|container| tasks.iter().all(|task| task.id != container.id));
    let others: Vec<_> = others.map(|container| plain_container(container.id)).collect();
    Ok([others, tasks].concat())
}

async fn named(names: &Names<'_>, given: &[String]) -> anyhow::Result<Vec<TaskContainer>> {
    let mut containers = Vec::new();
    for name in given {
        match names.resolve(name).await? {
            Target::Container(name) => containers.push(plain_container(name)),
            Target::Service(service) => containers.extend(service.containers),
        }
    }
    Ok(containers)
}

fn plain_container(name: String) -> TaskContainer {
    TaskContainer { name, ..TaskContainer::default() }
}

async fn fetch_row(client: &Client, container: &TaskContainer, no_trunc: bool) -> anyhow::Result<ContainerStatsRow> {
    let stats: Stats = client.get(&format!("/containers/{}/stats?stream=false", escape(&container.name))).await?;
    Ok(ContainerStatsRow { node: container.node.clone(), ..ContainerStatsRow::new(&stats, no_trunc) })
}

/// A table row of `skep stats`.
#[derive(Serialize)]
struct ContainerStatsRow {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "Container")]
    container: String,
    #[serde(rename = "CPUPerc")]
    cpu: String,
    #[serde(rename = "MemUsage")]
    memory: String,
    #[serde(rename = "MemPerc")]
    memory_percent: String,
    #[serde(rename = "NetIO")]
    network: String,
    #[serde(rename = "BlockIO")]
    block_devices: String,
    #[serde(rename = "PIDs")]
    pids: u64,
    /// Empty unless the container belongs to a task.
    #[serde(rename = "Node")]
    node: String,
}

impl ContainerStatsRow {
    fn new(stats: &Stats, no_trunc: bool) -> Self {
        let (now, before) = (&stats.cpu_stats, &stats.precpu_stats);
        let used_cpu = now.cpu_usage.total_usage.saturating_sub(before.cpu_usage.total_usage);
        let passed = now.system_cpu_usage.unwrap_or(0).saturating_sub(before.system_cpu_usage.unwrap_or(0));
        let cpu = percent(used_cpu.saturating_mul(now.online_cpus.unwrap_or(0) as u64), passed);
        // As in Docker, the inactive part of the page cache does not count as used memory.
        let details = stats.memory_stats.stats.iter().flatten();
        let inactive = details.filter(|(name, _)| matches!(name.as_str(), "total_inactive_file" | "inactive_file"));
        let cache = inactive.map(|(_, bytes)| *bytes).max().unwrap_or(0);
        let memory = stats.memory_stats.usage.unwrap_or(0).saturating_sub(cache);
        let limit = stats.memory_stats.limit.unwrap_or(0);
        let networks = || stats.networks.iter().flat_map(BTreeMap::values);
        let transferred = |operation: &str| -> u64 {
            let entries = stats.blkio_stats.io_service_bytes_recursive.iter();
            entries.filter(|entry| entry.op.eq_ignore_ascii_case(operation)).map(|entry| entry.value).sum()
        };
        let pair = |first, second| format!("{} / {}", bytes(first), bytes(second));
        Self {
            id: if no_trunc { stats.id.clone() } else { short_id(&stats.id) },
            name: stats.name.trim_start_matches('/').to_owned(),
            container: stats.id.clone(),
            cpu,
            memory: pair(memory, limit),
            memory_percent: percent(memory, limit),
            network: pair(
                networks().map(|network| network.rx_bytes).sum(),
                networks().map(|network| network.tx_bytes).sum(),
            ),
            block_devices: pair(transferred("read"), transferred("write")),
            pids: stats.pids_stats.current.unwrap_or(0),
            node: String::new(),
        }
    }
}

/// Formats `part` as a percentage of `whole`, such as `12.50%`.
fn percent(part: u64, whole: u64) -> String {
    let whole = u128::from(whole.max(1));
    let hundredths = (u128::from(part) * 10_000 + whole / 2) / whole;
    format!("{}.{:02}%", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_is_calculated_from_two_samples() {
        let stats = br#"{
            "id": "0123456789abcdef", "name": "/web",
            "cpu_stats": {"cpu_usage": {"total_usage": 300}, "system_cpu_usage": 2000, "online_cpus": 2},
            "precpu_stats": {"cpu_usage": {"total_usage": 100}, "system_cpu_usage": 1000},
            "memory_stats": {"usage": 3145728, "limit": 4194304, "stats": {"total_inactive_file": 1048576}},
            "networks": {"eth0": {"rx_bytes": 1000, "tx_bytes": 1}, "eth1": {"rx_bytes": 48, "tx_bytes": 1}}
        }"#;
        let row = ContainerStatsRow::new(&skep_api_types::json::read(stats).unwrap(), false);
        let row = serde_json::to_value(row).unwrap();
        for (key, want) in [
            ("ID", "0123456789ab"),
            ("Name", "web"),
            ("CPUPerc", "40.00%"),
            ("MemUsage", "2.0MiB / 4.0MiB"),
            ("MemPerc", "50.00%"),
            ("NetIO", "1.0KiB / 2B"),
        ] {
            assert_eq!(row[key], want, "{key}");
        }
    }
}
