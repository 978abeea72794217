//! Runs one simulation: creates a cluster, causes faults while clients use it, waits until it has
//! recovered, and removes its services.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::{
    Summary, alerts, allocations, applications, certificates, data, distance, faults, reboots, removal, schedule,
    services,
};

const CLIENTS: usize = 4;
/// Duration of the phase with faults.
const FAULTS_DURATION: Duration = Duration::from_secs(15);
/// Duration of the phase in which daemons restart, but services must stay available.
const RESTARTS_DURATION: Duration = Duration::from_secs(6);
/// One in this many runs has the phase with restarts. It makes a run much longer.
const RUNS_PER_RESTART_PHASE: u32 = 4;
/// One in this many runs deploys releases of an application.
const RUNS_PER_APPLICATION: u32 = 10;
/// One in this many runs deploys from a repository.
const RUNS_PER_REPOSITORY: u32 = 12;
/// One in this many runs has a database and exclusive services.
const RUNS_PER_DATABASE: u32 = 10;
/// One in this many runs removes a node.
const RUNS_PER_REMOVAL: u32 = 6;
/// One in this many runs has hosts that are far apart.
const RUNS_PER_DISTANT_RUN: u32 = 8;
/// One in this many runs has a scheduled job.
const RUNS_PER_SCHEDULED_JOB: u32 = 4;
/// One in this many runs orders certificates. It does so first, while the clocks of all hosts agree.
const RUNS_PER_CERTIFICATES: u32 = 16;
/// One in this many runs has a release that crashes late. It also needs clocks that agree: a leader whose clock is
/// minutes ahead ends the probation.
const RUNS_PER_CRASHING_RELEASE: u32 = 40;
/// One in this many runs sends alerts.
const RUNS_PER_ALERTS: u32 = 12;
/// One in this many runs with three managers or more reboots all nodes. It needs clocks that agree, too.
const RUNS_PER_REBOOTS: u32 = 16;
const ROUND_TRIP_MILLIS: Range<u64> = 40..301;
/// Duration of the phase in which distant managers must work without any error.
const DISTANCE_DURATION: Duration = Duration::from_secs(8);
const CHANGE_PAUSE_MILLIS: Range<u64> = 50..600;

pub(crate) async fn run() -> Result<Summary, String> {
    let start = Instant::now();
    let is_distant = rand::random_ratio(1, RUNS_PER_DISTANT_RUN);
    let round_trip = Duration::from_millis(if is_distant { rand::random_range(ROUND_TRIP_MILLIS) } else { 0 });
    let cluster = Arc::new(Cluster::create(round_trip).await?);
    if is_distant {
        distance::check_stable(&cluster, DISTANCE_DURATION).await?;
    }
    let mut faults = if rand::random_ratio(1, RUNS_PER_CERTIFICATES) { certificates::run(&cluster).await? } else { 0 };
    if rand::random_ratio(1, RUNS_PER_CRASHING_RELEASE) {
        faults += applications::run_crashing_release(&cluster).await?;
    }
    if rand::random_ratio(1, RUNS_PER_ALERTS) {
        faults += alerts::run(&cluster).await?;
    }
    let created = services::create(&cluster.first_manager().await?).await;
    created.map_err(|error| format!("cannot create the services: {error}"))?;
    if cluster.hosts.iter().filter(|host| host.is_manager()).count() >= 3 && rand::random_ratio(1, RUNS_PER_REBOOTS) {
        faults += reboots::run(&cluster).await?;
    }
    if rand::random_ratio(1, RUNS_PER_SCHEDULED_JOB) {
        let created = schedule::create(&cluster.first_manager().await?).await;
        created.map_err(|error| format!("cannot create the scheduled job: {error}"))?;
    }
    let restarts = if rand::random_ratio(1, RUNS_PER_RESTART_PHASE) { restart_phase(&cluster).await? } else { 0 };
    let clients = Clients::start(&cluster, CLIENTS).await?;
    faults += restarts + faults::inject(&cluster, FAULTS_DURATION).await;
    let history = clients.stop().await;
    faults::end(&cluster);
    cluster.recover().await?;
    if rand::random_ratio(1, RUNS_PER_APPLICATION) {
        faults += applications::run(&cluster).await?;
    }
    if rand::random_ratio(1, RUNS_PER_REPOSITORY) {
        faults += crate::git::run(&cluster).await?;
    }
    if rand::random_ratio(1, RUNS_PER_DATABASE) {
        faults += data::run(&cluster).await?;
    }
    if cluster.hosts.len() > 1 && rand::random_ratio(1, RUNS_PER_REMOVAL) {
        faults += removal::run(&cluster).await?;
    }
    let freed = allocations::check_freed(&cluster.first_manager().await?).await;
    cluster.checks.violation().map_or(freed, Err)?;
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

/// Restarts daemons while one client changes services and drains nodes, and checks that the services
/// stay available. Returns the number of restarts.
async fn restart_phase(cluster: &Cluster) -> Result<u64, String> {
    cluster.checks.require_availability(true);
    cluster.recover().await?;
    let client = async {
        loop {
            tokio::time::sleep(Duration::from_millis(rand::random_range(CHANGE_PAUSE_MILLIS))).await;
            if let Some((manager, killed)) = cluster.hosts[rand::random_range(0..cluster.hosts.len())].manager() {
                killed.run_until_cancelled(services::change_permanent(&manager)).await;
            }
        }
    };
    let restarts = tokio::select! {
        restarts = faults::restart_daemons(cluster, RESTARTS_DURATION) => restarts,
        never = client => never,
    };
    cluster.recover().await?;
    cluster.checks.require_availability(false);
    Ok(restarts)
}
