//! Extended attributes of files in archives, such as capabilities.
//!
//! An archive stores them in PAX records before the header of the file. The `tar` crate ends a
//! record at its first line break, but the value of an attribute may contain line breaks.
//! Therefore, [`PaxRecordParser`] parses the records itself. This parser sees all bytes of the
//! archive before the `tar` crate does.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use tar::EntryType;
use xattr::FileExt as _;

/// Prefix of the names of PAX records that contain extended attributes.
pub(super) const PREFIX: &str = "SCHILY.xattr.";
const BLOCK_LEN: usize = 512;
/// The maximum total length of a file's PAX records, in bytes.
const RECORDS_LEN_MAX: u64 = 1 << 20;
/// Byte offsets of the `isextended` flag in the header of a GNU sparse file: the offset in the
/// first header block, and the offset in all later blocks. If the flag is set, another header block
/// follows.
const SPARSE_CONTINUES: [usize; 2] = [482, 504];

/// The name and value of an extended attribute.
pub(super) type Attribute = (String, Vec<u8>);

/// Returns whether images may contain the extended attribute `name`. Attributes are restricted
/// because some of them control which files overlayfs shows.
pub(super) fn is_allowed(name: &[u8]) -> bool {
    let is_user_attribute = name.starts_with(b"user.") && !name.starts_with(b"user.overlay.");
    is_user_attribute
        || matches!(name, b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default")
}

/// Sets the extended attributes of a file. Ignores attributes that the file system does not
/// support.
pub(super) fn set(file: &File, attributes: &[Attribute]) -> io::Result<()> {
    for (name, value) in attributes {
        match file.set_xattr(name, value) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
            set => set?,
        }
    }
    Ok(())
}

/// A parser for the PAX records (extended headers) in a tar archive. It keeps the records of the
/// current file, which is the file whose header was read last.
#[derive(Debug, Default)]
pub(super) struct PaxRecordParser {
    /// The received part of the current header block.
    block: Vec<u8>,
    /// The number of data bytes before the next header block.
    data_left: u64,
    /// Whether the data before the next header block consists of PAX records for the next file.
    is_records: bool,
    records_of_next: Vec<u8>,
    records: Vec<u8>,
    /// Whether the next block continues a sparse file's header.
    is_sparse: bool,
    /// The length of the sparse file's data in the archive, in bytes.
    sparse_len: u64,
    /// The total length of the sparse file's header blocks after the first one, in bytes.
    sparse_header_len: u64,
    has_long_header: bool,
}

impl PaxRecordParser {
    pub(super) fn read(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.data_left > 0 {
                let len = usize::try_from(self.data_left).unwrap_or(usize::MAX).min(bytes.len());
                if self.is_records {
                    self.records_of_next.extend_from_slice(&bytes[..len]);
                }
                self.data_left -= len as u64;
                bytes = &bytes[len..];
                continue;
            }
            let len = (BLOCK_LEN - self.block.len()).min(bytes.len());
            self.block.extend_from_slice(&bytes[..len]);
            bytes = &bytes[len..];
            if self.block.len() == BLOCK_LEN {
                self.read_header();
                self.block.clear();
            }
        }
    }

    fn read_header(&mut self) {
        let block = &self.block;
        if self.is_sparse {
            self.sparse_header_len += BLOCK_LEN as u64;
            self.has_long_header |= self.sparse_header_len > RECORDS_LEN_MAX;
            self.is_sparse = block[SPARSE_CONTINUES[1]] != 0;
            self.data_left = if self.is_sparse { 0 } else { self.sparse_len };
            return;
        }
        if block.iter().all(|byte| *byte == 0) {
            return;
        }
        let header = tar::Header::from_byte_slice(block);
        let kind = header.entry_type();
        let mut len = header.entry_size().unwrap_or(0);
        self.is_records = kind == EntryType::XHeader && len <= RECORDS_LEN_MAX;
        self.has_long_header |= len > RECORDS_LEN_MAX
            && matches!(
                kind,
                EntryType::XHeader | EntryType::XGlobalHeader | EntryType::GNULongName | EntryType::GNULongLink
            );
        match kind {
            EntryType::XHeader => self.records_of_next.clear(),
            EntryType::XGlobalHeader | EntryType::GNULongName | EntryType::GNULongLink => {}
            _ => {
                self.records = std::mem::take(&mut self.records_of_next);
                let size = records(&self.records).find(|(key, _)| *key == b"size");
                let size = size.and_then(|(_, value)| std::str::from_utf8(value).ok()?.parse().ok());
                len = size.unwrap_or(len);
            }
        }
        let padded = len.checked_next_multiple_of(BLOCK_LEN as u64).unwrap_or(u64::MAX);
        if kind == EntryType::GNUSparse && block[SPARSE_CONTINUES[0]] != 0 {
            self.is_sparse = true;
            self.sparse_len = padded;
            self.sparse_header_len = 0;
        } else {
            self.data_left = padded;
        }
    }

    /// Returns whether the archive has an extended header larger than 1 MiB: PAX records, a GNU
    /// long name, or the list of a sparse file's parts.
    pub(super) const fn has_long_header(&self) -> bool {
        self.has_long_header
    }

    /// Returns the PAX records of the current file.
    pub(super) fn records(&self) -> PaxRecords {
        PaxRecords(self.records.clone())
    }
}

/// The extended header (PAX records) of a file in an archive.
#[derive(Clone, Debug, Default)]
pub(super) struct PaxRecords(Vec<u8>);

impl PaxRecords {
    /// Returns the value of the record with the name `key`, if it exists and is valid UTF-8.
    pub(super) fn text(&self, key: &str) -> Option<String> {
        let (_, value) = records(&self.0).filter(|(name, _)| *name == key.as_bytes()).last()?;
        String::from_utf8(value.to_vec()).ok()
    }

    /// Returns the extended attributes, without those that images may not contain.
    pub(super) fn attributes(&self) -> Vec<Attribute> {
        let named = records(&self.0).filter_map(|(key, value)| Some((key.strip_prefix(PREFIX.as_bytes())?, value)));
        let allowed = named.filter(|(name, _)| is_allowed(name));
        allowed.map(|(name, value)| (String::from_utf8_lossy(name).into_owned(), value.to_vec())).collect()
    }
}

/// Parses PAX records in the format `LENGTH KEY=VALUE\n`. `LENGTH` is the length of the whole
/// record, including the length itself.
fn records(mut bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let space = bytes.iter().position(|byte| *byte == b' ')?;
        let len: usize = std::str::from_utf8(&bytes[..space]).ok()?.parse().ok()?;
        let record = bytes.get(space + 1..len)?.strip_suffix(b"\n")?;
        bytes = &bytes[len..];
        let equals = record.iter().position(|byte| *byte == b'=')?;
        Some((&record[..equals], &record[equals + 1..]))
    })
}

/// Returns the extended attributes of the file at `path` as PAX records. Omits attributes that
/// images may not contain.
pub(super) fn to_records(path: &Path) -> io::Result<Vec<Attribute>> {
    let mut records = Vec::new();
    for name in xattr::list(path).into_iter().flatten().filter(|name| is_allowed(name.as_bytes())) {
        if let Some(value) = xattr::get(path, &name)? {
            records.push((format!("{PREFIX}{}", name.to_string_lossy()), value));
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_belong_to_the_next_file_and_may_contain_line_breaks() {
        let capability = b"\x01\0\0\x02\x0a\0\0\0=\n\n";
        let mut archive = tar::Builder::new(Vec::new());
        let mut append = |name: &str, content: &[u8], attributes: &[(&str, &[u8])]| {
            archive.append_pax_extensions(attributes.iter().copied()).unwrap();
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, name, content).unwrap();
        };
        let key = |name: &str| format!("{PREFIX}{name}");
        let (allowed, hidden) = (key("security.capability"), key("trusted.overlay.redirect"));
        let long = "d".repeat(120);
        append("first", b"12345", &[(&allowed, capability), (&hidden, b"/etc")]);
        append(&long, &[7; 600], &[]);
        append("last", b"", &[(&key("user.a"), b"b")]);
        let bytes = archive.into_inner().unwrap();
        for step in [1, 7, 512, 10_000] {
            let mut reader = PaxRecordParser::default();
            let mut seen = Vec::new();
            for chunk in bytes.chunks(step) {
                reader.read(chunk);
                let attributes = reader.records().attributes();
                if seen.last() != Some(&attributes) {
                    seen.push(attributes);
                }
            }
            let last = vec![("user.a".to_owned(), b"b".to_vec())];
            assert_eq!(seen.last(), Some(&last), "{step}");
            if step <= BLOCK_LEN {
                let first = vec![("security.capability".to_owned(), capability.to_vec())];
                assert_eq!(seen, [vec![], first, vec![], last], "{step}");
            }
        }
    }
}
