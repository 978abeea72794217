//! The thread that writes the log and the vote. It writes all that waits in its queue, syncs once, and reports it.

use std::io;
use std::sync::Arc;

use openraft::storage::IOFlushed;
use skep_model::with_causes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Shared;
use super::records::{COMMITTED, FIRST_SEGMENT, Location, PURGED, VOTE, keys};
use super::scan::Scan;
use super::segments::{Cursor, Position, Record};
use crate::raft_types::{Entry, LogId, TypeConfig, Vote};
use crate::segment_files::{Segment, Syncing};
use crate::threads;

/// Maximum number of jobs in the queue. Further ones wait for room.
const QUEUE_LEN: usize = 4096;
/// The capacity in bytes that the buffer keeps between two batches.
const BUFFER_LEN: usize = 64 << 10;

pub(super) enum Change {
    /// Changes nothing, but stores the commit index.
    None,
    Append(Vec<Entry>),
    Truncate {
        next: u64,
    },
    Purge(LogId),
    Vote(Vote),
}

/// The receiver of the result, once a change is durable.
pub(super) enum Waiter {
    Nobody,
    Raft(IOFlushed<TypeConfig>),
    Caller(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    fn report(self, result: io::Result<()>) {
        match self {
            Self::Nobody => {}
            Self::Raft(callback) => callback.io_completed(result),
            // Ignore a send error: the caller may have stopped waiting.
            Self::Caller(done) => drop(done.send(result)),
        }
    }
}

pub(super) struct Job {
    pub(super) change: Change,
    /// The last committed entry when the job was queued. It only speeds up a restart, so it needs no sync of its own.
    pub(super) committed: Option<LogId>,
    pub(super) waiter: Waiter,
}

/// The segment that takes new records.
struct OpenSegment {
    file: Box<dyn Segment>,
    /// The end of `buffer` in the file.
    end: Cursor,
    /// The records that are not written yet.
    buffer: Vec<u8>,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    /// `None` while new entries go into sled.
    segment: Option<OpenSegment>,
    /// The number of the next segment, and the work that creates it.
    next_segment: u64,
    spare: Option<JoinHandle<io::Result<()>>>,
    /// The index of the next entry.
    next: u64,
    committed: Option<LogId>,
    stored_committed: Option<LogId>,
    /// The entries of the current batch, and the receivers of its result.
    unsynced: Vec<(u64, Location)>,
    waiters: Vec<Waiter>,
}

impl Writer {
    /// Syncs the log, starts the thread, and returns its queue. The thread ends when the queue is dropped, or a write fails.
    pub(super) async fn start(shared: Arc<Shared>, scan: &Scan) -> io::Result<mpsc::Sender<Job>> {
        let disk = shared.records.disk.clone();
        let open =
            |end: Cursor| disk.segment(end.position.segment).map(|file| OpenSegment { file, end, buffer: vec![] });
        let writer = Self {
            shared,
            segment: scan.end.map(open).transpose()?,
            next_segment: scan.end.map_or(scan.first_segment, |end| end.position.segment + 1),
            spare: None,
            next: scan.next,
            committed: scan.committed,
            stored_committed: scan.committed,
            unsynced: Vec::new(),
            waiters: Vec::new(),
        };
        // A killed process may have left writes in the page cache. Raft would report them as stored.
        sync(&writer.shared, disk.sync()).await?;
        if let Some(segment) = &writer.segment {
            sync(&writer.shared, segment.file.sync()).await?;
        }
        let (queue, jobs) = mpsc::channel(QUEUE_LEN);
        threads::spawn("raft-log", writer.run(jobs))?;
        Ok(queue)
    }

    async fn run(mut self, mut jobs: mpsc::Receiver<Job>) {
        let mut batch = Vec::new();
        while jobs.recv_many(&mut batch, QUEUE_LEN).await > 0 {
            let mut rest = batch.drain(..);
            if self.shared.failure.get().is_none()
                && let Err(error) = self.write(&mut rest).await
            {
                self.shared.failure.get_or_init(|| error);
            }
            // After a failure, nothing more is written, because the log could get a gap.
            if self.shared.failure.get().is_some() {
                jobs.close();
                let waiters = self.waiters.drain(..).chain(rest.map(|job| job.waiter));
                waiters.for_each(|waiter| waiter.report(Err(self.shared.closed())));
            }
        }
    }

    async fn write(&mut self, batch: impl Iterator<Item = Job>) -> io::Result<()> {
        self.switch_segment().await?;
        for Job { change, committed, waiter } in batch {
            let applied = self.apply(change).await;
            self.waiters.push(waiter);
            applied?;
            self.committed = self.committed.max(committed);
        }
        self.flush().await?;
        self.prepare_segment();
        Ok(())
    }

    async fn apply(&mut self, change: Change) -> io::Result<()> {
        match change {
            Change::None => Ok(()),
            Change::Append(entries) => entries.into_iter().try_for_each(|entry| self.append(entry)),
            Change::Truncate { next } => self.truncate(next).await,
            Change::Purge(last) => self.purge(last).await,
            Change::Vote(vote) => {
                self.flush().await?;
                self.shared.records.write_meta(VOTE, &vote)?;
                sync(&self.shared, self.shared.records.disk.sync()).await
            }
        }
    }

    fn append(&mut self, entry: Entry) -> io::Result<()> {
        let (index, records) = (entry.log_id.index, &self.shared.records);
        let location = match &mut self.segment {
            Some(OpenSegment { end, buffer, .. }) => {
                Location::Segment(end.write(&records.cipher, &Record::Entry(entry), buffer))
            }
            None => records.add_to_table(&entry).map(|()| Location::Table)?,
        };
        self.unsynced.push((index, location));
        self.next = index + 1;
        Ok(())
    }

    async fn truncate(&mut self, next: u64) -> io::Result<()> {
        self.flush().await?;
        self.next = next;
        self.shared.state().truncate(next);
        let records = &self.shared.records;
        if let Some(OpenSegment { end, buffer, .. }) = &mut self.segment {
            end.write(&records.cipher, &Record::Truncate { next }, buffer);
            return Ok(());
        }
        // In the other order, a crash would leave a log that is shorter than its watermark.
        records.disk.lower_watermark(next)?;
        records.table.remove(keys(next..))?;
        sync(&self.shared, records.disk.sync()).await
    }

    /// Stores where the log begins, and deletes the earlier entries in the background.
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.flush().await?;
        self.next = self.next.max(last.index + 1);
        let first_segment = {
            let mut state = self.shared.state();
            state.locations = state.locations.split_off(&(last.index + 1));
            match (state.locations.values().next(), &self.segment) {
                (Some(Location::Table), _) => None,
                (Some(Location::Segment(extent)), _) => Some(extent.start.segment),
                (None, Some(segment)) => Some(segment.end.position.segment),
                (None, None) => Some(self.next_segment),
            }
        };
        let records = &self.shared.records;
        records.write_meta(PURGED, &last)?;
        if let Some(number) = first_segment {
            records.write_meta(FIRST_SEGMENT, &number)?;
        }
        sync(&self.shared, records.disk.sync()).await?;

        let (disk, table) = (records.disk.clone(), records.table.clone());
        let delete = move || {
            let mut unused = disk.segments()?.into_iter().filter(|&number| Some(number) < first_segment);
            unused.try_for_each(|number| disk.remove_segment(number))?;
            table.remove(keys(..=last.index))
        };
        tokio::spawn(async {
            if let Err(error) = threads::blocking(delete).await {
                tracing::warn!(error = with_causes(&error), "cannot delete old log entries until the next snapshot");
            }
        });
        Ok(())
    }

    /// Makes the current batch durable, and reports that.
    async fn flush(&mut self) -> io::Result<()> {
        let records = &self.shared.records;
        let committed = self.committed.filter(|_| self.committed != self.stored_committed);
        if let Some(OpenSegment { file, end, buffer }) = &mut self.segment {
            if let Some(committed) = committed {
                end.write(&records.cipher, &Record::Committed(committed), buffer);
            }
            if !buffer.is_empty() {
                file.write(end.position.offset - buffer.len() as u64, buffer)?;
                buffer.clear();
                buffer.shrink_to(BUFFER_LEN);
                sync(&self.shared, file.sync()).await?;
                records.disk.raise_watermark(end.position.watermark())?;
            }
        } else if committed.is_some() || !self.unsynced.is_empty() {
            records.write_meta(COMMITTED, &self.committed)?;
            sync(&self.shared, records.disk.sync()).await?;
            records.disk.raise_watermark(self.next)?;
        }
        self.stored_committed = self.committed;
        self.shared.state().add_stored(self.unsynced.drain(..), self.next);
        self.waiters.drain(..).for_each(|waiter| waiter.report(Ok(())));
        Ok(())
    }

    /// Returns whether this many eighths of the current segment are used. Without a segment, returns whether the log may
    /// start its first one.
    fn has_filled(&self, eighths: u64) -> bool {
        match &self.segment {
            Some(segment) => segment.end.position.offset >= self.shared.records.disk.segment_len() / 8 * eighths,
            None => self.shared.is_upgraded(),
        }
    }

    fn prepare_segment(&mut self) {
        if self.spare.is_none() && self.has_filled(4) {
            let creation = self.shared.records.disk.create_segment(self.next_segment);
            self.spare = Some(tokio::spawn(threads::with_syncs(creation)));
        }
    }

    /// Starts the next segment if that is due. Until it is ready, the current one just grows. All earlier records must be
    /// durable.
    async fn switch_segment(&mut self) -> io::Result<()> {
        let is_due = self.has_filled(7);
        let Some(spare) = self.spare.take_if(|spare| is_due && spare.is_finished()) else { return Ok(()) };
        let records = &self.shared.records;
        let created = spare.await.map_err(io::Error::other).flatten();
        let file = match created.and_then(|()| records.disk.segment(self.next_segment)) {
            Ok(file) => file,
            Err(error) => {
                tracing::debug!(error = with_causes(&error), "cannot create the next segment of the log");
                return Ok(());
            }
        };
        let previous = self.segment.as_ref().map_or_else(Position::default, |segment| segment.end.position);
        let (mut end, mut buffer) = (Cursor::at_start_of(self.next_segment), Vec::new());
        end.write(&records.cipher, &Record::Start { previous, next: self.next }, &mut buffer);
        self.segment = Some(OpenSegment { file, end, buffer });
        self.next_segment += 1;
        // A purge may delete the segment that has the commit index.
        self.stored_committed = None;
        Ok(())
    }
}

async fn sync(shared: &Shared, syncing: Syncing) -> io::Result<()> {
    let start = Instant::now();
    syncing.await?;
    shared.activity.count_flush(start.elapsed());
    Ok(())
}
