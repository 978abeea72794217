//! The one-time links and the sessions of the dashboard.
//!
//! Neither is in the store, so both work while the cluster has no quorum. The manager that has created a
//! link remembers it. A session is a cookie that each manager can check with a key of the cluster. The store only has
//! the sessions whose users have logged out.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{Method, StatusCode};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use futures::StreamExt as _;
use ring::hmac;
use skep_api_types::team::{Credential, LinkRequest};
use skep_manager_core::access::AccessCommand;
use skep_manager_core::control::Command;
use skep_model::NodeId;
use skep_model::user::{Principal, SessionId};
use skep_raft_store::Tables;

use super::peer::{REVOCATION_INTERVAL, active_user};
use crate::caller::{Caller, Identity, Source, now};
use crate::json::{JsonBody, parse};
use crate::state::links::Session;
use crate::{ApiError, DaemonState, State, node_calls};

const LINK_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// The time after which a browser has to log in again.
pub const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of unused links. Further requests are refused until some have expired.
const LINKS_MAX: usize = 1000;
const END_RETRY_DELAY: Duration = Duration::from_secs(1);
const HOST_LEN_MAX: usize = 260;

impl Session {
    #[must_use]
    pub fn new(caller: &Caller, host: &str) -> Self {
        let account = caller.source.describe().0.clone();
        Self { principal: caller.principal(), account, host: host.to_owned(), expires: now().plus(SESSION_LIFETIME) }
    }

    /// Returns the session for the code of a link. Each code only works once.
    pub async fn redeem(state: &DaemonState, code: &str) -> Option<Self> {
        let (node, secret) = code.split_once('-').filter(|(_, it)| it.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        let manager = state.swarm.manager().await.ok()?;
        let node = node.parse::<NodeId>().ok()?;
        if node == manager.node() {
            return state.links.take(secret);
        }
        // A worker could answer with any session.
        let issuer = manager.stale_view().nodes.get(node).filter(|node| node.raft.is_some()).cloned()?;
        let path = format!("/skep/v1/dashboard/links/{secret}/redemption");
        let body = node_calls::call(state, &issuer, Method::POST, &path, Body::empty()).await.ok()?;
        node_calls::json_lines(body).next().await?.ok()
    }

    /// Returns the value of the cookie.
    #[must_use]
    pub fn sign(&self, tables: &Tables) -> Option<String> {
        let claims = BASE64.encode(serde_json::to_vec(self).ok()?);
        Some(format!("{claims}.{}", BASE64.encode(hmac::sign(&key(tables)?, claims.as_bytes()))))
    }

    /// Returns the session of a cookie, if this cluster has signed it.
    #[must_use]
    pub fn verify(tables: &Tables, cookie: &str) -> Option<Self> {
        let (claims, tag) = cookie.split_once('.')?;
        hmac::verify(&key(tables)?, claims.as_bytes(), &BASE64.decode(tag).ok()?).ok()?;
        serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()
    }

    /// Returns the caller, if the session is for this host, and neither it nor its user has ended.
    #[must_use]
    pub fn caller(&self, tables: &Tables, host: &str, origin: &str) -> Option<Caller> {
        let identity = match self.principal {
            Principal::Root => Identity::Root,
            // The dashboard shows all applications.
            Principal::User(id) => Identity::User(active_user(tables, id).filter(|user| !user.spec.previews_only)?),
        };
        let source = Source::named(self.account.clone(), format!("{origin}, dashboard"));
        (self.host == host && !self.has_ended(tables)).then_some(Caller { identity, source })
    }

    const fn id(&self) -> SessionId {
        SessionId { principal: self.principal, expires: self.expires }
    }

    fn has_ended(&self, tables: &Tables) -> bool {
        now() >= self.expires || tables.cluster().is_none_or(|cluster| cluster.ended_sessions.contains(self.id()))
    }

    /// Returns once the session or its user has ended, or the daemon stops.
    pub async fn departure(self, state: Arc<DaemonState>) {
        let watch = async {
            while let Ok(manager) = state.swarm.manager().await
                && self.caller(&manager.stale_view(), &self.host, "").is_some()
            {
                tokio::time::sleep(REVOCATION_INTERVAL).await;
            }
        };
        state.stop.run_until_cancelled(watch).await;
    }

    /// Ends the session on all managers. Tries until the cluster has stored that, or the daemon stops.
    pub async fn end(self, state: Arc<DaemonState>) {
        let store = async {
            while let Ok(manager) = state.swarm.manager().await
                && !self.has_ended(&manager.stale_view())
            {
                let command = Command::Access { command: AccessCommand::EndSession { session: self.id() } };
                // The read makes this manager's copy of the store catch up.
                if manager.execute(Principal::Root, command).await.is_err() || manager.read().await.is_err() {
                    tokio::time::sleep(END_RETRY_DELAY).await;
                }
            }
        };
        state.stop.run_until_cancelled(store).await;
    }

    /// Adds a `login` or a `logout` to the audit log.
    pub fn record(state: &DaemonState, caller: &Caller, action: &str) {
        super::audit::record(state, caller.entry(format!("dashboard {action}")), StatusCode::OK);
    }
}

/// Derives the key for cookies from the root CA, whose rotation therefore ends all sessions.
fn key(tables: &Tables) -> Option<hmac::Key> {
    let root = hmac::Key::new(hmac::HMAC_SHA256, tables.cluster()?.root_ca.key_pem.expose());
    Some(hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&root, b"skep dashboard session").as_ref()))
}

pub async fn create_link(state: State, caller: Caller, body: JsonBody) -> Result<Json<Credential>, ApiError> {
    let (LinkRequest { host }, node) = (parse(&body)?, state.swarm.manager().await?.node());
    if !(1..=HOST_LEN_MAX).contains(&host.len()) {
        return Err(ApiError::bad_request("invalid Host"));
    }
    let secret = format!("{:032x}", rand::random::<u128>());
    let session = Session::new(&caller, &host);
    let mut links = state.links.unexpired();
    if links.values().filter(|(other, _)| other.principal == session.principal).count() >= LINKS_MAX {
        return Err(ApiError::unavailable("you have too many unused links: try again in five minutes"));
    }
    links.insert(secret.clone(), (session, now().plus(LINK_LIFETIME)));
    Ok(Json(Credential { token: format!("{node}-{secret}") }))
}

#[expect(clippy::unused_async, reason = "axum only takes asynchronous handlers")]
pub async fn redeem_local(state: State, Path(secret): Path<String>) -> Result<Json<Session>, ApiError> {
    state.links.take(&secret).map(Json).ok_or_else(|| ApiError::not_found("the link was used, or has expired"))
}

#[cfg(test)]
mod tests {
    use skep_model::{SecretBytes, UserId, cluster};
    use skep_raft_store::Transaction;

    use super::*;

    fn cluster_with_key(key: &str) -> Tables {
        let (mut tables, mut transaction, mut cluster) =
            (Tables::default(), Transaction::new(now()), cluster::testing::cluster());
        cluster.root_ca.key_pem = SecretBytes::new(key.into());
        transaction.create(cluster);
        tables.apply_to_copy(transaction).unwrap();
        tables
    }

    #[test]
    fn cookie_only_works_unchanged_for_its_cluster_host_and_time() {
        let (tables, root) = (cluster_with_key("one"), Caller { identity: Identity::Root, source: Default::default() });
        let works = |cookie: &str, tables, host| {
            Session::verify(tables, cookie).and_then(|it| it.caller(tables, host, "")).is_some()
        };
        let (session, other) = (Session::new(&root, "a.test"), cluster_with_key("two"));
        let cookie = session.sign(&tables).unwrap();
        assert!(
            works(&cookie, &tables, "a.test")
                && !works(&cookie, &tables, "b.test")
                && !works(&cookie, &other, "a.test")
        );
        let removed =
            Session { principal: Principal::User(UserId::random()), ..session.clone() }.sign(&tables).unwrap();
        let forged = format!("{}.{}", cookie.split_once('.').unwrap().0, removed.split_once('.').unwrap().1);
        let expired = Session { expires: now(), ..session }.sign(&tables).unwrap();
        assert!([removed, forged, expired].iter().all(|cookie| !works(cookie, &tables, "a.test")));
    }
}
