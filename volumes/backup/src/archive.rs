//! Backs up directories. `skep-volume-copy` finds and reads what has changed since the last backup.
//!
//! `rustic_core` can only store whole files, which it reads itself. So this module writes the packs.

mod chunks;
mod packer;
mod trees;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use rustic_core::OpenStatus;
use rustic_core::repofile::{BlobType, SnapshotSummary};
use skep_model::backup::Backup;
use skep_model::units::Nanos;
use skep_model::work::{WorkError, WorkOutput};
use skep_model::{Extensible, OperationId, Timestamp, with_causes};
use skep_volume_copy::{CopyError, Granularity, Mode, Observer, Record, TrackedDir, Tracker, run_passes};

use self::chunks::Chunker;
use self::packer::Packer;
pub(crate) use self::trees::{PATH_LEN_MAX, SPECIAL_MODE_BITS};
use crate::index::Index;
use crate::outcome::{Result, Status, permanent};
use crate::pause::RemoteWriters;
use crate::repository::{Repository, path_in_snapshot, to_backup, to_snapshot};

/// The way in which a backup reads its directories.
#[derive(Clone, Debug, Default, Extensible)]
pub struct Reading {
    /// For each directory, the place for what is remembered until its next backup.
    pub states: Vec<PathBuf>,
    /// The interval at which a backup reads all files.
    pub comparison_interval: Nanos,
    /// The socket of a [`PauseServer`](crate::PauseServer), and the longest pause. `None` reads the files as they are.
    pub pause: Option<(PathBuf, Nanos)>,
}

/// Makes a snapshot of each directory. If anything fails, it saves none of them.
pub(crate) fn back_up(
    repository: &Repository<OpenStatus>,
    index: Index,
    operation: OperationId,
    dirs: &[(PathBuf, Backup)],
    reading: &Reading,
) -> Result<WorkOutput> {
    let status = &*repository.status;
    let packer = Packer::new(repository, index)?;
    let mut trackers = Vec::new();
    for ((dir, _), state) in dirs.iter().zip(&reading.states) {
        let comparison_interval = reading.comparison_interval.duration();
        let dir = TrackedDir { dir: dir.clone(), state: state.clone(), comparison_interval };
        let mut tracker = Tracker::open(&dir, Granularity::Chunks, status).map_err(explain(status))?;
        // The data may have been pruned or lost, or the target may be another one.
        let is_stored = |blob: Option<[u8; 32]>| blob.is_some_and(|id| packer.has(BlobType::Data, id));
        tracker.forget_files(|record: &Record| !record.chunks.iter().all(|chunk| is_stored(chunk.blob)));
        trackers.push(tracker);
    }
    assert_eq!(trackers.len(), dirs.len(), "each directory has a state");

    let result = store(repository, &packer, &mut trackers, operation, dirs, reading);
    if result.is_err() {
        // The next attempt can use the data. If this fails too, that attempt uploads it again.
        drop(packer.flush());
    }
    trackers.into_iter().for_each(Tracker::save);
    result
}

fn store(
    repository: &Repository<OpenStatus>,
    packer: &Packer<'_>,
    trackers: &mut [Tracker],
    operation: OperationId,
    dirs: &[(PathBuf, Backup)],
    reading: &Reading,
) -> Result<WorkOutput> {
    let status = &*repository.status;
    let writers = reading.pause.as_ref().map(|(socket, limit)| RemoteWriters {
        socket,
        limit: limit.duration(),
        frozen_at: OnceLock::new(),
        was_joint: AtomicBool::new(false),
    });
    let start = Instant::now();
    let mode = writers.as_ref().map_or(Mode::Once, |writers| Mode::Frozen { writers, limit: writers.limit });
    let mut chunker = Chunker::new(packer, repository, dirs.len());
    let report = run_passes(trackers, mode, &mut chunker, status).map_err(explain(status))?;

    let pause = nanos(report.pause);
    let was_joint = writers.as_ref().is_some_and(|writers| writers.was_joint.load(Ordering::Relaxed));
    // The first passes can take hours. The data is that of the pause, or else has the writes up to now.
    let read_at = writers.and_then(|writers| writers.frozen_at.into_inner()).unwrap_or_else(Instant::now);
    let data_time = Timestamp::from_system(SystemTime::now() - read_at.elapsed());
    let mut snapshots = Vec::new();
    for (((_, backup), tracker), added) in dirs.iter().zip(&*trackers).zip(chunker.added_bytes) {
        let path = path_in_snapshot(backup);
        let before = packer.added_bytes();
        let (tree, size) = trees::store(packer, &path, tracker.tree())?;
        let mut summary = SnapshotSummary::default();
        summary.total_bytes_processed = size;
        summary.data_added_packed = added + packer.added_bytes() - before;
        // The cluster's state is exported beforehand. The clock of this node may be behind that of the leader.
        let time =
            if backup.volume.is_empty() { backup.time } else { data_time.max(backup.time.plus(read_at - start)) };
        let joint_pause = backup.joint_pause.filter(|_| was_joint);
        let mut snapshot = to_snapshot(&Backup { pause, time, joint_pause, ..backup.clone() }, operation);
        snapshot.tree = tree.into();
        snapshot.paths.add(path);
        snapshot.summary = Some(summary);
        snapshots.push(snapshot);
    }
    packer.flush()?;

    let mut backups = Vec::new();
    for mut snapshot in snapshots {
        snapshot.id = packer.hold_snapshot(&snapshot)?.into();
        backups.push(to_backup(&snapshot).ok_or_else(|| permanent("the name of the volume or replica is too long"))?);
    }
    repository.backend.commit()?;
    Ok(WorkOutput {
        backups,
        pause,
        can_clone: report.can_clone,
        differences: report.differences,
        ..WorkOutput::default()
    })
}

fn nanos(duration: Duration) -> Nanos {
    Nanos(duration.as_nanos().try_into().unwrap_or(i64::MAX))
}

/// Returns a function that turns an error of a pass into the job's first error, or else into its own message.
fn explain(status: &Status) -> impl Fn(CopyError) -> WorkError {
    move |error| {
        let message = format!("cannot read the volume: {}", with_causes(&error));
        status.check().err().unwrap_or_else(|| WorkError { message, is_temporary: error.is_temporary() })
    }
}

impl Observer for Status {
    fn is_cancelled(&self) -> bool {
        self.check().is_err()
    }

    fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        self.raise_to(done_bytes, total_bytes);
    }
}
