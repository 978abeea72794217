//! An in-memory disk that can lose power or fill up. Its content survives the process that uses it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_raft_store::{DiskTable, KeyRange, Segment, Syncing};

/// Longest duration of a sync, unless the disk is slow.
const SYNC_MILLIS_MAX: u64 = 10;
const SNAPSHOT_MILLIS_MAX: u64 = 6000;
const FREE_BYTES: u64 = 1 << 30;
/// Segments are short, so that each run needs several.
const SEGMENT_LEN: usize = 16 << 10;
/// The unit in which a power cut keeps or loses unsynced data.
const SECTOR_LEN: usize = 512;

/// The disk of one host.
#[derive(Clone, Default)]
pub(crate) struct Disk(Arc<Mutex<DiskState>>);

#[derive(Default)]
struct DiskState {
    tables: BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>,
    /// Changes that are not durable yet, oldest first.
    unsynced: Vec<UndoRecord>,
    /// Number of durable changes.
    synced: usize,
    /// The store's watermark (the recorded length of its log): the value in memory, and the value
    /// that survives a power cut.
    watermark: (u64, u64),
    segments: BTreeMap<u64, SegmentState>,
    is_full: bool,
    /// The time that each sync takes in addition.
    slowness: Duration,
    /// Generation of the process that may use the disk. Processes of earlier generations were
    /// killed.
    process: u64,
}

#[derive(Default)]
struct SegmentState {
    cached: Vec<u8>,
    durable: Vec<u8>,
}

impl SegmentState {
    fn cut_power(&mut self) {
        self.durable.resize(self.cached.len(), 0);
        for (durable, cached) in self.durable.chunks_mut(SECTOR_LEN).zip(self.cached.chunks(SECTOR_LEN)) {
            if rand::random() {
                durable.copy_from_slice(cached);
            }
        }
        self.cached.clone_from(&self.durable);
    }
}

/// The data needed to undo an unsynced disk write in a simulated power cut.
struct UndoRecord {
    table: String,
    key: Vec<u8>,
    before: Option<Vec<u8>>,
}

impl Disk {
    fn content(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }

    /// Returns a disk handle for a new daemon process, and invalidates all earlier handles.
    pub(crate) fn open(&self) -> Arc<dyn skep_raft_store::Disk> {
        let process = self.close();
        Arc::new(DiskHandle { disk: self.clone(), process })
    }

    /// Invalidates the current disk handle, so that a killed daemon can no longer use the disk.
    pub(crate) fn close(&self) -> u64 {
        let mut content = self.content();
        content.process += 1;
        content.process
    }

    /// Simulates a power cut by undoing a random number of the latest unsynced changes.
    pub(crate) fn cut_power(&self) {
        let mut content = self.content();
        let surviving = rand::random_range(0..=content.unsynced.len());
        while content.unsynced.len() > surviving {
            let Some(UndoRecord { table, key, before }) = content.unsynced.pop() else { break };
            let table = content.tables.entry(table).or_default();
            match before {
                Some(value) => drop(table.insert(key, value)),
                None => drop(table.remove(&key)),
            }
        }
        content.synced += content.unsynced.len();
        content.unsynced.clear();
        content.segments.values_mut().for_each(SegmentState::cut_power);
        if rand::random() {
            content.watermark.0 = content.watermark.1;
        }
        content.watermark.1 = content.watermark.0;
    }

    /// Loses the log entries of all segments, without an error.
    #[cfg(test)]
    pub(crate) fn lose_log_entries(&self) {
        self.content().segments.values_mut().for_each(|segment| segment.cached.fill(0));
    }

    pub(crate) fn set_slowness(&self, slowness: Duration) {
        self.content().slowness = slowness;
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        self.content().is_full = is_full;
    }
}

impl DiskState {
    fn segment(&mut self, number: u64) -> io::Result<&mut SegmentState> {
        self.segments.get_mut(&number).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn change(&mut self, table: &str, key: &[u8], value: Option<&[u8]>) {
        let records = self.tables.entry(table.to_owned()).or_default();
        let before = match value {
            Some(value) => records.insert(key.to_vec(), value.to_vec()),
            None => records.remove(key),
        };
        self.unsynced.push(UndoRecord { table: table.to_owned(), key: key.to_vec(), before });
    }
}

/// One daemon process's handle to the disk. All operations fail after the process was killed.
#[derive(Clone)]
struct DiskHandle {
    disk: Disk,
    process: u64,
}

impl DiskHandle {
    fn content(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let content = self.disk.content();
        if content.process == self.process { Ok(content) } else { Err(io::Error::other("this process was killed")) }
    }

    fn writable(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let content = self.content()?;
        if content.is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(content) }
    }

    async fn wait_for_sync(&self) {
        let slowness = self.disk.content().slowness;
        tokio::time::sleep(slowness + Duration::from_millis(rand::random_range(0..=SYNC_MILLIS_MAX))).await;
    }
}

impl skep_raft_store::Disk for DiskHandle {
    fn table(&self, name: &str) -> io::Result<Arc<dyn DiskTable>> {
        Ok(Arc::new(Table { handle: self.clone(), name: name.to_owned() }))
    }

    fn after_encoding(&self) -> Syncing {
        // A large snapshot takes long enough for the leader to send a newer one.
        let millis = if rand::random_ratio(1, 3) { rand::random_range(0..SNAPSHOT_MILLIS_MAX) } else { 0 };
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(millis)).await;
            Ok(())
        })
    }

    fn sync(&self) -> Syncing {
        let handle = self.clone();
        Box::pin(async move {
            let written = handle.content().map(|content| content.synced + content.unsynced.len())?;
            handle.wait_for_sync().await;
            let mut content = handle.writable()?;
            let durable = written.saturating_sub(content.synced);
            content.unsynced.drain(..durable);
            content.synced += durable;
            Ok(())
        })
    }

    fn segment_len(&self) -> u64 {
        SEGMENT_LEN as u64
    }

    fn segments(&self) -> io::Result<Vec<u64>> {
        Ok(self.content()?.segments.keys().copied().collect())
    }

    fn create_segment(&self, number: u64) -> Syncing {
        let handle = self.clone();
        Box::pin(async move {
            handle.wait_for_sync().await;
            let zeros = vec![0; SEGMENT_LEN];
            handle.writable()?.segments.insert(number, SegmentState { cached: zeros.clone(), durable: zeros });
            Ok(())
        })
    }

    fn segment(&self, number: u64) -> io::Result<Box<dyn Segment>> {
        self.content()?.segment(number)?;
        Ok(Box::new(SegmentHandle { handle: self.clone(), number }))
    }

    fn remove_segment(&self, number: u64) -> io::Result<()> {
        self.content()?.segments.remove(&number);
        Ok(())
    }

    fn watermark(&self) -> io::Result<u64> {
        Ok(self.content()?.watermark.0)
    }

    fn raise_watermark(&self, length: u64) -> io::Result<()> {
        self.content()?.watermark.0 = length;
        Ok(())
    }

    fn lower_watermark(&self, length: u64) -> io::Result<()> {
        self.content()?.watermark = (length, length);
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(if self.content()?.is_full { 0 } else { FREE_BYTES })
    }
}

struct SegmentHandle {
    handle: DiskHandle,
    number: u64,
}

impl Segment for SegmentHandle {
    fn read(&self, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let mut content = self.handle.content()?;
        let rest = content.segment(self.number)?.cached.get(index(offset)..).unwrap_or_default();
        Ok(rest[..index(len).min(rest.len())].to_vec())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut content = self.handle.writable()?;
        let cached = &mut content.segment(self.number)?.cached;
        cached.resize(cached.len().max(index(offset) + bytes.len()), 0);
        cached[index(offset)..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&self) -> Syncing {
        let (handle, number) = (self.handle.clone(), self.number);
        Box::pin(async move {
            let written = handle.content()?.segment(number)?.cached.clone();
            handle.wait_for_sync().await;
            handle.writable()?.segment(number)?.durable = written;
            Ok(())
        })
    }
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

struct Table {
    handle: DiskHandle,
    name: String,
}

impl DiskTable for Table {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.handle.content()?.tables.get(&self.name).and_then(|table| table.get(key).cloned()))
    }

    fn insert(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.handle.writable()?.change(&self.name, key, Some(value));
        Ok(())
    }

    fn remove(&self, range: KeyRange) -> io::Result<()> {
        for key in self.keys(range)?.iter().rev() {
            self.handle.content()?.change(&self.name, key, None);
        }
        Ok(())
    }

    fn keys(&self, range: KeyRange) -> io::Result<Vec<Vec<u8>>> {
        let content = self.handle.content()?;
        Ok(content
            .tables
            .get(&self.name)
            .map_or_else(Vec::new, |table| table.range(range).map(|(key, _)| key.clone()).collect()))
    }

    fn last_key(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.handle.content()?.tables.get(&self.name).and_then(|table| Some(table.last_key_value()?.0.clone())))
    }
}
