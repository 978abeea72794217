//! The traits that the caller implements: to stop the writers of the files, and to follow a copy.

use std::time::Duration;

use crate::error::CopyError;

/// The processes that can write to the sender's directories.
pub trait Writers {
    /// Keeps the writers from changing any file, until the result is released or dropped.
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError>;
}

/// A period without writes. If it has a time limit, it must end by itself: a pass can block.
pub trait Hold {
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

    /// Reports how many bytes the receiver has compared or received. The number never falls.
    fn set_progress(&self, done_bytes: u64, total_bytes: u64);
}

/// Fails if the copy was cancelled, or the hold has ended.
pub(crate) fn check(observer: &dyn Observer, hold: Option<&dyn Hold>) -> Result<(), CopyError> {
    if observer.is_cancelled() {
        return Err(CopyError::Cancelled);
    }
    hold.map_or(Ok(()), Hold::check)
}
