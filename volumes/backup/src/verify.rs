//! Reads all data of a repository, and finds the backups that cannot be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use rustic_core::repofile::BlobType;
use rustic_core::{DataId, FileType, Id, IndexedFullStatus, ReadBackend as _, TreeId};
use skep_model::backup::Backup;

use crate::backend::{self, lock};
use crate::outcome::{Result, permanent};
use crate::repository::{Repository, Snapshots, in_parallel};
use crate::storage::Kind;

/// The maximum number of files, and of backups, that an error names.
const NAMED_MAX: usize = 5;

/// The directories and data that the snapshots need.
#[derive(Default)]
struct Needs {
    /// Each directory, with the directories that contain it.
    parents: BTreeMap<TreeId, Vec<TreeId>>,
    /// The blobs with the content of files, by pack.
    blobs: BTreeMap<Id, BTreeSet<DataId>>,
}

#[derive(Default)]
struct Damage {
    /// The paths of damaged or missing files.
    files: BTreeSet<String>,
    trees: BTreeSet<TreeId>,
    blobs: BTreeSet<DataId>,
}

/// Checks the hash of each pack, and decodes all data that backups need. Returns the backups.
pub(crate) fn verify(repository: &Repository<IndexedFullStatus>, snapshots: Snapshots) -> Result<Vec<Backup>> {
    let mut damage = Damage { files: snapshots.damaged.iter().cloned().collect(), ..Damage::default() };
    let needs = read_trees(repository, &snapshots, &mut damage)?;
    let mut damage = read_packs(repository, &needs, damage)?;
    if damage.files.is_empty() && damage.trees.is_empty() && damage.blobs.is_empty() {
        return Ok(snapshots.into_backups());
    }
    mark_affected_trees(repository, &needs, &mut damage);
    repository.status.check()?;
    let affected = snapshots.own.iter().rev().filter(|(_, snapshot)| damage.trees.contains(&snapshot.tree));
    let describe = |backup: &Backup| {
        format!("{} ({})", backup.short_id(), if backup.volume.is_empty() { "the cluster" } else { &backup.volume })
    };
    let affected: Vec<String> = affected.map(|(backup, _)| describe(backup)).collect();
    let files: Vec<String> = damage.files.into_iter().collect();
    let cause = if files.is_empty() { "its index is wrong".to_owned() } else { format!("check {}", join(&files)) };
    Err(permanent(match affected.is_empty() {
        true => format!("the repository is damaged: {cause}. All listed backups can still be restored"),
        false => format!(
            "the repository is damaged: {cause}. These backups cannot be restored: {}. New backups may share the \
             damaged data, so change to a new target",
            join(&affected)
        ),
    }))
}

fn read_trees(repository: &Repository<IndexedFullStatus>, snapshots: &Snapshots, damage: &mut Damage) -> Result<Needs> {
    let mut needs = Needs::default();
    needs.parents.extend(snapshots.own.iter().map(|(_, snapshot)| (snapshot.tree, Vec::new())));
    let mut unread: Vec<TreeId> = needs.parents.keys().copied().collect();
    while let Some(id) = unread.pop() {
        let Ok(tree) = repository.tree(id) else {
            repository.status.check()?;
            damage.trees.insert(id);
            // Reading the pack shows whether it is the cause.
            if let Ok(entry) = repository.rustic.get_index_entry(&id) {
                needs.blobs.entry(*entry.pack).or_default();
            }
            continue;
        };
        for child in tree.nodes.iter().filter_map(|node| node.subtree) {
            if !needs.parents.contains_key(&child) {
                unread.push(child);
            }
            needs.parents.entry(child).or_default().push(id);
        }
        for blob in tree.nodes.iter().flat_map(|node| node.content.iter().flatten()) {
            match repository.rustic.get_index_entry(blob) {
                Ok(entry) => needs.blobs.entry(*entry.pack).or_default().insert(*blob),
                Err(_) => damage.blobs.insert(*blob),
            };
        }
    }
    Ok(needs)
}

fn read_packs(repository: &Repository<IndexedFullStatus>, needs: &Needs, damage: Damage) -> Result<Damage> {
    let listed = repository.backend.storage().list(Kind::Pack)?;
    listed.iter().for_each(|file| repository.status.add_total(file.size_bytes));
    let packs: BTreeSet<Id> =
        listed.iter().map(|file| Id::new(file.name.id)).chain(needs.blobs.keys().copied()).collect();
    let damage = Mutex::new(damage);
    in_parallel(&Vec::from_iter(packs), |pack| {
        let content = repository.backend.read_full(FileType::Pack, pack).unwrap_or_else(|_| {
            lock(&damage).files.insert(backend::name(FileType::Pack, pack).path());
            // The blobs are then read one by one, because most of them may be intact.
            bytes::Bytes::new()
        });
        repository.status.add_done(content.len() as u64);
        let blobs = needs.blobs.get(pack).into_iter().flatten().copied();
        let is_damaged = |blob: &DataId| repository.blob(BlobType::Data, **blob).is_err();
        let damaged: Vec<_> = repository.backend.with_window(*pack, 0, content, || blobs.filter(is_damaged).collect());
        lock(&damage).blobs.extend(damaged);
        repository.status.check()
    })?;
    Ok(damage.into_inner().expect("no thread panics while holding the lock"))
}

/// Adds all directories that contain damaged data, directly or not, to `damage.trees`.
fn mark_affected_trees(repository: &Repository<IndexedFullStatus>, needs: &Needs, damage: &mut Damage) {
    let has_damaged_file = |id: &TreeId| {
        let nodes = repository.tree(*id).map(|tree| tree.nodes).unwrap_or_default();
        nodes.iter().flat_map(|node| node.content.iter().flatten()).any(|blob| damage.blobs.contains(blob))
    };
    let mut unmarked: Vec<TreeId> = needs.parents.keys().copied().filter(has_damaged_file).collect();
    unmarked.extend(std::mem::take(&mut damage.trees));
    while let Some(id) = unmarked.pop() {
        if damage.trees.insert(id) {
            unmarked.extend(&needs.parents[&id]);
        }
    }
}

fn join(names: &[String]) -> String {
    match names.split_at(names.len().min(NAMED_MAX)) {
        (named, []) => named.join(", "),
        (named, rest) => format!("{} and {} more", named.join(", "), rest.len()),
    }
}
