//! Chooses the passes, and decides whether the writers are frozen for the last one.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use crate::error::CopyError;
use crate::extents::ExtentMap;
use crate::pass::{Capture, Consumer};
use crate::protocol::Report;
use crate::scan::Scan;
use crate::space::Space;
use crate::stamp::MARGIN;
use crate::tracker::Tracker;
use crate::tree::SMALL_LEN_MAX;
use crate::writers::{Hold, Observer, Progress, Watch, Writers};

/// The highest number of passes while the files change.
const LIVE_PASSES_MAX: usize = 5;
/// Opening a file takes about as long as reading this many bytes.
const FILE_COST: u64 = 16 << 10;
/// A cost in bytes, and a duration, that are too small for another live pass.
const SMALL_COST: u64 = 8 << 20;
const SHORT_PASS: Duration = Duration::from_millis(500);
/// The bytes per second at which files are compared: from memory, and at worst.
const FAST_RATE: f64 = 1e9;
const SLOW_RATE: f64 = 1e8;
/// The share of the limit that a pause may be expected to take.
const PAUSE_SHARE_MAX: f64 = 0.9;

/// The way to deal with processes that write to the files.
#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// Runs one pass. The result is only consistent if nothing writes.
    Once,
    /// Repeats passes while that leaves less for the next one. The result is not consistent.
    Live,
    /// Runs one pass while the writers are held.
    Held(&'a dyn Writers),
    /// Runs live passes, and then holds the writers while the last changes are cloned or staged. Does not hold them
    /// if that would take longer than `limit`.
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

/// Gives a consumer the changes of directories. The caller should [`save`](Tracker::save) the trackers afterwards.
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

/// The scans of all directories.
struct Scans {
    scans: Vec<Scan>,
    duration: Duration,
    /// The number of bytes that a capture would read.
    cost: u64,
    /// The part of the cost for files that only count as changed because their stamps were too new.
    unsettled_cost: u64,
}

/// A live pass that has ended.
#[derive(Clone, Copy, Debug, Default)]
struct Finished {
    duration: Duration,
    cost: u64,
}

impl Finished {
    /// Returns whether another pass would leave much less for the last one. `before` is the duration of the
    /// pass before this one, and `cost` is that of the next one.
    fn is_worth_repeating(self, before: Duration, cost: u64) -> bool {
        let reads_less = cost > SMALL_COST && cost < self.cost / 2;
        // Less changes during a shorter pass.
        let is_shorter = self.duration > SHORT_PASS + Duration::from_secs_f64(4.0 * cost as f64 / FAST_RATE);
        reads_less || is_shorter && self.duration < before / 4 * 3
    }

    /// Returns an upper bound for the time that a capture with this cost takes.
    fn bound(self, cost: u64) -> Duration {
        self.duration + Duration::from_secs_f64(cost.saturating_sub(self.cost) as f64 / SLOW_RATE)
    }
}

struct Passes<'a> {
    trackers: &'a mut [Tracker],
    consumer: &'a mut dyn Consumer,
    observer: &'a dyn Observer,
    progress: Progress,
}

impl Passes<'_> {
    fn scan(&self, hold: Option<&dyn Hold>) -> Result<Scans, CopyError> {
        let start = Instant::now();
        let watch = Watch { observer: self.observer, hold, progress: &self.progress };
        let mut all = Scans { scans: Vec::new(), duration: Duration::ZERO, cost: 0, unsettled_cost: 0 };
        for tracker in &*self.trackers {
            let scan = tracker.scan(watch)?;
            for file in &scan.files {
                let entry = &scan.tree[file.index];
                let is_cloned = tracker.source.can_clone && entry.stamp.len > SMALL_LEN_MAX;
                let cost = FILE_COST + if is_cloned { 0 } else { entry.disk_bytes };
                all.cost += cost;
                if tracker.source.has_stamps && file.previous.as_ref().is_some_and(|it| it.stamp == entry.stamp) {
                    all.unsettled_cost += cost;
                }
            }
            all.scans.push(scan);
        }
        Ok(Scans { duration: start.elapsed(), ..all })
    }

    /// Like [`scan`](Self::scan), and also sets the total of the progress.
    fn first_scan(&mut self, hold: Option<&dyn Hold>) -> Result<Scans, CopyError> {
        let all = self.scan(hold)?;
        let sizes = all.scans.iter().flat_map(|scan| scan.files.iter().map(|file| scan.tree[file.index].disk_bytes));
        self.progress.total_bytes = sizes.sum();
        Ok(all)
    }

    fn deliver(&mut self, all: Scans, captures: &[Capture], hold: Option<&dyn Hold>) -> Result<Finished, CopyError> {
        let start = Instant::now();
        let watch = Watch { observer: self.observer, hold, progress: &self.progress };
        for (index, (tracker, scan)) in self.trackers.iter_mut().zip(all.scans).enumerate() {
            tracker.deliver(index, scan, captures.get(index), self.consumer, watch)?;
        }
        Ok(Finished { duration: start.elapsed(), cost: all.cost })
    }

    fn run_one(&mut self, hold: Option<&dyn Hold>) -> Result<(), CopyError> {
        let all = self.first_scan(hold)?;
        self.deliver(all, &[], hold).map(drop)
    }

    /// Runs live passes. Returns the last one, and the changes since then.
    fn run_live(&mut self) -> Result<(Finished, Scans), CopyError> {
        let mut all = self.first_scan(None)?;
        let mut last = Finished { duration: Duration::MAX, cost: 0 };
        let mut has_waited = false;
        for number in 1..=LIVE_PASSES_MAX {
            if all.scans.iter().all(Scan::is_unchanged) {
                return Ok((Finished::default(), all));
            }
            let before = last.duration;
            last = self.deliver(all, &[], None)?;
            all = self.scan(None)?;
            if number < LIVE_PASSES_MAX && all.unsettled_cost > SMALL_COST && !has_waited {
                // These files may never change again, but would be read in the pause and in the next copy.
                has_waited = true;
                if let Some(delay) = MARGIN.checked_sub(last.duration) {
                    std::thread::sleep(delay);
                    all = self.scan(None)?;
                }
            } else if !last.is_worth_repeating(before, all.cost) {
                break;
            }
        }
        Ok((last, all))
    }

    fn run_frozen(&mut self, writers: &dyn Writers, limit: Duration) -> Result<Duration, CopyError> {
        let (last, mut all) = self.run_live()?;
        let allowed = Duration::try_from_secs_f64(limit.as_secs_f64() * PAUSE_SHARE_MAX).unwrap_or(limit);
        let mut may_fail = self.trackers.iter().any(|tracker| tracker.manifest.has_failed_pause);
        let mut may_lack_space = false;
        for tracker in &*self.trackers {
            may_lack_space |= all.cost > Space::of(&tracker.source.state.path)?.available()?.max(SMALL_COST);
        }
        may_fail |= may_lack_space || all.duration + last.bound(all.cost) > allowed;
        if may_lack_space && last.duration > SHORT_PASS {
            // A live pass needs no space, and leaves less to stage.
            self.deliver(all, &[], None)?;
            all = self.scan(None)?;
        }
        if may_fail {
            let needed = self.rehearse(all)?;
            if needed > allowed {
                return Err(CopyError::PauseRefused { needed, limit });
            }
            all = self.scan(None)?;
        }
        let maps = self.prepare_capture(&all)?;
        drop(all);

        let captured = writers.hold().and_then(|hold| {
            let all = self.scan(Some(&*hold))?;
            let captures = self.capture(&all, &maps, Some(&*hold))?;
            Ok((all, captures, hold.release()?))
        });
        let has_failed = matches!(captured, Err(CopyError::PauseExceeded(_) | CopyError::StagingFull));
        for tracker in self.trackers.iter_mut().filter(|tracker| tracker.manifest.has_failed_pause != has_failed) {
            tracker.manifest.has_failed_pause = has_failed;
            tracker.needs_saving = true;
        }
        let (all, captures, pause) = captured?;
        self.deliver(all, &captures, None).map(|_| pause)
    }

    /// Does the work of a pause while the writers run, and uses it as a live pass. Returns how long it took.
    fn rehearse(&mut self, all: Scans) -> Result<Duration, CopyError> {
        let maps = self.prepare_capture(&all)?;
        let start = Instant::now();
        let captures = self.capture(&all, &maps, None)?;
        let needed = all.duration + start.elapsed();
        self.deliver(all, &captures, None).map(|_| needed)
    }

    fn prepare_capture(&self, all: &Scans) -> Result<Vec<HashMap<u64, ExtentMap>>, CopyError> {
        let watch = Watch { observer: self.observer, hold: None, progress: &self.progress };
        let prepare = |(tracker, scan): (&Tracker, &Scan)| match tracker.source.can_clone {
            true => tracker.pass(scan, None, watch).prepare_capture(),
            false => Ok(HashMap::new()),
        };
        self.trackers.iter().zip(&all.scans).map(prepare).collect()
    }

    fn capture(
        &mut self,
        all: &Scans,
        maps: &[HashMap<u64, ExtentMap>],
        hold: Option<&dyn Hold>,
    ) -> Result<Vec<Capture>, CopyError> {
        let watch = Watch { observer: self.observer, hold, progress: &self.progress };
        let parts = self.trackers.iter_mut().zip(&all.scans).zip(maps);
        parts.map(|((tracker, scan), maps)| tracker.capture(scan, maps, watch)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_are_repeated_while_they_get_much_shorter() {
        const GB: u64 = 1_000_000_000;
        // The seconds of the last two passes, the cost of the last and of the next one, and the answer.
        let cases = [
            ("most files are idle", 999, 20, 10 * GB, GB, true),
            ("a busy database on ext4", 999, 3, 2 * GB, 2 * GB, false),
            ("the same over a slow link", 999, 300, 2 * GB, 2 * GB, true),
            ("a busy database on XFS", 100, 3, 0, 0, true),
            ("the writers are faster than the link", 100, 90, 0, 0, false),
        ];
        for (name, before, last, cost, next_cost, expected) in cases {
            let last = Finished { duration: Duration::from_secs(last), cost };
            assert_eq!(last.is_worth_repeating(Duration::from_secs(before), next_cost), expected, "{name}");
        }
    }
}
