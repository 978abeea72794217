//! Tries the ports between the nodes, in both directions.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use skep_api_types::monitoring::Finding;
use skep_host_net::udp_probe::Exchange;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, State};
use skep_model::Node;
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of nodes that take part. The work grows with its square.
const NODES_MAX: usize = 100;

/// One node's part of the check. See [`Exchange`].
#[derive(Default, Serialize, Deserialize)]
struct Order {
    tag: u32,
    sender: u16,
    targets: Vec<SocketAddr>,
    expected: BTreeSet<(u16, u16)>,
    managers: Vec<SocketAddr>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Failures {
    /// The sender and the port of each probe that has not arrived.
    missing: BTreeSet<(u16, u16)>,
    unreachable_managers: Vec<SocketAddr>,
}

pub(crate) async fn all(state: State) -> Result<Json<Vec<Finding>>, ApiError> {
    let mut nodes = super::sorted_nodes(&*state.swarm.manager().await?.read().await?);
    let skipped = nodes.split_off(nodes.len().min(NODES_MAX));
    let numbered = || (0_u16..).zip(nodes.iter().map(AsRef::as_ref));
    let tag = rand::random();
    let mut asked = Vec::new();
    for (sender, node) in numbered() {
        let mut order = Order { tag, sender, ..Order::default() };
        for (number, other) in numbered().filter(|(number, _)| *number != sender) {
            order.targets.extend(udp_sockets(other));
            order.expected.extend(udp_sockets(node).map(|socket| (number, socket.port())));
            order.managers.extend(control_socket(other));
        }
        let state = &state;
        asked.push(async move { super::ask::<Failures>(state, node, "/skep/v1/checks/ports/local", &order).await });
    }
    let results = join_all(asked).await;

    let mut findings = Vec::new();
    for ((_, node), result) in numbered().zip(&results) {
        let mut problems = Vec::from_iter(result.as_ref().err().cloned());
        // A node that has not received its order has sent nothing.
        for (number, other) in numbered().filter(|(number, _)| results[usize::from(*number)].is_ok()) {
            let missing = result.iter().flat_map(|failures| &failures.missing).filter(|(sender, _)| *sender == number);
            let mut closed = Vec::from_iter(missing.map(|(_, port)| format!("{port}/udp")));
            let refused = results[usize::from(number)].iter().flat_map(|failures| &failures.unreachable_managers);
            closed.extend(
                refused
                    .filter(|&&socket| Some(socket) == control_socket(node))
                    .map(|socket| format!("{}/tcp", socket.port())),
            );
            if !closed.is_empty() {
                problems.push(format!(
                    "open {} for {} ({})",
                    closed.join(" and "),
                    other.display_name(),
                    other.status.addr
                ));
            }
        }
        let problem = (!problems.is_empty()).then(|| problems.join("; "));
        findings.push(Finding { subject: format!("ports of {}", node.display_name()), problem });
    }
    if !skipped.is_empty() {
        let problem = Some(format!("not tried: the check covers {NODES_MAX} nodes"));
        findings.push(Finding { subject: format!("ports of {} more nodes", skipped.len()), problem });
    }
    Ok(Json(findings))
}

fn udp_sockets(node: &Node) -> impl Iterator<Item = SocketAddr> {
    let own = node.status.addr.parse().ok();
    let path = node.description.data_path.as_ref();
    let tunnels = path.and_then(|path| Some(SocketAddr::new(path.addr.parse().ok().or(own)?, path.port)));
    own.map(|address| SocketAddr::new(address, node.bulk_port)).into_iter().chain(tunnels)
}

fn control_socket(node: &Node) -> Option<SocketAddr> {
    node.raft.as_ref()?.addr.parse().ok()
}

pub(crate) async fn local(body: JsonBody) -> Result<Json<Failures>, ApiError> {
    let Order { tag, sender, targets, expected, managers } = parse(&body)?;
    let exchange = tokio::task::spawn_blocking(move || Exchange { tag, sender, targets, expected }.run(TIMEOUT));
    let unless_reachable = async |manager: SocketAddr| {
        let connected = tokio::time::timeout(TIMEOUT, TcpStream::connect(manager)).await;
        (!matches!(connected, Ok(Ok(_)))).then_some(manager)
    };
    let unreachable_managers =
        join_all(Vec::from_iter(managers.into_iter().map(unless_reachable))).await.into_iter().flatten().collect();
    let missing = exchange.await.map_err(ApiError::internal)?.map_err(ApiError::internal)?;
    Ok(Json(Failures { missing, unreachable_managers }))
}
