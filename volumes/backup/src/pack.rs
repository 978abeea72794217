//! The format of packs: encrypted blobs, an encrypted header that lists them, and the length of that header.

use std::num::NonZeroU32;

use rustic_core::Id;
use rustic_core::repofile::BlobType;
use serde::{Deserialize, Serialize};

use crate::cipher::{Cipher, OVERHEAD_LEN, decompress};
use crate::repository::hash;

/// The length of the number at the end of a pack.
pub(crate) const TRAILER_LEN: u32 = 4;
/// The maximum size of a blob's content, in bytes. That of a directory has about 250 bytes for each file, and 130 for
/// each MiB of their data.
pub(crate) const CONTENT_LEN_MAX: usize = 1 << 30;
/// The bits in the first byte of a header's entry.
const IS_TREE: u8 = 1;
const IS_COMPRESSED: u8 = 2;

/// A blob and its place in a pack, in the format of an index file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Blob {
    pub(crate) id: Id,
    #[serde(rename = "type")]
    pub(crate) kind: BlobType,
    pub(crate) offset: u32,
    /// The number of bytes in the pack.
    pub(crate) length: u32,
    /// `None` if the blob is not compressed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uncompressed_length: Option<NonZeroU32>,
}

impl Blob {
    pub(crate) fn is_tree(&self) -> bool {
        self.kind == BlobType::Tree
    }

    /// Returns the length of the content.
    pub(crate) fn content_len(&self) -> u32 {
        self.uncompressed_length.map_or_else(|| self.length.saturating_sub(OVERHEAD_LEN as u32), NonZeroU32::get)
    }

    /// Returns the bytes that a pack has at the blob's place.
    pub(crate) fn cut<'a>(&self, pack: &'a [u8]) -> Option<&'a [u8]> {
        pack.get(self.offset as usize..)?.get(..self.length as usize)
    }

    /// Returns the content, or `None` if the stored bytes are damaged, or are those of another blob.
    pub(crate) fn decode(&self, cipher: &Cipher, stored: &[u8]) -> Option<Vec<u8>> {
        let len = self.content_len() as usize;
        let mut content = cipher.decrypt(stored)?;
        if self.uncompressed_length.is_some() {
            content = decompress(&content, len.min(CONTENT_LEN_MAX))?;
        }
        (content.len() == len && hash(&content) == self.id).then_some(content)
    }

    fn write_header_entry(&self, header: &mut Vec<u8>) {
        let compression = self.uncompressed_length.map_or(0, |_| IS_COMPRESSED);
        header.push(compression | if self.is_tree() { IS_TREE } else { 0 });
        header.extend(self.length.to_le_bytes());
        header.extend(self.uncompressed_length.iter().flat_map(|len| len.get().to_le_bytes()));
        header.extend(crate::backend::id_bytes(&self.id));
    }

    const fn header_entry_len(&self) -> u64 {
        if self.uncompressed_length.is_some() { 41 } else { 37 }
    }
}

/// Returns the size of the pack that has exactly these blobs, or `None` if they overlap or leave a gap.
pub(crate) fn expected_size(blobs: &[Blob]) -> Option<u64> {
    let mut spans: Vec<(u32, u32)> = blobs.iter().map(|blob| (blob.offset, blob.length)).collect();
    spans.sort_unstable();
    let mut end = 0;
    for (offset, length) in spans {
        if u64::from(offset) != end {
            return None;
        }
        end += u64::from(length);
    }
    let header: u64 = blobs.iter().map(Blob::header_entry_len).sum();
    Some(end + header + OVERHEAD_LEN as u64 + u64::from(TRAILER_LEN))
}

/// Returns the blobs that a header lists, or `None` if it is damaged.
pub(crate) fn parse_header(cipher: &Cipher, stored: &[u8]) -> Option<Vec<Blob>> {
    fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
        rest.split_off(..N)?.try_into().ok()
    }
    let header = cipher.decrypt(stored)?;
    let mut rest = header.as_slice();
    let mut blobs = Vec::new();
    let mut offset = 0;
    while let Some([flags]) = take(&mut rest) {
        let kind = if flags & IS_TREE == 0 { BlobType::Data } else { BlobType::Tree };
        let length = u32::from_le_bytes(take(&mut rest)?);
        let uncompressed_length = match flags & IS_COMPRESSED {
            0 => None,
            _ => Some(NonZeroU32::new(u32::from_le_bytes(take(&mut rest)?))?),
        };
        blobs.push(Blob { id: Id::new(take(&mut rest)?), kind, offset, length, uncompressed_length });
        offset = offset.checked_add(length)?;
    }
    Some(blobs)
}

/// Returns a new pack with these blobs of the pack `source`, and moves them to their places in it.
pub(crate) fn rebuild(cipher: &Cipher, source: &[u8], blobs: &mut [Blob]) -> Vec<u8> {
    let mut pack = Vec::new();
    for blob in &mut *blobs {
        let stored = blob.cut(source).expect("the caller has decoded the blob");
        blob.offset = pack.len() as u32;
        pack.extend(stored);
    }
    append_header(cipher, blobs, &mut pack);
    pack
}

/// Completes a pack that has the content of `blobs`, in their order.
pub(crate) fn append_header(cipher: &Cipher, blobs: &[Blob], pack: &mut Vec<u8>) {
    let mut header = Vec::new();
    blobs.iter().for_each(|blob| blob.write_header_entry(&mut header));
    let header = cipher.encrypt(&header);
    pack.extend(&header);
    pack.extend((header.len() as u32).to_le_bytes());
}
