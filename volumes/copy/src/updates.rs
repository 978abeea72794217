//! Applies the updates of one pass to the receiver's tree.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::attributes::Attributes;
use crate::blocks::{BLOCK_BYTES, punch};
use crate::error::CopyError;
use crate::inode::open_root;
use crate::local_copy::Original;
use crate::protocol::{Input, Output, Update};
use crate::space::Space;
use crate::sys;
use crate::target::Target;
use crate::walker::DISK_BLOCK_LEN;
use crate::writers::{Observer, check};

/// The number of written bytes after which the receiver starts writing a file to disk.
const WRITEBACK_BYTES: u64 = 4 << 20;
/// The highest number of files that are synced one by one. If more have changed, the receiver syncs
/// the file system, and so also waits for the writes of other programs.
const SYNCED_FILES_MAX: usize = 200;
/// The highest number of characters that are kept of the sender's error.
const MESSAGE_CHARS_MAX: usize = 1000;

/// The changes that are not on disk yet.
enum Unsynced {
    /// Only these files and directories have changed.
    Files(Vec<File>),
    /// The whole file system must be synced: too many files have changed, or one that cannot be synced by itself.
    FileSystem,
}

impl Unsynced {
    fn add(&mut self, file: File) {
        match self {
            Self::Files(files) if files.len() < SYNCED_FILES_MAX => files.push(file),
            _ => *self = Self::FileSystem,
        }
    }
}

/// The origin of the updates.
pub(crate) enum Origin<'a, 'o> {
    /// The sender. The updates are added to the journal, if there is one.
    Sender(Option<&'a mut Output<'o>>),
    /// The journal of another copy, with the top directory of that copy.
    Journal(&'a File),
}

/// Changes one tree.
pub(crate) struct Updater<'a> {
    dir: &'a Path,
    /// The top directory. `syncfs` only reports the write errors that occur after its file was opened.
    root: File,
    observer: &'a dyn Observer,
    pub(crate) space: Space,
    unsynced: Unsynced,
    /// The new names of the files that a journal has renamed.
    renamed: HashSet<Vec<u8>>,
    pub(crate) received_bytes: u64,
}

/// The regular file that is being received.
struct OpenFile {
    file: File,
    len: u64,
    /// During a replay, the same file in the copy that the journal belongs to. `None` if a later pass removed it there.
    original: Option<Original>,
    is_changed: bool,
    /// The number of bytes that were written since the last start of a writeback.
    dirty_bytes: u64,
}

impl<'a> Updater<'a> {
    /// Prepares to change the tree in `dir`. `is_synced` says that its present content is known to be on disk.
    /// Otherwise, [`sync`](Self::sync) syncs the whole file system.
    pub(crate) fn new(dir: &'a Path, is_synced: bool, observer: &'a dyn Observer) -> Result<Self, CopyError> {
        Ok(Self {
            dir,
            root: open_root(dir).map_err(CopyError::of_root)?,
            observer,
            space: Space::of(dir)?,
            unsynced: if is_synced { Unsynced::Files(Vec::new()) } else { Unsynced::FileSystem },
            renamed: HashSet::new(),
            received_bytes: 0,
        })
    }

    /// Applies updates up to the end of the top directory.
    pub(crate) fn apply(&mut self, input: &mut Input<'_>, mut origin: Origin<'_, '_>) -> Result<(), CopyError> {
        let mut target = Target::new(self.dir)?;
        let mut open: Option<OpenFile> = None;
        while !target.is_finished() {
            check(self.observer, None)?;
            let update = input.next()?;
            self.space.charge(space_for(&update))?;
            if let Origin::Sender(Some(journal)) = &mut origin {
                record(journal, &update).map_err(|_| CopyError::DiskFull)?;
            }

            // Between `File` and `Close`, only the content of that file may change. At other times, only entries may.
            let applied = match (update, &mut open, &origin) {
                (Update::Progress { done_bytes, total_bytes }, ..) => {
                    self.observer.set_progress(done_bytes.min(total_bytes), total_bytes);
                    Ok(())
                }
                (Update::Enter { name }, None, _) => target.enter(name),
                (Update::NoCopyOnWrite, None, _) => {
                    target.is_next_file_overwritten = true;
                    Ok(())
                }
                (Update::Leave { attributes }, None, _) => target.leave(&attributes).map(|changed_dir| {
                    if let Some(dir) = changed_dir {
                        self.unsynced.add(dir);
                    }
                }),
                (Update::Remove { name }, None, _) => target.ensure_removed(name),
                (Update::Rename { from, to }, None, _) => {
                    if matches!(origin, Origin::Journal(_)) {
                        self.renamed.insert(to.to_vec());
                    }
                    target.rename(from, to)
                }
                (Update::Special { name, kind, attributes }, None, _) => {
                    target.ensure_special(name, &kind, &attributes).map(|is_changed| self.note_unopened(is_changed))
                }
                (Update::Link { name, path }, None, _) => {
                    target.ensure_link(name, path).map(|is_changed| self.note_unopened(is_changed))
                }
                (Update::File { name, len, kept }, None, _) if i64::try_from(len).is_ok() => {
                    self.open(&mut target, name, len, kept, &origin).map(|file| open = Some(file))
                }
                (Update::Data { offset, bytes }, Some(file), _) => self.write(file, offset, bytes),
                (Update::Hole(range), Some(file), _) => file.punch(range),
                (Update::Copy(range), Some(file), Origin::Journal(_)) => file.copy(range, self.observer),
                (Update::Close { attributes }, Some(_), _) => {
                    open.take().map_or(Ok(()), |file| self.close(file, &attributes))
                }
                (other, ..) => return Err(unexpected(&other)),
            };
            // A cancellation can make `applied` fail, and is then the better error.
            check(self.observer, None)?;
            applied.map_err(|cause| target.error(cause))?;
        }
        Ok(())
    }

    /// Writes the changes to disk.
    pub(crate) fn sync(&mut self) -> Result<(), CopyError> {
        match std::mem::replace(&mut self.unsynced, Unsynced::Files(Vec::new())) {
            Unsynced::Files(files) => {
                files.iter().for_each(sys::start_writeback);
                files.iter().try_for_each(File::sync_all).map_err(CopyError::of_root)
            }
            Unsynced::FileSystem => nix::unistd::syncfs(&self.root).map_err(CopyError::of_root),
        }
    }

    /// Records the change of a special file or a hard link. There is no open file to sync for such a change.
    fn note_unopened(&mut self, is_changed: bool) {
        if is_changed {
            self.unsynced = Unsynced::FileSystem;
        }
    }

    /// Handles [`Update::File`].
    fn open(
        &self,
        target: &mut Target,
        name: &[u8],
        len: u64,
        kept: Option<u64>,
        origin: &Origin<'_, '_>,
    ) -> io::Result<OpenFile> {
        let file = target.open_file(name, kept)?;
        let mut open = OpenFile { file, len, original: None, is_changed: kept != Some(len), dirty_bytes: 0 };
        if let Origin::Journal(root) = origin {
            // Set the length first: a partial last block can only be cloned to the end of a file.
            open.file.set_len(len)?;
            if self.renamed.contains(name) {
                // Earlier passes changed the file under its old name, which the other copy no longer has. Their data
                // was not copied, so copy the whole file now.
                open.original = Original::open(root, &target.path())?;
                open.copy(0..len, self.observer)?;
            }
            // An `Original` only reads forwards, so the updates that follow need a new one.
            open.original = Original::open(root, &target.path())?;
        }
        Ok(open)
    }

    fn write(&mut self, open: &mut OpenFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let len = bytes.len() as u64;
        if offset.saturating_add(len) > open.len {
            return Err(invalid_range());
        }
        open.file.write_all_at(bytes, offset)?;
        open.is_changed = true;
        open.dirty_bytes += len;
        self.received_bytes += len;
        // Start writing to disk now, so that the sync at the end of the pass is short.
        if open.dirty_bytes >= WRITEBACK_BYTES {
            sys::start_writeback(&open.file);
            open.dirty_bytes = 0;
        }
        Ok(())
    }

    fn close(&mut self, open: OpenFile, attributes: &Attributes) -> io::Result<()> {
        let OpenFile { file, len, mut is_changed, .. } = open;
        if file.metadata()?.len() != len {
            file.set_len(len)?;
        }
        is_changed |= attributes.apply(&file)?;
        if is_changed {
            self.unsynced.add(file);
        }
        Ok(())
    }
}

impl OpenFile {
    fn punch(&mut self, range: Range<u64>) -> io::Result<()> {
        if range.end > self.len {
            return Err(invalid_range());
        }
        self.is_changed = true;
        // Round up: otherwise, a partial block at the end of the file would stay allocated.
        punch(&self.file, range.start..range.end.next_multiple_of(BLOCK_BYTES))
    }

    fn copy(&mut self, range: Range<u64>, observer: &dyn Observer) -> io::Result<()> {
        self.is_changed = true;
        self.original.as_mut().map_or(Ok(()), |original| original.copy(&self.file, range, observer))
    }
}

/// Adds an update to a journal, without its data.
fn record(journal: &mut Output<'_>, update: &Update<'_>) -> Result<(), CopyError> {
    match update {
        Update::Progress { .. } => Ok(()),
        Update::Data { offset, bytes } => {
            journal.push(&Update::Copy(*offset..offset.saturating_add(bytes.len() as u64)))
        }
        other => journal.push(other),
    }
}

/// Returns roughly the most disk space that an update can take.
fn space_for(update: &Update<'_>) -> u64 {
    match update {
        Update::Data { bytes, .. } => (bytes.len() as u64).max(DISK_BLOCK_LEN),
        Update::Copy(range) => range.end.saturating_sub(range.start).min(u32::MAX.into()),
        Update::Leave { attributes } | Update::Close { attributes } | Update::Special { attributes, .. } => {
            DISK_BLOCK_LEN + attributes.xattrs_len() as u64
        }
        Update::Progress { .. } | Update::NoCopyOnWrite => 0,
        _ => DISK_BLOCK_LEN,
    }
}

fn invalid_range() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the sender sent blocks outside of the file")
}

/// Returns the error for a message that is not allowed at this point. For `Failed`, that is the sender's error.
pub(crate) fn unexpected(update: &Update<'_>) -> CopyError {
    let Update::Failed { message, is_temporary } = *update else {
        return CopyError::Protocol("a message is out of order");
    };
    CopyError::Other { message: sanitize(message), is_temporary }
}

/// Shortens a text of the sender, and removes its control characters.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).take(MESSAGE_CHARS_MAX).collect()
}
