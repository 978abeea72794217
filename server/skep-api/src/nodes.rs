//! Endpoints for draining, removing and balancing nodes.

use axum::Json;
use axum::extract::Path;
use skep_api_types::maintenance as api;
use skep_http::json::{JsonBody, parse};
use skep_http::lookup::find_node;
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_manager_core::nodes::drain;
use skep_manager_core::problems::survival;
use skep_model::NodeId;
use skep_model::node::DrainOptions;
use skep_orchestrator::rebalance;

/// Drains a node and lets the leader remove it. The node's `Evacuation` and `Removal` show the progress.
pub(super) async fn start_removal(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Json<api::DrainStarted>, ApiError> {
    let api::RemovalRequest { force, discard_data, timeout, move_volumes } = parse(&body)?;
    let requested_on = state.swarm.manager().await?.node();
    let command = |id| Command::StartNodeRemoval {
        id,
        force: force || discard_data,
        timeout,
        requested_on,
        move_volumes,
        protects_data: force && !discard_data,
    };
    start_drain(&state, &caller, &id, move_volumes, command).await
}

/// Drains a node. The node's `Evacuation` shows the progress.
pub(super) async fn drain(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Json<api::DrainStarted>, ApiError> {
    let api::DrainRequest { move_volumes, force, timeout } = parse(&body)?;
    let options = DrainOptions { move_volumes, force, timeout: timeout.unwrap_or(DrainOptions::DEFAULT.timeout) };
    start_drain(&state, &caller, &id, move_volumes, |id| Command::DrainNode { id, options }).await
}

/// Executes a command that drains a node, and predicts its effect on the services.
async fn start_drain(
    state: &State,
    caller: &Caller,
    node: &str,
    moves_volumes: bool,
    command: impl FnOnce(NodeId) -> Command,
) -> Result<Json<api::DrainStarted>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let node = find_node(&tables, node)?;
    let id = crate::operations::started(manager.execute(caller.principal(), command(node.id)).await?).0.id;
    let warnings = skep_raft_store::compute(|| drain::effects(&tables, node, moves_volumes, skep_http::caller::now()));
    Ok(Json(api::DrainStarted { id, warnings }))
}

pub(super) async fn balance_managers(state: State, caller: Caller) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    manager.execute(caller.principal(), Command::BalanceManagers { requested_on: manager.node() }).await?;
    Ok(())
}

pub(super) async fn plan_rebalancing(state: State) -> Result<Json<api::RebalancingPlan>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let name = |id| tables.nodes.get(id).map(|node| node.display_name()).unwrap_or_default();
    let describe = |rebalance::Move { task, from, to, interrupts }| api::TaskMove {
        task: task.slot_name(),
        service: task.service_name.clone(),
        from: name(from),
        to: name(to),
        interrupts,
    };
    let (moves, staying) =
        skep_raft_store::compute(|| (rebalance::moves(&tables), rebalance::staying_services(&tables)));
    let staying =
        staying.into_iter().map(|(reason, names)| (reason.into(), names.into_iter().map(String::from).collect()));
    Ok(Json(api::RebalancingPlan { moves: moves.into_iter().map(describe).collect(), staying: staying.collect() }))
}

pub(super) async fn rebalance(
    state: State,
    caller: Caller,
) -> Result<Json<skep_api_types::operation::Started>, ApiError> {
    crate::operations::start(&state, &caller, Command::Rebalance).await
}

pub(super) async fn reconnect(state: State, body: JsonBody) -> Result<Json<Vec<String>>, ApiError> {
    Ok(Json(state.swarm.reconnect(&parse::<api::ReconnectRequest>(&body)?.addresses).await?))
}

pub(super) async fn forecast_loss(state: State, Path(id): Path<String>) -> Result<Json<api::LossForecast>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let quorum = manager.quorum().await;
    let node = find_node(&tables, &id)?;
    let consequences =
        skep_raft_store::compute(|| survival::forecast(&tables, &quorum, node, skep_http::caller::now()));
    Ok(Json(api::LossForecast { node: node.display_name(), consequences }))
}

pub(super) async fn set_public_addresses(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let api::PublicAddressesRequest { addresses } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let id = find_node(&*manager.read().await?, &id)?.id;
    manager.execute(caller.principal(), Command::SetPublicAddresses { id, addresses }).await?;
    Ok(())
}

pub(super) async fn trust_host(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let api::TrustRequest { address } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let id = find_node(&*manager.read().await?, &id)?.id;
    manager.execute(caller.principal(), Command::TrustHost { id, addr: address.to_canonical() }).await?;
    Ok(())
}
