//! Adds the requests that this node's proxy has answered to the archive, and counts them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_http::DaemonState;
use skep_log_archive::{Archive, Destination, Gap, GapReason, LogKind, LogName, Source, Writer};
use skep_loops::Loop;
use skep_proxy::{RequestBatch, RequestLog, RequestRecord};
use tokio::sync::oneshot;

/// The delay before the daemon looks for a proxy again. The proxy keeps its records meanwhile.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of open files. At the limit, all are closed.
const WRITERS_MAX: usize = 500;

/// A line in a log of requests. `skep route logs --where` uses these keys.
#[derive(Serialize, Deserialize, Debug)]
pub struct StoredRequest {
    pub id: String,
    pub client: IpAddr,
    pub method: String,
    pub host: String,
    pub path: String,
    pub status: u16,
    /// The time until the headers of the response.
    pub ms: f64,
    pub service: String,
    /// The request as `skep route logs` prints it, so that `--grep` matches the printed text.
    pub(super) text: String,
}

/// Follows the current proxy, and its predecessors until they have exited. Never returns.
pub async fn run(state: Arc<DaemonState>, rounds: Loop) {
    let rounds = Arc::new(rounds);
    loop {
        if let Ok(log) = RequestLog::follow(&state.swarm.proxy_dir()).await {
            let (is_current, replaced) = oneshot::channel::<()>();
            tokio::spawn(state.stop.clone().run_until_cancelled_owned(record(
                state.clone(),
                log,
                is_current,
                rounds.clone(),
            )));
            drop(replaced.await);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Records the requests of one proxy. Drops `is_current` once that has a successor.
async fn record(state: Arc<DaemonState>, mut log: RequestLog, is_current: oneshot::Sender<()>, rounds: Arc<Loop>) {
    let mut is_current = Some(is_current);
    let mut writers = BTreeMap::new();
    while let Ok(Some(batch)) = log.next().await {
        is_current.take_if(|_| batch.is_draining);
        state.requests.add(&batch.records);
        rounds.step(async { tokio::task::block_in_place(|| store(&state.logs, &mut writers, batch)) }).await;
    }
}

/// Appends each request to the log of its service. A busy service then cannot displace the requests of others.
fn store(archive: &Archive, writers: &mut BTreeMap<String, Writer>, batch: RequestBatch) {
    let name = |service: &str| LogName { kind: LogKind::Requests, service: service.to_owned(), ..LogName::default() };
    if let Some((first, last)) = batch.dropped {
        // If even this fails, nothing can be recorded.
        drop(archive.add_gap(&name(""), Gap { first: first.into(), last: last.into(), reason: GapReason::Backlog }));
    }
    if writers.len() >= WRITERS_MAX {
        writers.clear();
    }
    let mut line = Vec::new();
    for RequestRecord { time, id, client, method, host, path, status, latency, service, .. } in batch.records {
        let writer = writers.entry(service.clone()).or_insert_with(|| {
            Writer::new(Destination { dir: archive.dir().to_owned(), log: name(&service), source: Source::default() })
        });
        let ms = (latency.as_secs_f64() * 10_000.0).round() / 10.0;
        let text = format!("{client} {method} {host}{path} {status} {ms:.1}ms {service}");
        let request = StoredRequest { id, client, method, host, path, status, ms, service, text };
        line.clear();
        if serde_json::to_writer(&mut line, &request).is_ok() {
            line.push(b'\n');
            writer.add(false, &line, time.into());
        }
    }
    writers.values_mut().for_each(Writer::flush);
}
