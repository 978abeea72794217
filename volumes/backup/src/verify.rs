//! Checks a repository, repairs its index, and finds the snapshots that cannot be restored.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use rustic_core::repofile::BlobType;
use rustic_core::{FileType, Id, OpenStatus, TreeId};
use skep_model::backup::{Backup, Share};
use skep_model::work::Damage;

use crate::backend::{self, lock};
use crate::index::{Entry, Index};
use crate::outcome::Result;
use crate::pack::{self, Blob};
use crate::reader::Reader;
use crate::repository::{Repository, hash, in_parallel};
use crate::storage::FILE_LEN_MAX;

/// The packs that a check reads, in addition to those with directories and those that look damaged.
#[derive(Clone, Copy)]
pub(crate) enum Selection {
    All,
    Share(Share),
    /// The packs with a blob that the index lists more than once. Pruning keeps only one of its copies, so a forged
    /// entry must be found before that.
    Duplicates,
}

/// Returns all backups and the damage. With `may_repair`, later backups no longer rely on damaged packs.
pub(crate) fn verify(
    repository: &Repository<OpenStatus>,
    selection: Selection,
    may_repair: bool,
) -> Result<(Vec<Backup>, Damage)> {
    // A backup that ends meanwhile writes its index first, so the snapshots are read first.
    let snapshots = repository.snapshots(usize::MAX)?;
    let mut index = Index::load(repository)?;
    index.add_unindexed_packs(repository)?;
    let packs = select(&index, selection);
    read_packs(repository, &mut index, &packs, may_repair)?;
    if may_repair {
        index.repair(repository)?;
    }

    let mut files = index.damaged_files();
    files.extend(snapshots.damaged.iter().map(|id| backend::name(FileType::Snapshot, id).path()));
    files.truncate(Damage::FILES_MAX);
    let trees = damaged_trees(&Reader::new(repository, index), snapshots.all().map(|snapshot| snapshot.tree))?;
    let affected = snapshots.all().filter(|snapshot| trees.contains(&snapshot.tree)).map(|snapshot| *snapshot.id);
    let ids = affected.chain(snapshots.damaged.iter().copied()).map(|id| id.to_hex().as_str().to_owned()).collect();
    Ok((snapshots.into_backups(), Damage { files, snapshots: ids }))
}

/// Returns the packs to read, each with the positions of its entries in the index.
fn select(index: &Index, selection: Selection) -> Vec<(Id, Vec<usize>)> {
    let mut copies: BTreeMap<Id, usize> = BTreeMap::new();
    if matches!(selection, Selection::Duplicates) {
        for blob in index.entries.iter().flat_map(|entry| &entry.pack.blobs) {
            *copies.entry(blob.id).or_default() += 1;
        }
    }
    let is_selected = |entry: &Entry| match selection {
        _ if !entry.is_usable || entry.pack.blobs.iter().any(Blob::is_tree) => true,
        Selection::All => true,
        Selection::Share(share) => share.contains(&backend::id_bytes(&entry.pack.id)),
        Selection::Duplicates => entry.pack.blobs.iter().any(|blob| copies[&blob.id] > 1),
    };

    let mut packs: BTreeMap<Id, Vec<usize>> = BTreeMap::new();
    for (position, entry) in index.entries.iter().enumerate().filter(|(_, entry)| !entry.is_leftover()) {
        packs.entry(entry.pack.id).or_default().push(position);
    }
    // Of two entries for one pack, pruning also keeps only one.
    packs.retain(|_, positions| positions.len() > 1 || is_selected(&index.entries[positions[0]]));
    packs.retain(|id, _| index.sizes.get(id).is_some_and(|&size| size <= FILE_LEN_MAX as u64));
    packs.into_iter().collect()
}

/// Finds out whether the entries of these packs are usable. Adds entries for the intact blobs of the others.
fn read_packs(
    repository: &Repository<OpenStatus>,
    index: &mut Index,
    packs: &[(Id, Vec<usize>)],
    may_repair: bool,
) -> Result<()> {
    let Repository { backend, cipher, status, .. } = repository;
    status.add_total(packs.iter().map(|(id, _)| index.sizes[id]).sum());
    let verdicts = Mutex::new(Vec::new());
    let rescued = Mutex::new(Vec::new());
    in_parallel(packs, |(id, positions)| {
        let content = backend.storage().read(backend::name(FileType::Pack, id), None)?.unwrap_or_default();
        let is_intact = hash(&content) == *id;
        for &position in positions {
            let entry = &index.entries[position];
            let is_right = |blob: &&Blob| blob.cut(&content).and_then(|stored| blob.decode(cipher, stored)).is_some();
            let right: Vec<Blob> = entry.pack.blobs.iter().filter(is_right).copied().collect();
            let is_usable = is_intact
                && (entry.is_usable || entry.file.is_none())
                && right.len() == entry.pack.blobs.len()
                && pack::expected_size(&right) == Some(content.len() as u64);
            lock(&verdicts).push((position, is_usable));

            // A damaged pack stays in the target without an entry. An earlier check has rescued its blobs then.
            if !is_usable && !right.is_empty() && entry.file.is_some() {
                let entry =
                    if may_repair { rescue(repository, &content, right)? } else { Entry::new(*id, right, true) };
                lock(&rescued).push(entry);
            }
        }
        status.add_done(content.len() as u64);
        Ok(())
    })?;

    for &(position, is_usable) in &*lock(&verdicts) {
        index.entries[position].is_usable = is_usable;
    }
    index.entries.append(&mut lock(&rescued));
    Ok(())
}

/// Copies the intact blobs of a damaged pack into a new pack, and returns its entry.
fn rescue(repository: &Repository<OpenStatus>, damaged: &[u8], mut blobs: Vec<Blob>) -> Result<Entry> {
    let mut seen = BTreeSet::new();
    blobs.retain(|blob| seen.insert(blob.offset));
    let content = pack::rebuild(&repository.cipher, damaged, &mut blobs);
    let id = hash(&content);
    repository.backend.storage().write(backend::name(FileType::Pack, &id), content.into())?;
    Ok(Entry::new(id, blobs, true))
}

/// Returns the directories that lack data, directly or in a subdirectory.
fn damaged_trees(reader: &Reader<'_>, roots: impl Iterator<Item = TreeId>) -> Result<BTreeSet<TreeId>> {
    // Each directory, with the directories that contain it.
    let mut parents: BTreeMap<TreeId, Vec<TreeId>> = roots.map(|id| (id, Vec::new())).collect();
    let mut unread: Vec<TreeId> = parents.keys().copied().collect();
    let mut unmarked = Vec::new();
    while let Some(id) = unread.pop() {
        let tree = reader.has(BlobType::Tree, *id).then(|| reader.tree(id).ok()).flatten();
        reader.repository.status.check()?;
        let Some(tree) = tree else {
            unmarked.push(id);
            continue;
        };
        for child in tree.nodes.iter().filter_map(|node| node.subtree) {
            if !parents.contains_key(&child) {
                unread.push(child);
            }
            parents.entry(child).or_default().push(id);
        }
        let mut blobs = tree.nodes.iter().flat_map(|node| node.content.iter().flatten());
        if !blobs.all(|blob| reader.has(BlobType::Data, **blob)) {
            unmarked.push(id);
        }
    }

    let mut damaged = BTreeSet::new();
    while let Some(id) = unmarked.pop() {
        if damaged.insert(id) {
            unmarked.extend(&parents[&id]);
        }
    }
    Ok(damaged)
}
