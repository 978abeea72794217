//! Runs one simulation: creates a cluster, causes faults while clients use it, and waits until it
//! has recovered.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::{Summary, faults};

const CLIENTS: usize = 4;
/// Duration of the phase with faults.
const FAULTS_DURATION: Duration = Duration::from_secs(15);

pub(crate) async fn run() -> Result<Summary, String> {
    let start = Instant::now();
    let cluster = Arc::new(Cluster::create().await?);
    let clients = Clients::start(&cluster, CLIENTS).await?;
    let faults = faults::inject(&cluster, FAULTS_DURATION).await;
    let history = clients.stop().await;
    faults::end(&cluster);
    cluster.recover().await?;
    cluster.checks.violation().map_or(Ok(()), Err)?;
    history.check()?;
    let entries = cluster.hosts.iter().find_map(|host| Some(host.manager()?.0.stale_view().index));
    Ok(Summary {
        acknowledged: history.acknowledged(),
        reads: history.reads(),
        faults,
        entries: entries.unwrap_or_default(),
        milliseconds: u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX),
    })
}
