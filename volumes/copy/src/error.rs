//! The errors of transfers and snapshots.

use std::error::Error as _;
use std::io;
use std::time::Duration;

/// The reason why a transfer or a snapshot has failed.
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
        "the last pass needs a longer pause than the limit of {0:?}: raise max-pause, or use XFS or Btrfs, which \
         can clone files"
    )]
    PauseExceeded(Duration),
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
            Self::File { .. } | Self::NoSpace { .. } | Self::DiskFull | Self::PauseExceeded(_) | Self::Protocol(_) => {
                false
            }
        }
    }

    /// Returns the error for a failed operation on the file at `path`.
    pub(crate) fn of_file(path: &[u8], cause: io::Error) -> Self {
        const SHOWN_LEN_MAX: usize = 200;
        if matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Self::DiskFull;
        }
        Self::File { path: String::from_utf8_lossy(&path[path.len().saturating_sub(SHOWN_LEN_MAX)..]).into(), cause }
    }

    /// Returns the error for a failed operation on a whole directory.
    pub(crate) fn of_root(cause: impl Into<io::Error>) -> Self {
        Self::of_file(b".", cause.into())
    }

    pub(crate) fn with_cause(&self) -> String {
        self.source().map_or_else(|| self.to_string(), |cause| format!("{self}: {cause}"))
    }
}

fn size(bytes: u64) -> String {
    let (unit, name) = if bytes >= 1 << 30 { (1 << 30, "GiB") } else { (1 << 20, "MiB") };
    format!("{:.1} {name}", bytes as f64 / f64::from(unit))
}
