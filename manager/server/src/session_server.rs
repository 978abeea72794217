//! Accepts the sessions of workers. The leader passes each session to its dispatcher. Other
//! managers redirect the worker to the leader.

use std::sync::Arc;
use std::time::SystemTime;

use skep_rpc::grpc::{End, Redirect, manager_message};
use skep_rpc::session;
use tonic::Status;

use crate::authorization::{ManagerList, Permission, check_role};
use crate::context::ManagerContext;
use crate::dispatcher::{FromWorker, ToWorker, send};
use crate::transport::PeerInfo;

/// Serves a connection that a worker opened for its session. The last message is a redirect to the
/// leader, or the reason why the session ended.
pub(crate) async fn serve(context: Arc<ManagerContext>, info: PeerInfo, connection: Box<dyn session::Connection>) {
    let (from_worker, mut to_worker) = session::split_with_limit(connection, session::WORKER_MESSAGE_LEN_MAX);
    let last = match serve_if_leader(&context, &info, from_worker, &mut to_worker).await {
        Ok(None) => return,
        Ok(Some(leader_addr)) => manager_message::Kind::Redirect(Redirect { leader_addr }),
        Err(status) => {
            tracing::debug!(addr = %info.addr, reason = status.message(), "a session ended");
            manager_message::Kind::End(End { code: status.code().into(), message: status.message().to_owned() })
        }
    };
    // Ignore a send error: the worker may have disconnected already.
    drop(send(&mut to_worker, last).await);
}

/// Serves the session of an authorized worker. Returns the address for a redirect if this manager
/// is not the leader.
async fn serve_if_leader(
    context: &ManagerContext,
    info: &PeerInfo,
    from_worker: FromWorker,
    to_worker: &mut ToWorker,
) -> Result<Option<String>, Status> {
    // The leader's dispatcher checks the key, because it also records the hosts that it refuses.
    let peer = check_role(
        info.identity.as_ref(),
        Permission::AnyNode,
        ManagerList::Tables(&context.store.view()),
        SystemTime::now(),
    )?;
    let Some(dispatcher) = context.dispatcher() else {
        let leader = context.redirect_target();
        if leader.is_empty() {
            context.check(info, Permission::AnyNode)?;
        }
        return Ok(Some(leader));
    };

    // A leader whose disk hangs cannot record that it has a successor. That successor would mark the nodes as down that stay here.
    let mut abdication = context.has_abdicated.subscribe();
    let has_abdicated = async { abdication.wait_for(|&has_abdicated| has_abdicated).await.is_ok() };
    tokio::select! {
        biased;
        true = has_abdicated => Ok(Some(String::new())),
        ended = dispatcher.session(peer, info.addr, from_worker, to_worker) => ended.map(|()| None),
    }
}
