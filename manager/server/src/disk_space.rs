//! Prevents a leader with an almost full disk from accepting new objects.
//!
//! Such a leader transfers leadership to a manager that has enough space. If there is no such
//! manager, the leader refuses commands that need space.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skep_manager_core::outcome::{ControlError, ControlErrorKind};
use skep_rpc::grpc::FreeSpaceRequest;
use skep_rpc::grpc::control_client::ControlClient;

use crate::context::ManagerContext;

/// Free disk space in bytes below which the leader refuses new objects. The remaining space is
/// reserved for small updates and for removing objects.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// How long the leader waits for other managers to report their free disk space.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl ManagerContext {
    /// Checks that this manager has space for a new object. Only called on the leader.
    pub(crate) async fn check_space(&self) -> Result<(), ControlError> {
        let Ok(free @ ..FREE_BYTES_MIN) = self.store.free_bytes() else { return Ok(()) };
        if let Some((id, addr)) = self.manager_with_space().await {
            tracing::warn!(free, to = addr, "the disk is full: handing leadership to a manager with more space");
            self.store.transfer_leadership_to(id, LEADERSHIP_TRANSFER_TIMEOUT).await;
        }
        // This manager may have handed over leadership, just above or for another command. If so,
        // tell the caller to retry on the new leader.
        if !self.store.leadership().borrow().is_leader {
            return Err(ControlError::not_leader());
        }
        let message = format!(
            "the disk of the leading manager is full: it has {} KiB left and needs {} KiB to store anything new. Free some \
             space there",
            free >> 10,
            FREE_BYTES_MIN >> 10
        );
        Err(ControlError::new(ControlErrorKind::Unavailable, message))
    }

    /// Asks all other managers concurrently for their free disk space. Of those that have enough,
    /// returns the Raft id and address of the one that answers first.
    async fn manager_with_space(&self) -> Option<(u64, String)> {
        let others = self.store.members().into_iter().filter(|(id, _)| *id != self.store.raft_id());
        let ask = |(id, addr): (u64, String)| async move {
            let mut client = ControlClient::new(self.channels.to(&addr).ok()?);
            let answer =
                tokio::time::timeout(REPLY_TIMEOUT, client.free_space(FreeSpaceRequest {})).await.ok()?.ok()?;
            (answer.into_inner().bytes >= FREE_BYTES_MIN).then_some((id, addr))
        };
        let answers = others.map(ask).collect::<FuturesUnordered<_>>();
        std::pin::pin!(answers.filter_map(std::future::ready)).next().await
    }
}
