//! The traits that the caller implements: one to pause the processes that write to the files, and one to cancel a copy
//! and see its progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::error::CopyError;

/// The processes that can write to the sender's directories.
pub trait Writers {
    /// Keeps the writers from changing any file, until the result is released or dropped.
    ///
    /// # Errors
    ///
    /// Fails if a writer cannot be paused.
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError>;
}

/// A pause of the writers. If the pause has a time limit, the implementation must release the writers on time without
/// waiting for a call, because a pass can block on the disk.
pub trait Hold: Sync {
    /// Checks that the writers are still held. A pass calls this for each file, and every few megabytes.
    ///
    /// # Errors
    ///
    /// Fails if the pause has ended early, for example at its time limit.
    fn check(&self) -> Result<(), CopyError>;

    /// Lets the writers continue, and returns how long they were paused.
    ///
    /// # Errors
    ///
    /// Fails if a writer was able to run during the pause. The copy is then not consistent.
    fn release(self: Box<Self>) -> Result<Duration, CopyError>;
}

/// The caller's view of a running copy.
pub trait Observer: Sync {
    /// Returns whether the copy should stop. This is not called while the copy is blocked on the
    /// [`Channel`](crate::Channel), so a caller that cancels must also abort the channel.
    fn is_cancelled(&self) -> bool;

    /// Reports how many bytes of the changed files have been read. Several threads call this.
    fn set_progress(&self, done_bytes: u64, total_bytes: u64);
}

/// Fails if the copy was cancelled, or the hold has ended.
pub(crate) fn check(observer: &dyn Observer, hold: Option<&dyn Hold>) -> Result<(), CopyError> {
    if observer.is_cancelled() {
        return Err(CopyError::Cancelled);
    }
    hold.map_or(Ok(()), Hold::check)
}

/// The progress of a copy. `total_bytes` only covers the first pass, so later passes stay at 100 %.
#[derive(Default)]
pub(crate) struct Progress {
    done_bytes: AtomicU64,
    pub(crate) total_bytes: u64,
}

/// The observer, the hold and the progress of a pass, which uses them to find out whether it must stop.
#[derive(Clone, Copy)]
pub(crate) struct Watch<'a> {
    pub(crate) observer: &'a dyn Observer,
    pub(crate) hold: Option<&'a dyn Hold>,
    pub(crate) progress: &'a Progress,
}

impl Watch<'_> {
    pub(crate) fn check(&self) -> Result<(), CopyError> {
        check(self.observer, self.hold)
    }

    /// Adds `bytes` to the progress, and then calls [`check`](Self::check).
    pub(crate) fn tick(&self, bytes: u64) -> Result<(), CopyError> {
        let Progress { done_bytes, total_bytes } = self.progress;
        let done = done_bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes);
        self.observer.set_progress(done.min(*total_bytes), *total_bytes);
        self.check()
    }
}
