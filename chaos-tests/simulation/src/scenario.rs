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
const ROUND_TRIP_MILLIS: Range<u64> = 40..301;
/// Duration of the phase in which distant managers must work without any error.
const DISTANCE_DURATION: Duration = Duration::from_secs(8);
const CHANGE_PAUSE_MILLIS: Range<u64> = 50..600;

/// A part that only some runs have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// The hosts are far apart.
    Distance,
    /// The cluster orders certificates. It does so first, while the clocks of all hosts agree.
    Certificates,
    /// A release crashes late. This also needs clocks that agree: a leader whose clock is minutes ahead ends the
    /// monitoring window.
    CrashingRelease,
    Alerts,
    /// All nodes reboot. This needs three managers, and clocks that agree.
    Reboots,
    ScheduledJob,
    /// Daemons restart, but services must stay available. This makes a run much longer.
    Restarts,
    /// An application gets several releases.
    Application,
    /// The cluster deploys from a Git repository.
    Repository,
    /// The cluster has a database and exclusive services.
    Database,
    NodeRemoval,
    /// Releases are rehearsed. This needs a cluster that has had neither an application nor a database.
    Rehearsal,
    /// Several operators work at the same time. The run ends after this scenario.
    Team,
}

impl Scenario {
    /// Returns N if one in N runs has this scenario.
    const fn rarity(self) -> u32 {
        match self {
            Self::ScheduledJob | Self::Restarts => 4,
            Self::NodeRemoval => 6,
            Self::Distance => 8,
            Self::Application | Self::Database | Self::Team | Self::Rehearsal => 10,
            Self::Alerts | Self::Repository => 12,
            Self::Certificates | Self::Reboots => 16,
            Self::CrashingRelease => 40,
        }
    }
}

/// Runs the scenarios that the seed chooses. If `only` names some, runs those instead.
pub(crate) async fn run(only: &[Scenario]) -> Result<Summary, String> {
    let mut scenarios = Vec::new();
    let mut choose = |scenario: Scenario| {
        let is_drawn = rand::random_ratio(1, scenario.rarity());
        let is_chosen = if only.is_empty() { is_drawn } else { only.contains(&scenario) };
        if is_chosen {
            scenarios.push(scenario);
        }
        is_chosen
    };

    let start = Instant::now();
    let is_distant = choose(Scenario::Distance);
    let round_trip = Duration::from_millis(if is_distant { rand::random_range(ROUND_TRIP_MILLIS) } else { 0 });
    let cluster = Arc::new(Cluster::create(round_trip).await?);
    if is_distant {
        distance::check_stable(&cluster, DISTANCE_DURATION).await?;
    }
    if choose(Scenario::Team) {
        faults::end(&cluster);
        let faults = crate::team::run(&cluster).await?;
        let milliseconds = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        return Ok(Summary {
            scenarios,
            faults,
            entries: cluster.checks.tables().index,
            milliseconds,
            ..Summary::default()
        });
    }
    let mut faults = if choose(Scenario::Certificates) { certificates::run(&cluster).await? } else { 0 };
    if choose(Scenario::CrashingRelease) {
        faults += applications::run_crashing_release(&cluster).await?;
    }
    if choose(Scenario::Alerts) {
        faults += alerts::run(&cluster).await?;
    }
    let created = services::create(&cluster.first_manager().await?).await;
    created.map_err(|error| format!("cannot create the services: {error}"))?;
    if cluster.hosts.iter().filter(|host| host.is_manager()).count() >= 3 && choose(Scenario::Reboots) {
        faults += reboots::run(&cluster).await?;
    }
    if choose(Scenario::ScheduledJob) {
        let created = schedule::create(&cluster.first_manager().await?).await;
        created.map_err(|error| format!("cannot create the scheduled job: {error}"))?;
    }
    let restarts = if choose(Scenario::Restarts) { restart_phase(&cluster).await? } else { 0 };
    let clients = Clients::start(&cluster, CLIENTS).await?;
    faults += restarts + faults::inject(&cluster, FAULTS_DURATION).await;
    let history = clients.stop().await;
    faults::end(&cluster);
    cluster.recover().await?;
    if choose(Scenario::Application) {
        faults += applications::run(&cluster).await?;
    }
    if choose(Scenario::Repository) {
        faults += crate::git::run(&cluster).await?;
    }
    if choose(Scenario::Database) {
        faults += data::run(&cluster).await?;
    }
    if cluster.hosts.len() > 1 && choose(Scenario::NodeRemoval) {
        faults += removal::run(&cluster).await?;
    }
    let is_unused = cluster.checks.tables().applications.is_empty() && cluster.checks.storage.writes() == 0;
    if is_unused && choose(Scenario::Rehearsal) {
        faults += crate::rehearsals::run(&cluster).await?;
    }
    let freed = allocations::check_freed(&cluster.first_manager().await?).await;
    cluster.checks.violation().map_or(freed, Err)?;
    history.check()?;
    let entries = cluster.hosts.iter().find_map(|host| Some(host.manager()?.0.stale_view().index));
    Ok(Summary {
        scenarios,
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
