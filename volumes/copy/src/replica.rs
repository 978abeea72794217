//! Remembers what one of the receiver's copies contains, and keeps two alternating copies in step.
//!
//! A standby node has two copies of a volume. Each transfer changes the older copy, so the newer one stays usable if
//! the transfer fails. After a successful transfer, the two swap their roles.
//!
//! The sender only knows the content of the newer copy. So the older copy first *catches up* with the newer one, on the
//! receiver's own disk. For that, each copy keeps a *journal*: the messages of its last transfer, without their data.
//! On XFS and Btrfs, catching up clones the changed ranges, so the two copies share all their blocks again.

use std::fs::{File, OpenOptions};
use std::io;
use std::time::SystemTime;

use bincode::{Decode, Encode};

use crate::error::CopyError;
use crate::inode::open_root;
use crate::local_copy::{can_clone, copy_tree};
use crate::protocol::{FileChannel, Input, Output, Token};
use crate::stamp::{Epoch, Stamp};
use crate::state_dir::{create_dir, load, remove, save};
use crate::tree::TrackedDir;
use crate::updates::{Origin, Updater};
use crate::writers::Observer;

// The names of the files in the state directory of a copy.
const STATUS: &str = "status";
const JOURNAL: &str = "journal";
/// The size above which a journal is dropped. The other copy then catches up by a complete local copy.
const JOURNAL_BYTES_MAX: u64 = 1 << 30;

/// A directory that a transfer fills.
#[derive(Clone, Debug)]
pub struct Destination {
    /// The directory to change. Before anything other than a transfer changes it, call [`forget`](crate::forget) for
    /// its state.
    pub copy: TrackedDir,
    /// The standby copy of the same volume on this host. Nothing may change it during the transfer.
    pub standby: Option<TrackedDir>,
}

/// The record of a copy that is complete and on disk. It is deleted before the copy changes.
#[derive(Clone, Copy, Debug, Encode, Decode)]
struct Status {
    token: Token,
    /// The time of the last full comparison.
    compared_at: SystemTime,
    /// `None` if the copy has no usable journal.
    journal: Option<Journal>,
}

/// The description of a journal: applying its passes to the content `since` results in the content of its copy.
#[derive(Clone, Copy, Debug, Encode, Decode)]
struct Journal {
    since: Token,
    passes: u32,
}

impl Status {
    /// Returns how many passes of the journal lead from the content `older` to this copy's content. Returns `None` if
    /// the journal does not start there.
    fn passes_since(self, older: Token) -> Option<u32> {
        match self.journal {
            Some(journal) if journal.since == older => Some(journal.passes),
            _ if self.token == older => Some(0),
            _ => None,
        }
    }
}

/// Returns the identity of a directory. It also changes if another program replaces the directory's content.
fn identify(copy: &TrackedDir) -> io::Result<(Epoch, Stamp)> {
    let root = open_root(&copy.dir)?;
    Ok((Epoch::of(&root)?, Stamp::of(&root.metadata()?)))
}

/// Returns the status of a copy, or `None` if it has none or the directory has changed since.
fn load_status(copy: &TrackedDir) -> Option<Status> {
    let (identity, status): ((Epoch, Stamp), Status) = load(&copy.state.join(STATUS))?;
    (identity == identify(copy).ok()?).then_some(status)
}

/// One copy during a transfer.
pub(crate) struct Replica<'a> {
    copy: &'a TrackedDir,
    /// `None` if the content is unknown.
    status: Option<Status>,
    /// Whether the sender has got a listing of the copy, and no pass has followed yet.
    is_listed: bool,
}

impl<'a> Replica<'a> {
    /// Loads the status of a copy, and lets it catch up with the standby copy.
    pub(crate) fn open(
        destination: &'a Destination,
        sender_token: Option<Token>,
        observer: &dyn Observer,
    ) -> Result<Self, CopyError> {
        let copy = &destination.copy;
        create_dir(&copy.state).map_err(CopyError::of_root)?;
        let mut replica = Self { copy, status: load_status(copy), is_listed: false };
        if let Some(standby) = &destination.standby {
            replica.catch_up(standby, sender_token, observer)?;
        }
        Ok(replica)
    }

    /// Makes this copy equal to the standby copy, unless that would not save any work.
    fn catch_up(
        &mut self,
        standby: &TrackedDir,
        sender_token: Option<Token>,
        observer: &dyn Observer,
    ) -> Result<(), CopyError> {
        let standby_status = load_status(standby);

        // The cheap way: replay the standby copy's journal.
        if let (Some(own), Some(newer)) = (self.status, standby_status) {
            if own.journal.is_some_and(|journal| journal.since == newer.token) {
                // This copy has already caught up in an earlier transfer, which did not finish.
                return Ok(());
            }
            if let Some(passes) = newer.passes_since(own.token) {
                self.invalidate()?;
                match self.replay(standby, passes, observer) {
                    Ok(()) => return self.begin_journal(Status { token: newer.token, ..own }),
                    Err(error @ (CopyError::Cancelled | CopyError::DiskFull)) => return Err(error),
                    // Something else has changed one of the copies, so the journal does not fit.
                    Err(_) => {}
                }
            }
        }

        if self.has(sender_token) {
            // The sender can continue from this copy as it is.
            return Ok(());
        }
        let sender_knows_standby = standby_status.is_some_and(|status| Some(status.token) == sender_token);
        if !sender_knows_standby && !can_clone(&standby.dir, &self.copy.dir) {
            // The sender needs a listing in any case, and a local copy would not save disk space either.
            return Ok(());
        }

        // The expensive way: copy all files. The updater is only needed for its `sync`, and must be created first.
        self.invalidate()?;
        let mut updater = Updater::new(&self.copy.dir, false, observer)?;
        copy_tree(&standby.dir, &self.copy.dir, observer)?;
        updater.sync()?;
        match standby_status {
            Some(status) => self.begin_journal(status),
            None => Ok(()),
        }
    }

    /// Applies the passes in the journal of the standby copy to this copy, and writes it to disk.
    fn replay(&self, standby: &TrackedDir, passes: u32, observer: &dyn Observer) -> Result<(), CopyError> {
        if passes == 0 {
            return Ok(());
        }
        let journal = FileChannel(File::open(standby.state.join(JOURNAL)).map_err(CopyError::of_root)?);
        let root = open_root(&standby.dir).map_err(CopyError::of_root)?;
        let mut input = Input::new(&journal);
        let mut updater = Updater::new(&self.copy.dir, true, observer)?;
        for _ in 0..passes {
            updater.apply(&mut input, Origin::Journal(&root))?;
        }
        updater.sync()
    }

    /// Records that this copy now equals the standby copy, and starts an empty journal.
    fn begin_journal(&mut self, status: Status) -> Result<(), CopyError> {
        remove(&self.copy.state.join(JOURNAL)).map_err(CopyError::of_root)?;
        self.store(Status { journal: Some(Journal { since: status.token, passes: 0 }), ..status })
    }

    /// Deletes the status. Must be called before the copy changes.
    fn invalidate(&mut self) -> Result<(), CopyError> {
        self.status = None;
        remove(&self.copy.state.join(STATUS)).map_err(CopyError::of_root)
    }

    fn store(&mut self, status: Status) -> Result<(), CopyError> {
        let identity = identify(self.copy).map_err(CopyError::of_root)?;
        save(&self.copy.state.join(STATUS), &(identity, status)).map_err(CopyError::of_root)?;
        self.status = Some(status);
        Ok(())
    }

    /// Returns whether the copy has the content that `token` stands for.
    pub(crate) fn has(&self, token: Option<Token>) -> bool {
        self.status.is_some_and(|status| Some(status.token) == token)
    }

    /// Decides whether the sender needs a listing: if it does not know the copy, or if a full comparison is due.
    pub(crate) fn choose_listing(&mut self, sender_token: Option<Token>, may_compare: bool) -> bool {
        let is_due = self.status.is_some_and(|status| self.copy.is_comparison_due(status.compared_at));
        self.is_listed = !self.has(sender_token) || (may_compare && is_due);
        self.is_listed
    }

    /// Returns whether the copy has the content that the sender assumes.
    pub(crate) const fn is_complete(&self) -> bool {
        self.status.is_some() && !self.is_listed
    }

    /// Applies one pass, and writes it to disk. `commit` reads the token that ends the pass. Returns the number of
    /// bytes of file content that were received.
    pub(crate) fn apply(
        &mut self,
        input: &mut Input<'_>,
        commit: impl FnOnce(&mut Input<'_>) -> Result<Token, CopyError>,
        observer: &dyn Observer,
    ) -> Result<u64, CopyError> {
        let before = self.status;
        self.invalidate()?;

        let old_journal = before.and_then(|status| status.journal);
        let journal_file = match old_journal {
            Some(_) => Some(self.open_journal().map_err(CopyError::of_root)?),
            None => None,
        };
        let mut journal_output = journal_file.as_ref().map(|file| Output::new(file));

        let mut updater = Updater::new(&self.copy.dir, before.is_some(), observer)?;
        updater.apply(input, Origin::Sender(journal_output.as_mut()))?;
        let token = commit(input)?;
        updater.sync()?;

        // The journal only saves time. Give it up if it is incomplete or too large.
        let is_written = journal_output.is_some_and(|mut output| output.flush().is_ok());
        let is_small =
            journal_file.is_some_and(|file| file.0.metadata().is_ok_and(|meta| meta.len() <= JOURNAL_BYTES_MAX));
        let journal = match old_journal {
            Some(journal) if is_written && is_small => Some(Journal { passes: journal.passes + 1, ..journal }),
            _ => None,
        };
        let compared_at = match before {
            Some(status) if !self.is_listed => status.compared_at,
            // The pass after a listing is a full comparison.
            _ => SystemTime::now(),
        };
        self.is_listed = false;
        self.store(Status { token, compared_at, journal })?;
        Ok(updater.received_bytes)
    }

    fn open_journal(&self) -> io::Result<FileChannel> {
        OpenOptions::new().append(true).create(true).open(self.copy.state.join(JOURNAL)).map(FileChannel)
    }
}
