//! The traits that the caller implements: to stop the writers of the files, and to follow a copy.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::error::CopyError;

/// The processes that can write to the sender's directories.
pub trait Writers {
    /// Keeps the writers from changing any file, until the result is released or dropped.
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError>;
}

/// A period without writes. If it has a time limit, it must end by itself: a pass can block.
pub trait Hold: Sync {
    /// Fails if the period has ended early. A pass calls this for each file and every few megabytes.
    fn check(&self) -> Result<(), CopyError>;

    /// Lets the writers continue. Returns how long they were paused, or an error if one of them could
    /// write in the meantime.
    fn release(self: Box<Self>) -> Result<Duration, CopyError>;
}

/// The caller's view of a running copy.
pub trait Observer: Sync {
    /// Returns whether the copy should stop. A call that blocks on the [`Channel`](crate::Channel) does
    /// not ask, so the caller must also abort the channel.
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

/// The progress of all passes. The total is that of the first one.
#[derive(Default)]
pub(crate) struct Progress {
    done_bytes: AtomicU64,
    pub(crate) total_bytes: u64,
}

/// Everything that can end a pass, or that follows it.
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

    /// Like [`check`](Self::check), and also adds to the progress.
    pub(crate) fn tick(&self, bytes: u64) -> Result<(), CopyError> {
        let Progress { done_bytes, total_bytes } = self.progress;
        let done = done_bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes);
        self.observer.set_progress(done.min(*total_bytes), *total_bytes);
        self.check()
    }
}
