//! What a receiver remembers about one of its copies.
//!
//! A standby node has two copies, and each update changes the older one. That copy first *catches up* with the newer
//! one, which has kept a journal of its last update. On XFS and Btrfs, this clones the changed ranges, so the two
//! share all blocks again.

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

const STATUS: &str = "status";
const JOURNAL: &str = "journal";
/// The size above which a journal is dropped. The other copy then catches up by a complete local copy.
const JOURNAL_BYTES_MAX: u64 = 1 << 30;

/// A directory that a transfer fills.
#[derive(Clone, Debug)]
pub struct Destination {
    /// Its state must be [forgotten](crate::forget) before anything else changes the directory.
    pub copy: TrackedDir,
    /// The standby copy of the same volume on this host. Nothing may change it during the transfer.
    pub standby: Option<TrackedDir>,
}

/// The content of a copy that is complete, and on disk.
#[derive(Clone, Copy, Debug, Encode, Decode)]
struct Status {
    token: Token,
    compared_at: SystemTime,
    /// The token before the passes in the journal, and their number.
    journal: Option<(Token, u32)>,
}

/// Returns the identity of a directory. It also changes if another program replaces the directory's content.
fn identify(copy: &TrackedDir) -> io::Result<(Epoch, Stamp)> {
    let root = open_root(&copy.dir)?;
    Ok((Epoch::of(&root)?, Stamp::of(&root.metadata()?)))
}

fn load_status(copy: &TrackedDir) -> Option<Status> {
    let (identity, status): ((Epoch, Stamp), Status) = load(&copy.state.join(STATUS))?;
    (identity == identify(copy).ok()?).then_some(status)
}

/// One copy during a transfer.
pub(crate) struct Replica<'a> {
    copy: &'a TrackedDir,
    /// `None` if the content is unknown.
    status: Option<Status>,
    is_listed: bool,
}

impl<'a> Replica<'a> {
    /// Loads the status of a copy, and lets it catch up with the standby copy. `offered` is the sender's token.
    pub(crate) fn open(
        destination: &'a Destination,
        offered: Option<Token>,
        observer: &dyn Observer,
    ) -> Result<Self, CopyError> {
        let copy = &destination.copy;
        create_dir(&copy.state).map_err(CopyError::of_root)?;
        let mut replica = Self { copy, status: load_status(copy), is_listed: false };
        if let Some(standby) = &destination.standby {
            replica.catch_up(standby, offered, observer)?;
        }
        Ok(replica)
    }

    fn catch_up(
        &mut self,
        standby: &TrackedDir,
        offered: Option<Token>,
        observer: &dyn Observer,
    ) -> Result<(), CopyError> {
        let newer = load_status(standby);
        if let (Some(own), Some(newer)) = (self.status, newer) {
            if own.journal.is_some_and(|(since, _)| since == newer.token) {
                // An earlier transfer has already taken this copy further.
                return Ok(());
            }
            let passes = newer.journal.filter(|&(since, _)| since == own.token).map(|(_, passes)| passes);
            if let Some(passes) = passes.or_else(|| (own.token == newer.token).then_some(0)) {
                self.invalidate()?;
                match self.replay(standby, passes, observer) {
                    Ok(()) => return self.begin_journal(Status { token: newer.token, ..own }),
                    Err(error @ (CopyError::Cancelled | CopyError::DiskFull)) => return Err(error),
                    // Something has changed one of the copies.
                    Err(_) => {}
                }
            }
        }
        let is_offered = |status: Option<Status>| status.is_some_and(|status| Some(status.token) == offered);
        if is_offered(self.status) || !is_offered(newer) && !can_clone(&standby.dir, &self.copy.dir) {
            return Ok(());
        }
        self.invalidate()?;
        let mut updater = Updater::new(&self.copy.dir, false, observer)?;
        copy_tree(&standby.dir, &self.copy.dir, observer)?;
        updater.sync()?;
        newer.map_or(Ok(()), |newer| self.begin_journal(newer))
    }

    fn replay(&self, standby: &TrackedDir, passes: u32, observer: &dyn Observer) -> Result<(), CopyError> {
        if passes == 0 {
            return Ok(());
        }
        let journal = FileChannel(File::open(standby.state.join(JOURNAL)).map_err(CopyError::of_root)?);
        let root = open_root(&standby.dir).map_err(CopyError::of_root)?;
        let mut input = Input::new(&journal);
        let mut updater = Updater::new(&self.copy.dir, true, observer)?;
        (0..passes).try_for_each(|_| updater.apply(&mut input, Origin::Journal(&root)))?;
        updater.sync()
    }

    /// Stores the status of a copy that equals the standby copy.
    fn begin_journal(&mut self, status: Status) -> Result<(), CopyError> {
        remove(&self.copy.state.join(JOURNAL)).map_err(CopyError::of_root)?;
        self.store(Status { journal: Some((status.token, 0)), ..status })
    }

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

    pub(crate) fn has(&self, token: Option<Token>) -> bool {
        self.status.is_some_and(|status| Some(status.token) == token)
    }

    /// Decides whether the copy is listed, and returns the decision.
    pub(crate) fn choose_listing(&mut self, offered: Option<Token>, may_compare: bool) -> bool {
        let is_due = self.status.is_some_and(|status| self.copy.is_comparison_due(status.compared_at));
        self.is_listed = !self.has(offered) || may_compare && is_due;
        self.is_listed
    }

    /// Returns whether the copy has the content that the sender assumes.
    pub(crate) const fn is_complete(&self) -> bool {
        self.status.is_some() && !self.is_listed
    }

    /// Applies one pass, and writes it to disk. `commit` reads the token that follows it. Returns the number of bytes
    /// that were received.
    pub(crate) fn apply(
        &mut self,
        input: &mut Input<'_>,
        commit: impl FnOnce(&mut Input<'_>) -> Result<Token, CopyError>,
        observer: &dyn Observer,
    ) -> Result<u64, CopyError> {
        let before = self.status;
        self.invalidate()?;
        let mut journal = before.and_then(|status| status.journal);
        let open = || OpenOptions::new().append(true).create(true).open(self.copy.state.join(JOURNAL));
        let file = journal.map(|_| open().map(FileChannel)).transpose().map_err(CopyError::of_root)?;
        let mut output = file.as_ref().map(|file| Output::new(file));

        let mut updater = Updater::new(&self.copy.dir, before.is_some(), observer)?;
        updater.apply(input, Origin::Sender(output.as_mut()))?;
        let token = commit(input)?;
        updater.sync()?;

        let is_written = output.is_some_and(|mut output| output.flush().is_ok());
        let is_small = file.is_some_and(|file| file.0.metadata().is_ok_and(|meta| meta.len() <= JOURNAL_BYTES_MAX));
        journal = journal.filter(|_| is_written && is_small).map(|(since, passes)| (since, passes + 1));
        let compared_at = before.filter(|_| !self.is_listed).map_or_else(SystemTime::now, |status| status.compared_at);
        self.is_listed = false;
        self.store(Status { token, compared_at, journal }).map(|()| updater.received_bytes)
    }
}
