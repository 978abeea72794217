//! Makes the manager of this node a member of the Raft group.

use std::time::Duration;

use skep_manager::ManagerError;
use skep_model::NodeRole;

use super::ActiveNode;

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

impl ActiveNode {
    /// Returns whether this node is a manager that is not in the Raft group yet, or has lost its
    /// Raft data. In both cases, this node can only work as a manager after the other managers have
    /// added it to the group.
    pub(crate) fn must_join_raft(&self) -> bool {
        self.is_manager() && !(self.state().in_raft && self.raft_dir().exists())
    }

    /// Returns whether the manager runs, but is missing from the leader's list of managers. This
    /// happens if the node was demoted and promoted again while it was down.
    pub(super) fn has_left_raft(&self) -> bool {
        let listed = self.state().managers;
        self.manager().is_some_and(|manager| {
            !manager.store().members().iter().any(|(id, addr)| *id == manager.raft_id() && listed.contains(addr))
        })
    }

    /// Starts the manager if the certificate has the manager role. Joins the Raft group if
    /// necessary.
    pub(crate) async fn ensure_manager(&self) -> anyhow::Result<()> {
        if self.tls.peer().role() != NodeRole::Manager || self.manager().is_some() {
            return Ok(());
        }
        if !self.raft_dir().exists() {
            self.forget_raft_membership();
        }
        let before = self.state();
        let manager = self.start_manager(None).await.inspect_err(|error| {
            if matches!(error.downcast_ref(), Some(ManagerError::MissingState)) {
                self.forget_raft_membership();
            }
        })?;
        if before.in_raft {
            self.set_failure(None);
            return Ok(());
        }
        let joined = tokio::select! {
            joined = manager.join(&before.managers, &before.advertise, JOIN_TIMEOUT) => joined.map_err(Into::into),
            () = self.stop.cancelled() => Err(anyhow::anyhow!("the node is stopping")),
        };
        match joined {
            Ok(()) => self.record_raft_membership(),
            Err(_) => self.stop_manager().await,
        }
        joined
    }

    pub(super) fn record_raft_membership(&self) {
        self.change_state(|state| state.in_raft = true);
        self.set_failure(None);
    }

    /// Gives the manager a new Raft id, so that it joins as a new member at its next start. A manager
    /// that has lost its data could otherwise vote twice in the same term.
    fn forget_raft_membership(&self) {
        self.change_state(|state| {
            state.raft_id = rand::random();
            state.in_raft = false;
        });
    }
}
