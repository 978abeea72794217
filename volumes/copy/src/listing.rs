//! Tells the sender which files the receiver has: [`list`] writes the listing, and [`import`] reads it.
//!
//! A listing has the hashes of all content, so the receiver must read its whole copy. It only does that if the sender
//! does not know the copy, or if a full comparison is due.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::block_table::{BlockTable, HOLE};
use crate::blocks::{BLOCK_BYTES, BlockHash, BlockReader, DataFinder, block_lens, windows};
use crate::content::error_at;
use crate::error::{CopyError, shown_path};
use crate::inode::Inode;
use crate::pass::Source;
use crate::protocol::{Input, Listed, Output};
use crate::stamp::id_of;
use crate::tracker::Tracker;
use crate::tree::{Chunk, Entry, Kind, MemoryBudget, Paths, Record, SMALL_LEN_MAX, Tree};
use crate::walker::{DISK_BLOCK_LEN, Step, Walker};
use crate::writers::{Observer, check};

/// Sends the listing of one tree.
pub(crate) fn list(dir: &Path, output: &mut Output<'_>, observer: &dyn Observer) -> Result<(), CopyError> {
    let mut walker = Walker::new(dir)?;
    let mut reader = BlockReader::default();
    let mut linked = HashSet::new();
    while let Some(step) = walker.next()? {
        check(observer, None)?;
        match step {
            Step::Enter(name) => output.push(&Listed::Directory(name))?,
            Step::Leave => output.push(&Listed::End)?,
            Step::File(name, inode) => {
                // List the content of a file with hard links only under its first name. A pass may change the file
                // through that name, and the hashes for the other names would then be wrong.
                let has_content =
                    inode.meta.is_file() && (inode.meta.nlink() == 1 || linked.insert(id_of(&inode.meta)));
                if has_content {
                    list_file(name, &inode, &walker, &mut reader, output)?;
                } else {
                    output.push(&Listed::Other(name))?;
                }
            }
        }
        output.flush_if_due()?;
    }
    output.flush()
}

/// Sends the hash of a small file, or the hashes of all blocks of a large file.
fn list_file(
    name: Vec<u8>,
    inode: &Inode,
    walker: &Walker,
    reader: &mut BlockReader,
    output: &mut Output<'_>,
) -> Result<(), CopyError> {
    let error = |cause| walker.cursor.error(cause);
    let file = inode.open().map_err(error)?;
    let len = inode.meta.len();
    if len <= SMALL_LEN_MAX {
        let hash = crate::blocks::hash(reader.read(&file, 0..len).map_err(error)?);
        return output.push(&Listed::SmallFile { name, len: len as u32, hash });
    }
    output.push(&Listed::LargeFile { name, len })?;
    let mut finder = DataFinder::default();
    let mut offset = 0;
    while let Some(data) = finder.first_in(&file, offset..len).map_err(error)? {
        offset = data.end;
        for window in windows(data) {
            let (_, hashes) = reader.hash(&file, window.start, &block_lens(&window)).map_err(error)?;
            output.push(&Listed::Blocks { offset: window.start, hashes: hashes.to_vec() })?;
            output.flush_if_due()?;
        }
    }
    output.push(&Listed::End)
}

/// Reads the listing of one tree, and makes it the tracker's record of the receiver's files.
///
/// `is_known` says that the receiver has the tracker's token. The listing should then match the old record, and the
/// first file that differs is reported.
pub(crate) fn import(
    tracker: &mut Tracker,
    is_known: bool,
    input: &mut Input<'_>,
    observer: &dyn Observer,
) -> Result<(), CopyError> {
    let old_tree = tracker.begin_listing(is_known)?;
    let mut paths = Paths::default();
    let mut expected: HashMap<Vec<u8>, &Entry> = HashMap::new();
    for entry in old_tree.iter().skip(1) {
        expected.insert(paths.visit(entry).to_vec(), entry);
    }

    let mut import = Import { source: &tracker.source, input, observer, is_known };
    let top_directory = Entry::new(0, Vec::new(), Kind::Directory);
    let mut tree: Tree = vec![Arc::new(top_directory)];
    let mut budget = MemoryBudget::new();
    let mut depth = 1;
    while depth > 0 {
        let listed = import.next()?;
        let mut entry = match &listed {
            Listed::Directory(name)
            | Listed::Other(name)
            | Listed::SmallFile { name, .. }
            | Listed::LargeFile { name, .. } => Entry::new(depth, name.clone(), Kind::Unknown),
            Listed::End => {
                depth -= 1;
                continue;
            }
            _ => return Err(CopyError::Protocol("expected a name")),
        };
        let path = paths.visit(&entry);
        budget.charge(entry.memory()).map_err(CopyError::of_root)?;
        import.complete_entry(&mut entry, &listed, path, expected.remove(path))?;
        if entry.kind == Kind::Directory {
            depth += 1;
        }
        tree.push(Arc::new(entry));
    }

    // The receiver has lost the entries that are left.
    if let Some(path) = expected.keys().min() {
        import.report_difference(path);
    }
    tracker.end_listing(tree);
    Ok(())
}

struct Import<'a, 'i> {
    source: &'a Source,
    input: &'a mut Input<'i>,
    observer: &'a dyn Observer,
    is_known: bool,
}

impl Import<'_, '_> {
    fn next(&mut self) -> Result<Listed, CopyError> {
        check(self.observer, None)?;
        self.input.next()
    }

    /// Records the first path at which the receiver's copy differs from the tracker's record.
    fn report_difference(&self, path: &[u8]) {
        // In an unknown copy, differences are normal.
        if self.is_known {
            self.source.difference.get_or_init(|| shown_path(path));
        }
    }

    /// Fills in `entry` from its listing, and compares it with `old`, the entry that the tracker had at this path.
    fn complete_entry(
        &mut self,
        entry: &mut Entry,
        listed: &Listed,
        path: &[u8],
        old: Option<&Entry>,
    ) -> Result<(), CopyError> {
        let old_record = old.and_then(Entry::record);
        let has_same_content = match *listed {
            Listed::Directory(_) => {
                entry.kind = Kind::Directory;
                entry.disk_bytes = DISK_BLOCK_LEN;
                true
            }
            Listed::SmallFile { len, hash, .. } if u64::from(len) <= SMALL_LEN_MAX => {
                let chunks = if len == 0 { Vec::new() } else { vec![Chunk { len, hash, blob: None }] };
                // A file that was once large has no hash of its whole content, so only its length can be compared.
                let is_same = old_record
                    .is_some_and(|old| old.len == u64::from(len) && (old.number.is_some() || old.chunks == chunks));
                entry.kind = Kind::File(Record { len: len.into(), chunks, ..Record::default() });
                entry.disk_bytes = len.into();
                is_same
            }
            Listed::LargeFile { len, .. } => self.add_large_file(entry, path, len, old_record)?,
            // The entry stays unknown, so the pass sends it again.
            _ => true,
        };

        match old {
            Some(old) if has_same_content => {
                // With the old stamp, the pass can tell a missed write from a new one.
                if entry.record().is_some() {
                    entry.stamp = old.stamp;
                    entry.is_settled = old.is_settled;
                }
            }
            _ => self.report_difference(path),
        }
        Ok(())
    }

    /// Reads the block hashes of a large file into its table. Returns whether the file has the same content as `old`.
    fn add_large_file(
        &mut self,
        entry: &mut Entry,
        path: &[u8],
        len: u64,
        old: Option<&Record>,
    ) -> Result<bool, CopyError> {
        let error = error_at(path);

        // Only keep hashes up to the length of the sender's own file, so that a receiver cannot fill the sender's disk.
        let own = Inode::find_beneath(&self.source.root, path).map_err(&error)?.filter(|inode| inode.meta.is_file());
        let own_len = own.map_or(0, |inode| inode.meta.len());
        let kept_len = if len <= own_len { len } else { own_len - own_len % BLOCK_BYTES };
        let allocate = || self.source.next_number.fetch_add(1, Ordering::Relaxed);
        let number = (kept_len > 0).then(|| old.and_then(|old| old.number).unwrap_or_else(allocate));
        let table = number.map(|number| self.source.state.table_of(number, true)).transpose().map_err(&error)?;
        let mut writer = table.map(|table| TableWriter { table, len: kept_len, position: 0, is_unchanged: true });

        loop {
            let (offset, hashes) = match self.next()? {
                Listed::Blocks { offset, hashes } if offset.is_multiple_of(BLOCK_BYTES) => (offset, hashes),
                Listed::End => break,
                _ => return Err(CopyError::Protocol("expected the blocks of a file")),
            };
            entry.disk_bytes = entry.disk_bytes.saturating_add(hashes.len() as u64 * BLOCK_BYTES);
            if let Some(writer) = &mut writer {
                writer.add(offset, &hashes).map_err(&error)?;
            }
        }

        let has_same_len = old.is_some_and(|old| old.len == len);
        // Without a table, the entry stays unknown, so the pass replaces or removes the file.
        let Some(writer) = writer else { return Ok(has_same_len) };
        let has_same_hashes = writer.finish().map_err(&error)?;
        entry.kind = Kind::File(Record { len: kept_len, number, ..Record::default() });
        Ok(has_same_len && has_same_hashes)
    }
}

/// Overwrites a table with the hashes from a listing, and notices whether they differ from the old ones.
struct TableWriter {
    table: BlockTable,
    /// The length of the file that the table describes. Hashes beyond it are dropped.
    len: u64,
    /// The end of the blocks that were added last.
    position: u64,
    is_unchanged: bool,
}

impl TableWriter {
    /// Stores the hashes of the blocks from `offset` on. The blocks since the previous call are a hole.
    fn add(&mut self, offset: u64, hashes: &[BlockHash]) -> io::Result<()> {
        let offset = offset.min(self.len);
        self.table.set_hole(&(self.position..offset.max(self.position)))?;

        let count = hashes.len().min((self.len - offset).div_ceil(BLOCK_BYTES) as usize);
        let hashes = &hashes[..count];
        self.position = offset + count as u64 * BLOCK_BYTES;
        // File systems differ in which zeros they store as holes, so a hole on either side is no difference.
        let old_hashes = self.table.get(&(offset..self.position))?;
        self.is_unchanged &= old_hashes.iter().zip(hashes).all(|(old, listed)| old == listed || *old == HOLE);
        self.table.set(offset, hashes)
    }

    /// Marks the rest of the file as a hole. Returns whether all listed hashes were the expected ones.
    fn finish(mut self) -> io::Result<bool> {
        self.add(self.len, &[])?;
        self.table.set_len(self.len)?;
        Ok(self.is_unchanged)
    }
}
