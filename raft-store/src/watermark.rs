//! The watermark: the minimum length of the log, stored in a file next to the database.
//!
//! A damaged record looks like the end of the log. The manager would then have lost entries that it has
//! acknowledged, and might vote for a leader that lacks them, too. To detect this, the length of the log is
//! compared with the watermark at each start. That length is a position in the segments, or the number of entries
//! while sled has the log.
//!
//! The watermark is raised only after the entries are on the disk, and its file is not synced then.
//! After a power cut, the watermark may therefore be too low, but never too high.
//!
//! If the file itself is damaged, the manager logs a warning, and only checks that the database is not older than its
//! backup.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A file that stores the minimum length of the Raft log, which is used to detect lost entries.
#[derive(Debug)]
pub(crate) struct Watermark(File);

const LEN: usize = 16;

impl Watermark {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        Ok(Self(file))
    }

    /// Returns the length of the log that is known to have reached the disk. Returns 0 if the file is empty or invalid.
    pub(crate) fn read(&self) -> io::Result<u64> {
        let mut bytes = [0; LEN];
        match self.0.read_exact_at(&mut bytes, 0) {
            Ok(()) => {
                let (index, check) = bytes.split_at(LEN / 2);
                let index = u64::from_be_bytes(index.try_into().expect("half of 16 bytes"));
                if check == (!index).to_be_bytes() {
                    return Ok(index);
                }
                // A power cut during a write can leave invalid content, so accept a log of any
                // length.
                tracing::warn!(
                    "the file raft/store/watermark is damaged: cannot check whether the Raft log is complete"
                );
                Ok(0)
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Records that the log is on the disk up to the length `index`.
    pub(crate) fn raise(&self, index: u64) -> io::Result<()> {
        let bytes = [index.to_be_bytes(), (!index).to_be_bytes()].concat();
        self.0.write_all_at(&bytes, 0)
    }

    /// Lowers the stored minimum length of the log to `index`, and waits until this is on the disk.
    /// Call it before making the log shorter.
    pub(crate) fn lower(&self, index: u64) -> io::Result<()> {
        self.raise(index)?;
        self.0.sync_data()
    }
}
