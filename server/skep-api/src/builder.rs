//! Endpoints for the settings of builds.

use std::num::NonZeroU32;

use axum::Json;
use skep_api_types::build as api;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State, lookup};
use skep_manager_core::control::Command;
use skep_model::build_settings::BuildSettings;
use skep_model::units::ByteSize;

pub(crate) async fn show(state: State) -> Result<Json<api::BuildSettings>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let BuildSettings { nodes, memory, parallel } = tables.cluster().map(|it| it.builds.clone()).unwrap_or_default();
    Ok(Json(api::BuildSettings {
        nodes: nodes.iter().filter_map(|id| Some(tables.nodes.get(*id)?.display_name())).collect(),
        memory: memory.map_or(0, |size| size.0),
        parallel: parallel.map_or(1, NonZeroU32::get),
    }))
}

pub(crate) async fn update(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let api::BuildSettings { nodes, memory, parallel } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let settings = BuildSettings {
        nodes: nodes.iter().map(|name| Ok(lookup::find_node(&tables, name)?.id)).collect::<Result<_, ApiError>>()?,
        memory: (memory != 0).then_some(ByteSize(memory)),
        parallel: NonZeroU32::new(parallel),
    };
    manager.execute(caller.principal(), Command::UpdateBuildSettings { settings }).await?;
    Ok(())
}
