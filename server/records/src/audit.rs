//! The audit log of one node: a file with one JSON object per line, and its predecessor.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use parking_lot::Mutex;
use skep_api_types::team::AuditEntry;

/// The size in bytes at which the file replaces its predecessor, whose entries are then lost.
const FILE_LEN_MAX: u64 = 8 << 20;

/// The files of the audit log. All functions block.
#[derive(Debug)]
pub struct AuditFile {
    path: PathBuf,
    len_max: u64,
    /// The open file, and its inode.
    writing: Mutex<Option<(File, u64)>>,
}

impl AuditFile {
    #[must_use]
    pub const fn new(path: PathBuf) -> Self {
        Self { path, len_max: FILE_LEN_MAX, writing: Mutex::new(None) }
    }

    /// Appends an entry. Does not wait for the disk.
    pub fn add(&self, entry: &AuditEntry) -> io::Result<()> {
        // The line break comes first, because a full disk may have cut off the last entry.
        let line = format!("\n{}", serde_json::to_string(entry)?);
        let mut writing = self.writing.lock();
        // A user may have renamed or deleted the file.
        let at_path = fs::metadata(&self.path).ok();
        let (mut file, inode) = match writing.take() {
            Some((file, inode)) if at_path.as_ref().is_some_and(|found| found.ino() == inode) => (file, inode),
            _ => {
                let file = File::options().append(true).create(true).open(&self.path)?;
                let inode = file.metadata()?.ino();
                (file, inode)
            }
        };
        file.write_all(line.as_bytes())?;
        *writing = Some((file, inode));
        if at_path.map_or(0, |found| found.len()) + line.len() as u64 >= self.len_max {
            fs::rename(&self.path, self.path.with_added_extension("1"))?;
        }
        Ok(())
    }

    /// Returns the last `count` entries that are selected, newest first.
    #[must_use]
    pub fn latest(&self, count: usize, is_selected: impl Fn(&AuditEntry) -> bool) -> Vec<AuditEntry> {
        let mut entries = Vec::new();
        for path in [self.path.clone(), self.path.with_added_extension("1")] {
            let text = if entries.len() < count { fs::read(path).unwrap_or_default() } else { Vec::new() };
            let found = text.rsplit(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
            entries.extend(found.filter(&is_selected).take(count - entries.len()));
        }
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_entries_give_way_to_new_ones() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditFile { len_max: 1000, ..AuditFile::new(dir.path().join("audit.log")) };
        (1..=100).for_each(|status| log.add(&AuditEntry { status, ..AuditEntry::default() }).unwrap());
        let kept: Vec<u16> = log.latest(1000, |_| true).iter().map(|entry| entry.status).collect();
        assert!((9..30).contains(&kept.len()) && kept.iter().copied().eq((1..=100).rev().take(kept.len())), "{kept:?}");
        assert_eq!(log.latest(1, |entry| entry.status % 2 == 1)[0].status, 99);

        log.add(&AuditEntry::default()).unwrap();
        let _ = fs::remove_file(&log.path);
        log.add(&AuditEntry { status: 200, ..AuditEntry::default() }).unwrap();
        assert_eq!(log.latest(1, |_| true)[0].status, 200, "the entry has gone into the deleted file");
    }
}
