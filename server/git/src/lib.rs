//! Deploys applications from Git repositories.
//!
//! - `leader` checks the repositories, and starts the runs that `skep_manager_core::applications::git` asks for.
//! - `run` deploys one commit: it checks it out, and runs `skep up` on it.
//! - `repository` runs `git`, and `workspace` provides the directory and the sandbox for each program.
//! - `webhooks` receives the notices of Git servers, and `description` shows the state.
//!
//! `docs/design/applications.md` explains the design.

#![warn(clippy::disallowed_methods)]

mod description;
pub mod leader;
mod repository;
mod run;
mod webhooks;
mod workspace;

use skep_api_types::git as api;
use skep_http::ApiError;
use skep_model::SecretBytes;

pub use self::description::describe_repository;
pub use self::webhooks::webhook;

/// Returns the credentials for the repository of the application `name`. Keeps those of `before` that still apply.
pub async fn credentials_for(
    state: &skep_http::DaemonState,
    name: &str,
    before: Option<&skep_model::GitSource>,
    request: api::AddRequest,
) -> Result<skep_model::git::GitCredentials, ApiError> {
    let api::AddRequest { spec, token, ca, new_keys, new_host_key } = request;
    let mut credentials = before.map(|source| source.credentials.clone()).unwrap_or_default();
    // Another server must not get the token of this one.
    if before.is_some_and(|source| source.spec.url != spec.url) {
        credentials.login = SecretBytes::default();
        credentials.ca.clear();
        credentials.known_hosts.clear();
    }
    if new_host_key {
        credentials.known_hosts.clear();
    }
    if let Some(token) = token {
        // GitHub, GitLab and Gitea accept a token with any name.
        let user = if token.is_empty() || token.expose().contains(&b':') { "" } else { "x-access-token:" };
        credentials.login = SecretBytes::new([user.as_bytes(), token.expose()].concat());
    }
    credentials.ca = ca.unwrap_or(credentials.ca);
    if new_keys || credentials.webhook_secret.is_empty() {
        credentials.webhook_secret = SecretBytes::new(hex::encode(rand::random::<[u8; 24]>()).into_bytes());
    }
    if !spec.uses_https() && (new_keys || credentials.private_key.is_empty()) {
        let generated = repository::generate_key(state, name).await;
        (credentials.private_key, credentials.public_key) = generated.map_err(ApiError::internal)?;
    }

    Ok(credentials)
}
