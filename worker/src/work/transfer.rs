//! Sends copies to another node, and receives them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use skep_model::managed_volume::CopyId;
use skep_model::units::{ByteSize, Nanos};
use skep_model::work::{Consistency, NeededImage, Peer, WorkError, WorkOutput};
use skep_model::{NodeId, with_causes};
use skep_volume_copy::{CopyError, Destination, HashCache, Mode, refuse};

use super::context::{WorkContext, run_blocking, work_error};
use super::streams::BlockingStream;
use super::writers::{SourceCopies, other};
use crate::images::ImagePuller;

/// The number of transfers that a receiver gets for one order. It needs another one after a restart.
/// Without a limit, a hostile receiver could freeze the writers again and again.
const TRANSFERS_MAX: usize = 3;

/// Serves the receiver until the work is cancelled. The receiver reports the result.
pub(super) async fn send(context: &WorkContext, copies: &[CopyId], consistency: Consistency, rate: ByteSize) {
    for number in 1.. {
        let Some(stream) = context.accept().await else { return };
        let channel = BlockingStream::new(stream, &context.cancelled);
        let observer = context.clone();
        let copies = copies.to_vec();
        let sent = run_blocking(move || {
            let source = match number {
                ..=TRANSFERS_MAX => SourceCopies::find(&observer.engine, &copies, consistency),
                _ => Err(other("the transfer was repeated too often".into(), true)),
            };
            let source = source.inspect_err(|error| refuse(&channel, error))?;
            // A full disk must not keep the data from leaving it, so the clone is optional.
            let staging =
                matches!(consistency, Consistency::Frozen(_)).then(|| source.create_staging_dir().ok()).flatten();
            let mode = match consistency {
                Consistency::Live => Mode::Live,
                Consistency::Stopped => Mode::Held(&source),
                Consistency::Frozen(_) => {
                    Mode::Frozen { writers: &source, staging: staging.as_ref().map(|it| it.path()) }
                }
            };
            skep_volume_copy::send(&channel, &source.dirs, mode, rate.0.max(0).cast_unsigned(), &observer)
        });
        if let Err(error) = sent.await {
            tracing::debug!(operation = %context.id.operation, error = with_causes(&error), "cannot send copies of volumes");
        }
    }
}

/// Receives copies from other nodes.
pub(super) struct CopyReceiver {
    images: ImagePuller,
    /// The block hashes of each copy, with the node that has sent it. If they need more memory than
    /// [`HashCache::MEMORY_MAX`] together, the largest ones are dropped.
    hashes: Mutex<BTreeMap<CopyId, (NodeId, HashCache)>>,
}

impl CopyReceiver {
    pub(super) fn new(images: ImagePuller) -> Self {
        Self { images, hashes: Mutex::default() }
    }

    fn hashes(&self) -> MutexGuard<'_, BTreeMap<CopyId, (NodeId, HashCache)>> {
        self.hashes.lock().expect("no thread panics while holding the lock")
    }

    /// Drops the hashes of the copies that something else than a transfer may change.
    pub(super) fn retain_hashes(&self, is_unchanged: impl Fn(CopyId) -> bool) {
        self.hashes().retain(|&copy, _| is_unchanged(copy));
    }

    /// Receives the copies, and pulls the images meanwhile.
    pub(super) async fn receive(
        &self,
        context: &WorkContext,
        from: &Peer,
        copies: &[CopyId],
        images: &[NeededImage],
    ) -> Result<WorkOutput, WorkError> {
        // The failure of either part ends the other one.
        let context = WorkContext { cancelled: context.cancelled.child_token(), ..context.clone() };
        let pull_all = async {
            for NeededImage { image, registry_auth } in images {
                self.images.get(&context.engine, image, registry_auth).await.map_err(|reason| WorkError {
                    message: format!("cannot get image {image} for the volume's new node: {reason}"),
                    is_temporary: false,
                })?;
            }
            Ok(())
        };
        let (pulled, received) = tokio::join!(
            async {
                Some(context.cancelled.run_until_cancelled(pull_all).await?.inspect_err(|_| context.cancelled.cancel()))
            },
            async { self.receive_files(&context, from, copies).await.inspect_err(|_| context.cancelled.cancel()) },
        );
        match pulled {
            Some(pulled) => pulled.and(received),
            None => received.and(Err(work_error("cannot get the images", &CopyError::Cancelled))),
        }
    }

    async fn receive_files(
        &self,
        context: &WorkContext,
        from: &Peer,
        copies: &[CopyId],
    ) -> Result<WorkOutput, WorkError> {
        let mut destinations = Vec::new();
        for &copy in copies {
            let dir = context.incomplete_copy_dir(copy).await?;
            let cached = self.hashes().remove(&copy).filter(|(sender, _)| *sender == from.node);
            destinations.push(Destination { dir, hashes: cached.map(|(_, hashes)| hashes).unwrap_or_default() });
        }
        let channel = BlockingStream::new(context.connect(from).await?, &context.cancelled);
        let observer = context.clone();
        let receiving = run_blocking(move || {
            skep_volume_copy::receive(&channel, &mut destinations, &observer).map(|received| (received, destinations))
        });
        let failed = |error| work_error(&format!("cannot copy from node {}", from.name), &error);
        let (received, destinations) = receiving.await.map_err(failed)?;
        let mut hashes = self.hashes();
        // Newer orders may have made the copies current, and `retain_hashes` would not be called again.
        if !context.cancelled.is_cancelled() {
            hashes.extend(copies.iter().zip(destinations).map(|(&copy, it)| (copy, (from.node, it.hashes))));
        }
        while hashes.values().map(|(_, cache)| cache.memory()).sum::<usize>() > HashCache::MEMORY_MAX
            && let Some((&largest, _)) = hashes.iter().max_by_key(|(_, (_, cache))| cache.memory())
        {
            hashes.remove(&largest);
        }
        Ok(WorkOutput {
            bytes: ByteSize(received.bytes.cast_signed()),
            pause: Nanos(i64::try_from(received.pause.as_nanos()).unwrap_or(i64::MAX)),
            ..WorkOutput::default()
        })
    }
}
