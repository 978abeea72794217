//! Measures the load of autoscaled services and the errors of routes on the leader, and passes them to the manager,
//! which decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use skep_api_types::monitoring::{MetricKind, MetricQuery, MetricRange};
use skep_http::{ApiError, DaemonState};
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager_core::applications::failing_requests::{RequestSample, watched_services};
use skep_manager_core::control::Command;
use skep_manager_core::services::autoscaling::ServiceLoad;
use skep_model::route::Route;
use skep_model::user::Principal;
use skep_model::{NodeState, Service, ServiceId};
use skep_raft_store::{Key, Tables};
use skep_records::INTERVAL;

use crate::metrics::{request_samples, seconds_now, sum_of_nodes};

/// Time that the nodes get to take the sample of an interval.
const SAMPLE_DELAY: Duration = Duration::from_secs(3);
/// Number of samples whose average counts.
const SAMPLES: usize = 2;
/// Number of services that are measured at the same time, and that one command scales.
const CONCURRENT_MAX: usize = 8;
const BATCH_MAX: usize = 500;

/// Reports the measurements after each sample. A loop of the leader.
pub async fn run(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    loop {
        tokio::time::sleep(INTERVAL - Duration::from_secs(seconds_now() % INTERVAL.as_secs()) + SAMPLE_DELAY).await;
        rounds.round(report(&state, &manager)).await;
    }
}

async fn report(state: &DaemonState, manager: &Manager) -> Result<(), ApiError> {
    let tables = manager.stale_view();
    let routes = crate::metrics::route_traffic(state, &tables).await;
    let samples = requests_to(state, &tables, &watched_services(&tables)).await;
    if tables.services.iter().any(|service| !service.spec.routes.is_empty()) {
        manager.execute(Principal::Root, Command::ReportTraffic { routes }).await?;
    }
    if !samples.is_empty() {
        manager.execute(Principal::Root, Command::ReportRequests { samples }).await?;
    }

    let measuring: Vec<_> =
        tables.services.find(Key::Autoscaled).map(|service| measure(state, &tables, service)).collect();
    let loads: Vec<ServiceLoad> = futures::stream::iter(measuring).buffer_unordered(CONCURRENT_MAX).collect().await;
    for batch in loads.chunks(BATCH_MAX) {
        manager.execute(Principal::Root, Command::Autoscale { loads: batch.to_vec() }).await?;
    }
    Ok(())
}

async fn requests_to(
    state: &DaemonState,
    tables: &Tables,
    services: &[&Arc<Service>],
) -> BTreeMap<ServiceId, Vec<RequestSample>> {
    let asking: Vec<_> = services.iter().map(|service| request_samples(state, tables, &service.spec.name)).collect();
    let samples: Vec<_> = futures::stream::iter(asking).buffered(CONCURRENT_MAX).collect().await;
    services.iter().map(|service| service.id).zip(samples).collect()
}

async fn measure(state: &DaemonState, tables: &Tables, service: &Service) -> ServiceLoad {
    let mut load = ServiceLoad { service: service.id, cpus: 0.0, requests: 0.0, is_complete: true };
    let Some(targets) = service.spec.autoscale else { return load };
    let routes: BTreeSet<String> =
        service.spec.routes.iter().filter(|_| targets.requests.is_some()).map(Route::address).collect();
    let cpu = targets.cpu_percent.map(|_| (MetricKind::Service, service.spec.name.clone()));
    for (kind, name) in Vec::from_iter(routes.into_iter().map(|route| (MetricKind::Route, route)).chain(cpu)) {
        let query = MetricQuery { kind, name, range: MetricRange::Hour };
        let series = sum_of_nodes(state, tables, &query).await.unwrap_or_default();
        let recent: Vec<f32> = series.points.iter().rev().take(SAMPLES).flatten().map(|values| values[0]).collect();
        let is_down = |name: &String| {
            tables.nodes.iter().any(|it| it.status.state == NodeState::Down && it.display_name() == *name)
        };
        // A route has no samples before its first request.
        load.is_complete &=
            series.missing_nodes.iter().all(is_down) && (kind == MetricKind::Route || !recent.is_empty());
        let total = if kind == MetricKind::Route { &mut load.requests } else { &mut load.cpus };
        *total += recent.iter().sum::<f32>() / recent.len().max(1) as f32;
    }
    load
}
