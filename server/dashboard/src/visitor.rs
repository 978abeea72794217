//! Somebody who has logged in, and their calls to the API of this daemon.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use serde::Serialize;
use skep_http::{Caller, DaemonState, Identity, Peer, Session};
use skep_raft_store::Tables;
use tower::ServiceExt as _;

use crate::api::{Failure, post_request};
/// Somebody who has logged in.
#[derive(Clone)]
pub(crate) struct Visitor {
    pub(crate) caller: Caller,
    pub(crate) daemon: Arc<DaemonState>,
    pub(crate) session: Session,
}

impl Visitor {
    /// Returns whether to offer changes to an application. The API decides whether they are allowed.
    pub(crate) fn may_change(&self, tables: &Tables, owner: Option<skep_model::Owner>) -> bool {
        match &self.caller.identity {
            Identity::Root => true,
            Identity::User(user) => {
                skep_manager_core::access::check_change(tables, user, owner.unwrap_or_default(), "").is_ok()
            }
        }
    }

    /// Returns once the session or its user has ended, or the daemon stops.
    pub(crate) fn departure(&self) -> impl Future<Output = ()> + use<> {
        self.session.clone().departure(self.daemon.clone())
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Response, Failure> {
        self.send(Request::builder().uri(path).body(Body::empty()).map_err(Failure::internal)?).await
    }

    pub(crate) async fn post(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<Response, Failure> {
        self.send(post_request(path, body)?).await
    }

    async fn send(&self, request: Request<Body>) -> Result<Response, Failure> {
        let Ok(response) = skep_http::service(&self.daemon, Peer::Known(self.caller.clone())).oneshot(request).await;
        Failure::check(response).await
    }
}
