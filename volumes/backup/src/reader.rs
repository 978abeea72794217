//! Reads blobs from any of the places that the index names for them.

use rustic_core::repofile::{BlobType, Tree};
use rustic_core::{FileType, Id, OpenStatus, ReadBackend as _, TreeId};
use skep_model::work::WorkError;

use crate::backend;
use crate::index::Index;
use crate::outcome::{Result, permanent};
use crate::pack::Blob;
use crate::repository::Repository;
use crate::storage::FILE_LEN_MAX;

/// A place at which the index expects a blob.
#[derive(Clone, Copy)]
pub(crate) struct Location {
    pub(crate) pack: Id,
    pub(crate) blob: Blob,
    is_usable: bool,
}

/// A repository, and the locations of all its blobs.
pub(crate) struct Reader<'a> {
    pub(crate) repository: &'a Repository<OpenStatus>,
    /// Sorted by blob. The usable locations of a blob come first.
    locations: Vec<Location>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(repository: &'a Repository<OpenStatus>, index: Index) -> Self {
        let mut locations = Vec::new();
        for entry in index.entries {
            let blobs = entry.pack.blobs.into_iter().filter(|blob| blob.length as usize <= FILE_LEN_MAX);
            locations.extend(blobs.map(|blob| Location { pack: entry.pack.id, blob, is_usable: entry.is_usable }));
        }
        locations.sort_unstable_by_key(|location| (location.blob.id, !location.is_usable, location.pack));
        Self { repository, locations }
    }

    fn locations(&self, kind: BlobType, id: Id) -> impl Iterator<Item = &Location> {
        let first = self.locations.partition_point(|location| location.blob.id < id);
        let found = self.locations[first..].iter().take_while(move |location| location.blob.id == id);
        found.filter(move |location| location.blob.kind == kind)
    }

    /// Returns whether a blob is in a pack that is not known to be lost or damaged.
    pub(crate) fn has(&self, kind: BlobType, id: Id) -> bool {
        self.locations(kind, id).any(|location| location.is_usable)
    }

    /// Returns the most likely location of a file's blob. Only reads the blob if the index contradicts itself about
    /// the length.
    pub(crate) fn locate(&self, id: Id) -> Result<Location> {
        let first = *self.locations(BlobType::Data, id).next().ok_or_else(|| self.missing(BlobType::Data, id))?;
        if self.locations(BlobType::Data, id).all(|other| other.blob.content_len() == first.blob.content_len()) {
            return Ok(first);
        }
        self.read(BlobType::Data, id).map(|(location, _)| location)
    }

    /// Returns the content of a blob, after checking its hash.
    pub(crate) fn blob(&self, kind: BlobType, id: Id) -> Result<Vec<u8>> {
        self.read(kind, id).map(|(_, content)| content)
    }

    pub(crate) fn tree(&self, id: TreeId) -> Result<Tree> {
        let content = self.blob(BlobType::Tree, *id)?;
        serde_json::from_slice(&content).map_err(|error| permanent(format!("directory {id} is damaged: {error}")))
    }

    fn read(&self, kind: BlobType, id: Id) -> Result<(Location, Vec<u8>)> {
        let Repository { backend, cipher, status, .. } = self.repository;
        for &location in self.locations(kind, id) {
            let Location { pack, blob, .. } = location;
            let stored = backend.read_partial(FileType::Pack, &pack, blob.is_tree(), blob.offset, blob.length);
            status.check()?;
            if let Some(content) = stored.ok().and_then(|stored| blob.decode(cipher, &stored)) {
                return Ok((location, content));
            }
        }
        Err(self.missing(kind, id))
    }

    fn missing(&self, kind: BlobType, id: Id) -> WorkError {
        let cause = match self.locations(kind, id).next() {
            Some(location) => {
                format!(
                    "the repository's file {} is damaged or missing",
                    backend::name(FileType::Pack, &location.pack).path()
                )
            }
            None => format!("the repository is damaged: it lacks blob {id}"),
        };
        permanent(format!("{cause}. 'skep backup verify' and 'skep backup ls' show which backups are intact"))
    }
}
