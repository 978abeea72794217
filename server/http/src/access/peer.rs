//! Identifies the caller of a request by its connection and its token.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, header};
use skep_model::user::{Principal, TokenDigest};
use skep_model::{SecretBytes, User, UserId};
use skep_raft_store::Tables;

use crate::caller::{Caller, Identity, Source, now};
use crate::{ApiError, DaemonState};

/// The start of each user's token. Other values of `Authorization` are meant for somebody else.
pub const TOKEN_PREFIX: &str = "skep_";
/// The longest time for which a connection stays open after its user was removed or has expired.
pub(super) const REVOCATION_INTERVAL: Duration = Duration::from_millis(250);

/// The other end of a connection. Each request has it as an extension.
#[derive(Clone, Debug)]
pub enum Peer {
    /// A client with the rights of root: on the API's socket, or with a client certificate.
    Root(Arc<Source>),
    /// A manager that calls this node.
    Manager,
    /// A client of the socket for users, which needs a token.
    Anonymous { uid: Option<u32> },
    /// A client of the read-only socket. It never becomes a [`Caller`], not even with a token.
    ReadOnly,
    /// A client that was identified when it opened the connection.
    Known(Caller),
}

/// Returns the user who has this token, unless it has expired.
#[must_use]
pub fn user_with_token(tables: &Tables, token: &str) -> Option<Arc<User>> {
    let digest = TokenDigest::of(&SecretBytes::new(token.into()));
    active_user(tables, tables.users.iter().find(|user| user.token == digest)?.id)
}

pub(super) fn active_user(tables: &Tables, id: UserId) -> Option<Arc<User>> {
    tables.users.get(id).filter(|user| !user.spec.has_expired(now())).cloned()
}

/// Returns the origin of a request on the socket for users: the address that the proxy has reported, or
/// else the local user's ID.
#[must_use]
pub fn forwarded_origin(headers: &HeaderMap, uid: Option<u32>) -> String {
    let list = headers.get("x-forwarded-for").and_then(|value| value.to_str().ok()).unwrap_or_default();
    match (list.rsplit(',').next().and_then(|last| last.trim().parse::<IpAddr>().ok()), uid) {
        (Some(address), _) => address.to_string(),
        (None, Some(uid)) => format!("local (uid {uid})"),
        (None, None) => "local".to_owned(),
    }
}

impl Peer {
    /// Returns the caller. For a change, makes sure that this manager knows of all removed users.
    pub(super) async fn identify(
        &self,
        state: &DaemonState,
        headers: &HeaderMap,
        is_change: bool,
    ) -> Result<Caller, ApiError> {
        let bearer = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let token = bearer.filter(|token| token.starts_with(TOKEN_PREFIX));
        let (source, known) = match (self, token) {
            (Self::Manager, _) => {
                return Ok(Caller { identity: Identity::Root, source: Source::named(String::new(), "manager".into()) });
            }
            (Self::Root(source), None) => return Ok(Caller { identity: Identity::Root, source: source.clone() }),
            (Self::Known(caller @ Caller { identity: Identity::Root, .. }), _) => return Ok(caller.clone()),
            (Self::ReadOnly, _) | (Self::Anonymous { .. }, None) => {
                return Err(ApiError::unauthorized("this request needs a token: set SKEP_TOKEN"));
            }
            (Self::Known(Caller { identity: Identity::User(user), source }), _) => (source.clone(), Some(user.id)),
            (Self::Root(source), Some(_)) => (source.clone(), None),
            (Self::Anonymous { uid }, Some(_)) => (Source::named(String::new(), forwarded_origin(headers, *uid)), None),
        };
        let find = |tables: &Tables| match known {
            Some(id) => active_user(tables, id),
            None => user_with_token(tables, token.unwrap_or_default()),
        };
        let manager = state.swarm.manager().await?;
        let mut user = find(&manager.stale_view());
        if user.is_none() || is_change && known.is_some() || is_change && !headers.contains_key(header::UPGRADE) {
            user = find(&*manager.read().await?);
        }
        let user = user.ok_or_else(|| ApiError::unauthorized("the token is wrong, was revoked, or has expired"))?;
        Ok(Caller { identity: Identity::User(user), source })
    }
}

/// Returns once a user was removed or has expired, or the daemon stops.
pub async fn revocation(state: Arc<DaemonState>, principal: Principal) {
    let watch = async {
        let Principal::User(id) = principal else { return std::future::pending().await };
        while state.swarm.manager().await.is_ok_and(|manager| active_user(&manager.stale_view(), id).is_some()) {
            tokio::time::sleep(REVOCATION_INTERVAL).await;
        }
    };
    state.stop.run_until_cancelled(watch).await;
}
