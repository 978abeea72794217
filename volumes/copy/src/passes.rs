//! Decides how many passes run, and when the writers are held.
//!
//! The goal is a short pause. Live passes copy most of the data while the writers run, and each leaves less for the
//! next. To compare passes, this module estimates their *cost*: the number of bytes that they read.

use std::fmt;
use std::time::{Duration, Instant};

use crate::error::CopyError;
use crate::pass::{Capture, CloneMaps, Consumer};
use crate::protocol::Report;
use crate::scan::Scan;
use crate::space::Space;
use crate::stamp::MARGIN;
use crate::tracker::Tracker;
use crate::tree::SMALL_LEN_MAX;
use crate::writers::{Hold, Observer, Progress, Watch, Writers};

/// The maximum number of live passes in a row.
const LIVE_PASSES_MAX: usize = 5;
/// The cost of opening a file, which takes about as long as reading this many bytes.
const FILE_COST: u64 = 16 << 10;
/// A cost that is so small that another live pass is not worth it.
const SMALL_COST: u64 = 8 << 20;
/// A duration that is so short that another live pass is not worth it.
const SHORT_PASS: Duration = Duration::from_millis(500);
/// The speed of comparing files that are in the page cache, in bytes per second.
const FAST_RATE: f64 = 1e9;
/// The speed of comparing files on a slow disk, in bytes per second.
const SLOW_RATE: f64 = 1e8;
/// A pass that takes this many times as long as reading its files has mostly waited for the consumer.
const SLOW_CONSUMER_FACTOR: f64 = 4.0;
/// The share of its limit that a pause may be expected to take. The rest is a safety margin.
const PAUSE_SHARE_MAX: f64 = 0.9;

/// The way to deal with processes that write to the files.
#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// Runs one pass. The result is only consistent if nothing writes.
    Once,
    /// Repeats passes while that leaves less for the next one. The result is not consistent.
    Live,
    /// Holds the writers for one whole pass. A move uses this for its last pass.
    Held(&'a dyn Writers),
    /// Runs live passes, and then holds the writers only for a capture of the last changes. Fails without holding them
    /// if the capture is expected to take longer than `limit`.
    Frozen { writers: &'a dyn Writers, limit: Duration },
}

impl fmt::Debug for Mode<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Once => "Once",
            Self::Live => "Live",
            Self::Held(_) => "Held",
            Self::Frozen { .. } => "Frozen",
        })
    }
}

/// Brings a consumer up to date with one directory for each tracker. The caller should [`save`](Tracker::save) the
/// trackers afterwards, also after an error.
///
/// # Errors
///
/// - [`CopyError::File`] if a file cannot be read, or a directory contains a mount point.
/// - [`CopyError::PauseRefused`] if a rehearsal shows that the pause would exceed its limit.
/// - [`CopyError::StagingFull`] if the disk has no room for the changes that the pause sets aside.
/// - [`CopyError::Cancelled`] if `observer` cancels the copy.
/// - Any error of the consumer or the writers, such as [`CopyError::PauseExceeded`].
pub fn run_passes(
    trackers: &mut [Tracker],
    mode: Mode<'_>,
    consumer: &mut dyn Consumer,
    observer: &dyn Observer,
) -> Result<Report, CopyError> {
    let mut passes = Passes { trackers, consumer, observer, progress: Progress::default() };
    let pause = match mode {
        Mode::Once => passes.run_one(None).map(|()| Duration::ZERO)?,
        Mode::Live => passes.run_live().map(|_| Duration::ZERO)?,
        Mode::Held(writers) => {
            let hold = writers.hold()?;
            passes.run_one(Some(&*hold))?;
            hold.release()?
        }
        Mode::Frozen { writers, limit } => passes.run_frozen(writers, limit)?,
    };
    observer.set_progress(passes.progress.total_bytes, passes.progress.total_bytes);
    Ok(Report {
        pause,
        can_clone: trackers.iter().all(|tracker| tracker.source.can_clone),
        differences: trackers.iter_mut().map(Tracker::take_difference).collect(),
    })
}

/// One scan of each directory.
struct Changes {
    scans: Vec<Scan>,
    /// The time that the scans took.
    scan_duration: Duration,
    /// The estimated cost of capturing these changes.
    cost: u64,
    /// The part of `cost` for files whose stamps are the same as before, but were not settled yet.
    unsettled_cost: u64,
}

/// The measurements of a pass that has ended.
#[derive(Clone, Copy, Debug, Default)]
struct FinishedPass {
    duration: Duration,
    cost: u64,
}

impl FinishedPass {
    /// Returns whether another live pass would leave much less work for the pause.
    ///
    /// `previous_duration` belongs to the pass before this one, and `next_cost` to the pass in question.
    fn is_worth_repeating(self, previous_duration: Duration, next_cost: u64) -> bool {
        // Much is left, but each pass halves it.
        if next_cost > SMALL_COST && next_cost < self.cost / 2 {
            return true;
        }
        // The cost may stay the same while the passes get shorter: a busy file is always read as a whole, but less of
        // it changes during a shorter pass. That matters if sending the changes takes most of the time.
        let reading = Duration::from_secs_f64(SLOW_CONSUMER_FACTOR * next_cost as f64 / FAST_RATE);
        let was_mostly_sending = self.duration > SHORT_PASS + reading;
        let was_much_shorter = self.duration < previous_duration / 4 * 3;
        was_mostly_sending && was_much_shorter
    }

    /// Returns a pessimistic estimate for the duration of a capture with this cost: as long as this pass took, plus
    /// the time to read any additional bytes from a slow disk.
    fn estimate_capture(self, cost: u64) -> Duration {
        self.duration + Duration::from_secs_f64(cost.saturating_sub(self.cost) as f64 / SLOW_RATE)
    }
}

/// The state of one call of [`run_passes`]. Each method acts on all directories.
struct Passes<'a> {
    trackers: &'a mut [Tracker],
    consumer: &'a mut dyn Consumer,
    observer: &'a dyn Observer,
    progress: Progress,
}

impl Passes<'_> {
    fn run_one(&mut self, hold: Option<&dyn Hold>) -> Result<(), CopyError> {
        let changes = self.first_scan(hold)?;
        self.deliver(changes, &[], hold).map(drop)
    }

    /// Runs live passes for as long as they help. Returns the last pass, and the changes since then.
    fn run_live(&mut self) -> Result<(FinishedPass, Changes), CopyError> {
        let mut changes = self.first_scan(None)?;
        let mut last = FinishedPass { duration: Duration::MAX, cost: 0 };
        let mut has_waited = false;
        for number in 1..=LIVE_PASSES_MAX {
            if changes.scans.iter().all(Scan::is_unchanged) {
                return Ok((FinishedPass::default(), changes));
            }
            let previous_duration = last.duration;
            last = self.deliver(changes, &[], None)?;
            changes = self.scan(None)?;

            if number < LIVE_PASSES_MAX && changes.unsettled_cost > SMALL_COST && !has_waited {
                // Much data was written just before the pass, so its stamps were too new to trust. Wait until they are
                // old enough, and run another pass. Otherwise, the pause and the next copy would read it all again.
                has_waited = true;
                if let Some(delay) = MARGIN.checked_sub(last.duration) {
                    std::thread::sleep(delay);
                    changes = self.scan(None)?;
                }
            } else if !last.is_worth_repeating(previous_duration, changes.cost) {
                break;
            }
        }
        Ok((last, changes))
    }

    /// Carries out [`Mode::Frozen`]. Returns the duration of the pause.
    fn run_frozen(&mut self, writers: &dyn Writers, limit: Duration) -> Result<Duration, CopyError> {
        let (last, changes) = self.run_live()?;
        let changes = self.ensure_pause_fits(last, changes, limit)?;
        let maps = self.prepare_capture(&changes)?;
        // The pause scans again, and two scans of a large tree need much memory.
        drop(changes);

        let captured = self.capture_in_pause(writers, &maps);
        self.set_failed_pause(matches!(captured, Err(CopyError::PauseExceeded(_) | CopyError::StagingFull)));
        let (changes, captures, pause) = captured?;

        // The writers are running again.
        self.deliver(changes, &captures, None)?;
        Ok(pause)
    }

    /// Rehearses the pause if there is a reason to doubt that it will succeed. Fails if the rehearsal takes too long,
    /// so that the writers are not frozen in vain. Returns the changes that are left.
    fn ensure_pause_fits(
        &mut self,
        last: FinishedPass,
        mut changes: Changes,
        limit: Duration,
    ) -> Result<Changes, CopyError> {
        let allowed = Duration::try_from_secs_f64(limit.as_secs_f64() * PAUSE_SHARE_MAX).unwrap_or(limit);
        let may_take_too_long = changes.scan_duration + last.estimate_capture(changes.cost) > allowed;
        let has_failed_before = self.trackers.iter().any(|tracker| tracker.manifest.has_failed_pause);
        let mut may_lack_space = false;
        for tracker in &*self.trackers {
            let available = Space::of(&tracker.source.state.path)?.available()?;
            may_lack_space |= changes.cost > available.max(SMALL_COST);
        }
        if !may_take_too_long && !has_failed_before && !may_lack_space {
            return Ok(changes);
        }

        if may_lack_space && last.duration > SHORT_PASS {
            // A live pass needs no space, and leaves less to stage.
            self.deliver(changes, &[], None)?;
            changes = self.scan(None)?;
        }
        let needed = self.rehearse(changes)?;
        if needed > allowed {
            return Err(CopyError::PauseRefused { needed, limit });
        }
        self.scan(None)
    }

    /// Does the work of a pause without holding the writers, and returns how long it took. The consumer gets the
    /// captured changes, so the rehearsal also serves as a live pass.
    fn rehearse(&mut self, changes: Changes) -> Result<Duration, CopyError> {
        let maps = self.prepare_capture(&changes)?;
        let start = Instant::now();
        let captures = self.capture(&changes, &maps, None)?;
        let needed = changes.scan_duration + start.elapsed();
        self.deliver(changes, &captures, None)?;
        Ok(needed)
    }

    /// Holds the writers, captures the last changes, and releases the writers. Also returns the duration of the pause.
    fn capture_in_pause(
        &mut self,
        writers: &dyn Writers,
        maps: &[CloneMaps],
    ) -> Result<(Changes, Vec<Capture>, Duration), CopyError> {
        let hold = writers.hold()?;
        let changes = self.scan(Some(&*hold))?;
        let captures = self.capture(&changes, maps, Some(&*hold))?;
        let pause = hold.release()?;
        Ok((changes, captures, pause))
    }

    /// Remembers whether the pause has failed. After a failure, the next copy rehearses its pause.
    fn set_failed_pause(&mut self, has_failed: bool) {
        for tracker in &mut *self.trackers {
            if tracker.manifest.has_failed_pause != has_failed {
                tracker.manifest.has_failed_pause = has_failed;
                tracker.needs_saving = true;
            }
        }
    }

    /// Finds the changes since the last pass, and estimates their cost.
    fn scan(&self, hold: Option<&dyn Hold>) -> Result<Changes, CopyError> {
        let start = Instant::now();
        let watch = Watch { observer: self.observer, hold, progress: &self.progress };
        let mut scans = Vec::new();
        let mut cost = 0;
        let mut unsettled_cost = 0;
        for tracker in &*self.trackers {
            let scan = tracker.scan(watch)?;
            for file in &scan.files {
                let entry = &scan.tree[file.index];
                // A capture does not read a file that it can clone.
                let is_cloned = tracker.source.can_clone && entry.stamp.len > SMALL_LEN_MAX;
                let file_cost = if is_cloned { FILE_COST } else { FILE_COST + entry.disk_bytes };
                cost += file_cost;

                let has_same_stamp = file.previous.as_ref().is_some_and(|previous| previous.stamp == entry.stamp);
                if tracker.source.has_stamps && has_same_stamp {
                    unsettled_cost += file_cost;
                }
            }
            scans.push(scan);
        }
        Ok(Changes { scans, scan_duration: start.elapsed(), cost, unsettled_cost })
    }

    /// Scans, and uses the size of the changed files as the total for progress reports.
    fn first_scan(&mut self, hold: Option<&dyn Hold>) -> Result<Changes, CopyError> {
        let changes = self.scan(hold)?;
        let changed_bytes = |scan: &Scan| scan.files.iter().map(|file| scan.tree[file.index].disk_bytes).sum::<u64>();
        self.progress.total_bytes = changes.scans.iter().map(changed_bytes).sum();
        Ok(changes)
    }

    /// Gives the changes to the consumer. If `captures` is empty, the content is read from the directories.
    fn deliver(
        &mut self,
        changes: Changes,
        captures: &[Capture],
        hold: Option<&dyn Hold>,
    ) -> Result<FinishedPass, CopyError> {
        let start = Instant::now();
        let watch = Watch { observer: self.observer, hold, progress: &self.progress };
        for (index, (tracker, scan)) in self.trackers.iter_mut().zip(changes.scans).enumerate() {
            tracker.deliver(index, scan, captures.get(index), self.consumer, watch)?;
        }
        Ok(FinishedPass { duration: start.elapsed(), cost: changes.cost })
    }

    fn prepare_capture(&self, changes: &Changes) -> Result<Vec<CloneMaps>, CopyError> {
        let watch = Watch { observer: self.observer, hold: None, progress: &self.progress };
        let mut maps = Vec::new();
        for (tracker, scan) in self.trackers.iter().zip(&changes.scans) {
            if tracker.source.can_clone {
                maps.push(tracker.pass(scan, None, watch).prepare_capture()?);
            } else {
                maps.push(CloneMaps::new());
            }
        }
        Ok(maps)
    }

    fn capture(
        &mut self,
        changes: &Changes,
        maps: &[CloneMaps],
        hold: Option<&dyn Hold>,
    ) -> Result<Vec<Capture>, CopyError> {
        let watch = Watch { observer: self.observer, hold, progress: &self.progress };
        let mut captures = Vec::new();
        for (index, tracker) in self.trackers.iter_mut().enumerate() {
            captures.push(tracker.capture(&changes.scans[index], &maps[index], watch)?);
        }
        Ok(captures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_are_repeated_while_they_get_much_shorter() {
        const GB: u64 = 1_000_000_000;
        // Columns: the situation; the seconds that the previous and the last pass took; the cost of the last and of the
        // next pass; whether the next pass runs.
        let cases = [
            ("most files are idle", 999, 20, 10 * GB, GB, true),
            ("a busy database on ext4", 999, 3, 2 * GB, 2 * GB, false),
            ("a busy database on ext4, over a slow link", 999, 300, 2 * GB, 2 * GB, true),
            ("a busy database on XFS", 100, 3, 0, 0, true),
            ("the writers are faster than the link", 100, 90, 0, 0, false),
        ];
        for (situation, previous_seconds, last_seconds, cost, next_cost, expected) in cases {
            let last = FinishedPass { duration: Duration::from_secs(last_seconds), cost };
            let is_repeated = last.is_worth_repeating(Duration::from_secs(previous_seconds), next_cost);
            assert_eq!(is_repeated, expected, "{situation}");
        }
    }
}
