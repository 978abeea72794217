//! The receiver's side of a transfer.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};

use crate::attributes::Attributes;
use crate::blocks::{BLOCK_BYTES, BLOCK_LEN, hash};
use crate::error::CopyError;
use crate::hash_cache::{Blocks, HashCache};
use crate::inode::open_root;
use crate::listing::list;
use crate::protocol::{Channel, Input, Listed, Output, Update};
use crate::space::Space;
use crate::sys;
use crate::target::Target;
use crate::walker::{DISK_BLOCK_LEN, disk_usage};
use crate::writers::{Observer, check};

/// The number of written bytes after which the receiver starts writing a file to disk.
const WRITEBACK_BYTES: u64 = 4 << 20;
/// The highest number of files that are synced one by one. If more have changed, the receiver syncs
/// the file system, and so also waits for the writes of other programs.
const SYNCED_FILES_MAX: usize = 200;
/// The highest number of characters that are kept of the sender's error.
const MESSAGE_CHARS_MAX: usize = 1000;

/// A directory that a transfer fills. All directories of a transfer must be on one file system.
#[derive(Debug)]
pub struct Destination {
    pub dir: PathBuf,
    /// The cache from the last transfer into this directory, or an empty one. An error empties it.
    pub hashes: HashCache,
}

/// The result of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// The number of bytes that differed, in all passes.
    pub bytes: u64,
    /// The time for which the sender has paused its writers.
    pub pause: Duration,
}

/// Makes the directories equal to the sender's, in the same order, and writes them to disk.
///
/// After an error, the directories are incomplete. The next transfer keeps the data that has arrived.
pub fn receive(
    channel: &dyn Channel,
    destinations: &mut [Destination],
    observer: &dyn Observer,
) -> Result<Received, CopyError> {
    let is_synced = destinations.iter().all(|destination| destination.hashes.is_synced);
    let unsynced = if is_synced { Unsynced::Files(Vec::new()) } else { Unsynced::FileSystem };
    let received = Receiver::run(channel, destinations, observer, unsynced);
    for destination in destinations {
        match received {
            Ok(_) => destination.hashes.is_synced = true,
            Err(_) => destination.hashes = HashCache::default(),
        }
    }
    received
}

/// Like [`receive`], for directories that need not survive a crash.
pub(crate) fn receive_unsynced(
    channel: &dyn Channel,
    destinations: &[Destination],
    observer: &dyn Observer,
) -> Result<Received, CopyError> {
    Receiver::run(channel, destinations, observer, Unsynced::Ignored)
}

/// The changes that are not on disk yet.
enum Unsynced {
    Files(Vec<File>),
    FileSystem,
    Ignored,
}

impl Unsynced {
    /// Adds a file. `None` stands for a change that only a sync of the file system covers.
    fn add(&mut self, file: Option<File>) {
        match (&mut *self, file) {
            (Self::Files(files), Some(file)) if files.len() < SYNCED_FILES_MAX => files.push(file),
            (Self::Files(_), _) => *self = Self::FileSystem,
            (Self::FileSystem | Self::Ignored, _) => {}
        }
    }

    fn sync(&mut self, root: &File) -> io::Result<()> {
        match self {
            Self::Files(files) => {
                files.iter().for_each(sys::start_writeback);
                files.iter().try_for_each(File::sync_all)?;
            }
            Self::FileSystem => nix::unistd::syncfs(root)?,
            Self::Ignored => return Ok(()),
        }
        *self = Self::Files(Vec::new());
        Ok(())
    }
}

struct Receiver<'a> {
    observer: &'a dyn Observer,
    space: Space,
    unsynced: Unsynced,
    received_bytes: u64,
    done_bytes: u64,
    total_bytes: u64,
}

/// The regular file that is being received.
struct OpenFile {
    file: File,
    /// `None` for a new file.
    before: Option<Metadata>,
    len: u64,
    /// The hashes of the written blocks. `None` if the next pass has to read the file.
    written: Option<Blocks>,
    is_changed: bool,
    dirty_bytes: u64,
}

impl<'a> Receiver<'a> {
    fn run(
        channel: &dyn Channel,
        destinations: &[Destination],
        observer: &'a dyn Observer,
        unsynced: Unsynced,
    ) -> Result<Received, CopyError> {
        let first = destinations.first().ok_or(CopyError::Protocol("there is nothing to receive"))?;
        // A sync reports the write errors that occur after its directory was opened.
        let root = open_root(&first.dir).map_err(CopyError::of_root)?;
        let space = Space::of(&first.dir)?;
        let mut receiver = Self { observer, space, unsynced, received_bytes: 0, done_bytes: 0, total_bytes: 0 };
        let mut input = Input::new(channel);
        let mut output = Output::new(channel);
        match input.next()? {
            Update::Begin { sizes } if sizes.len() == destinations.len() => receiver.begin(&sizes, destinations)?,
            other => return Err(unexpected(&other)),
        }
        output.push(&Listed::Ready)?;
        let mut is_complete = false;
        loop {
            output.flush()?;
            check(observer, None)?;
            match input.next()? {
                Update::Pass => {
                    receiver.pass(channel, &mut input, destinations)?;
                    is_complete = true;
                }
                // Older senders may report their progress once more after a pass.
                Update::Progress { .. } => {}
                Update::Sync => {
                    receiver.unsynced.sync(&root).map_err(CopyError::of_root)?;
                    output.push(&Listed::Ready)?;
                }
                Update::Finish { pause } if is_complete => {
                    receiver.unsynced.sync(&root).map_err(CopyError::of_root)?;
                    return Ok(Received { bytes: receiver.received_bytes, pause });
                }
                other => return Err(unexpected(&other)),
            }
        }
    }

    fn begin(&mut self, sizes: &[u64], destinations: &[Destination]) -> Result<(), CopyError> {
        self.total_bytes = sizes.iter().fold(0, |sum, &size| size.saturating_add(sum));
        self.report(0);
        let mut needed = self.total_bytes;
        let available = self.space.available()?;
        // Only measure the existing files if that can make a difference.
        if needed > available {
            for destination in destinations {
                needed = needed.saturating_sub(disk_usage(&destination.dir, self.observer)?);
            }
        }
        if needed > available { Err(CopyError::NoSpace { needed, available }) } else { Ok(()) }
    }

    fn report(&mut self, done_bytes: u64) {
        self.done_bytes = done_bytes.clamp(self.done_bytes, self.total_bytes);
        self.observer.set_progress(self.done_bytes, self.total_bytes);
    }

    /// Lists the directories in another thread, while this one applies the sender's updates.
    fn pass(&mut self, channel: &dyn Channel, input: &mut Input<'_>, all: &[Destination]) -> Result<(), CopyError> {
        let list_all = || {
            let mut output = Output::new(channel);
            let listed = all.iter().try_for_each(|it| list(&it.dir, &it.hashes, &mut output));
            // If the sender has closed the channel, its reason can still be read.
            listed.inspect_err(|error| {
                if !matches!(error, CopyError::Stream(_)) {
                    channel.abort();
                }
            })
        };
        std::thread::scope(|scope| {
            let listing = std::thread::Builder::new().spawn_scoped(scope, list_all).map_err(CopyError::of_root)?;
            let applied = all.iter().try_for_each(|it| self.apply_tree(input, it)).inspect_err(|_| channel.abort());
            match (applied, listing.join().expect("listing does not panic")) {
                (Ok(()) | Err(CopyError::Stream(_)), Err(error)) if !matches!(error, CopyError::Stream(_)) => {
                    Err(error)
                }
                (applied, _) => applied,
            }
        })?;
        all.iter().for_each(|destination| destination.hashes.end_pass());
        self.report(self.total_bytes);
        Ok(())
    }

    fn apply_tree(&mut self, input: &mut Input<'_>, destination: &Destination) -> Result<(), CopyError> {
        let mut target = Target::new(&destination.dir)?;
        let mut open = None;
        while !target.is_finished() {
            check(self.observer, None)?;
            let update = input.next()?;
            self.space.charge(space_for(&update))?;
            let applied = match (update, &mut open) {
                (Update::Progress { done_bytes }, _) => {
                    self.report(done_bytes);
                    Ok(())
                }
                (Update::Enter { name }, None) => target.enter(name),
                (Update::Leave { attributes }, None) => {
                    target.leave(&attributes).map(|changed| self.add_if(changed.is_some(), changed))
                }
                (Update::Special { name, kind, attributes }, None) => {
                    target.ensure_special(name, &kind, &attributes).map(|is_changed| self.add_if(is_changed, None))
                }
                (Update::Link { name, path }, None) => {
                    target.ensure_link(name, path).map(|is_changed| self.add_if(is_changed, None))
                }
                (Update::File { name, len, is_new }, None) if i64::try_from(len).is_ok() => {
                    target.open_file(name, is_new).map(|(file, before)| {
                        let written = Some(Blocks::new());
                        open = Some(OpenFile { file, before, len, written, is_changed: is_new, dirty_bytes: 0 });
                    })
                }
                (Update::Data { first, bytes }, Some(file)) => self.write(file, first, bytes),
                (Update::Hole { first, end }, Some(file)) => file.punch(first, end),
                (Update::Close { attributes }, Some(_)) => {
                    open.take().map_or(Ok(()), |file| self.close(file, &attributes, &destination.hashes))
                }
                (other, _) => return Err(unexpected(&other)),
            };
            applied.map_err(|cause| target.error(cause))?;
        }
        Ok(())
    }

    fn add_if(&mut self, is_changed: bool, file: Option<File>) {
        if is_changed {
            self.unsynced.add(file);
        }
    }

    fn write(&mut self, open: &mut OpenFile, first: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = first.saturating_mul(BLOCK_BYTES);
        let len = bytes.len() as u64;
        if offset.saturating_add(len) > open.len {
            return Err(invalid_range());
        }
        open.file.write_all_at(bytes, offset)?;
        open.written.take_if(|written| written.len() > HashCache::BLOCKS_MAX);
        if let Some(written) = &mut open.written {
            written.extend((first..).zip(bytes.chunks(BLOCK_LEN).map(hash)));
        }
        open.is_changed = true;
        open.dirty_bytes += len;
        self.received_bytes += len;
        if open.dirty_bytes >= WRITEBACK_BYTES && !matches!(self.unsynced, Unsynced::Ignored) {
            sys::start_writeback(&open.file);
            open.dirty_bytes = 0;
        }
        Ok(())
    }

    fn close(&mut self, open: OpenFile, attributes: &Attributes, hashes: &HashCache) -> io::Result<()> {
        let OpenFile { file, before, len, written, mut is_changed, .. } = open;
        if before.as_ref().map_or(0, Metadata::len) != len {
            file.set_len(len)?;
            is_changed = true;
        }
        is_changed |= attributes.apply(&file)?;
        if let Some(written) = written {
            hashes.insert_finished(before.as_ref(), &file.metadata()?, written);
        }
        self.add_if(is_changed, Some(file));
        Ok(())
    }
}

impl OpenFile {
    fn punch(&mut self, first: u64, end: u64) -> io::Result<()> {
        let offset = |block: u64| i64::try_from(block.saturating_mul(BLOCK_BYTES)).map_err(|_| invalid_range());
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        self.written = None;
        self.is_changed = true;
        Ok(fallocate(&self.file, flags, offset(first)?, offset(end.saturating_sub(first))?)?)
    }
}

/// Returns roughly the most disk space that an update can take.
fn space_for(update: &Update<'_>) -> u64 {
    match update {
        Update::Data { bytes, .. } => (bytes.len() as u64).max(DISK_BLOCK_LEN),
        Update::Leave { attributes } | Update::Close { attributes } | Update::Special { attributes, .. } => {
            DISK_BLOCK_LEN + attributes.xattrs_len() as u64
        }
        Update::Enter { .. } | Update::Link { .. } | Update::Hole { .. } => DISK_BLOCK_LEN,
        _ => 0,
    }
}

fn invalid_range() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the sender sent blocks outside of the file")
}

fn unexpected(update: &Update<'_>) -> CopyError {
    let Update::Failed { message, is_temporary } = *update else {
        return CopyError::Protocol("a message is out of order");
    };
    let message = message.chars().filter(|character| !character.is_control()).take(MESSAGE_CHARS_MAX).collect();
    CopyError::Other { message, is_temporary }
}
