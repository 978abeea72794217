//! Reboots all nodes while daemons restart. The client only sends the request: the cluster has to finish.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_manager_core::control::Command;
use skep_manager_core::nodes::reboots::{self, RebootCommand};
use skep_manager_core::routes::dns::DnsCommand;
use skep_model::dns::DnsProvider;
use skep_model::reboot::{MaintenancePhase, RebootOptions};
use skep_model::route::Route;
use skep_model::user::Principal;
use skep_model::{SecretBytes, ServiceSpec};
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::host::Host;
use crate::{faults, services};

const HOST: &str = "site.example.com";
const TTL_SECONDS: u32 = 2;
const FAULTS_DURATION: Duration = Duration::from_secs(20);
const BOOT_MILLIS_MAX: u64 = 8000;
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Needs at least three managers. Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    // This puts all hosts into one partition, to which each can return.
    faults::end(cluster);
    let routes = vec![Route { port: 80, http_only: true, ..Route::at(HOST) }];
    let spec = ServiceSpec { routes, ..services::service("site", 1) };
    execute(cluster, Command::CreateService { application: None, spec }).await?;
    let provider = DnsProvider::Command { script: SecretBytes::default() };
    execute(cluster, Command::Dns { command: DnsCommand::Connect { provider, ttl_seconds: Some(TTL_SECONDS) } })
        .await?;
    cluster.recover().await?;
    await_all_in_dns(cluster).await?;

    let nodes = cluster.hosts.iter().map(|host| host.tls.peer().node()).collect();
    let options = RebootOptions { command: "upgrade".into(), ..RebootOptions::default() };
    execute(cluster, Command::Reboot { command: RebootCommand::Start { nodes, options } }).await?;
    let (faults, rebooted) = tokio::join!(faults::restart_daemons(cluster, FAULTS_DURATION), follow_orders(cluster));
    rebooted?;

    cluster.recover().await?;
    await_all_in_dns(cluster).await?;
    execute(cluster, Command::Dns { command: DnsCommand::Disconnect }).await.map(|()| faults)
}

async fn execute(cluster: &Cluster, command: Command) -> Result<(), String> {
    let executed = cluster.first_manager().await?.execute(Principal::Root, command).await;
    executed.map(drop).map_err(|error| format!("a command for the reboots has failed: {error}"))
}

async fn await_all_in_dns(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while cluster.dns.addresses(HOST).len() < cluster.hosts.len() {
        if Instant::now() > deadline {
            return Err(format!("{HOST} only leads to {:?}", cluster.dns.addresses(HOST)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Reboots each host that is told to, until the series has ended.
async fn follow_orders(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    let mut rebooted = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let ordered = || cluster.hosts.iter().filter(|host| host.containers.boot.is_reboot_requested());
        if let Some(host) = ordered().next() {
            if !rebooted.insert(host.addr) {
                return Err(format!("host {} was rebooted twice", host.addr));
            }
            reboot(cluster, host).await?;
            if let Some(other) = ordered().next() {
                return Err(format!("host {} was told to reboot while {} was away", other.addr, host.addr));
            }
        }

        let tables = cluster.checks.tables();
        let series: Vec<_> = reboots::series(&tables).into_iter().map(|(_, it)| (it.phase, &it.message)).collect();
        let is_done = series.iter().all(|(phase, _)| *phase == MaintenancePhase::Done);
        if is_done && rebooted.len() == cluster.hosts.len() {
            return Ok(());
        }
        if reboots::current(&tables).is_none() || Instant::now() > deadline {
            return Err(format!("only {rebooted:?} were rebooted: {series:?}"));
        }
    }
}

async fn reboot(cluster: &Cluster, host: &Host) -> Result<(), String> {
    if cluster.dns.addresses(HOST).contains(&host.addr.ip()) {
        return Err(format!("host {} was rebooted while DNS led to it", host.addr));
    }
    if let Some(task) = host.containers.running().first() {
        return Err(format!("host {} was rebooted while it ran task {task}", host.addr));
    }
    tracing::info!(host = %host.addr, "rebooting a host");
    // The faults may start the daemon early, so the partition keeps the host away.
    cluster.network.set_partition(host.addr, 1);
    host.kill();
    host.containers.cut_power();
    tokio::time::sleep(Duration::from_millis(rand::random_range(0..BOOT_MILLIS_MAX))).await;
    cluster.network.set_partition(host.addr, 0);
    cluster.start_daemons();
    Ok(())
}
