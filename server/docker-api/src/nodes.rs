//! Endpoints for nodes.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Path;
use serde::Deserialize;
use skep_api_types::node as api;
use skep_http::filters::Filters;
use skep_http::json::{JsonBody, parse};
use skep_http::lookup::find_node;
use skep_http::query::Query;
use skep_http::{ApiError, Caller, ForceQuery, State};
use skep_manager_core::control::Command;
use skep_model::condition::ConditionKind;
use skep_model::{Node, NodeSpec};
use skep_raft_store::Tables;

use super::system::node_plugins;
use crate::setting_labels;

/// Converts a node for a client. `reachable` has the Raft ids of the managers that answer the
/// leader.
pub fn describe(tables: &Tables, node: &Node, leader: Option<u64>, reachable: &BTreeSet<u64>) -> api::Node {
    let mut described = api::Node::from(node);
    described.description.engine.plugins = node_plugins();
    let mut problems = skep_manager_core::problems::network_problems(tables, node);
    if node.status.state == skep_model::NodeState::Ready {
        // The problems above already name the silent nodes, unless those are down.
        let conditions = node.description.conditions.iter().filter(|(kind, _)| **kind != ConditionKind::Tunnels);
        problems.extend(conditions.map(|(_, condition)| condition.cause.clone()));
    }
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

#[cfg(test)]
mod tests {
    use skep_model::Timestamp;
    use skep_model::node::testing;
    use skep_raft_store::Transaction;

    use super::*;
    use skep_http::lookup::SHORT_ID_LEN;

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
