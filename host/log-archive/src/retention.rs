//! Deletes the segments that are too old, or for which there is no room.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::files::Archive;
use crate::names::{FileName, Gap, GapReason, LogKind, LogName, Millis};

const LIMITS_FILE: &str = "limits.json";
/// The history of the cluster is small, and explains the oldest lines of other logs.
const HISTORY_RETENTION_MIN: Duration = Duration::from_secs(90 * 86_400);

/// The limits of an archive. They are stored in it, so that they also apply while no manager answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub retention: Duration,
    /// The share of the file system that the packed segments may use.
    pub disk_percent: u8,
}

impl Limits {
    /// Returns `None` if no limits were stored.
    pub fn load(archive: &Archive) -> io::Result<Option<Self>> {
        match fs::read(archive.dir.join(LIMITS_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }

    pub fn save(self, archive: &Archive) -> io::Result<()> {
        let path = archive.dir.join(LIMITS_FILE);
        let new = path.with_added_extension("new");
        let file = crate::files::create(&new)?;
        serde_json::to_writer(&file, &self)?;
        file.sync_data()?;
        fs::rename(new, path)
    }

    fn retention_of(self, kind: LogKind) -> Duration {
        if kind == LogKind::History { self.retention.max(HISTORY_RETENTION_MIN) } else { self.retention }
    }
}

/// The packed segments of one log.
struct Usage {
    log: Arc<LogName>,
    /// The name, the last time and the size of each file, oldest first.
    files: VecDeque<(FileName, Millis, u64)>,
    bytes: u64,
    doomed: Vec<(FileName, Millis, GapReason)>,
}

impl Usage {
    /// Marks the oldest file for deletion, and returns its size.
    fn give_up_oldest(&mut self, reason: GapReason) -> u64 {
        let (name, last, bytes) = self.files.pop_front().expect("the caller has seen a file");
        self.doomed.push((name, last, reason));
        self.bytes -= bytes;
        bytes
    }

    /// Returns the key of the logs that share their room. All requests count as one application.
    fn group(&self) -> (LogKind, &str) {
        match (self.log.kind, self.log.application.as_str()) {
            (LogKind::Output, "") => (LogKind::Output, &self.log.service),
            other => other,
        }
    }
}

/// Deletes old segments until the archive is within its limits. `disk_bytes` is the size of its file system.
///
/// The largest log of the largest application gives way first, so a noisy service only loses its own lines.
pub fn enforce(archive: &Archive, limits: Limits, disk_bytes: u64, now: Millis) -> io::Result<()> {
    let listing = archive.list(&|_| true)?;
    let mut packed: Vec<_> = listing.segments.values().filter_map(|entry| Some((entry.last?, entry))).collect();
    packed.sort_by_key(|(last, _)| *last);
    let mut logs = BTreeMap::new();
    for (last, entry) in packed {
        let name = FileName::Segment { id: entry.id, last };
        let bytes = fs::metadata(archive.path(&entry.log, name)).map_or(0, |it| it.len().max(it.blocks() * 512));
        let new = || Usage { log: entry.log.clone(), files: VecDeque::new(), bytes: 0, doomed: Vec::new() };
        let usage = logs.entry(entry.log.clone()).or_insert_with(new);
        usage.files.push_back((name, last, bytes));
        usage.bytes += bytes;
    }
    let mut logs: Vec<Usage> = logs.into_values().collect();

    for usage in &mut logs {
        let oldest = now.minus(limits.retention_of(usage.log.kind));
        while usage.files.front().is_some_and(|(_, last, _)| *last < oldest) {
            usage.give_up_oldest(GapReason::Age);
        }
    }
    let room = disk_bytes / 100 * u64::from(limits.disk_percent);
    let mut total: u64 = logs.iter().map(|usage| usage.bytes).sum();
    while total > room {
        let index = largest(&logs);
        total -= logs[index].give_up_oldest(GapReason::Space);
    }

    for usage in &logs {
        delete(archive, usage, &listing.gaps)?;
    }
    for (log, gap) in &listing.gaps {
        if gap.last < now.minus(limits.retention_of(log.kind) * 2) {
            // The gap may just have been replaced, and the directory may have other files.
            drop(fs::remove_file(archive.path(log, FileName::Gap(*gap))));
            drop(fs::remove_dir(archive.dir.join(log.to_string())));
        }
    }
    Ok(())
}

/// Returns the index of the largest log in the largest group.
fn largest(logs: &[Usage]) -> usize {
    let mut groups = BTreeMap::new();
    for usage in logs {
        *groups.entry(usage.group()).or_insert(0) += usage.bytes;
    }
    let indexes = 0..logs.len();
    indexes.max_by_key(|&index| (groups[&logs[index].group()], logs[index].bytes)).expect("some log uses the room")
}

/// Deletes the doomed files of a log, and leaves one gap for each reason.
fn delete(archive: &Archive, usage: &Usage, gaps: &[(Arc<LogName>, Gap)]) -> io::Result<()> {
    for (name, ..) in &usage.doomed {
        fs::remove_file(archive.path(&usage.log, *name))?;
    }
    for reason in [GapReason::Age, GapReason::Space] {
        let Some(&(_, last, _)) = usage.doomed.iter().rfind(|doomed| doomed.2 == reason) else { continue };
        archive.add_gap(&usage.log, Gap { first: Millis(0), last, reason })?;
        for (log, gap) in gaps.iter().filter(|(log, gap)| *log == usage.log && gap.reason == reason && gap.last < last)
        {
            fs::remove_file(archive.path(log, FileName::Gap(*gap)))?;
        }
    }
    Ok(())
}
