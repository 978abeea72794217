//! The persistent Raft state of a manager: log, vote and snapshot, all encrypted.
//!
//! Raft's task never touches the disk. Changes go into the queue of a [`Writer`], and new entries are read from memory.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use self::recent::RecentEntries;
use self::records::{Location, Records, VOTE};
use self::scan::Scan;
use self::writer::{Change, Job, Waiter, Writer};
use crate::activity::Activity;
use crate::disk::{Disk, Table};
use crate::raft_types::{Entry, LogId, TypeConfig, Vote};
use crate::seal::DataKey;
use crate::threads::blocking;

#[cfg(test)]
mod power_loss;
mod recent;
mod records;
mod scan;
mod segments;
mod snapshot;
#[cfg(test)]
mod tests;
mod writer;

/// Maximum total size of the entries in one message to another manager, in bytes. An entry that is
/// larger than this is sent alone.
pub(crate) const MESSAGE_LEN: usize = 256 << 10;

/// The persistent log, vote and snapshot of a manager.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Job>,
    snapshot: Arc<dyn Table>,
    /// Held while the snapshot is read or replaced, which takes several disk operations.
    snapshot_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether [`OnCorruption::Truncate`] deleted entries when the store was opened.
    pub(crate) is_truncated: bool,
}

/// The part of a log that its writer also uses.
struct Shared {
    records: Records,
    state: Mutex<State>,
    activity: Arc<Activity>,
    /// The first disk error, if any. Raft stops after such an error.
    failure: Arc<OnceLock<io::Error>>,
    is_upgraded: Arc<AtomicBool>,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn is_upgraded(&self) -> bool {
        self.is_upgraded.load(Ordering::Relaxed)
    }

    /// Returns the reason why the writer takes no more jobs.
    fn closed(&self) -> io::Error {
        let failure = self.failure.get().map(|error| io::Error::new(error.kind(), error.to_string()));
        failure.unwrap_or_else(|| io::Error::other("the log is closed"))
    }
}

/// The log as Raft sees it. Each entry is in `recent`, in `locations`, or in both.
struct State {
    recent: RecentEntries,
    locations: BTreeMap<u64, Location>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    /// The index of the next entry.
    next: u64,
}

impl State {
    fn indexes(&self) -> Range<u64> {
        self.purged.map_or(0, |id| id.index + 1)..self.next
    }

    /// Records that all entries before `next` are on the disk.
    fn add_stored(&mut self, locations: impl Iterator<Item = (u64, Location)>, next: u64) {
        self.locations.extend(locations);
        self.recent.shrink(next);
    }

    /// Deletes the entry `next`, and all later ones. The others must be on the disk.
    fn truncate(&mut self, next: u64) {
        self.locations.split_off(&next);
        self.recent = RecentEntries::default();
        self.next = next;
    }
}

/// The action to take if log entries turn out to be damaged or missing when the store is opened.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum OnCorruption {
    /// Opening the store fails with an error. This manager may have told the leader that it stored
    /// the damaged or missing entries, so continuing without them could lose committed data.
    Fail,
    /// Deletes the first damaged entry and all later ones. Only for disaster recovery, when there
    /// is no better copy.
    Truncate,
}

impl LogStore {
    /// Opens the store on `disk`, verifies all log entries, and makes them durable. Blocks on a real disk.
    pub(crate) async fn open(disk: Arc<dyn Disk>, key: &DataKey, damage: OnCorruption) -> io::Result<Self> {
        let records = Records::open(disk, key)?;
        let snapshot = records.disk.table(snapshot::TABLE)?;
        let mut scan = Scan::of(&records, damage)?;
        let state = Mutex::new(State {
            recent: RecentEntries::default(),
            locations: std::mem::take(&mut scan.locations),
            purged: scan.purged,
            committed: scan.committed,
            next: scan.next,
        });
        let is_upgraded = Arc::new(AtomicBool::new(scan.end.is_some()));
        let shared =
            Arc::new(Shared { records, state, activity: Arc::default(), failure: Arc::default(), is_upgraded });
        let queue = Writer::start(shared.clone(), &scan).await?;
        Ok(Self { shared, queue, snapshot, snapshot_lock: Arc::default(), is_truncated: scan.is_truncated })
    }

    pub(crate) fn activity(&self) -> Arc<Activity> {
        self.shared.activity.clone()
    }

    /// Returns the cell for the first disk error, which explains why Raft has stopped.
    pub(crate) fn failure(&self) -> Arc<OnceLock<io::Error>> {
        self.shared.failure.clone()
    }

    /// Returns the flag that lets the log move from sled to segments, which older versions cannot read. Entries in sled
    /// stay there until they are purged.
    pub(crate) fn upgrade_flag(&self) -> Arc<AtomicBool> {
        self.shared.is_upgraded.clone()
    }

    /// Returns the index of the last entry, or `None` if the log has no entries.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.shared.state().indexes().next_back()
    }

    /// Returns the entry at `index`, or `None` if Raft has deleted it. Reads the disk, unless the entry is not there yet.
    pub(crate) fn entry(&self, index: u64) -> io::Result<Option<Entry>> {
        let state = self.shared.state();
        if !state.indexes().contains(&index) {
            return Ok(None);
        }
        let Some(&location) = state.locations.get(&index) else {
            return Ok(state.recent.get(index..index + 1).and_then(|mut entries| entries.pop()));
        };
        drop(state);
        match self.shared.records.entry(index, location) {
            // The writer forgets the location of an entry before it deletes it.
            Err(_) if self.shared.state().locations.get(&index) != Some(&location) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Returns the entries of `range` that exist, as far as they fit into `len_max` bytes, but at least one.
    async fn entries(&self, range: impl RangeBounds<u64>, len_max: usize) -> io::Result<Vec<Entry>> {
        let indexes = {
            let state = self.shared.state();
            let indexes = intersection(state.indexes(), range);
            if let Some(entries) = state.recent.get(indexes.clone()) {
                return fill(entries.into_iter().map(Ok), len_max);
            }
            indexes
        };
        let log = self.clone();
        blocking(move || fill(indexes.map_while(|index| log.entry(index).transpose()), len_max)).await
    }

    async fn enqueue(&self, change: Change, waiter: Waiter) -> io::Result<()> {
        // Raft only commits entries that it has queued, so this index never overtakes its entry.
        let committed = self.shared.state().committed;
        self.queue.send(Job { change, committed, waiter }).await.map_err(|_| self.shared.closed())
    }

    async fn write(&self, change: Change) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.enqueue(change, Waiter::Caller(done)).await?;
        written.await.map_err(|_| self.shared.closed())?
    }

    /// Waits until all previous changes and the commit index are on the disk.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        self.write(Change::None).await
    }
}

fn intersection(all: Range<u64>, wanted: impl RangeBounds<u64>) -> Range<u64> {
    let start = match wanted.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match wanted.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    start.max(all.start)..end.min(all.end)
}

/// Returns the size of an entry's transaction in bytes.
pub(crate) fn proposal_len(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Returns as many of `entries` as fit into `len_max` bytes, but at least the first.
fn fill(entries: impl Iterator<Item = io::Result<Entry>>, len_max: usize) -> io::Result<Vec<Entry>> {
    let mut taken = Vec::new();
    let mut len = 0;
    for entry in entries {
        let entry = entry?;
        len += proposal_len(&entry);
        if len > len_max && !taken.is_empty() {
            break;
        }
        taken.push(entry);
    }
    Ok(taken)
}

fn damaged(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.entries(range, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start..end, MESSAGE_LEN).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let shared = self.shared.clone();
        blocking(move || shared.records.read_meta(VOTE)).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.shared.state().purged;
        let last = self.entries(self.last_index().unwrap_or(0).., usize::MAX).await?.pop();
        Ok(LogState { last_purged_log_id, last_log_id: last.map(|entry| entry.log_id).or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write(Change::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.state().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.state().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        self.shared.activity.count_entries(entries.len() as u64);
        {
            let mut state = self.shared.state();
            for entry in &entries {
                state.next = entry.log_id.index + 1;
                state.recent.push(entry.clone());
            }
        }
        self.enqueue(Change::Append(entries), Waiter::Raft(callback)).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let first = self.shared.state().indexes().start;
        self.write(Change::Truncate { next: last_log_id.map_or(0, |id| id.index + 1).max(first) }).await
    }

    /// Does not wait for the disk: if a crash undoes a purge, the log is merely longer.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        {
            let mut state = self.shared.state();
            state.purged = Some(log_id);
            state.next = state.next.max(log_id.index + 1);
        }
        self.enqueue(Change::Purge(log_id), Waiter::Nobody).await
    }
}
