//! The node's resources, as one work sees them.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_backup::{PauseServer, Reading};
use skep_engine::Engine;
use skep_model::managed_volume::{COMPARISON_INTERVAL, CopyId};
use skep_model::units::Nanos;
use skep_model::with_causes;
use skep_model::work::{Consistency, Peer, Progress, WorkError, WorkId};
use skep_volume_copy::{CopyError, Observer};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::joint_pause::{JointWriters, PauseChannel};
use super::streams::{PeerConnector, PeerStream};
use super::writers::{SourceCopies, other};
use crate::copies::CopyKeeper;
use crate::tracking::{Role, ensure_memory_dir};

/// The environment of one work.
#[derive(Clone)]
pub struct WorkContext {
    pub id: WorkId,
    pub engine: Arc<Engine>,
    /// Cancelled when the orders no longer list the work, or the node stops.
    pub cancelled: CancellationToken,
    pub(super) copies: Arc<CopyKeeper>,
    pub(super) peers: Arc<dyn PeerConnector>,
    pub(super) progress: watch::Sender<Progress>,
    pub(super) pause: Arc<PauseChannel>,
    pub(super) incoming: Arc<tokio::sync::Mutex<mpsc::Receiver<Box<dyn PeerStream>>>>,
}

impl fmt::Debug for WorkContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkContext").field("id", &self.id).finish_non_exhaustive()
    }
}

impl WorkContext {
    pub fn set_progress(&self, progress: Progress) {
        self.progress.send_replace(progress);
    }

    /// Returns the directory of an incomplete copy, and creates the copy if it is missing. It may have
    /// the files of an earlier attempt.
    ///
    /// # Errors
    ///
    /// Fails if the leader's current orders do not list `copy` as incomplete, or if the engine reports a conflict, such
    /// as a volume in use. Both errors are temporary. Also fails if the directory cannot be created or moved.
    pub async fn incomplete_copy_dir(&self, copy: CopyId) -> Result<PathBuf, WorkError> {
        self.copies.ensure_incomplete(copy).await
    }

    /// Calls `back_up` with the directories of the copies, in the same order, and the way to read them. Freezes their
    /// writers when the backup's process asks for it.
    pub(crate) async fn read_for_backup<T>(
        &self,
        copies: Vec<CopyId>,
        consistency: Consistency,
        back_up: impl AsyncFnOnce(Vec<PathBuf>, Reading) -> Result<T, WorkError>,
    ) -> Result<T, WorkError> {
        let engine = self.engine.clone();
        let keeper = self.copies.clone();
        let listed = copies.clone();
        let prepared = run_blocking(move || {
            let source = SourceCopies::find(&keeper, &listed, consistency)?;
            let server = ensure_memory_dir(&engine).and_then(|dir| PauseServer::bind(&dir));
            let server = server.map_err(|error| other(format!("cannot create a socket: {error}"), false))?;
            Ok((source.tracked(Role::BackedUp), source.pause_limit(), Arc::new(server)))
        });
        let (dirs, limit, server) = prepared.await.map_err(|error| work_error("cannot read the volume", &error))?;
        let nanos = |duration: Duration| Nanos(duration.as_nanos().try_into().unwrap_or(i64::MAX));
        let reading = Reading {
            states: dirs.iter().map(|dir| dir.state.clone()).collect(),
            comparison_interval: nanos(COMPARISON_INTERVAL),
            pause: (consistency != Consistency::Live).then(|| (server.path().to_owned(), nanos(limit))),
        };
        let dirs: Vec<PathBuf> = dirs.into_iter().map(|dir| dir.dir).collect();

        let keeper = self.copies.clone();
        let shared = server.clone();
        let channel = self.pause.clone();
        let serving = run_blocking(move || {
            let source = SourceCopies::find(&keeper, &copies, consistency).inspect_err(|_| shared.close())?;
            shared.serve(&JointWriters { writers: &source, channel: &channel, limit }, || channel.has_succeeded());
            Ok(())
        });
        let backing_up = async {
            let result = back_up(dirs, reading).await;
            server.close();
            result
        };
        let (served, result) = tokio::join!(serving, backing_up);
        let result =
            result.map_err(|error| WorkError { is_temporary: error.is_temporary || self.pause.has_failed(), ..error });
        served.map_err(|error| work_error("cannot read the volume", &error)).and(result)
    }

    /// Opens a stream to the node that has the other part of this work.
    ///
    /// # Errors
    ///
    /// Returns a temporary error if the node cannot be reached or is not `peer`, or if the work is cancelled first.
    pub async fn connect(&self, peer: &Peer) -> Result<Box<dyn PeerStream>, WorkError> {
        let connected = self.cancelled.run_until_cancelled(self.peers.connect(peer, self.id)).await;
        connected.unwrap_or_else(|| Err("the work was cancelled".into())).map_err(|reason| WorkError {
            message: format!("cannot connect to node {} at {}/udp: {reason}", peer.name, peer.addr),
            is_temporary: true,
        })
    }

    /// Waits for a stream from the node that this work serves. Returns `None` once it is cancelled.
    pub async fn accept(&self) -> Option<Box<dyn PeerStream>> {
        self.cancelled.run_until_cancelled(async { self.incoming.lock().await.recv().await }).await.flatten()
    }
}

impl Observer for WorkContext {
    fn is_cancelled(&self) -> bool {
        self.cancelled.is_cancelled()
    }

    fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        self.set_progress(Progress { done_bytes, total_bytes });
    }
}

pub(super) async fn run_blocking<T: Send + 'static>(
    copy: impl FnOnce() -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    tokio::task::spawn_blocking(copy).await.unwrap_or_else(|error| Err(other(error.to_string(), false)))
}

pub(super) fn work_error(operation: &str, error: &CopyError) -> WorkError {
    WorkError { message: format!("{operation}: {}", with_causes(error)), is_temporary: error.is_temporary() }
}
