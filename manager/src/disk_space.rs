//! Prevents a leader with an almost full disk from accepting new objects.
//!
//! The leader transfers leadership to a manager with more space. If there is none, it refuses the
//! command.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skep_api::grpc::FreeSpaceRequest;
use skep_api::grpc::control_client::ControlClient;

use crate::context::Shared;
use crate::control::{ControlError, Reason};

/// Minimum free space in bytes for storing new objects. The reserve is for updates, and for
/// removing objects.
const RESERVED: u64 = 16 << 20;
/// How long to wait for the answers of other managers.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
const HANDOVER_LIMIT: Duration = Duration::from_secs(2);

impl Shared {
    /// Checks that this manager has space for a new object. It must be the leader.
    pub(crate) async fn check_space(&self) -> Result<(), ControlError> {
        let Ok(free @ ..RESERVED) = self.store.free_bytes() else { return Ok(()) };
        if let Some((id, addr)) = self.manager_with_space().await {
            tracing::warn!(free, to = addr, "the disk is full: handing leadership to a manager with more space");
            self.store.transfer_leadership_to(id, HANDOVER_LIMIT).await;
        }
        // Another command may have done the same.
        if !self.store.leadership().borrow().is_leader {
            return Err(ControlError::not_leader());
        }
        let message = format!(
            "the disk of the leading manager is full: it has {} KiB left and needs {} KiB to store anything new. Free some \
             space there",
            free >> 10,
            RESERVED >> 10
        );
        Err(ControlError::new(Reason::Unavailable, message))
    }

    /// Returns the first manager that reports enough space.
    async fn manager_with_space(&self) -> Option<(u64, String)> {
        let others = self.store.members().into_iter().filter(|(id, _)| *id != self.store.raft_id());
        let ask = |(id, addr): (u64, String)| async move {
            let mut client = ControlClient::new(self.channels.to(&addr).ok()?);
            let answer = tokio::time::timeout(ANSWER_LIMIT, client.free_space(FreeSpaceRequest {})).await.ok()?.ok()?;
            (answer.into_inner().bytes >= RESERVED).then_some((id, addr))
        };
        let answers = others.map(ask).collect::<FuturesUnordered<_>>();
        std::pin::pin!(answers.filter_map(std::future::ready)).next().await
    }
}
