//! The errors of transfers and other passes.

use std::error::Error as _;
use std::io;
use std::time::Duration;

/// The reason why a pass has failed.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("cannot copy {path:?}")]
    File {
        /// The end of the path within the directory.
        path: String,
        #[source]
        cause: io::Error,
    },
    #[error("not enough free space: the copy needs {}, and {} are available", size(*.needed), size(*.available))]
    NoSpace { needed: u64, available: u64 },
    #[error("no space left for the copy: the disk is almost full, or the volume has reached its size limit")]
    DiskFull,
    #[error(
        "no space left for the data that changes during the copy: free some space, or put volumes on XFS with \
         'skep setup --volume-disk'"
    )]
    StagingFull,
    #[error(
        "the last pass needs a longer pause than the limit of {0:?}: raise max-pause, or put volumes on XFS with \
         'skep setup --volume-disk'"
    )]
    PauseExceeded(Duration),
    #[error(
        "the service was not frozen, because the last pass would take about {needed:.1?}, and the limit is {limit:?}: \
         raise max-pause, or put volumes on XFS with 'skep setup --volume-disk'"
    )]
    PauseRefused { needed: Duration, limit: Duration },
    #[error("the connection was lost")]
    Stream(#[source] io::Error),
    #[error("the other side sent invalid data: {0}")]
    Protocol(&'static str),
    #[error("the copy was cancelled")]
    Cancelled,
    /// An error of the sender, or of the caller's [`Writers`](crate::Writers).
    #[error("{message}")]
    Other { message: String, is_temporary: bool },
}

impl CopyError {
    /// Returns whether another attempt may succeed.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        match self {
            Self::Stream(_) | Self::Cancelled => true,
            Self::Other { is_temporary, .. } => *is_temporary,
            Self::File { .. }
            | Self::NoSpace { .. }
            | Self::DiskFull
            | Self::StagingFull
            | Self::PauseExceeded(_)
            | Self::PauseRefused { .. }
            | Self::Protocol(_) => false,
        }
    }

    /// Returns the error for a failed operation on the file at `path`.
    pub(crate) fn of_file(path: &[u8], cause: io::Error) -> Self {
        if matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Self::DiskFull;
        }
        Self::File { path: shown_path(path), cause }
    }

    /// Returns the error for a failed operation on a whole directory.
    pub(crate) fn of_root(cause: impl Into<io::Error>) -> Self {
        Self::of_file(b".", cause.into())
    }

    /// Returns the message, followed by that of its cause.
    pub(crate) fn with_cause(&self) -> String {
        self.source().map_or_else(|| self.to_string(), |cause| format!("{self}: {cause}"))
    }
}

/// Returns the end of a path, for a message.
pub(crate) fn shown_path(path: &[u8]) -> String {
    const SHOWN_LEN_MAX: usize = 200;
    String::from_utf8_lossy(&path[path.len().saturating_sub(SHOWN_LEN_MAX)..]).into()
}

fn size(bytes: u64) -> String {
    let (unit, name) = if bytes >= 1 << 30 { (1 << 30, "GiB") } else { (1 << 20, "MiB") };
    format!("{:.1} {name}", bytes as f64 / f64::from(unit))
}
