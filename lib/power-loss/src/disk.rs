//! A model of a disk that distinguishes durable data from data that a power cut can destroy.

use std::path::Path;
use std::{fs, io};

use rand::seq::IndexedRandom as _;
use rand::{Rng, RngExt as _};

use crate::tree::{DirectoryId, FileId, Tree, TreeEntry};

/// Size of the units that a disk writes atomically.
const SECTOR_LEN: usize = 512;
/// The maximum number of changes of directories that [`Loss::Latest`] undoes.
const RECENT_CHANGES: usize = 12;

/// A change of a file's content.
#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, data: Vec<u8> },
    Resize(usize),
}

impl Change {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write { offset, data } => {
                content.resize(content.len().max(offset + data.len()), 0);
                content[*offset..offset + data.len()].copy_from_slice(data);
            }
            Self::Resize(len) => content.resize(*len, 0),
        }
    }
}

#[derive(Debug, Default)]
struct File {
    /// The content that programs see.
    current: Vec<u8>,
    /// The content at the last sync.
    durable: Vec<u8>,
    /// Changes since the last sync.
    pending: Vec<Change>,
    /// Number of changes that were synced.
    synced: usize,
}

/// The effect of a power cut on data that was not synced.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Everything,
    Nothing,
    /// Loses all changes after a random point in time.
    Latest,
    /// Loses random sectors of each write, and the latest changes of random directories.
    Sectors,
    /// Keeps each file's current length, but loses unsynced writes: appended data reads as zeros.
    Data,
}

#[derive(Debug, Default)]
pub(crate) struct Disk {
    files: Vec<File>,
    pub(crate) tree: Tree,
}

/// A sync call that has not returned yet. When it returns, only changes made before it began become
/// durable. The `usize` values count those changes.
#[derive(Clone, Debug)]
pub(crate) enum PendingSync {
    File(FileId, usize),
    Directory(DirectoryId, usize),
    Everything(Vec<usize>, usize),
}

impl Disk {
    pub(crate) fn create_file(&mut self) -> FileId {
        self.files.push(File::default());
        self.files.len() - 1
    }

    pub(crate) fn len(&self, file: FileId) -> usize {
        self.files[file].current.len()
    }

    pub(crate) fn write(&mut self, file: FileId, offset: usize, data: Vec<u8>) {
        self.change(file, Change::Write { offset, data });
    }

    pub(crate) fn resize(&mut self, file: FileId, len: usize) {
        self.change(file, Change::Resize(len));
    }

    fn change(&mut self, file: FileId, change: Change) {
        let file = &mut self.files[file];
        change.apply(&mut file.current);
        file.pending.push(change);
    }

    pub(crate) fn begin_sync_of_file(&self, file: FileId) -> PendingSync {
        PendingSync::File(file, self.files[file].written())
    }

    pub(crate) fn begin_sync_of_directory(&self, directory: DirectoryId) -> PendingSync {
        PendingSync::Directory(directory, self.tree.len())
    }

    pub(crate) fn begin_sync_of_everything(&self) -> PendingSync {
        PendingSync::Everything(self.files.iter().map(File::written).collect(), self.tree.len())
    }

    pub(crate) fn end_sync(&mut self, sync: PendingSync) {
        match sync {
            PendingSync::File(file, written) => self.files[file].sync(written),
            PendingSync::Directory(directory, changes) => self.tree.sync(Some(directory), changes),
            PendingSync::Everything(written, changes) => {
                self.files.iter_mut().zip(written).for_each(|(file, written)| file.sync(written));
                self.tree.sync(None, changes);
            }
        }
    }

    /// Writes one of the possible states after a power cut to the directory `to`.
    pub(crate) fn write_after_power_cut(&self, to: &Path, random: &mut impl Rng) -> io::Result<()> {
        let losses = [Loss::Everything, Loss::Nothing, Loss::Latest, Loss::Sectors, Loss::Data];
        let loss = *losses.choose(random).expect("the list is not empty");
        let first_lost = self.tree.len().saturating_sub(random.random_range(0..=RECENT_CHANGES));
        let paths = self.tree.after_power_cut(|number| match loss {
            Loss::Everything => false,
            Loss::Nothing | Loss::Data => true,
            Loss::Latest => number < first_lost,
            Loss::Sectors => random.random_bool(0.25),
        });
        for (path, entry) in paths {
            let path = to.join(path);
            match entry {
                TreeEntry::Directory(_) => fs::create_dir(path)?,
                TreeEntry::File(file) => fs::write(path, self.files[file].after_power_cut(loss, random))?,
                TreeEntry::Link(target) => std::os::unix::fs::symlink(target, path)?,
            }
        }
        Ok(())
    }
}

impl File {
    /// Returns the total number of changes.
    fn written(&self) -> usize {
        self.synced + self.pending.len()
    }

    /// Makes the first `written` changes durable.
    fn sync(&mut self, written: usize) {
        for change in self.pending.drain(..written.saturating_sub(self.synced)) {
            change.apply(&mut self.durable);
            self.synced += 1;
        }
    }

    fn after_power_cut(&self, loss: Loss, random: &mut impl Rng) -> Vec<u8> {
        let mut content = self.durable.clone();
        match loss {
            Loss::Everything => {}
            Loss::Nothing => return self.current.clone(),
            Loss::Latest => {
                let kept = random.random_range(0..=self.pending.len());
                self.pending[..kept].iter().for_each(|change| change.apply(&mut content));
            }
            Loss::Sectors => self.pending.iter().for_each(|change| tear(change, &mut content, random)),
            Loss::Data => content.resize(self.current.len(), 0),
        }
        content
    }
}

/// Simulates a torn write: applies or skips each sector of a write, or a whole resize, at random.
fn tear(change: &Change, content: &mut Vec<u8>, random: &mut impl Rng) {
    let Change::Write { offset, data } = change else {
        if random.random() {
            change.apply(content);
        }
        return;
    };
    let mut start = 0;
    while start < data.len() {
        let end = ((offset + start) / SECTOR_LEN * SECTOR_LEN + SECTOR_LEN - offset).min(data.len());
        if random.random() {
            Change::Write { offset: offset + start, data: data[start..end].to_vec() }.apply(content);
        }
        start = end;
    }
}
