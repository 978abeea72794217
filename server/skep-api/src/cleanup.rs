//! Endpoints for the removal of unused images from this node.

use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, State};
use skep_upkeep::cleanup::{clean, ended};

pub(crate) async fn local(state: State, body: JsonBody) -> Result<(), ApiError> {
    let names: Vec<String> = parse(&body)?;
    tokio::task::spawn_blocking(move || clean(&state, &names)).await.map_err(ApiError::internal)?
}

pub(crate) async fn remove_ended(state: State, body: JsonBody) -> Result<(), ApiError> {
    let sweep: ended::Sweep = parse(&body)?;
    tokio::task::spawn_blocking(move || ended::remove(state.engine.images(), &sweep)).await.map_err(ApiError::internal)
}
