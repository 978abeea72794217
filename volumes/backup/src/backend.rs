//! Adapts a [`Storage`] to `rustic_core`. Checks the files that are read, and saves round trips.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};

use crate::outcome::{Result, Status, temporary};
use crate::storage::{Kind, Name, Span, Storage};

/// The maximum size of the cached packs with directories, in bytes. The oldest one is dropped first.
const TREE_CACHE_LEN_MAX: usize = 64 << 20;

pub(crate) struct Backend {
    storage: Box<dyn Storage>,
    status: Arc<Status>,
    tree_packs: Mutex<VecDeque<(Id, Bytes)>>,
    /// The parts of packs that threads are working on, each with its offset.
    windows: Mutex<Vec<(Id, u32, Bytes)>>,
    /// The snapshots that [`Self::commit`] will write, so that a backup saves all of them or none.
    held_snapshots: Mutex<Vec<(Name, Bytes)>>,
}

impl Backend {
    pub(crate) fn new(storage: Box<dyn Storage>, status: Arc<Status>) -> Self {
        let (tree_packs, windows, held_snapshots) = Default::default();
        Self { storage, status, tree_packs, windows, held_snapshots }
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// Writes the new snapshots, unless the job has failed.
    pub(crate) fn commit(&self) -> Result<()> {
        self.status.check()?;
        let held = std::mem::take(&mut *lock(&self.held_snapshots));
        held.into_iter().try_for_each(|(name, content)| self.storage.write(name, content))
    }

    /// Calls `work`, and meanwhile answers reads of a pack from `content`, which starts at `offset`.
    pub(crate) fn with_window<T>(&self, pack: Id, offset: u32, content: Bytes, work: impl FnOnce() -> T) -> T {
        lock(&self.windows).push((pack, offset, content));
        let result = work();
        lock(&self.windows).retain(|window| (window.0, window.1) != (pack, offset));
        result
    }

    /// Calls the storage, unless the job has failed. An error makes the job fail.
    fn call<T>(&self, call: impl FnOnce(&dyn Storage) -> Result<T>) -> RusticResult<T> {
        self.status.check().and_then(|()| call(&*self.storage)).map_err(|error| {
            self.status.fail(error.clone());
            RusticError::new(ErrorKind::Backend, error.message)
        })
    }

    fn read(&self, name: Name, span: Option<Span>) -> RusticResult<Bytes> {
        let content = self.call(|storage| match storage.read(name, span)? {
            None if name.kind == Kind::Index => Err(temporary("the repository's index was replaced while it was read")),
            content => Ok(content),
        })?;
        content.map(Bytes::from).ok_or_else(|| damage(name, "is missing"))
    }

    /// Returns a whole pack with directories. The next directory is usually in the same pack.
    fn tree_pack(&self, id: &Id) -> RusticResult<Bytes> {
        let mut packs = lock(&self.tree_packs);
        if let Some((_, content)) = packs.iter().find(|(cached, _)| cached == id) {
            return Ok(content.clone());
        }
        let content = self.read(name(FileType::Pack, id), None)?;
        packs.push_back((*id, content.clone()));
        while packs.len() > 1 && packs.iter().map(|(_, content)| content.len()).sum::<usize>() > TREE_CACHE_LEN_MAX {
            packs.pop_front();
        }
        Ok(content)
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.storage.describe()
    }

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let files = self.call(|storage| storage.list(kind(file_type)))?;
        Ok(files.iter().map(|file| (Id::new(file.name.id), file.size_bytes.try_into().unwrap_or(u32::MAX))).collect())
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        let name = name(file_type, id);
        Some(self.read(name, None)?).filter(|content| name.matches(content)).ok_or_else(|| damage(name, "is damaged"))
    }

    fn read_partial(&self, file_type: FileType, id: &Id, is_tree: bool, offset: u32, len: u32) -> RusticResult<Bytes> {
        let cut = |start: u32, content: &Bytes| {
            let first = offset.checked_sub(start)? as usize;
            content.get(first..first + len as usize).map(|part| content.slice_ref(part))
        };
        let cached = lock(&self.windows).iter().filter(|it| it.0 == *id).find_map(|it| cut(it.1, &it.2));
        let name = name(file_type, id);
        let part = match cached {
            Some(part) => Some(part),
            None if is_tree => cut(0, &self.tree_pack(id)?),
            None => cut(offset, &self.read(name, Some(Span { offset, len }))?),
        };
        part.ok_or_else(|| damage(name, "is too short"))
    }

    fn warmup_path(&self, file_type: FileType, id: &Id) -> String {
        name(file_type, id).path()
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, file_type: FileType, id: &Id, _is_tree: bool, content: BytesList) -> RusticResult<()> {
        let name = name(file_type, id);
        let mut parts = content.into_vec();
        let content = if parts.len() == 1 { parts.remove(0) } else { Bytes::from(parts.concat()) };
        if name.kind == Kind::Snapshot {
            lock(&self.held_snapshots).push((name, content));
            return Ok(());
        }
        self.call(|storage| storage.write(name, content))
    }

    fn remove(&self, file_type: FileType, id: &Id, _is_tree: bool) -> RusticResult<()> {
        self.call(|storage| storage.remove(name(file_type, id)))
    }
}

const fn kind(file_type: FileType) -> Kind {
    match file_type {
        FileType::Config => Kind::Config,
        FileType::Key => Kind::Key,
        FileType::Snapshot => Kind::Snapshot,
        FileType::Index => Kind::Index,
        FileType::Pack => Kind::Pack,
    }
}

pub(crate) fn name(file_type: FileType, id: &Id) -> Name {
    Name { kind: kind(file_type), id: id_bytes(id) }
}

pub(crate) fn id_bytes(id: &Id) -> [u8; 32] {
    let mut bytes = [0; 32];
    hex::decode_to_slice(id.to_hex().as_str(), &mut bytes).expect("an ID has 32 bytes");
    bytes
}

fn damage(name: Name, problem: &str) -> Box<RusticError> {
    RusticError::new(ErrorKind::Verification, format!("the repository's file {} {problem}", name.path()))
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
