//! Compresses and encrypts blobs, collects them in packs, and writes the packs and their index.

use std::cell::RefCell;
use std::collections::{HashSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustic_core::repofile::{BlobType, SnapshotFile};
use rustic_core::{FileType, Id, OpenStatus, WriteBackend as _};
use sha2::{Digest as _, Sha256};

use crate::backend::{id_bytes, lock};
use crate::cipher::COMPRESSED;
use crate::index::{self, Index};
use crate::outcome::{Result, permanent, temporary};
use crate::pack::{self, Blob};
use crate::repository::{Repository, explain, hash};
use crate::storage::FILE_LEN_MAX;

/// The limits of a pack, whatever the repository's configuration says.
const PACK_LEN_MAX: u64 = 64 << 20;
const PACK_BLOBS_MAX: usize = 10_000;
/// The number of packs that are written at the same time. Further ones wait.
const UPLOADS_MAX: usize = 3;
/// An index file is written after this many blobs, or after this time. A backup that is interrupted keeps that data.
const INDEX_BLOBS_MAX: usize = 50_000;
const INDEX_INTERVAL: Duration = Duration::from_secs(300);

thread_local! {
    static COMPRESSOR: RefCell<Option<zstd::bulk::Compressor<'static>>> = const { RefCell::new(None) };
}

/// The writer of new blobs. Several threads can use it. Each error also makes the job fail.
pub(super) struct Packer<'a> {
    repository: &'a Repository<OpenStatus>,
    /// The level of zstd. `None` if the repository is not compressed.
    level: Option<i32>,
    /// The blobs that the repository has, or is about to get. The flag is set for trees.
    known: Mutex<HashSet<(bool, [u8; 32])>>,
    data: Mutex<OpenPack>,
    trees: Mutex<OpenPack>,
    uploads: Mutex<Uploads>,
    /// The size of the repository's packs before this backup.
    stored_bytes: u64,
    added_bytes: AtomicU64,
}

#[derive(Default)]
struct OpenPack {
    content: Vec<u8>,
    blobs: Vec<Blob>,
}

struct Uploads {
    running: VecDeque<(JoinHandle<Id>, Vec<Blob>)>,
    /// The packs that are stored, and that no index file names yet.
    unindexed: Vec<(Id, Vec<Blob>)>,
    indexed_at: Instant,
}

impl<'a> Packer<'a> {
    pub(super) fn new(repository: &'a Repository<OpenStatus>, index: Index) -> Result<Self> {
        let level = repository.rustic.config().zstd().map_err(explain(&repository.status, "write the backup"))?;
        Ok(Self {
            repository,
            level,
            known: Mutex::new(index.reusable_blobs().map(|blob| (blob.is_tree(), id_bytes(&blob.id))).collect()),
            data: Mutex::default(),
            trees: Mutex::default(),
            uploads: Mutex::new(Uploads {
                running: VecDeque::new(),
                unindexed: Vec::new(),
                indexed_at: Instant::now(),
            }),
            stored_bytes: index.sizes.values().sum(),
            added_bytes: AtomicU64::new(0),
        })
    }

    pub(super) fn has(&self, kind: BlobType, id: [u8; 32]) -> bool {
        lock(&self.known).contains(&(kind == BlobType::Tree, id))
    }

    pub(super) fn added_bytes(&self) -> u64 {
        self.added_bytes.load(Ordering::Relaxed)
    }

    /// Stores a blob unless the repository has it. Returns its ID.
    pub(super) fn add(&self, kind: BlobType, content: &[u8]) -> Result<[u8; 32]> {
        let id: [u8; 32] = Sha256::digest(content).into();
        if lock(&self.known).insert((kind == BlobType::Tree, id)) {
            self.add_new(kind, Id::new(id), content).inspect_err(|error| self.repository.status.fail(error.clone()))?;
        }
        Ok(id)
    }

    fn add_new(&self, kind: BlobType, id: Id, content: &[u8]) -> Result<()> {
        // Data that does not get smaller is stored as it is.
        let compressed = self.compress(content)?.filter(|compressed| compressed.len() < content.len());
        let uncompressed_length = compressed.as_ref().and_then(|_| NonZeroU32::new(content.len() as u32));
        let stored = self.repository.cipher.encrypt(compressed.as_deref().unwrap_or(content));
        if content.len() > pack::CONTENT_LEN_MAX || stored.len() > FILE_LEN_MAX / 2 {
            // Such a backup could not be restored.
            return Err(permanent(
                "cannot back up the volume: one directory has millions of files, or terabytes of data",
            ));
        }
        let total = self.stored_bytes + self.added_bytes.fetch_add(stored.len() as u64, Ordering::Relaxed);
        // Packs grow with the repository, as those of `rustic_core` do. Pruning rewrites much smaller ones.
        let (len, growth, len_max) = self.repository.rustic.config().packsize(kind);
        let growth = if kind == BlobType::Data { u64::from(growth) * total.isqrt() } else { 0 };
        let wanted_len = (u64::from(len) + growth).min(len_max.into()).min(PACK_LEN_MAX);

        let mut open = lock(if kind == BlobType::Data { &self.data } else { &self.trees });
        let offset = open.content.len() as u32;
        open.blobs.push(Blob { id, kind, offset, length: stored.len() as u32, uncompressed_length });
        open.content.extend_from_slice(&stored);
        if (open.content.len() as u64) < wanted_len && open.blobs.len() < PACK_BLOBS_MAX {
            return Ok(());
        }
        let full = std::mem::take(&mut *open);
        drop(open);
        self.upload(full)
    }

    fn compress(&self, content: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(level) = self.level else { return Ok(None) };
        let compressed = COMPRESSOR.with_borrow_mut(|compressor| match compressor {
            Some(compressor) => compressor.compress(content),
            None => compressor.insert(zstd::bulk::Compressor::new(level)?).compress(content),
        });
        compressed.map(Some).map_err(|error| permanent(format!("cannot compress the backup: {error}")))
    }

    /// Starts writing a pack. Waits while too many others are being written.
    fn upload(&self, OpenPack { mut content, blobs }: OpenPack) -> Result<()> {
        if blobs.is_empty() {
            return Ok(());
        }
        pack::append_header(&self.repository.cipher, &blobs, &mut content);
        let mut uploads = lock(&self.uploads);
        self.await_uploads(&mut uploads, UPLOADS_MAX - 1)?;
        let backend = self.repository.backend.clone();
        let thread = std::thread::Builder::new().spawn(move || {
            let id = hash(&content);
            // The backend records an error as that of the job.
            drop(backend.write_bytes(FileType::Pack, &id, false, content.into()));
            id
        });
        uploads
            .running
            .push_back((thread.map_err(|error| temporary(format!("cannot start a thread: {error}")))?, blobs));
        let blobs: usize = uploads.unindexed.iter().map(|(_, blobs)| blobs.len()).sum();
        if blobs >= INDEX_BLOBS_MAX || uploads.indexed_at.elapsed() >= INDEX_INTERVAL {
            self.write_index(&mut uploads)?;
        }
        Ok(())
    }

    fn await_uploads(&self, uploads: &mut Uploads, running_max: usize) -> Result<()> {
        while uploads.running.len() > running_max
            && let Some((thread, blobs)) = uploads.running.pop_front()
        {
            let id = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.repository.status.check()?;
            uploads.unindexed.push((id, blobs));
        }
        self.repository.status.check()
    }

    fn write_index(&self, uploads: &mut Uploads) -> Result<()> {
        uploads.indexed_at = Instant::now();
        if uploads.unindexed.is_empty() {
            return Ok(());
        }
        self.write_file(FileType::Index, &index::to_json(std::mem::take(&mut uploads.unindexed))).map(drop)
    }

    fn write_file(&self, kind: FileType, json: &[u8]) -> Result<Id> {
        let compressed = self.compress(json)?.map(|compressed| [&[COMPRESSED], &compressed[..]].concat());
        let stored = self.repository.cipher.encrypt(compressed.as_deref().unwrap_or(json));
        let id = hash(&stored);
        let written = self.repository.backend.write_bytes(kind, &id, false, stored.into());
        written.map(|()| id).map_err(explain(&self.repository.status, "write the backup"))
    }

    /// Writes all blobs so far, and their index.
    pub(super) fn flush(&self) -> Result<()> {
        for open in [&self.data, &self.trees] {
            let pack = std::mem::take(&mut *lock(open));
            self.upload(pack)?;
        }
        let mut uploads = lock(&self.uploads);
        self.await_uploads(&mut uploads, 0)?;
        self.write_index(&mut uploads)
    }

    /// Passes a snapshot to the backend, which holds it until the commit. Returns its ID.
    pub(super) fn hold_snapshot(&self, snapshot: &SnapshotFile) -> Result<Id> {
        self.write_file(FileType::Snapshot, &serde_json::to_vec(snapshot).expect("a snapshot can be written as JSON"))
    }
}
