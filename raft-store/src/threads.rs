//! Keeps slow work away from the runtime's threads, which send Raft's heartbeats.
//!
//! In a single-threaded runtime, all work stays on the current thread. Simulations use such a runtime, so that each run
//! with the same seed has the same result.

use std::io;

use tokio::runtime::{Handle, RuntimeFlavor};

fn has_threads() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs blocking or slow work on a separate thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if !has_threads() {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_cancelled() => Err(io::Error::other("the daemon is stopping")),
        // The work panicked, as sled does if its files are damaged. The panic message is already in
        // the daemon's log output.
        Err(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "cannot read the database")),
    }
}

/// Like [`blocking`], for work that also waits for syncs. On a real disk, each sync blocks the thread.
pub(crate) async fn with_syncs<T: Send + 'static>(
    work: impl Future<Output = io::Result<T>> + Send + 'static,
) -> io::Result<T> {
    if has_threads() { blocking(|| Handle::current().block_on(work)).await } else { work.await }
}

/// Starts a thread for work that blocks, and that lasts as long as the store.
pub(crate) fn spawn(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    let runtime = Handle::current();
    if !has_threads() {
        runtime.spawn(work);
        return Ok(());
    }
    std::thread::Builder::new().name(name.to_owned()).spawn(move || runtime.block_on(work)).map(drop)
}

/// Runs a long computation on this thread, after moving the thread's other tasks to another one. They
/// include Raft's heartbeats, so delaying them could cause an election.
pub fn compute<T>(work: impl FnOnce() -> T) -> T {
    if has_threads() { tokio::task::block_in_place(work) } else { work() }
}
