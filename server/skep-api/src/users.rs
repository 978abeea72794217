//! Endpoints for users and for join tokens that expire.

use axum::Json;
use axum::extract::Path;
use skep_api_types::team as api;
use skep_api_types::team::Credential;
use skep_http::access::peer::TOKEN_PREFIX;
use skep_http::caller::now;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::access::AccessCommand;
use skep_manager_core::control::Command;
use skep_model::cluster::TemporaryToken;
use skep_model::user::TokenDigest;
use skep_model::{NodeRole, SecretBytes};
use skep_pki::{CaDigest, JoinToken};

async fn execute(state: &State, caller: &Caller, command: AccessCommand) -> Result<(), ApiError> {
    state.swarm.manager().await?.execute(caller.principal(), Command::Access { command }).await?;
    Ok(())
}

fn digest(token: &str) -> TokenDigest {
    TokenDigest::of(&SecretBytes::new(token.into()))
}

pub(crate) async fn list(state: State) -> Result<Json<Vec<api::User>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let users = tables.users.iter().map(|user| api::User { spec: user.spec.clone(), created_at: user.meta.created_at });
    Ok(Json(users.collect()))
}

pub(crate) async fn add(state: State, caller: Caller, body: JsonBody) -> Result<Json<Credential>, ApiError> {
    let [high, low]: [u128; 2] = rand::random();
    let token = format!("{TOKEN_PREFIX}{high:032x}{low:032x}");
    execute(&state, &caller, AccessCommand::AddUser { spec: parse(&body)?, token: digest(&token) }).await?;
    Ok(Json(Credential { token }))
}

pub(crate) async fn remove(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let user = tables.users.by_name(&name).ok_or_else(|| ApiError::not_found(format!("user {name} not found")))?;
    execute(&state, &caller, AccessCommand::RemoveUser { id: user.id }).await
}

pub(crate) async fn add_join_token(state: State, caller: Caller, body: JsonBody) -> Result<Json<Credential>, ApiError> {
    let api::JoinTokenRequest { manager, lifetime, single_use } = parse(&body)?;
    if lifetime.0 <= 0 {
        return Err(ApiError::bad_request("invalid lifetime of the token: must be positive"));
    }
    let tables = state.swarm.manager().await?.read().await?;
    let cluster = tables.cluster().ok_or_else(|| ApiError::not_found("the cluster is not initialized yet"))?;
    let text = JoinToken::generate(CaDigest::from_pem(&cluster.root_ca.certificate_pem)).expose();
    let role = if manager { NodeRole::Manager } else { NodeRole::Worker };
    let expires = now().plus(lifetime.duration());
    let token = TemporaryToken { digest: digest(&text), role, expires, is_single_use: single_use };
    execute(&state, &caller, AccessCommand::AddJoinToken { token }).await?;
    Ok(Json(Credential { token: text }))
}
