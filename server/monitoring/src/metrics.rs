//! Collects the metrics of this node, and adds up those of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use skep_api_types::monitoring::{MetricKind, MetricQuery, MetricValues, Series};
use skep_http::state::NodeLoads;
use skep_http::{ApiError, DaemonState, node_calls};
use skep_loops::Loop;
use skep_manager_core::applications::failing_requests::{RequestSample, SAMPLES_MAX};
use skep_manager_core::routes;
use skep_manager_core::routes::route_errors::RouteTraffic;
use skep_model::{Node, NodeId, escape};
use skep_raft_store::Tables;
use skep_records::{INTERVAL, empty_series};

/// Time-out for reading the proxy's counters.
const PROXY_TIMEOUT: Duration = Duration::from_secs(2);
/// In a cluster with more nodes, only those that have a task of a service are asked for its history.
const ASKED_NODES_MAX: usize = 20;
/// Maximum number of routes in the answer of a node.
const ROUTES_MAX: usize = 10_000;

pub fn seconds_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Takes a sample at the start of each interval, as long as this node is in a cluster. Never returns.
pub async fn collect(state: Arc<DaemonState>, rounds: Loop) {
    loop {
        rounds.round(take_sample(state.clone())).await;
        tokio::time::sleep(INTERVAL - Duration::from_secs(seconds_now() % INTERVAL.as_secs())).await;
    }
}

async fn take_sample(state: Arc<DaemonState>) -> std::io::Result<()> {
    let Some(node) = state.swarm.active().await else { return Ok(()) };
    let routes = tokio::time::timeout(PROXY_TIMEOUT, skep_proxy::metrics(&state.swarm.proxy_dir())).await;
    let routes = routes.ok().and_then(Result::ok);
    let exits = node.exits().take();
    let failures = state.requests.take_failures();
    let sample = move || state.metrics.sample(&state.engine, routes.as_deref(), &exits, &failures, seconds_now());
    tokio::task::spawn_blocking(sample).await?
}

/// Returns the samples of the requests to a service, from the nodes that answer.
pub(crate) async fn request_samples(state: &DaemonState, tables: &Tables, service: &str) -> Vec<RequestSample> {
    let nodes = routes::proxies(tables).filter_map(|proxy| tables.nodes.get(proxy.node).cloned()).collect();
    let answers =
        node_calls::ask_all(state, nodes, &format!("/skep/v1/metrics/requests/{}", escape(service)), SAMPLES_MAX).await;
    answers.into_iter().filter_map(|(_, samples)| samples).flatten().collect()
}

/// Returns the recent responses of all routes, added up over the nodes that answer.
pub async fn route_traffic(state: &DaemonState, tables: &Tables) -> BTreeMap<String, RouteTraffic> {
    let mut sums: BTreeMap<_, _> =
        routes::served(tables).map(|route| (route.address(), RouteTraffic::default())).collect();
    let nodes = routes::proxies(tables).filter_map(|proxy| tables.nodes.get(proxy.node).cloned()).collect();
    let answers = node_calls::ask_all::<(String, RouteTraffic)>(state, nodes, "/skep/v1/metrics/traffic", ROUTES_MAX);
    let answers = answers.await;
    let is_incomplete = answers.iter().any(|(_, lines)| lines.is_none());
    sums.values_mut().for_each(|sum| sum.is_incomplete = is_incomplete);
    for (route, traffic) in answers.into_iter().filter_map(|(_, lines)| lines).flatten() {
        if let Some(sum) = sums.get_mut(&route) {
            sum.add(traffic);
        }
    }
    sums
}

/// Returns the history of an object, added up over all nodes.
pub async fn sum_of_nodes(state: &DaemonState, tables: &Tables, query: &MetricQuery) -> Result<Series, ApiError> {
    let (MetricQuery { kind, name, range }, end) = (query, seconds_now());
    let parameters = format!("kind={kind:?}&range={range:?}").to_lowercase();
    let path = format!("/skep/v1/metrics/local?{parameters}&name={}&end={end}", escape(name));
    let mut sum = empty_series(*range, end);
    for (node, answer) in node_calls::ask_all::<Series>(state, nodes_with(tables, query)?, &path, 1).await {
        let Some(series) = answer.and_then(|mut lines| lines.pop()) else {
            sum.missing_nodes.push(node.display_name());
            continue;
        };
        for (total, values) in sum.points.iter_mut().zip(series.points).filter_map(|(total, it)| Some((total, it?))) {
            total.get_or_insert_default().iter_mut().zip(values).for_each(|(total, value)| *total += value);
        }
    }
    Ok(sum)
}

fn nodes_with(tables: &Tables, MetricQuery { kind, name, .. }: &MetricQuery) -> Result<Vec<Arc<Node>>, ApiError> {
    Ok(match (kind, tables.services.by_name(name)) {
        (MetricKind::Node, _) => vec![skep_http::lookup::find_node(tables, name)?.clone()],
        (MetricKind::Service, Some(service)) if tables.nodes.len() > ASKED_NODES_MAX => {
            let ids: BTreeSet<NodeId> = tables.tasks_of_service(service.id).filter_map(|task| task.node_id).collect();
            ids.into_iter().filter_map(|id| tables.nodes.get(id).cloned()).collect()
        }
        (MetricKind::Service, _) => tables.nodes.iter().cloned().collect(),
        (MetricKind::Route, _) => routes::selected_nodes(tables).into_iter().cloned().collect(),
    })
}

/// Returns the known loads at once, and asks the nodes for new ones if these are old.
pub fn node_loads(state: &Arc<DaemonState>, tables: &Tables) -> NodeLoads {
    let mut cache = state.loads.0.lock();
    if cache.1.is_none_or(|asked| asked.elapsed() >= INTERVAL) {
        cache.1 = Some(Instant::now());
        let state = state.clone();
        let nodes = tables.nodes.iter().cloned().collect();
        tokio::spawn(async move {
            let answers = node_calls::ask_all::<Option<MetricValues>>(&state, nodes, "/skep/v1/metrics/load", 1).await;
            let loads = answers.into_iter().filter_map(|(node, lines)| Some((node.id, lines?.pop()??))).collect();
            state.loads.0.lock().0 = Arc::new(loads);
        });
    }
    cache.0.clone()
}
