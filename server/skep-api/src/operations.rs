//! The endpoints behind `skep operation`.

use axum::Json;
use axum::extract::Path;
use skep_api_types::operation as api;
use skep_http::caller::{Identity, now};
use skep_http::query::Query;
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_manager_core::nodes::reboots;
use skep_manager_core::outcome::Outcome;
use skep_manager_core::{access, operations};
use skep_model::Operation;
use skep_model::operation::{OperationResult, OperationState, WaitReason};
use skep_raft_store::Tables;

/// Converts the outcome of a command that starts operations.
pub(crate) fn started(outcome: Outcome) -> Json<api::Started> {
    Json(match outcome {
        Outcome::Created(id) => api::Started { id },
        Outcome::Done => api::Started::default(),
    })
}

/// Executes a command that starts operations, and returns their ID.
pub(crate) async fn start(state: &State, caller: &Caller, command: Command) -> Result<Json<api::Started>, ApiError> {
    Ok(started(state.swarm.manager().await?.execute(caller.principal(), command).await?))
}

#[derive(Default, serde::Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(crate) struct IdQuery {
    /// Only lists the operations whose ID, or whose parent's ID, starts with this text.
    id: String,
}

pub(crate) async fn list(
    state: State,
    caller: Caller,
    Query(query): Query<IdQuery>,
) -> Result<Json<Vec<api::Operation>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let mut all = operations::list(&tables, now());
    if let Identity::User(user) = &caller.identity {
        // A command returns the whole ID. It also finds the removal of a preview, whose owner is gone in the end.
        all.retain(|header| access::is_visible(&tables, user, header.owner) || header.id.to_string() == query.id);
    }
    let is_wanted =
        |header: &&Operation| [header.id, header.family()].iter().any(|id| id.to_string().starts_with(&query.id));
    Ok(Json(all.iter().filter(is_wanted).map(|header| describe(&tables, &caller, header, &all)).collect()))
}

fn describe(tables: &Tables, caller: &Caller, header: &Operation, all: &[Operation]) -> api::Operation {
    // A cause can quote a command, or its output.
    let sees_cause = match &caller.identity {
        Identity::User(user) => access::may_see_details(tables, user, header.owner),
        Identity::Root => true,
    };
    let (state, details) = match &header.state {
        OperationState::Queued(_) => (api::OperationState::Queued, operations::describe_progress(header, all)),
        OperationState::Running => (api::OperationState::Running, header.progress.clone()),
        OperationState::Ended(OperationResult::Succeeded) => (api::OperationState::Succeeded, String::new()),
        OperationState::Ended(OperationResult::Failed(cause)) => (
            api::OperationState::Failed,
            if sees_cause { cause.clone() } else { "an admin can see the cause".to_owned() },
        ),
        OperationState::Ended(OperationResult::Cancelled) => (
            api::OperationState::Cancelled,
            format!("by {}", header.cancelled_by.as_deref().unwrap_or("a later change")),
        ),
    };
    api::Operation {
        id: header.id.to_string(),
        parent: header.parent.map(|id| id.to_string()),
        kind: header.kind,
        subject: header.subject.to_string(),
        title: header.title.clone(),
        application: tables.application_name(header.owner).map(str::to_owned),
        author: header.author.clone(),
        state,
        waits_for: if let OperationState::Queued(WaitReason::Claim(id)) = header.state {
            Some(id.to_string())
        } else {
            None
        },
        details,
        since: header.since,
    }
}

pub(crate) async fn cancel(state: State, caller: Caller, Path(prefix): Path<String>) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    // The failure of a reboot can outlast its header.
    let mut ids =
        std::collections::BTreeSet::from_iter(reboots::series(&tables).iter().map(|(_, reboot)| reboot.batch));
    ids.extend(operations::list(&tables, now()).iter().flat_map(|header| [header.id, header.family()]));
    ids.retain(|id| id.to_string().starts_with(&prefix));
    let id = ids
        .pop_first()
        .ok_or_else(|| ApiError::not_found(format!("there is no operation {prefix}: see 'skep operation ls'")))?;
    if !ids.is_empty() {
        return Err(ApiError::bad_request(format!("the IDs of several operations start with {prefix}")));
    }
    manager.execute(caller.principal(), Command::CancelOperation { id }).await?;
    Ok(())
}
