//! Sends copies to another node, and receives them.

use std::fs::File;

use skep_model::managed_volume::CopyId;
use skep_model::units::{ByteSize, Nanos};
use skep_model::with_causes;
use skep_model::work::{Consistency, NeededImage, Peer, WorkError, WorkOutput};
use skep_volume_copy::{CopyError, Destination, Mode, Received, refuse};

use super::context::{WorkContext, run_blocking, work_error};
use super::streams::BlockingStream;
use super::writers::{SourceCopies, other};
use crate::images::{ImageAccess, ImagePuller};
use crate::tracking::{Role, tracked};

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
                ..=TRANSFERS_MAX => SourceCopies::find(&observer.copies, &copies, consistency),
                _ => Err(other("the transfer was repeated too often".into(), true)),
            };
            let source = source.inspect_err(|error| refuse(&channel, error))?;
            let mode = match consistency {
                Consistency::Live => Mode::Live,
                Consistency::Stopped => Mode::Held(&source),
                Consistency::Frozen(_) => Mode::Frozen { writers: &source, limit: source.pause_limit() },
            };
            skep_volume_copy::send(
                &channel,
                &source.tracked(Role::Sent),
                mode,
                rate.0.max(0).cast_unsigned(),
                &observer,
            )
        });
        if let Err(error) = sent.await {
            tracing::debug!(operation = %context.id.operation, error = with_causes(&error), "cannot send copies of volumes");
        }
    }
}

/// Fills the copy `to` with the files of the copy `from`, which no container uses.
pub(super) async fn duplicate(context: &WorkContext, from: CopyId, to: CopyId) -> Result<WorkOutput, WorkError> {
    let target = context.incomplete_copy_dir(to).await?;
    let observer = context.clone();
    let copying = run_blocking(move || {
        let source = observer.engine.volumes().copies().find(from);
        let (_, source) = source.ok_or_else(|| other("the copy is missing on its node".into(), false))?;
        skep_volume_copy::copy_tree(&source, &target, &observer)?;
        let synced = File::open(&target).and_then(|dir| Ok(nix::unistd::syncfs(dir)?));
        synced.map_err(|error| other(format!("cannot write the files to disk: {error}"), false))?;
        skep_volume_copy::disk_usage(&target, &observer)
    });
    let bytes = copying.await.map_err(|error| work_error("cannot copy the files", &error))?;
    Ok(WorkOutput { bytes: ByteSize(bytes.cast_signed()), ..WorkOutput::default() })
}

/// Receives copies from other nodes.
pub(super) struct CopyReceiver {
    images: ImagePuller,
}

impl CopyReceiver {
    pub(super) const fn new(images: ImagePuller) -> Self {
        Self { images }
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
            for NeededImage { image, registry_auth, login, budget } in images.iter().cloned() {
                let access = ImageAccess { registry_auth, login, ..ImageAccess::of_application(budget.as_ref()) };
                self.images.get(&context.engine, &image, &access).await.map_err(|reason| WorkError {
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
        let mut dirs = Vec::new();
        for &copy in copies {
            dirs.push((copy, context.incomplete_copy_dir(copy).await?, context.copies.standby_beside(copy)));
        }
        let channel = BlockingStream::new(context.connect(from).await?, &context.cancelled);
        let observer = context.clone();
        let receiving = run_blocking(move || {
            let engine = &observer.engine;
            let find_standby = |standby| match engine.volumes().copies().find(standby)? {
                (None, dir) => Some(tracked(engine, standby, dir, Role::Received)),
                (Some(_), _) => None,
            };
            let destinations = dirs.into_iter().map(|(copy, dir, standby)| Destination {
                copy: tracked(engine, copy, dir, Role::Received),
                standby: standby.and_then(find_standby),
            });
            skep_volume_copy::receive(&channel, &destinations.collect::<Vec<_>>(), &observer)
        });
        let failed = |error| work_error(&format!("cannot copy from node {}", from.name), &error);
        let Received { bytes, report } = receiving.await.map_err(failed)?;
        Ok(WorkOutput {
            bytes: ByteSize(bytes.cast_signed()),
            pause: Nanos(i64::try_from(report.pause.as_nanos()).unwrap_or(i64::MAX)),
            can_clone: report.can_clone,
            differences: report.differences,
            ..WorkOutput::default()
        })
    }
}
