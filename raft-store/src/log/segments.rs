//! The format of the log's segments.
//!
//! A segment is a series of records, each with its length in four bytes. Records are only ever added, also to truncate
//! the log. Each is sealed together with its position and the tag of its predecessor. So a record that a power cut has
//! left behind the end of the log never verifies, not even if later records happen to end where it begins.

use std::io;

use serde::{Deserialize, Serialize};
use skep_model::encoding;

use super::damaged;
use crate::raft_types::{Entry, LogId};
use crate::seal::RecordCipher;
use crate::segment_files::Segment;

const CONTEXT: &str = "segment";
const HEADER_LEN: usize = 4;
const TAG_LEN: usize = 16;
/// The bits of a watermark that hold the offset. Segments are numbered from 1, so such a watermark exceeds any log index.
const OFFSET_BITS: u32 = 36;

/// New variants come last.
#[derive(Serialize, Deserialize)]
pub(super) enum Record {
    /// The first record of each segment: where the previous segment ends, and the index of the next entry.
    Start {
        previous: Position,
        next: u64,
    },
    Entry(Entry),
    /// Deletes the entry `next`, and all later ones.
    Truncate {
        next: u64,
    },
    Committed(LogId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

impl Position {
    pub(super) const fn watermark(self) -> u64 {
        (self.segment << OFFSET_BITS) + self.offset
    }
}

/// The bytes of one record, including its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) start: Position,
    len: u64,
}

impl Extent {
    /// Reads a record other than the first one of its segment.
    pub(super) fn read(self, segment: &dyn Segment, cipher: &RecordCipher) -> io::Result<Record> {
        let Position { segment: number, offset } = self.start;
        let unreadable = || damaged(format!("the record at byte {offset} of log segment {number} is damaged"));
        let bytes = segment.read(offset - TAG_LEN as u64, self.len + TAG_LEN as u64)?;
        let (&previous_tag, bytes) = bytes.split_first_chunk().ok_or_else(unreadable)?;
        let read = Cursor { position: self.start, previous_tag }.read(cipher, bytes)?;
        Ok(read.ok_or_else(unreadable)?.0)
    }
}

/// The place of the next record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    pub(super) position: Position,
    previous_tag: [u8; TAG_LEN],
}

impl Cursor {
    pub(super) const fn at_start_of(segment: u64) -> Self {
        Self { position: Position { segment, offset: 0 }, previous_tag: [0; TAG_LEN] }
    }

    /// Adds a record to `buffer`, and moves behind it.
    pub(super) fn write(&mut self, cipher: &RecordCipher, record: &Record, buffer: &mut Vec<u8>) -> Extent {
        let sealed = cipher.seal(CONTEXT, &self.key(), &encoding::encode_serde(record));
        let len = u32::try_from(sealed.len()).expect("a proposal is far below 4 GiB");
        buffer.extend_from_slice(&len.to_be_bytes());
        buffer.extend_from_slice(&sealed);
        self.advance(&sealed)
    }

    /// Reads the record at the start of `bytes`, and moves behind it. Returns `None` unless it verifies.
    pub(super) fn read(&mut self, cipher: &RecordCipher, bytes: &[u8]) -> io::Result<Option<(Record, Extent)>> {
        let Some((&len, rest)) = bytes.split_first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let Some(sealed) = rest.get(..u32::from_be_bytes(len) as usize) else { return Ok(None) };
        let Ok(plain) = cipher.open(CONTEXT, &self.key(), sealed) else { return Ok(None) };
        let record = encoding::decode_serde(&plain).map_err(|error| damaged(error.to_string()))?;
        Ok(Some((record, self.advance(sealed))))
    }

    fn key(&self) -> [u8; 16 + TAG_LEN] {
        let mut key = [0; _];
        key[..8].copy_from_slice(&self.position.segment.to_be_bytes());
        key[8..16].copy_from_slice(&self.position.offset.to_be_bytes());
        key[16..].copy_from_slice(&self.previous_tag);
        key
    }

    fn advance(&mut self, sealed: &[u8]) -> Extent {
        let extent = Extent { start: self.position, len: (HEADER_LEN + sealed.len()) as u64 };
        self.position.offset += extent.len;
        self.previous_tag = *sealed.last_chunk().expect("a sealed record ends with its tag");
        extent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seal::DataKey;

    fn count_records(cipher: &RecordCipher, segment: u64, bytes: &[u8]) -> usize {
        let mut cursor = Cursor::at_start_of(segment);
        let next = || cursor.read(cipher, &bytes[usize::try_from(cursor.position.offset).unwrap()..]).unwrap();
        std::iter::from_fn(next).count()
    }

    #[test]
    fn fuzz_segments() {
        let cipher = RecordCipher::new(&DataKey::generate());
        let cipher = std::panic::AssertUnwindSafe(&cipher);
        bolero::check!().with_iterations(200).for_each(|input: &[u8]| {
            let (mut cursor, mut bytes) = (Cursor::at_start_of(1), Vec::new());
            cursor.write(&cipher, &Record::Truncate { next: 1 }, &mut bytes);
            assert_eq!(count_records(&cipher, 1, &[&bytes, input].concat()), 1);

            // A record that verifies may still have any content, if a later version has written it.
            let sealed = cipher.seal(CONTEXT, &cursor.key(), &[&[encoding::FORMAT_VERSION], input].concat());
            let record = [&u32::try_from(sealed.len()).unwrap().to_be_bytes(), sealed.as_slice()].concat();
            assert!(!matches!(cursor.read(&cipher, &record), Ok(None)), "such a record must not end the log silently");
        });
    }

    #[test]
    fn stale_or_changed_record_ends_the_segment() {
        let cipher = RecordCipher::new(&DataKey::generate());
        let written = |count: u64| {
            let (mut cursor, mut bytes) = (Cursor::at_start_of(1), Vec::new());
            for next in 0..count {
                cursor.write(&cipher, &Record::Truncate { next }, &mut bytes);
            }
            bytes
        };
        let (mut bytes, first_again) = (written(3), written(1));
        assert_eq!(count_records(&cipher, 1, &bytes), 3);
        assert_eq!(count_records(&cipher, 2, &bytes), 0, "the file has another number");
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(count_records(&cipher, 1, &changed), at / first_again.len(), "byte {at} is changed");
            assert_eq!(count_records(&cipher, 1, &bytes[..at]), at / first_again.len(), "the file has {at} bytes");
        }
        bytes[..first_again.len()].copy_from_slice(&first_again);
        assert_eq!(count_records(&cipher, 1, &bytes), 1, "the others are from before a power cut");
    }
}
