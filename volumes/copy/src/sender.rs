//! The sender's side of a pass.

use std::fs::{File, Metadata};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::blocks::{BLOCK_BYTES, BLOCK_LEN, BlockReader, Windows};
use crate::error::CopyError;
use crate::listing::ListingReader;
use crate::protocol::{Channel, Output, Update};
use crate::source::{Entry, Source};
use crate::walker::disk_usage;
use crate::writers::{Hold, Observer, check};

/// The highest number of bytes in one message with data.
const DATA_LEN_MAX: usize = 256 << 10;
/// The interval at which the sender reports its progress, and checks for cancellation while it waits.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The sender's end of a channel.
pub(crate) struct Sender<'a> {
    output: Output<'a>,
    listing: ListingReader<'a>,
    observer: &'a dyn Observer,
    /// The limit in bytes per second. Zero: none.
    rate: u64,
}

impl<'a> Sender<'a> {
    pub(crate) fn new(channel: &'a dyn Channel, rate: u64, observer: &'a dyn Observer) -> Self {
        Self { output: Output::new(channel), listing: ListingReader::new(channel), observer, rate }
    }

    pub(crate) fn send(&mut self, update: &Update<'_>) -> Result<(), CopyError> {
        self.output.push(update)?;
        self.output.flush()
    }

    /// Tells the receiver how much space it needs, and waits until it has accepted that.
    pub(crate) fn begin(&mut self, dirs: &[PathBuf]) -> Result<(), CopyError> {
        let sizes = dirs.iter().map(|dir| disk_usage(dir, self.observer)).collect::<Result<_, _>>()?;
        self.send(&Update::Begin { sizes })?;
        self.listing.await_ready()
    }

    /// Waits until the receiver has written everything to disk.
    pub(crate) fn sync(&mut self) -> Result<(), CopyError> {
        self.send(&Update::Sync)?;
        self.listing.await_ready()
    }

    /// Runs one pass. Returns the number of bytes that differed. The rate is not limited during a hold.
    pub(crate) fn pass(&mut self, dirs: &[PathBuf], hold: Option<&dyn Hold>) -> Result<u64, CopyError> {
        self.send(&Update::Pass)?;
        let now = Instant::now();
        let pacer = Pacer {
            output: &mut self.output,
            observer: self.observer,
            hold,
            rate: if hold.is_some() { 0 } else { self.rate },
            next_data_at: now,
            reported_at: now,
            done_bytes: 0,
            sent_bytes: 0,
        };
        let mut pass = Pass { pacer, listing: &mut self.listing };
        let mut reader = BlockReader::new();
        dirs.iter().try_for_each(|dir| pass.send_tree(dir, &mut reader))?;
        Ok(pass.pacer.sent_bytes)
    }
}

struct Pass<'p, 'a> {
    pacer: Pacer<'p, 'a>,
    listing: &'p mut ListingReader<'a>,
}

impl Pass<'_, '_> {
    fn send_tree(&mut self, dir: &Path, reader: &mut BlockReader) -> Result<(), CopyError> {
        let mut source = Source::new(dir)?;
        while let Some(entry) = source.next(&mut || self.pacer.tick())? {
            let tick = &mut || self.pacer.tick();
            match entry {
                Entry::Enter { name } => {
                    self.listing.open(&name, true, tick)?;
                    self.pacer.output.push(&Update::Enter { name: &name })?;
                }
                Entry::Leave { attributes } => {
                    self.listing.close(tick)?;
                    self.pacer.output.push(&Update::Leave { attributes })?;
                }
                Entry::Special { name, kind, attributes } => {
                    self.listing.skip(&name, tick)?;
                    self.pacer.output.push(&Update::Special { name: &name, kind, attributes })?;
                }
                Entry::Link { name, path } => {
                    self.listing.skip(&name, tick)?;
                    self.pacer.output.push(&Update::Link { name: &name, path: &path })?;
                }
                Entry::File { name, file, meta, attributes } => {
                    let is_new = !self.listing.open(&name, false, tick)?;
                    self.pacer.output.push(&Update::File { name: &name, len: meta.len(), is_new })?;
                    self.send_blocks(&file, &meta, &source, reader)?;
                    self.listing.close(&mut || self.pacer.tick())?;
                    self.pacer.output.push(&Update::Close { attributes })?;
                }
            }
        }
        Ok(())
    }

    fn send_blocks(
        &mut self,
        file: &File,
        meta: &Metadata,
        source: &Source,
        reader: &mut BlockReader,
    ) -> Result<(), CopyError> {
        let error = |cause| source.error(cause);
        let mut windows = Windows::new(file, meta);
        while let Some(window) = windows.next().map_err(error)? {
            self.pacer.tick()?;
            self.send_hole(window.start)?;
            if self.listing.peek_block(window.end, &mut || self.pacer.tick())?.is_none() {
                let bytes = reader.read(file, meta.len(), &window).map_err(error)?;
                self.pacer.send_data(window.start, bytes)?;
                continue;
            }
            let (bytes, hashes) = reader.hash(file, meta.len(), &window).map_err(error)?;
            let part = |blocks: Range<usize>| {
                &bytes[bytes.len().min(blocks.start * BLOCK_LEN)..bytes.len().min(blocks.end * BLOCK_LEN)]
            };
            // The index of the first block that is neither equal nor sent.
            let mut start = 0;
            for (index, (number, &hash)) in window.clone().zip(hashes).enumerate() {
                if self.listing.take_block(number + 1, &mut || self.pacer.tick())? == Some((number, hash)) {
                    self.pacer.send_data(window.start + start as u64, part(start..index))?;
                    start = index + 1;
                    self.pacer.done_bytes += part(index..start).len() as u64;
                }
            }
            self.pacer.send_data(window.start + start as u64, part(start..hashes.len()))?;
        }
        self.send_hole(meta.len().div_ceil(BLOCK_BYTES))
    }

    /// Makes the receiver free its remaining blocks before the block `end`.
    fn send_hole(&mut self, end: u64) -> Result<(), CopyError> {
        let tick = &mut || self.pacer.tick();
        let Some((first, _)) = self.listing.take_block(end, tick)? else { return Ok(()) };
        while self.listing.take_block(end, tick)?.is_some() {}
        self.pacer.output.push(&Update::Hole { first, end })
    }
}

/// Limits the rate of a pass, reports its progress, and ends it if necessary.
struct Pacer<'p, 'a> {
    output: &'p mut Output<'a>,
    observer: &'a dyn Observer,
    hold: Option<&'p dyn Hold>,
    rate: u64,
    next_data_at: Instant,
    reported_at: Instant,
    done_bytes: u64,
    sent_bytes: u64,
}

impl Pacer<'_, '_> {
    fn tick(&mut self) -> Result<(), CopyError> {
        check(self.observer, self.hold)?;
        if self.reported_at.elapsed() >= TICK_INTERVAL {
            self.output.push(&Update::Progress { done_bytes: self.done_bytes })?;
            self.output.flush()?;
            self.reported_at = Instant::now();
        }
        Ok(())
    }

    fn send_data(&mut self, first: u64, bytes: &[u8]) -> Result<(), CopyError> {
        for (first, bytes) in (first..).step_by(DATA_LEN_MAX / BLOCK_LEN).zip(bytes.chunks(DATA_LEN_MAX)) {
            self.tick()?;
            if self.rate > 0 {
                // Idle time only allows a short burst.
                let earliest = Instant::now().checked_sub(TICK_INTERVAL).unwrap_or(self.next_data_at);
                let duration = Duration::from_secs_f64(bytes.len() as f64 / self.rate as f64);
                self.next_data_at = self.next_data_at.max(earliest) + duration;
                while let Some(delay) = self.next_data_at.checked_duration_since(Instant::now()) {
                    std::thread::sleep(delay.min(TICK_INTERVAL));
                    self.tick()?;
                }
            }
            self.output.push(&Update::Data { first, bytes })?;
            self.done_bytes += bytes.len() as u64;
            self.sent_bytes += bytes.len() as u64;
        }
        Ok(())
    }
}
