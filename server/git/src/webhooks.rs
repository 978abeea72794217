//! Receives the notices of Git servers. A notice only causes a check, so its content does not matter.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use ring::hmac;
use skep_http::{ApiError, DaemonState};
use skep_manager_core::applications::git::{self, GitCommand};
use skep_manager_core::control::Command;
use skep_model::user::Principal;
use subtle::ConstantTimeEq as _;

/// The largest body that GitHub sends, in bytes.
const BODY_LEN_MAX: usize = 25 << 20;

/// Handles a notice for the repository of an application. Without the right signature, the status is 401.
pub async fn webhook(state: &Arc<DaemonState>, application: String, headers: &HeaderMap, body: Body) -> Response {
    let receive = async {
        let manager = state.swarm.manager().await?;
        let tables = manager.stale_view();
        let source = tables.applications.by_name(&application).and_then(|found| git::source_of(&tables, found.id));
        let refusal =
            || ApiError::unauthorized("the address or the secret of this webhook is wrong: see 'skep git add'");
        if !is_authentic(source.ok_or_else(refusal)?.credentials.webhook_secret.expose(), headers, body).await {
            return Err(refusal());
        }
        manager.execute(Principal::Root, Command::Git { application, command: GitCommand::Check }).await?;
        Ok((StatusCode::ACCEPTED, "the cluster checks the repository now\n"))
    };
    receive.await.into_response()
}

async fn is_authentic(secret: &[u8], headers: &HeaderMap, body: Body) -> bool {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
    let mut chunks = body.into_data_stream();
    let mut len = 0;
    while let Some(chunk) = chunks.next().await {
        let Some(chunk) = chunk.ok().filter(|chunk| len + chunk.len() <= BODY_LEN_MAX) else { return false };
        len += chunk.len();
        context.update(&chunk);
    }

    let signature = hex::encode(context.sign());
    let prefixed = format!("sha256={signature}");
    let expected = [
        // GitHub, Gitea and Forgejo; Bitbucket; old versions of Gitea; GitLab, which sends the secret itself.
        ("x-hub-signature-256", prefixed.as_bytes()),
        ("x-hub-signature", prefixed.as_bytes()),
        ("x-gitea-signature", signature.as_bytes()),
        ("x-gitlab-token", secret),
    ];
    expected.iter().any(|(name, value)| headers.get(*name).is_some_and(|given| given.as_bytes().ct_eq(value).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are those of the example in GitHub's "Validating webhook deliveries".
    #[tokio::test]
    async fn only_the_right_signature_or_secret_is_accepted() {
        const SECRET: &str = "It's a Secret to Everybody";
        const SIGNATURE: &str = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        for (name, value, body, expected) in [
            ("x-hub-signature-256", SIGNATURE, "Hello, World!", true),
            ("x-hub-signature-256", SIGNATURE, "Hello, Moon!", false),
            ("x-gitlab-token", SECRET, "", true),
            ("x-gitlab-token", "", "", false),
            ("authorization", SECRET, "", false),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            assert_eq!(is_authentic(SECRET.as_bytes(), &headers, body.into()).await, expected, "{name} {body}");
        }
    }
}
