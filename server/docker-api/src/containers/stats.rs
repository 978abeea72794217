//! Processes and resource usage of containers.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_api_types::container::Processes;
use skep_api_types::stats::{
    BlkioEntry, BlkioStats, CpuStats, CpuUsage, MemoryStats, NetworkStats, PidsStats, Stats, ThrottlingData,
};
use skep_engine::{BlockIoCounter, ContainerState, Engine, ResourceUsage, memory_total};
use skep_http::query::{Query, is_on};
use skep_http::stream::json_line;
use skep_http::{ApiError, State};
use skep_model::Timestamp;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

#[derive(Deserialize)]
pub(crate) struct TopQuery {
    ps_args: Option<String>,
}

/// Returns the processes of a container, as `ps` on the host shows them.
pub(crate) async fn top(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<TopQuery>,
) -> Result<Json<Processes>, ApiError> {
    let args = query.ps_args.filter(|args| !args.is_empty()).unwrap_or_else(|| "-ef".into());
    let args: Vec<String> = args.split_whitespace().map(str::to_owned).collect();
    // The BSD option `h` removes the header, which is needed to find the column with the PID.
    if args.iter().any(|arg| arg.contains('h') && !arg.starts_with('-')) {
        return Err(ApiError::bad_request("cannot parse the output of ps without a header: remove the option h"));
    }
    let pids = state.engine.containers().processes(&id)?;
    let output = tokio::process::Command::new("ps").args(&args).output().await;
    let table = match output {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            return Err(ApiError::bad_request(format!("ps {}: {}", args.join(" "), stderr.trim())));
        }
        // The host has no `ps`: read the most important columns from /proc.
        Err(_) => return Ok(Json(table_from_proc(&pids))),
    };
    let mut lines = table.lines();
    let titles: Vec<&str> = lines.next().unwrap_or_default().split_whitespace().collect();
    let Some(pid_at) = titles.iter().position(|&title| title == "PID") else {
        return Err(ApiError::bad_request("Couldn't find PID field in ps output: add it to the ps options"));
    };
    let row = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let pid: i32 = words.get(pid_at)?.parse().ok()?;
        let (first, last) = words.split_at(words.len().min(titles.len() - 1));
        let row = first.iter().map(|&word| word.to_owned()).chain([last.join(" ")]).collect::<Vec<_>>();
        pids.contains(&pid).then_some(row)
    };
    let processes = lines.filter_map(row).collect();
    Ok(Json(Processes { titles: titles.into_iter().map(str::to_owned).collect(), processes }))
}

fn table_from_proc(pids: &[i32]) -> Processes {
    let row = |&pid: &i32| {
        let status = skep_host_files::disk::read_lossy(format!("/proc/{pid}/status")).ok()?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            line.split_whitespace().next().map(str::to_owned)
        };
        let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let command = String::from_utf8_lossy(&command).replace('\0', " ");
        Some(vec![field("Uid:")?, pid.to_string(), field("PPid:")?, command.trim().to_owned()])
    };
    let titles = ["UID", "PID", "PPID", "CMD"].map(str::to_owned).to_vec();
    Processes { titles, processes: pids.iter().filter_map(row).collect() }
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", default)]
#[derive(Default)]
pub(crate) struct StatsQuery {
    stream: String,
    one_shot: String,
}

const STATS_PERIOD: Duration = Duration::from_secs(1);

/// Returns the resource usage of a container, once or every second.
pub(crate) async fn stats(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<StatsQuery>,
) -> Result<Response, ApiError> {
    let id = state.engine.containers().inspect(&id)?.id;
    if !query.stream.is_empty() && !is_on(&query.stream) {
        let mut sample = UsageSample::take(&state.engine, &id)?;
        let mut before = None;
        if !is_on(&query.one_shot) && sample.is_running() {
            tokio::time::sleep(STATS_PERIOD).await;
            before = Some(std::mem::replace(&mut sample, UsageSample::take(&state.engine, &id)?));
        }
        return Ok(Json(sample.stats(before.as_ref())).into_response());
    }
    let (lines, stream) = mpsc::channel(1);
    let engine = state.engine.clone();
    let stop = state.stop.clone();
    tokio::spawn(async move {
        let mut before = None;
        while let Ok(sample) = UsageSample::take(&engine, &id) {
            if lines.send(json_line(&sample.stats(before.as_ref()))).await.is_err() {
                return;
            }
            before = Some(sample);
            tokio::select! {
                () = stop.cancelled() => return,
                () = lines.closed() => return,
                () = tokio::time::sleep(STATS_PERIOD) => {}
            }
        }
    });
    Ok(([("content-type", "application/json")], Body::from_stream(ReceiverStream::new(stream))).into_response())
}

struct UsageSample {
    id: String,
    name: String,
    at: Timestamp,
    /// The container's resource usage, or `None` if the container is not running.
    usage: Option<ResourceUsage>,
    memory_limit: u64,
    networks: Option<BTreeMap<String, NetworkStats>>,
    host_cpu_nanos: u64,
}

impl UsageSample {
    fn take(engine: &Engine, id: &str) -> Result<Self, ApiError> {
        let container = engine.containers().inspect(id)?;
        let pid = match &container.state {
            ContainerState::Running(running) => Some(running.pid),
            ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_) => None,
        };
        let limit = u64::try_from(container.config.limits.memory_bytes).ok().filter(|&limit| limit > 0);
        Ok(Self {
            at: Timestamp::from_system(std::time::SystemTime::now()),
            // Ignore errors: the container may have exited since its process id was read.
            usage: pid.and_then(|_| engine.containers().usage(id).ok()),
            memory_limit: limit.unwrap_or_else(|| u64::try_from(memory_total()).unwrap_or(0)),
            networks: pid.and_then(networks),
            host_cpu_nanos: host_cpu_nanos(),
            id: container.id,
            name: container.config.name.clone(),
        })
    }

    fn is_running(&self) -> bool {
        self.usage.is_some()
    }

    /// Converts this sample to the API's format. The earlier sample `before` provides
    /// `precpu_stats`.
    fn stats(&self, before: Option<&Self>) -> Stats {
        let stats = Stats {
            id: self.id.clone(),
            name: format!("/{}", self.name),
            os_type: "linux".into(),
            cpu_stats: self.cpu(),
            precpu_stats: before.map(Self::cpu).unwrap_or_default(),
            ..Stats::default()
        };
        let Some(usage) = &self.usage else { return stats };
        Stats {
            read: self.at,
            preread: before.map_or(Timestamp::NEVER, |before| before.at),
            pids_stats: PidsStats { current: Some(usage.pids), limit: Some(usage.pids_limit) },
            blkio_stats: BlkioStats {
                io_service_bytes_recursive: usage.io_bytes.iter().map(block_count).collect(),
                io_serviced_recursive: usage.io_operations.iter().map(block_count).collect(),
                ..BlkioStats::default()
            },
            memory_stats: MemoryStats {
                usage: Some(usage.memory_bytes),
                max_usage: Some(usage.memory_max_bytes),
                limit: Some(self.memory_limit),
                failcnt: Some(usage.memory_failures),
                stats: Some(usage.memory_details.clone()),
            },
            networks: self.networks.clone(),
            ..stats
        }
    }

    fn cpu(&self) -> CpuStats {
        let Some(usage) = &self.usage else { return CpuStats::default() };
        CpuStats {
            cpu_usage: CpuUsage {
                total_usage: usage.cpu_nanos,
                usage_in_kernelmode: usage.cpu_kernel_nanos,
                usage_in_usermode: usage.cpu_user_nanos,
                percpu_usage: Some(usage.per_cpu_nanos.clone()),
            },
            system_cpu_usage: Some(self.host_cpu_nanos),
            online_cpus: Some(std::thread::available_parallelism().map_or(1, std::num::NonZero::get)),
            throttling_data: ThrottlingData {
                periods: usage.throttle_periods,
                throttled_periods: usage.throttled_periods,
                throttled_time: usage.throttled_nanos,
            },
        }
    }
}

fn block_count(count: &BlockIoCounter) -> BlkioEntry {
    BlkioEntry { major: count.major, minor: count.minor, op: count.operation.clone(), value: count.value }
}

/// Returns the traffic counters of each network interface in the container, except loopback.
fn networks(pid: i32) -> Option<BTreeMap<String, NetworkStats>> {
    let text = skep_host_files::disk::read_lossy(format!("/proc/{pid}/net/dev")).unwrap_or_default();
    let mut links = BTreeMap::new();
    for line in text.lines().skip(2) {
        let Some((name, counts)) = line.split_once(':') else { continue };
        let counts: Vec<u64> = counts.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        if name.trim() != "lo" && counts.len() >= 12 {
            let stats = NetworkStats {
                rx_bytes: counts[0],
                rx_packets: counts[1],
                rx_errors: counts[2],
                rx_dropped: counts[3],
                tx_bytes: counts[8],
                tx_packets: counts[9],
                tx_errors: counts[10],
                tx_dropped: counts[11],
            };
            links.insert(name.trim().to_owned(), stats);
        }
    }
    Some(links).filter(|links| !links.is_empty())
}

/// Returns the CPU time of all CPUs of the host.
fn host_cpu_nanos() -> u64 {
    const NANOS_PER_TICK: u64 = 10_000_000;
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = text.lines().next().unwrap_or_default();
    line.split_whitespace().skip(1).take(8).filter_map(|word| word.parse::<u64>().ok()).sum::<u64>() * NANOS_PER_TICK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_without_a_sample_have_the_fields_that_clients_require() {
        let sample = UsageSample {
            id: "5f4d".into(),
            name: "web".into(),
            at: Timestamp::NEVER,
            usage: None,
            memory_limit: 0,
            networks: None,
            host_cpu_nanos: 0,
        };
        let value = serde_json::to_value(sample.stats(None)).unwrap();
        for stats in ["cpu_stats", "precpu_stats"] {
            assert_eq!(value[stats]["cpu_usage"]["usage_in_usermode"], 0, "{value}");
            assert_eq!(value[stats]["throttling_data"]["throttled_periods"], 0, "{value}");
        }
        assert!(value["blkio_stats"].as_object().unwrap().contains_key("io_time_recursive"), "{value}");
        assert!(value.get("networks").is_none(), "{value}");
    }
}
