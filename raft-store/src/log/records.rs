//! Reads and writes single records, with their encryption. Each call may block.

use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_model::encoding;

use super::damaged;
use super::segments::{Extent, Record};
use crate::disk::{Disk, KeyRange, Table};
use crate::raft_types::Entry;
use crate::seal::{DataKey, RecordCipher};

const LOG: &str = "log";
const META: &str = "meta";

pub(super) const VOTE: &str = "vote";
/// The ID of the last entry that was deleted after a snapshot.
pub(super) const PURGED: &str = "purged";
/// The ID of the last committed entry. A `Record::Committed` in a segment overrides it.
pub(super) const COMMITTED: &str = "committed";
/// The number of the log's first segment. Earlier ones only wait for their deletion.
pub(super) const FIRST_SEGMENT: &str = "first-segment";

/// The place of a log entry on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Location {
    /// In sled. Entries are written there until the first segment is started.
    Table,
    Segment(Extent),
}

pub(super) struct Records {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) cipher: RecordCipher,
    pub(super) table: Arc<dyn Table>,
    meta: Arc<dyn Table>,
}

impl Records {
    pub(super) fn open(disk: Arc<dyn Disk>, key: &DataKey) -> io::Result<Self> {
        Ok(Self { table: disk.table(LOG)?, meta: disk.table(META)?, cipher: RecordCipher::new(key), disk })
    }

    pub(super) fn entry(&self, index: u64, location: Location) -> io::Result<Entry> {
        let missing = || damaged(format!("log entry {index} is missing"));
        let entry: Entry = match location {
            Location::Table => {
                let key = index.to_be_bytes();
                self.unseal(LOG, &key, &self.table.get(&key)?.ok_or_else(missing)?)?
            }
            Location::Segment(extent) => {
                let opened = self.disk.segment(extent.start.segment);
                let segment = opened.map_err(|it| if it.kind() == io::ErrorKind::NotFound { missing() } else { it })?;
                let Record::Entry(entry) = extent.read(&*segment, &self.cipher)? else { return Err(missing()) };
                entry
            }
        };
        if entry.log_id.index == index { Ok(entry) } else { Err(missing()) }
    }

    pub(super) fn add_to_table(&self, entry: &Entry) -> io::Result<()> {
        let key = entry.log_id.index.to_be_bytes();
        self.table.insert(&key, &self.cipher.seal(LOG, &key, &encoding::encode_serde(entry)))
    }

    pub(super) fn read_meta<T: DeserializeOwned>(&self, key: &str) -> io::Result<Option<T>> {
        let sealed = self.meta.get(key.as_bytes())?;
        sealed.map(|sealed| self.unseal(META, key.as_bytes(), &sealed)).transpose()
    }

    pub(super) fn write_meta<T: Serialize>(&self, key: &str, value: &T) -> io::Result<()> {
        self.meta.insert(key.as_bytes(), &self.cipher.seal(META, key.as_bytes(), &encoding::encode_serde(value)))
    }

    fn unseal<T: DeserializeOwned>(&self, table: &str, key: &[u8], sealed: &[u8]) -> io::Result<T> {
        let plain = self.cipher.open(table, key, sealed).map_err(|error| damaged(error.to_string()))?;
        encoding::decode_serde(&plain).map_err(|error| damaged(error.to_string()))
    }
}

/// Returns the keys of a table that start with the numbers in `range`.
pub(super) fn keys(range: impl RangeBounds<u64>) -> KeyRange {
    let bound = |bound: Bound<&u64>| bound.map(|number| number.to_be_bytes().to_vec());
    (bound(range.start_bound()), bound(range.end_bound()))
}
