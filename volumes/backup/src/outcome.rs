//! The errors and the progress of a job, which its threads share.

use std::error::Error;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use skep_model::with_causes;
use skep_model::work::{Progress, WorkError};

pub(crate) type Result<T> = std::result::Result<T, WorkError>;

/// Returns an error that another attempt would have as well.
pub fn permanent(message: impl Into<String>) -> WorkError {
    WorkError { message: message.into(), is_temporary: false }
}

/// Returns an error that another attempt may not have.
pub fn temporary(message: impl Into<String>) -> WorkError {
    WorkError { message: message.into(), is_temporary: true }
}

/// Returns a function that turns an error into "cannot VERB PATH: CAUSE".
pub(crate) fn cannot<E: Error>(verb: &str, path: &Path) -> impl Fn(E) -> WorkError {
    move |error| permanent(format!("cannot {verb} {path:?}: {}", with_causes(&error)))
}

/// The state of a running job.
#[derive(Debug, Default)]
pub(crate) struct Status {
    done_bytes: AtomicU64,
    total_bytes: AtomicU64,
    /// The first error of the storage or of a file to back up. It is kept here because `rustic_core`
    /// ignores some errors, and replaces others.
    failure: OnceLock<WorkError>,
}

impl Status {
    pub(crate) fn add_done(&self, bytes: u64) {
        self.done_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn add_total(&self, bytes: u64) {
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Sets the progress, but never lowers the bytes that are done.
    pub(crate) fn raise_to(&self, done_bytes: u64, total_bytes: u64) {
        self.done_bytes.fetch_max(done_bytes, Ordering::Relaxed);
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
    }

    pub(crate) fn progress(&self) -> Progress {
        let [done_bytes, total_bytes] = [&self.done_bytes, &self.total_bytes].map(|it| it.load(Ordering::Relaxed));
        Progress { done_bytes, total_bytes }
    }

    /// Makes the job fail, unless it has failed already.
    pub(crate) fn fail(&self, error: WorkError) {
        self.failure.get_or_init(|| error);
    }

    /// Returns the error if the job has failed.
    pub(crate) fn check(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }
}
