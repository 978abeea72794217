//! The receiver's listing of its files: how the receiver writes it, and how the sender reads it.
//!
//! The receiver reads its whole copy for this. It only does so if the sender does not know the copy, or if a full
//! comparison is due.

use std::collections::{HashMap, HashSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::block_table::HOLE;
use crate::blocks::{BLOCK_BYTES, BlockReader, DataFinder, block_lens, windows};
use crate::content::error_at;
use crate::error::{CopyError, shown_path};
use crate::inode::Inode;
use crate::pass::Source;
use crate::protocol::{Input, Listed, Output};
use crate::stamp::id_of;
use crate::tracker::Tracker;
use crate::tree::{Entry, Kind, MemoryBudget, Paths, Piece, Record, SMALL_LEN_MAX, Tree};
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
            // Only list the first name of a file: a pass may change the file through it.
            Step::File(name, inode)
                if inode.meta.is_file() && (inode.meta.nlink() == 1 || linked.insert(id_of(&inode.meta))) =>
            {
                list_file(name, &inode, &walker, &mut reader, output)?;
            }
            Step::File(name, _) => output.push(&Listed::Other(name))?,
        }
        output.flush_if_due()?;
    }
    output.flush()
}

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

/// Replaces what a tracker knows by a listing. If `is_known` is set, the two should be equal.
pub(crate) fn import(
    tracker: &mut Tracker,
    is_known: bool,
    input: &mut Input<'_>,
    observer: &dyn Observer,
) -> Result<(), CopyError> {
    let old = tracker.begin_listing(is_known)?;
    let mut paths = Paths::default();
    let mut expected: HashMap<Vec<u8>, &Entry> =
        old.iter().skip(1).map(|entry| (paths.visit(entry).to_vec(), &**entry)).collect();
    let mut import = Import { source: &tracker.source, input, observer, is_known };
    let mut tree: Tree = vec![Arc::new(Entry::new(0, Vec::new(), Kind::Directory))];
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
        let old = expected.remove(path);
        let record = old.and_then(Entry::record);
        let mut is_equal = old.is_some();
        match listed {
            Listed::Directory(_) => {
                depth += 1;
                entry.kind = Kind::Directory;
                entry.disk_bytes = DISK_BLOCK_LEN;
            }
            Listed::SmallFile { len, hash, .. } if u64::from(len) <= SMALL_LEN_MAX => {
                let pieces = if len == 0 { Vec::new() } else { vec![Piece { len, hash, blob: None }] };
                // A file that was once large has no hash of its whole content.
                is_equal &=
                    record.is_some_and(|it| it.len == u64::from(len) && (it.number.is_some() || it.pieces == pieces));
                entry.kind = Kind::File(Record { len: len.into(), pieces, ..Record::default() });
                entry.disk_bytes = len.into();
            }
            Listed::LargeFile { len, .. } => is_equal &= import.add_large_file(&mut entry, path, len, record)?,
            _ => {}
        }
        if let Some(old) = old.filter(|_| is_equal && entry.record().is_some()) {
            entry.stamp = old.stamp;
            entry.is_settled = old.is_settled;
        }
        if !is_equal {
            import.report(path);
        }
        tree.push(Arc::new(entry));
    }
    expected.keys().min().into_iter().for_each(|missing| import.report(missing));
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

    fn report(&self, path: &[u8]) {
        if self.is_known {
            self.source.difference.get_or_init(|| shown_path(path));
        }
    }

    /// Stores the hashes of a large file. Returns whether they are the expected ones.
    fn add_large_file(
        &mut self,
        entry: &mut Entry,
        path: &[u8],
        len: u64,
        old: Option<&Record>,
    ) -> Result<bool, CopyError> {
        let error = error_at(path);
        // The table is limited to the size of the sender's own file, so that a receiver cannot fill the disk.
        let own = Inode::find_beneath(&self.source.root, path).map_err(&error)?.filter(|inode| inode.meta.is_file());
        let own_len = own.map_or(0, |inode| inode.meta.len());
        let kept = if len <= own_len { len } else { own_len - own_len % BLOCK_BYTES };
        let allocate = || self.source.next_number.fetch_add(1, Ordering::Relaxed);
        let number = (kept > 0).then(|| old.and_then(|old| old.number).unwrap_or_else(allocate));
        let table = number.map(|number| self.source.state.table_of(number, true)).transpose().map_err(&error)?;

        let mut is_equal = old.is_some_and(|old| old.len == len);
        let mut position = 0;
        loop {
            let (offset, mut hashes, is_last) = match self.next()? {
                Listed::Blocks { offset, hashes } if offset.is_multiple_of(BLOCK_BYTES) => (offset, hashes, false),
                Listed::End => (kept, Vec::new(), true),
                _ => return Err(CopyError::Protocol("expected the blocks of a file")),
            };
            entry.disk_bytes = entry.disk_bytes.saturating_add(hashes.len() as u64 * BLOCK_BYTES);
            if let Some(table) = &table {
                let offset = offset.min(kept);
                let hole = position..offset.max(position);
                // File systems differ in which zeros they store as holes, so that is no difference.
                table.set_hole(&hole).map_err(&error)?;
                hashes.truncate((kept - offset).div_ceil(BLOCK_BYTES) as usize);
                position = offset + hashes.len() as u64 * BLOCK_BYTES;
                let known = table.get(&(offset..position)).map_err(&error)?;
                is_equal &= known.iter().zip(&hashes).all(|(known, listed)| known == listed || *known == HOLE);
                table.set(offset, &hashes).map_err(&error)?;
            }
            if is_last {
                break;
            }
        }
        if let Some(table) = table {
            table.set_len(kept).map_err(&error)?;
            entry.kind = Kind::File(Record { len: kept, number, ..Record::default() });
        }
        Ok(is_equal)
    }
}
