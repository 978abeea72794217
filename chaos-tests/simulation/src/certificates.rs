//! Orders certificates from a fake CA while leaders are killed and hosts are disconnected.

use std::time::Duration;

use skep_manager_core::control::Command;
use skep_model::ServiceSpec;
use skep_model::route::Route;
use skep_model::user::Principal;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::{faults, services};

const SERVICE: &str = "shop";
const HOSTS: [&str; 3] = ["example.com", "shop.example.com", "www.example.com"];
const FAULTS: u64 = 3;
/// Longest pause before a fault, and longest duration of one.
const PAUSE_MILLIS_MAX: u64 = 1000;
/// Time in which all names must have a certificate after the faults have ended.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Creates routes, causes faults, and waits until each name has a certificate. Returns the number of
/// faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let routes = HOSTS.map(|host| Route { port: 80, ..Route::at(host) }).into();
    let spec = ServiceSpec { routes, ..services::service(SERVICE, 0) };
    let created = cluster
        .first_manager()
        .await?
        .execute(Principal::Root, Command::CreateService { application: None, spec })
        .await;
    created.map_err(|error| format!("cannot create the routes: {error}"))?;
    let first_term = newest_term(cluster);
    for _ in 0..FAULTS {
        pause().await;
        inject_fault(cluster);
        pause().await;
        faults::end(cluster);
    }
    let deadline = Instant::now() + TIMEOUT;
    let is_issued = |host| cluster.checks.tables().certificates.by_name(host).is_some_and(|it| it.issued.is_some());
    while !HOSTS.into_iter().all(is_issued) {
        if Instant::now() > deadline {
            let tables = cluster.checks.tables();
            let certificates: Vec<_> = tables.certificates.iter().collect();
            return Err(format!("some names have no certificate after {TIMEOUT:?}: {certificates:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    cluster.recover().await?;
    // A leader loses an order if it cannot store it. A restarted leader may keep its term.
    let leaders = 1 + FAULTS + newest_term(cluster).saturating_sub(first_term);
    cluster.ca.check_orders(&HOSTS, leaders).map(|()| FAULTS)
}

/// Kills the leader, or disconnects any host.
pub(crate) fn inject_fault(cluster: &Cluster) {
    let is_leader = |manager: &skep_manager::Manager| manager.store().leadership().borrow().is_leader;
    match cluster.hosts.iter().find(|host| host.manager().is_some_and(|(manager, _)| is_leader(&manager))) {
        Some(leader) if rand::random() => {
            leader.kill();
            tracing::info!(host = %leader.addr, "killed the leader");
        }
        Some(_) | None => {
            let addr = cluster.hosts[rand::random_range(0..cluster.hosts.len())].addr;
            cluster.network.set_partition(addr, 1);
            tracing::info!(host = %addr, "disconnected a host");
        }
    }
}

fn newest_term(cluster: &Cluster) -> u64 {
    let managers = cluster.hosts.iter().filter_map(|host| host.manager());
    managers.map(|(manager, _)| manager.store().leadership().borrow().term).max().unwrap_or_default()
}

pub(crate) async fn pause() {
    tokio::time::sleep(Duration::from_millis(rand::random_range(0..PAUSE_MILLIS_MAX))).await;
}
