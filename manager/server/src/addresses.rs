//! Follows managers whose addresses change.
//!
//! A manager keeps its Raft ID and its log. It tells the others its new address with the call that also
//! joins the group. They use that address at once, so they can elect a leader, which then stores it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use skep_model::node::RaftMember;
use skep_model::{Node, NodeId, Timestamp};
use skep_raft_store::{Key, Transaction};
use skep_rpc::grpc::JoinRaftRequest;
use skep_rpc::grpc::control_client::ControlClient;
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::context::{ManagerContext, REACHABLE_WITHIN};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

impl ManagerContext {
    /// Returns the members of the Raft group with their current addresses.
    pub(crate) fn located_members(&self) -> Vec<RaftMember> {
        self.store.members().iter().map(|(id, addr)| self.raft_transport.locate(*id, addr)).collect()
    }

    /// Uses `addr` for the member `raft_id` from now on, if that is the member of node `id`.
    ///
    /// Fails if the member still answers at its old address. The caller is then a copy of it, and two
    /// managers with one ID could vote twice.
    pub(crate) fn accept_new_address(&self, id: NodeId, raft_id: u64, addr: &str) -> Result<(), Status> {
        let tables = self.store.view();
        let is_own = tables.nodes.get(id).and_then(|node| node.raft.as_ref()).is_some_and(|it| it.raft_id == raft_id);
        let Some(known) = self.located_members().into_iter().find(|it| is_own && it.raft_id == raft_id) else {
            return Ok(());
        };
        // Only the leader knows whether the member still answers. Its followers get the new address from the log.
        let is_leader = self.store.leadership().borrow().is_leader;
        let follows_leader = !is_leader && self.store.hears_leader(REACHABLE_WITHIN);
        if known.addr == addr || follows_leader {
            return Ok(());
        } else if self.store.time_since_answer(raft_id) < REACHABLE_WITHIN {
            return Err(Status::already_exists(format!("this manager still answers at {}", known.addr)));
        }
        tracing::info!(node = %id, old = known.addr, new = addr, "a manager has a new address");
        self.raft_transport.set_address(raft_id, addr);
        Ok(())
    }

    /// Tells the other managers if this one is no longer at its stored address, and on the leader stores
    /// new addresses. `own` is `:PORT` if the others use the source address of its connections. `hints` are
    /// further addresses at which managers may be. Never returns.
    pub(crate) async fn follow_addresses(&self, own: &str, hints: &watch::Receiver<BTreeSet<String>>) {
        let raft_id = self.store.raft_id();
        let is_fixed = own.parse::<SocketAddr>().is_ok();
        let mut listed = self.store.members();
        let start = tokio::time::Instant::now();
        loop {
            if is_fixed {
                self.raft_transport.set_address(raft_id, own);
            }
            let is_leader = self.dispatcher().is_some();
            let stored = listed.iter().find(|(id, _)| *id == raft_id);
            // Without word from a leader, the others may have a wrong address that this manager knows nothing of.
            let is_cut_off = start.elapsed() > REACHABLE_WITHIN && !self.store.hears_leader(REACHABLE_WITHIN);
            let has_moved = stored.is_some_and(|(_, addr)| is_cut_off || (is_fixed && addr != own));
            if is_leader {
                self.store_addresses().await;
            } else if has_moved {
                let mut others = hints.borrow().clone();
                others.extend(self.located_members().into_iter().filter(|it| it.raft_id != raft_id).map(|it| it.addr));
                futures::future::join_all(others.iter().map(|other| self.introduce(own, other))).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            let before = std::mem::replace(&mut listed, self.store.members());
            listed
                .iter()
                .filter(|it| !before.contains(it))
                .for_each(|(id, addr)| self.raft_transport.set_address(*id, addr));
        }
    }

    /// Tells one manager the address `own`, and then the leader that it names. Errors are ignored, because the
    /// caller tries again.
    async fn introduce(&self, own: &str, other: &str) {
        let call = async |addr: &str| {
            let request = JoinRaftRequest { raft_id: self.store.raft_id(), addr: own.to_owned() };
            let mut client = ControlClient::new(self.channels.to(addr).ok()?);
            let refusal = tokio::time::timeout(CALL_TIMEOUT, client.join_raft(request)).await.ok()?.err()?;
            (refusal.code() == Code::FailedPrecondition)
                .then(|| String::from_utf8_lossy(refusal.details()).into_owned())
        };
        if let Some(leader) = call(other).await {
            call(&leader).await;
        }
    }

    /// Writes the current addresses to the nodes and the Raft group. After an error, the next call goes on.
    async fn store_addresses(&self) {
        for member in self.located_members() {
            let written = self.store.update(|tables| {
                let mut tx = Transaction::new(Timestamp::from_system(SystemTime::now()));
                let has_moved = |node: &&Node| {
                    node.raft.as_ref().is_some_and(|old| old.raft_id == member.raft_id && *old != member)
                };
                for node in tables.nodes.find(Key::Manager).map(AsRef::as_ref).filter(has_moved) {
                    let mut node = Node { raft: Some(member.clone()), ..node.clone() };
                    if let Ok(addr) = member.addr.parse::<SocketAddr>() {
                        node.status.addr = addr.ip().to_string();
                    }
                    tx.update(node);
                }
                Ok::<_, !>((tx, ()))
            });
            if written.await.is_ok()
                && self.store.members().iter().any(|(id, addr)| *id == member.raft_id && *addr != member.addr)
            {
                drop(self.store.set_address(member.raft_id, &member.addr).await);
            }
        }
    }
}
