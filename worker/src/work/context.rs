//! The node's resources, as one work sees them.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{Engine, StagingDir};
use skep_model::managed_volume::CopyId;
use skep_model::with_causes;
use skep_model::work::{Consistency, Peer, Progress, WorkError, WorkId};
use skep_volume_copy::{CopyError, Observer, Writers as _};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::streams::{PeerConnector, PeerStream};
use super::writers::SourceCopies;
use crate::copies::{CopyKeeper, UntilCancelled};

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
    pub(super) incoming: Arc<tokio::sync::Mutex<mpsc::Receiver<Box<dyn PeerStream>>>>,
}

impl fmt::Debug for WorkContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkContext").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Directories with the files of copies. Temporary ones are deleted when this is dropped.
#[derive(Debug)]
pub struct Snapshot {
    pub dirs: Vec<PathBuf>,
    /// The time for which containers were frozen.
    pub pause: Duration,
    _staging: Option<StagingDir>,
}

impl WorkContext {
    pub fn set_progress(&self, progress: Progress) {
        self.progress.send_replace(progress);
    }

    /// Returns the directory of an incomplete copy, and creates the copy if it is missing. It may have
    /// the files of an earlier attempt.
    pub async fn incomplete_copy_dir(&self, copy: CopyId) -> Result<PathBuf, WorkError> {
        self.copies.ensure_incomplete(copy).await
    }

    /// Returns directories with the files of the copies, in the same order. Only a frozen snapshot has
    /// directories that containers cannot change.
    pub async fn snapshot(&self, copies: &[CopyId], consistency: Consistency) -> Result<Snapshot, WorkError> {
        let engine = self.engine.clone();
        let copies = copies.to_vec();
        let observer = UntilCancelled(self.cancelled.clone());
        let snapshot = run_blocking(move || {
            let source = SourceCopies::find(&engine, &copies, consistency)?;
            match consistency {
                Consistency::Live => {}
                Consistency::Stopped => drop(source.hold()?),
                Consistency::Frozen(_) => {
                    let staging = source.create_staging_dir()?;
                    let made = skep_volume_copy::snapshot(&source.dirs, staging.path(), &source, &observer)?;
                    return Ok(Snapshot { dirs: made.dirs, pause: made.pause, _staging: Some(staging) });
                }
            }
            Ok(Snapshot { dirs: source.dirs, pause: Duration::ZERO, _staging: None })
        });
        snapshot.await.map_err(|error| work_error("cannot make a snapshot of the volume", &error))
    }

    /// Opens a stream to the node that has the other part of this work.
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
    tokio::task::spawn_blocking(copy).await.unwrap_or_else(|error| Err(super::writers::other(error.to_string(), false)))
}

pub(super) fn work_error(operation: &str, error: &CopyError) -> WorkError {
    WorkError { message: format!("{operation}: {}", with_causes(error)), is_temporary: error.is_temporary() }
}
