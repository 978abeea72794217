//! The messages of a worker that change the store.
//!
//! A separate task writes these messages in order. The session handles heartbeats and leases in the meantime,
//! so that a slow disk of the leader neither makes nodes look dead nor costs them their exclusive tasks.

use std::collections::VecDeque;
use std::time::SystemTime;

use skep_manager_core::applications::adoptions;
use skep_manager_core::managed_volumes;
use skep_manager_core::nodes::{reboots, trust};
use skep_model::work::WorkResult;
use skep_model::{CsiVolumeId, Node, NodeId, Timestamp, encoding};
use skep_raft_store::Transaction;
use skep_rpc::grpc::{AttachmentReply, AttachmentRequests, StatusBatch};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::node_description::read_description;
use super::sessions::Session;
use super::{Dispatcher, attachments, reject, write_failed};
use crate::csi_volumes;

/// Maximum number of queued messages. A session stops reading while its queue is full.
const WAITING_MAX: usize = 16;

/// A message that changes the store. It is safe to write it twice.
pub(super) enum Write {
    Statuses(StatusBatch),
    Description(Vec<u8>),
    Attachments(AttachmentRequests),
    VolumesReleased(Vec<Vec<u8>>),
    WorkResult(Vec<u8>),
}

/// The unfinished writes of a session.
#[derive(Default)]
pub(super) struct Writes {
    waiting: VecDeque<Write>,
    running: Option<AbortOnDropHandle<Result<Vec<AttachmentReply>, Status>>>,
}

impl Writes {
    pub(super) fn push(&mut self, write: Write) {
        // A description replaces the previous one, so that one need not be written.
        if let (Some(Write::Description(_)), Write::Description(_)) = (self.waiting.back(), &write) {
            self.waiting.pop_back();
        }
        self.waiting.push_back(write);
    }

    pub(super) fn has_room(&self) -> bool {
        self.waiting.len() < WAITING_MAX
    }

    pub(super) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts the oldest waiting write, if there is one. No other may be running.
    pub(super) fn start_next(&mut self, dispatcher: &Dispatcher, session: Session) {
        let spawn = |write| AbortOnDropHandle::new(tokio::spawn(dispatcher.clone().write_with_retries(session, write)));
        self.running = self.waiting.pop_front().map(spawn);
    }

    /// Waits for the running write, and returns the replies for the worker. Safe to cancel.
    pub(super) async fn finished(&mut self) -> Result<Vec<AttachmentReply>, Status> {
        let Some(running) = &mut self.running else { return std::future::pending().await };
        let result = running.await;
        self.running = None;
        result.map_err(|error| Status::internal(error.to_string()))?
    }
}

impl Dispatcher {
    /// Repeats a write for as long as it times out. Ending the session instead would make the node look dead.
    async fn write_with_retries(self, session: Session, write: Write) -> Result<Vec<AttachmentReply>, Status> {
        loop {
            match self.write(session, &write).await {
                Err(status) if status.code() == Code::DeadlineExceeded => {}
                result => return result,
            }
        }
    }

    async fn write(&self, session: Session, write: &Write) -> Result<Vec<AttachmentReply>, Status> {
        let id = session.node;
        match write {
            Write::Attachments(wanted) => return attachments::handle(&self.store, id, wanted).await,
            Write::Statuses(batch) => self.statuses.queue(id, batch).await?,
            Write::Description(bytes) => {
                let description = read_description(bytes, &self.store.view()).map_err(|error| reject(id, &error))?;
                let change = |node: &Node| {
                    let mut node = Node { description: description.clone(), ..node.clone() };
                    trust::record_report(&mut node.trust, session.host, description.tls.key);
                    Ok(node)
                };
                self.change_node(id, change).await?;
            }
            Write::VolumesReleased(ids) => self.release_volumes(id, ids).await?,
            Write::WorkResult(bytes) => self.record_result(id, bytes).await?,
        }
        Ok(Vec::new())
    }

    async fn record_result(&self, node: NodeId, bytes: &[u8]) -> Result<(), Status> {
        let result: WorkResult =
            encoding::decode(bytes).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let written = self.store.update(|tables| {
            let now = Timestamp::from_system(SystemTime::now());
            // The work belongs to an adoption, to a reboot, or else to an operation on a volume.
            let transaction = adoptions::record_result(tables, node, &result, now)
                .or_else(|| reboots::record_result(tables, node, &result, now))
                .unwrap_or_else(|| managed_volumes::orders::record_result(tables, node, result.clone(), now));
            Ok((transaction, ()))
        });
        written.await.map_err(write_failed)
    }

    async fn release_volumes(&self, node: NodeId, ids: &[Vec<u8>]) -> Result<(), Status> {
        let ids = ids.iter().filter_map(|id| CsiVolumeId::from_bytes(id)).collect();
        let written = self.store.update(|tables| {
            let mut tx = Transaction::new(Timestamp::from_system(SystemTime::now()));
            csi_volumes::record_unpublished(tables, &mut tx, node, &ids);
            Ok((tx, ()))
        });
        written.await.map_err(write_failed)
    }
}
