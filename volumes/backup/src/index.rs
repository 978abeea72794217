//! The index of a repository, compared with the packs that the target really has.
//!
//! An index only makes claims. A pack can be lost or damaged after it was written, and each node that has made a
//! backup can add an index file with any content.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::{FileType, Id, OpenStatus, ReadBackend as _, jiff};
use serde::{Deserialize, Serialize};
use skep_model::work::Damage;

use crate::backend::{self, lock};
use crate::outcome::Result;
use crate::pack::{self, Blob, TRAILER_LEN};
use crate::repository::{Repository, hash, in_parallel};
use crate::storage::{FILE_LEN_MAX, Kind};

/// The maximum number of packs in an index file that a repair adds.
const PACKS_PER_FILE_MAX: usize = 100;

/// The content of an index file. The unused fields are here so that `rustic_core` can read each file that Skep can.
#[derive(Default, Serialize, Deserialize)]
struct IndexFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    supersedes: Option<Vec<Id>>,
    packs: Vec<Pack>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    packs_to_delete: Vec<Pack>,
}

/// A pack, as an index file describes it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub(crate) id: Id,
    pub(crate) blobs: Vec<Blob>,
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u32>,
}

/// One claim about a pack.
pub(crate) struct Entry {
    pub(crate) pack: Pack,
    /// The index file with the claim. `None` if it is not stored yet.
    pub(crate) file: Option<Id>,
    /// Whether pruning has marked the pack for deletion.
    is_marked: bool,
    /// Whether nothing has contradicted the claim so far.
    pub(crate) is_usable: bool,
}

impl Entry {
    pub(crate) const fn new(id: Id, blobs: Vec<Blob>, is_usable: bool) -> Self {
        Self { pack: Pack { id, blobs, time: None, size: None }, file: None, is_marked: false, is_usable }
    }

    /// Returns whether the entry only notes a leftover pack for deletion, without its blobs.
    pub(crate) const fn is_leftover(&self) -> bool {
        self.is_marked && self.pack.blobs.is_empty()
    }
}

/// All entries of all index files.
#[derive(Default)]
pub(crate) struct Index {
    pub(crate) entries: Vec<Entry>,
    /// The size of each pack in the target.
    pub(crate) sizes: BTreeMap<Id, u64>,
    /// The index files that cannot be decoded.
    unreadable: BTreeSet<Id>,
}

impl Index {
    /// Reads the index. An entry is usable if the target lists its pack with the right size.
    pub(crate) fn load(repository: &Repository<OpenStatus>) -> Result<Self> {
        let storage = repository.backend.storage();
        let index = Mutex::new(Self::default());
        in_parallel(&storage.list(Kind::Index)?, |listed| {
            let id = Id::new(listed.name.id);
            let read = || repository.backend.read_full(FileType::Index, &id).ok();
            let stored = (listed.size_bytes <= FILE_LEN_MAX as u64).then(read).flatten();
            let decoded = stored.and_then(|stored| repository.cipher.decode_file(&stored, FILE_LEN_MAX));
            match decoded.filter(IndexFile::has_valid_times) {
                Some(file) => lock(&index).add_file(id, file),
                None => drop(lock(&index).unreadable.insert(id)),
            }
            repository.status.check()
        })?;
        let mut index = std::mem::take(&mut *lock(&index));

        // A pack is written before its index file, so the packs are listed last.
        index.sizes = storage.list(Kind::Pack)?.iter().map(|it| (Id::new(it.name.id), it.size_bytes)).collect();
        for entry in &mut index.entries {
            let Some(&size) = index.sizes.get(&entry.pack.id) else { continue };
            let is_right = |claimed: u32| u64::from(claimed) == size;
            entry.is_usable = entry.is_leftover()
                || pack::expected_size(&entry.pack.blobs) == Some(size) && entry.pack.size.is_none_or(is_right);
        }
        Ok(index)
    }

    fn add_file(&mut self, id: Id, file: IndexFile) {
        for (packs, is_marked) in [(file.packs, false), (file.packs_to_delete, true)] {
            let entry = |pack| Entry { pack, file: Some(id), is_marked, is_usable: false };
            self.entries.extend(packs.into_iter().map(entry));
        }
    }

    /// Adds an entry that is not usable yet for each pack that no index file names. Its index file may be lost, or
    /// someone has put a lost pack back.
    pub(crate) fn add_unindexed_packs(&mut self, repository: &Repository<OpenStatus>) -> Result<()> {
        let described = self.entries.iter().filter(|entry| entry.is_usable).map(|entry| entry.pack.id);
        let described: BTreeSet<Id> = described.collect();
        let unindexed: Vec<_> = self.sizes.iter().filter(|(id, _)| !described.contains(id)).collect();
        let entries = Mutex::new(&mut self.entries);
        in_parallel(&unindexed, |&(&id, &size)| {
            if let Some(blobs) = read_header(repository, id, size) {
                lock(&entries).push(Entry::new(id, blobs, false));
            }
            repository.status.check()
        })
    }

    /// Returns the paths of the first files that are known to be lost or damaged.
    pub(crate) fn damaged_files(&self) -> Vec<String> {
        let bad = self.entries.iter().filter(|entry| !entry.is_usable && !entry.is_marked && entry.file.is_some());
        let packs = bad.map(|entry| backend::name(FileType::Pack, &entry.pack.id).path());
        let files = self.unreadable.iter().map(|id| backend::name(FileType::Index, id).path());
        packs.chain(files).collect::<BTreeSet<_>>().into_iter().take(Damage::FILES_MAX).collect()
    }

    /// Returns the blobs that a new backup may refer to. It uploads all other data again.
    pub(crate) fn reusable_blobs(&self) -> impl Iterator<Item = &Blob> {
        self.entries.iter().filter(|entry| entry.is_usable && !entry.is_marked).flat_map(|entry| &entry.pack.blobs)
    }

    /// Returns the new content of each index file that has an entry that is not usable.
    fn corrected_files(&self) -> BTreeMap<Id, IndexFile> {
        let wrong = self.entries.iter().filter(|entry| !entry.is_usable).filter_map(|entry| entry.file);
        let mut files: BTreeMap<Id, IndexFile> = wrong.map(|id| (id, IndexFile::default())).collect();
        for entry in self.entries.iter().filter(|entry| entry.is_usable) {
            if let Some(file) = entry.file.and_then(|id| files.get_mut(&id)) {
                let packs = if entry.is_marked { &mut file.packs_to_delete } else { &mut file.packs };
                packs.push(entry.pack.clone());
            }
        }
        files
    }

    /// Makes the stored index consist of the usable entries. Deletes no pack, so this loses nothing.
    pub(crate) fn repair(&self, repository: &Repository<OpenStatus>) -> Result<()> {
        let storage = repository.backend.storage();
        let corrected = self.corrected_files();
        let new = self.entries.iter().filter(|entry| entry.is_usable && entry.file.is_none());
        let new: Vec<Pack> = new.map(|entry| entry.pack.clone()).collect();
        let added = new.chunks(PACKS_PER_FILE_MAX).map(|it| IndexFile { packs: it.to_vec(), ..IndexFile::default() });
        let added: Vec<IndexFile> = added.collect();

        for file in corrected.values().chain(&added) {
            if !file.packs.is_empty() || !file.packs_to_delete.is_empty() {
                let content = file.encode(repository);
                storage.write(backend::name(FileType::Index, &hash(&content)), content)?;
            }
        }
        corrected.keys().chain(&self.unreadable).try_for_each(|id| storage.remove(backend::name(FileType::Index, id)))
    }
}

impl IndexFile {
    fn has_valid_times(&self) -> bool {
        let mut times = self.packs.iter().chain(&self.packs_to_delete).filter_map(|pack| pack.time.as_ref());
        times.all(|time| time.parse::<jiff::Timestamp>().is_ok())
    }

    fn encode(&self, repository: &Repository<OpenStatus>) -> Bytes {
        repository.cipher.encrypt(&serde_json::to_vec(self).expect("an index can be written as JSON")).into()
    }
}

/// Returns the content of an index file for packs that were just written.
pub(crate) fn to_json(packs: Vec<(Id, Vec<Blob>)>) -> Vec<u8> {
    // Pruning leaves recent packs alone.
    let time = Some(jiff::Timestamp::now().to_string());
    let packs = packs.into_iter().map(|(id, blobs)| Pack { id, blobs, time: time.clone(), size: None }).collect();
    serde_json::to_vec(&IndexFile { packs, ..IndexFile::default() }).expect("an index can be written as JSON")
}

fn read_header(repository: &Repository<OpenStatus>, pack: Id, size: u64) -> Option<Vec<Blob>> {
    let read = |offset, len| repository.backend.read_partial(FileType::Pack, &pack, false, offset, len).ok();
    let end = u32::try_from(size).ok().filter(|&size| size as usize <= FILE_LEN_MAX)?.checked_sub(TRAILER_LEN)?;
    let len = u32::from_le_bytes(read(end, TRAILER_LEN)?[..].try_into().ok()?);
    pack::parse_header(&repository.cipher, &read(end.checked_sub(len)?, len)?)
}
