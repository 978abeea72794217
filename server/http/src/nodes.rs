//! Endpoints for nodes.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Path;
use serde::Deserialize;
use skep_api_types::node as api;
use skep_api_types::operation::Started;
use skep_manager_core::control::Command;
use skep_manager_core::managed_volumes::{DrainMode, VolumeCommand};
use skep_manager_core::orchestrator::rebalance;
use skep_manager_core::survival;
use skep_model::{Node, NodeSpec};
use skep_raft_store::Tables;

use super::json::{JsonBody, parse};
use super::query::Query;
use super::system::node_plugins;
use super::{ApiError, ForceQuery, State};
use crate::filters::Filters;
use crate::lookup::find_node;
use crate::{Caller, operations, setting_labels};

/// Converts a node for a client. `reachable` has the Raft ids of the managers that answer the
/// leader.
fn describe(tables: &Tables, node: &Node, leader: Option<u64>, reachable: &BTreeSet<u64>) -> api::Node {
    let mut described = api::Node::from(node);
    described.description.engine.plugins = node_plugins();
    let problems = skep_manager_core::problems::network_problems(tables, node);
    if !problems.is_empty() {
        described.status.message = problems.join("; ");
    }
    described.manager_status = node.raft.as_ref().map(|raft| {
        let leader = leader == Some(raft.raft_id);
        let reachable = leader || reachable.contains(&raft.raft_id);
        let reachability = if reachable { "reachable" } else { "unreachable" }.to_owned();
        api::ManagerStatus { leader, reachability, addr: raft.addr.clone() }
    });
    described
}

#[derive(Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
}

pub(super) async fn list(state: State, Query(query): Query<ListQuery>) -> Result<Json<Vec<api::Node>>, ApiError> {
    let known = ["id", "name", "label", "node.label", "membership", "role"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let matching = tables.nodes.iter().filter(|node| {
        filters.any("id", |id| node.id.to_string().starts_with(id))
            && filters.any("name", |name| node.description.hostname.starts_with(name))
            && filters.labels("label", &node.description.engine.labels)
            && filters.labels("node.label", &node.spec.labels)
            && filters.any("membership", |membership| membership == "accepted")
            && filters.any("role", |role| role == node.role().as_str())
    });
    let leader = manager.store().leadership().borrow().leader;
    let reachable = manager.reachable().await;
    Ok(Json(matching.map(|node| describe(&tables, node, leader, &reachable)).collect()))
}

pub(super) async fn inspect(state: State, Path(id): Path<String>) -> Result<Json<api::Node>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let leader = manager.store().leadership().borrow().leader;
    let reachable = manager.reachable().await;
    Ok(Json(describe(&tables, find_node(&tables, &id)?, leader, &reachable)))
}

pub(super) async fn remove(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<ForceQuery>,
) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find_node(&*manager.read().await?, &id)?.id;
    manager.execute(caller.principal(), Command::RemoveNode { id, force: query.is_on() }).await?;
    Ok(())
}

/// Drains a node and lets the leader remove it. The node's `Removal` shows the progress.
pub(super) async fn start_removal(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Json<Started>, ApiError> {
    let api::RemovalRequest { force, timeout, move_volumes } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let id = find_node(&*manager.read().await?, &id)?.id;
    let command = Command::StartNodeRemoval { id, force, timeout, requested_on: manager.node(), move_volumes };
    Ok(operations::started(manager.execute(caller.principal(), command).await?))
}

/// Drains a node. While its volumes move, the node's `Evacuation` is in progress.
pub(super) async fn drain(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Json<Started>, ApiError> {
    let mode = match parse(&body)? {
        api::DrainRequest { move_volumes: true, force: true } => DrainMode::MoveOrLeave,
        api::DrainRequest { move_volumes: true, .. } => DrainMode::Move,
        api::DrainRequest { force: true, .. } => DrainMode::Leave,
        api::DrainRequest { .. } => DrainMode::Refuse,
    };
    let node = find_node(&*state.swarm.manager().await?.read().await?, &id)?.id;
    operations::start(&state, &caller, VolumeCommand::Drain { node, mode }).await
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

pub(super) async fn rebalance(state: State, caller: Caller) -> Result<(), ApiError> {
    state.swarm.manager().await?.execute(caller.principal(), Command::Rebalance).await?;
    Ok(())
}

pub(super) async fn reconnect(state: State, body: JsonBody) -> Result<Json<Vec<String>>, ApiError> {
    Ok(Json(state.swarm.reconnect(&parse::<api::ReconnectRequest>(&body)?.addresses).await?))
}

#[derive(Deserialize)]
pub(super) struct VersionQuery {
    pub(super) version: u64,
}

#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct UpdateQuery {
    /// `AutoPromote` if a spec without this field turns it off. By default it is kept, because Docker's clients
    /// leave it out. Not part of Docker's API.
    remove: String,
}

pub(super) async fn update(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<VersionQuery>,
    Query(UpdateQuery { remove }): Query<UpdateQuery>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let mut spec: NodeSpec = parse(&body)?;
    let tables = manager.read().await?;
    let before = find_node(&tables, &id)?;
    if before.spec.auto_promote && remove != "AutoPromote" {
        spec.auto_promote = true;
    }
    setting_labels::apply_to_node(&mut spec)?;
    manager.execute(caller.principal(), Command::UpdateNode { id: before.id, version: query.version, spec }).await?;
    Ok(())
}

pub(super) async fn forecast_loss(state: State, Path(id): Path<String>) -> Result<Json<api::LossForecast>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let quorum = manager.quorum().await;
    let node = find_node(&tables, &id)?;
    let consequences = skep_raft_store::compute(|| survival::forecast(&tables, &quorum, node, crate::caller::now()));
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

#[cfg(test)]
mod tests {
    use skep_model::Timestamp;
    use skep_model::node::testing;
    use skep_raft_store::Transaction;

    use super::*;
    use crate::lookup::SHORT_ID_LEN;

    #[test]
    fn host_name_does_not_hide_the_short_id_of_another_node() {
        let (victim, mut impostor) = (testing::node(u128::MAX), testing::node(1));
        let short_id = victim.id.to_string()[..SHORT_ID_LEN].to_owned();
        impostor.description.hostname.clone_from(&short_id);
        let (mut tables, mut transaction) = (Tables::default(), Transaction::new(Timestamp::NEVER));
        transaction.create(victim);
        transaction.create(impostor);
        tables.apply_for_test(1, transaction).unwrap();
        assert!(find_node(&tables, &short_id).is_err());
    }
}
