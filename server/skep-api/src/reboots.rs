//! The endpoints behind `skep node reboot` and `skep upgrade`.

use std::collections::BTreeMap;

use axum::Json;
use skep_api_types::maintenance as api;
use skep_api_types::operation::Started;
use skep_http::caller::now;
use skep_http::json::{JsonBody, parse};
use skep_http::lookup::find_node;
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_manager_core::nodes::quorum::Quorum;
use skep_manager_core::nodes::reboots::{self, RebootCommand};
use skep_model::{NodeId, NodeState};
use skep_raft_store::{Tables, compute};

pub(crate) async fn list(state: State) -> Result<Json<Vec<api::RebootStatus>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let series = reboots::series(&tables).into_iter().map(|(node, reboot)| api::RebootStatus {
        batch: reboot.batch.to_string(),
        node: node.display_name(),
        phase: reboot.phase,
        is_upgrade: reboot.is_upgrade(),
        message: reboot.message.clone(),
    });
    Ok(Json(series.collect()))
}

/// Returns the nodes of a request in their order. Of all nodes, `own` comes last, so that its client can watch the others.
fn select(
    tables: &Tables,
    quorum: &Quorum,
    own: NodeId,
    request: &api::RebootRequest,
) -> Result<Vec<NodeId>, ApiError> {
    if !request.all {
        return request.nodes.iter().map(|name| Ok(find_node(tables, name)?.id)).collect();
    }
    let mut nodes: Vec<_> = tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready).collect();
    nodes.sort_by_cached_key(|node| (node.id == own, quorum.is_leader(node), node.raft.is_some(), node.display_name()));
    Ok(nodes.into_iter().map(|node| node.id).collect())
}

pub(crate) async fn plan(state: State, body: JsonBody) -> Result<Json<api::RebootPlan>, ApiError> {
    let request: api::RebootRequest = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let quorum = manager.quorum().await;
    let ids = select(&tables, &quorum, manager.node(), &request)?;
    let plan = compute(|| reboots::dry_run(&tables, &quorum, &ids, &request.options, now()))?;
    let nodes = plan.nodes.into_iter().zip(ids);
    let nodes = nodes.map(|((node, effects), id)| api::PlannedReboot { node, is_local: id == manager.node(), effects });
    Ok(Json(api::RebootPlan { nodes: nodes.collect(), warnings: plan.warnings }))
}

pub(crate) async fn start(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let request: api::RebootRequest = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let nodes = select(&*manager.read().await?, &manager.quorum().await, manager.node(), &request)?;
    let command = RebootCommand::Start { nodes, options: request.options };
    Ok(crate::operations::started(manager.execute(caller.principal(), Command::Reboot { command }).await?))
}

pub(crate) async fn upgrade(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let request: api::UpgradeRequest = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let mut binaries = BTreeMap::new();
    for (name, digest) in request.binaries {
        binaries.insert(find_node(&tables, &name)?.id, digest);
    }
    let command = RebootCommand::Upgrade { binaries };
    Ok(crate::operations::started(manager.execute(caller.principal(), Command::Reboot { command }).await?))
}
