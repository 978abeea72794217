//! The sender's side of a transfer: the [`Consumer`] that turns the changes of each pass into messages.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::block_table::BlockTable;
use crate::blocks::{BLOCK_LEN, BlockReader, hash};
use crate::content::{Part, error_at};
use crate::error::CopyError;
use crate::listing;
use crate::pass::{Consumed, Consumer, OpenFile, Pass};
use crate::passes::{Mode, run_passes};
use crate::protocol::{Channel, Input, Listed, Output, Report, Update};
use crate::scan::{ChangedFile, Edit};
use crate::tracker::{Granularity, Tracker};
use crate::tree::{Chunk, Entry, Kind, TrackedDir};
use crate::writers::{Observer, check};

/// The highest number of bytes in one message with data.
const DATA_LEN_MAX: usize = 256 << 10;
/// The interval at which the sender checks for cancellation while it waits for the rate limit.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Sends directories to a [`receive`](crate::receive) at the other end of the channel.
///
/// `rate` limits the bytes per second, except while the writers are held. Zero means no limit.
///
/// # Errors
///
/// Fails for the same reasons as [`run_passes`], and also:
///
/// - [`CopyError::Stream`] if the connection is lost. An error in the receiver looks like this too.
/// - [`CopyError::Protocol`] if the receiver sends an invalid message.
///
/// The receiver is told about each error, unless the connection is lost.
pub fn send(
    channel: &dyn Channel,
    dirs: &[TrackedDir],
    mode: Mode<'_>,
    rate: u64,
    observer: &dyn Observer,
) -> Result<Report, CopyError> {
    let link = Link { output: Mutex::new(Output::new(channel)), observer, done_bytes: 0.into(), total_bytes: 0.into() };
    let mut sender = Sender { link: &link, input: Input::new(channel), rate, next_data_at: Instant::now() };
    let mut trackers = Vec::new();
    let sent =
        sender.begin(dirs, mode, &mut trackers).and_then(|()| run_passes(&mut trackers, mode, &mut sender, &link));

    // Save before the last message: the receiver may start the next transfer as soon as it has got that message.
    trackers.into_iter().for_each(Tracker::save);
    match sent {
        Ok(report) => link.send(&Update::Finish(report.clone())).map(|()| report),
        Err(error @ CopyError::Stream(_)) => Err(error),
        Err(error) => {
            refuse(channel, &error);
            Err(error)
        }
    }
}

/// Makes the [`receive`](crate::receive) at the other end of the channel fail with an error.
pub fn refuse(channel: &dyn Channel, error: &CopyError) {
    let mut output = Output::new(channel);
    let update = Update::Failed { message: &error.with_cause(), is_temporary: error.is_temporary() };
    // If this fails, the receiver reports the lost connection.
    drop(output.push(&update).and_then(|()| output.flush()));
}

/// The sending half of the channel.
///
/// It also wraps the caller's observer. Each long step of a pass checks for cancellation often, so the link uses these
/// checks to report the progress. The reports show the receiver that the sender is alive.
struct Link<'a> {
    output: Mutex<Output<'a>>,
    observer: &'a dyn Observer,
    done_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl<'a> Link<'a> {
    fn output(&self) -> MutexGuard<'_, Output<'a>> {
        self.output.lock()
    }

    /// Adds a message to the buffer.
    fn push(&self, update: &Update<'_>) -> Result<(), CopyError> {
        self.output().push(update)
    }

    /// Sends a message immediately, together with the buffer.
    fn send(&self, update: &Update<'_>) -> Result<(), CopyError> {
        self.push(update)?;
        self.output().flush()
    }

    fn progress(&self) -> Update<'static> {
        Update::Progress {
            done_bytes: self.done_bytes.load(Ordering::Relaxed),
            total_bytes: self.total_bytes.load(Ordering::Relaxed),
        }
    }
}

impl Observer for Link<'_> {
    fn is_cancelled(&self) -> bool {
        if let Some(mut output) = self.output.try_lock()
            && output.is_due()
        {
            // Ignoring an error is safe: the next message fails in the same way.
            drop(output.push(&self.progress()).and_then(|()| output.flush()));
        }
        self.observer.is_cancelled()
    }

    fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        self.done_bytes.fetch_max(done_bytes, Ordering::Relaxed);
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
    }
}

struct Sender<'l, 'a> {
    link: &'l Link<'a>,
    input: Input<'a>,
    /// The limit in bytes per second. Zero means no limit.
    rate: u64,
    /// The time until which the data that was sent so far uses up the rate limit.
    next_data_at: Instant,
}

impl Sender<'_, '_> {
    /// Opens the trackers, and learns what the receiver has.
    fn begin(&mut self, dirs: &[TrackedDir], mode: Mode<'_>, trackers: &mut Vec<Tracker>) -> Result<(), CopyError> {
        // Use the caller's observer, not the link. The receiver reads nothing while it lists its files, so progress
        // reports could fill the channel and block both sides.
        let observer = self.link.observer;
        for dir in dirs {
            trackers.push(Tracker::open(dir, Granularity::Blocks, observer)?);
        }
        let tokens = trackers.iter().map(|tracker| tracker.manifest.token).collect();
        self.link.send(&Update::Begin { tokens, may_compare: !matches!(mode, Mode::Held(_)) })?;
        for tracker in trackers {
            match self.next_answer()? {
                // The receiver has exactly what the tracker remembers.
                Listed::Tree { is_known: true, is_listed: false } => {}
                Listed::Tree { is_known, is_listed: true } => {
                    listing::import(tracker, is_known, &mut self.input, observer)?
                }
                _ => return Err(CopyError::Protocol("expected a tree")),
            }
        }
        Ok(())
    }

    /// Waits for the next message of the receiver, other than `Busy`.
    fn next_answer(&mut self) -> Result<Listed, CopyError> {
        loop {
            check(self.link.observer, None)?;
            match self.input.next()? {
                Listed::Busy => {}
                answer => return Ok(answer),
            }
        }
    }

    fn send_and_await_ready(&mut self, update: &Update<'_>) -> Result<(), CopyError> {
        self.link.send(update)?;
        match self.next_answer()? {
            Listed::Ready => Ok(()),
            _ => Err(CopyError::Protocol("expected an answer")),
        }
    }

    /// Sends the change of a directory, a special file or a hard link.
    fn send_edit(&self, entry: &Entry, edit: &Edit) -> Result<(), CopyError> {
        let name = &entry.name;
        match &entry.kind {
            Kind::Directory => {
                edit.renamed.iter().try_for_each(|(from, to)| self.link.push(&Update::Rename { from, to }))?;
                edit.removed.iter().try_for_each(|name| self.link.push(&Update::Remove { name }))
            }
            Kind::Special(kind) => {
                self.link.push(&Update::Special { name, kind: kind.clone(), attributes: entry.attributes.clone() })
            }
            Kind::Link(path) => self.link.push(&Update::Link { name, path }),
            Kind::File(_) | Kind::Unknown => unreachable!("a scan has no edits of this kind"),
        }
    }

    /// Sends the changes of a regular file, from `File` to `Close`.
    fn send_file(
        &mut self,
        pass: &Pass<'_>,
        changed: &ChangedFile,
        reader: &mut BlockReader,
    ) -> Result<Consumed, CopyError> {
        let entry = &pass.scan.tree[changed.index];
        let file = pass.open(changed)?;
        if entry.attributes.has_no_copy_on_write() {
            self.link.push(&Update::NoCopyOnWrite)?;
        }
        let chunks = match &file.table {
            Some(table) => {
                self.send_large_file(pass, changed, &file, table, reader)?;
                Vec::new()
            }
            None => self.send_small_file(pass, &entry.name, &file, reader)?,
        };
        self.link.push(&Update::Close { attributes: entry.attributes.clone() })?;
        Ok(file.finish(chunks))
    }

    /// Sends the changed blocks of a large file, and stores their new hashes in its table.
    fn send_large_file(
        &mut self,
        pass: &Pass<'_>,
        changed: &ChangedFile,
        file: &OpenFile<'_>,
        table: &BlockTable,
        reader: &mut BlockReader,
    ) -> Result<(), CopyError> {
        let error = error_at(&changed.path);
        let name = &pass.scan.tree[changed.index].name;
        let len = file.size();
        let kept = file.previous().map(|previous| previous.len.min(len));
        self.link.push(&Update::File { name, len, kept })?;
        file.read(reader, &mut |part| match part {
            Part::Data { offset, bytes } => {
                let hashes: Vec<_> = bytes.chunks(BLOCK_LEN).map(hash).collect();
                table.set(offset, &hashes).map_err(&error)?;
                self.send_data(pass, offset, bytes)
            }
            Part::Hole(range) => {
                table.set_hole(&range).map_err(&error)?;
                self.link.push(&Update::Hole(range))
            }
        })?;
        table.set_len(len).map_err(&error)
    }

    /// Sends a small file as a whole, unless its content is the same. Returns its only chunk, or no chunk if it is
    /// empty.
    fn send_small_file(
        &mut self,
        pass: &Pass<'_>,
        name: &[u8],
        file: &OpenFile<'_>,
        reader: &mut BlockReader,
    ) -> Result<Vec<Chunk>, CopyError> {
        let len = file.size();

        // A small file is one chunk, so this reads either all of it or, if it is unchanged, nothing.
        let mut content = Vec::new();
        let mut data: Vec<Range<usize>> = Vec::new();
        file.read(reader, &mut |part| {
            content.resize(len as usize, 0);
            if let Part::Data { offset, bytes } = part {
                let range = offset as usize..offset as usize + bytes.len();
                content[range.clone()].copy_from_slice(bytes);
                data.push(range);
            }
            Ok(())
        })?;

        if content.is_empty()
            && let Some(previous) = file.previous()
            && previous.len == len
        {
            // The receiver keeps its content. Only the attributes may have changed.
            self.link.push(&Update::File { name, len, kept: Some(len) })?;
            return Ok(previous.chunks.clone());
        }

        // The receiver creates a new file, so the holes need no messages.
        self.link.push(&Update::File { name, len, kept: None })?;
        for range in data {
            self.send_data(pass, range.start as u64, &content[range])?;
        }
        if len == 0 {
            return Ok(Vec::new());
        }
        Ok(vec![Chunk { len: len as u32, hash: hash(&content), blob: None }])
    }

    /// Sends bytes of the open file, in messages of up to [`DATA_LEN_MAX`] bytes.
    fn send_data(&mut self, pass: &Pass<'_>, offset: u64, bytes: &[u8]) -> Result<(), CopyError> {
        for (offset, bytes) in (offset..).step_by(DATA_LEN_MAX).zip(bytes.chunks(DATA_LEN_MAX)) {
            pass.watch.check()?;
            // While the writers are held, the service is down, and speed matters more than the limit.
            if self.rate > 0 && pass.watch.hold.is_none() {
                self.wait_for_rate_limit(pass, bytes.len())?;
            }

            let mut output = self.link.output();
            // The link only reports progress while the channel is idle. So add a report to each full message, and to
            // the start of each file.
            if bytes.len() == DATA_LEN_MAX || offset == 0 {
                output.push(&self.link.progress())?;
            }
            output.push(&Update::Data { offset, bytes })?;
        }
        Ok(())
    }

    /// Sleeps until the rate limit allows `len` more bytes.
    fn wait_for_rate_limit(&mut self, pass: &Pass<'_>, len: usize) -> Result<(), CopyError> {
        // Credit at most one tick of idle time, so that a long scan is not followed by a long burst.
        let earliest = Instant::now().checked_sub(TICK_INTERVAL).unwrap_or(self.next_data_at);
        let duration = Duration::from_secs_f64(len as f64 / self.rate as f64);
        self.next_data_at = self.next_data_at.max(earliest) + duration;
        while let Some(delay) = self.next_data_at.checked_duration_since(Instant::now()) {
            std::thread::sleep(delay.min(TICK_INTERVAL));
            pass.watch.check()?;
        }
        Ok(())
    }
}

impl Consumer for Sender<'_, '_> {
    fn accept(&mut self, tree: usize, growth: u64) -> Result<(), CopyError> {
        self.send_and_await_ready(&Update::Pass { tree, growth })
    }

    fn consume(&mut self, pass: &Pass<'_>) -> Result<Vec<Consumed>, CopyError> {
        let link = self.link;
        let mut files = pass.files().iter().peekable();
        let mut reader = BlockReader::default();
        let mut results = Vec::new();
        let mut parents = Parents { link, dirs: Vec::new(), entered: 0 };
        for (index, entry) in pass.scan.tree.iter().enumerate() {
            parents.leave_to(entry.depth)?;
            if entry.kind == Kind::Directory {
                parents.dirs.push(entry);
            }
            if let Some(file) = files.next_if(|file| file.index == index) {
                parents.enter()?;
                results.push(self.send_file(pass, file, &mut reader)?);
            } else if let Some(edit) = pass.scan.edits.get(&index) {
                parents.enter()?;
                self.send_edit(entry, edit)?;
            }
        }
        parents.leave_to(0)?;
        self.send_and_await_ready(&Update::Commit(pass.token)).map(|()| results)
    }
}

/// The directories above the current entry. The receiver only enters those that contain a change.
struct Parents<'p, 'a> {
    link: &'p Link<'a>,
    dirs: Vec<&'p Entry>,
    /// The number of `dirs`, from the top, that the receiver has entered.
    entered: usize,
}

impl Parents<'_, '_> {
    /// Makes the receiver enter the directories that it is not in yet.
    fn enter(&mut self) -> Result<(), CopyError> {
        // The receiver is in the top directory from the start of the pass.
        for dir in &self.dirs[self.entered.max(1)..] {
            self.link.push(&Update::Enter { name: &dir.name })?;
        }
        self.entered = self.dirs.len();
        Ok(())
    }

    /// Leaves directories until `depth` of them remain. The receiver only leaves those that it has entered.
    fn leave_to(&mut self, depth: usize) -> Result<(), CopyError> {
        while self.dirs.len() > depth {
            let dir = self.dirs.pop().expect("the list is not empty");
            if self.entered > self.dirs.len() {
                self.entered = self.dirs.len();
                self.link.push(&Update::Leave { attributes: dir.attributes.clone() })?;
            }
        }
        Ok(())
    }
}
