//! Stores metrics for 30 days at falling resolution, in files of a fixed size.
//!
//! Each object has one file with three rings of records. A sample is added to one record of each ring.
//! A record names its interval, so a reader ignores the ones that are left from earlier rounds.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use skep_api_types::monitoring::{MetricKind, MetricRange, MetricValues, Series};

/// The time between two samples.
pub const INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of files, of 40 kB each. A new one replaces the one that was not written for longest.
const FILES_MAX: usize = 1000;
const RECORD_LEN: usize = 32;

/// A part of each file: the length of its intervals in seconds, their number, and its first record.
#[derive(Clone, Copy)]
struct Ring {
    step: u64,
    len: u64,
    first: u64,
}

impl Ring {
    const fn of(range: MetricRange) -> Self {
        match range {
            MetricRange::Hour => Self { step: INTERVAL.as_secs(), len: 240, first: 0 },
            MetricRange::Day => Self { step: 300, len: 288, first: 240 },
            MetricRange::Month => Self { step: 3600, len: 720, first: 528 },
        }
    }

    const fn offset(self, interval: u64) -> u64 {
        (self.first + interval % self.len) * RECORD_LEN as u64
    }
}

/// The sum of the samples in one interval.
#[derive(Clone, Copy, Default)]
struct Record {
    /// The start of the interval, divided by its length.
    interval: u32,
    samples: u32,
    sums: MetricValues,
}

impl Record {
    /// Returns an empty record unless the file has one for this interval.
    fn read(file: &File, ring: Ring, interval: u64) -> Self {
        let mut bytes = [0; RECORD_LEN];
        let empty = Self { interval: u32::try_from(interval).unwrap_or_default(), ..Self::default() };
        let is_read = file.read_exact_at(&mut bytes, ring.offset(interval)).is_ok();
        let words = bytes.as_chunks::<4>().0;
        let sums: MetricValues = std::array::from_fn(|index| f32::from_le_bytes(words[2 + index]));
        let is_valid =
            is_read && u32::from_le_bytes(words[0]) == empty.interval && sums.iter().all(|it| it.is_finite());
        if is_valid { Self { samples: u32::from_le_bytes(words[1]), sums, ..empty } } else { empty }
    }

    fn write(&self, file: &File, ring: Ring) -> io::Result<()> {
        let words =
            [self.interval, self.samples].map(u32::to_le_bytes).into_iter().chain(self.sums.map(f32::to_le_bytes));
        file.write_all_at(&words.flatten().collect::<Vec<u8>>(), ring.offset(self.interval.into()))
    }
}

/// Returns a series without values whose last interval contains `now`, in seconds since 1970.
#[must_use]
pub fn empty_series(range: MetricRange, now: u64) -> Series {
    let Ring { step, len, .. } = Ring::of(range);
    let points = (0..len).map(|_| None).collect();
    Series { start: (now / step + 1).saturating_sub(len) * step, step, points, missing_nodes: Vec::new() }
}

/// The directory with the metrics of a node. All functions block.
#[derive(Clone, Debug)]
pub struct History(PathBuf);

impl History {
    #[must_use]
    pub const fn new(dir: PathBuf) -> Self {
        Self(dir)
    }

    fn path(&self, kind: MetricKind, name: &str) -> PathBuf {
        let name = if kind == MetricKind::Node { "" } else { name };
        self.0.join(hex::encode(&Sha256::digest(format!("{kind:?} {name}"))[..16]))
    }

    /// Adds a sample. `now` is in seconds since 1970.
    pub(crate) fn add(&self, kind: MetricKind, name: &str, now: u64, values: MetricValues) -> io::Result<()> {
        let path = self.path(kind, name);
        if !path.exists() {
            self.make_room()?;
        }
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        for ring in [MetricRange::Hour, MetricRange::Day, MetricRange::Month].map(Ring::of) {
            let mut record = Record::read(&file, ring, now / ring.step);
            record.samples = record.samples.saturating_add(1);
            record.sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
            record.write(&file, ring)?;
        }
        Ok(())
    }

    fn make_room(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        let files: Vec<_> = fs::read_dir(&self.0)?.flatten().collect();
        if files.len() < FILES_MAX {
            return Ok(());
        }
        let node = self.path(MetricKind::Node, "");
        let others = files.iter().filter(|file| file.path() != node);
        let oldest = others.min_by_key(|file| file.metadata().and_then(|meta| meta.modified()).ok());
        oldest.map_or(Ok(()), |file| fs::remove_file(file.path()))
    }

    /// Returns the averages of an object up to `now`. The time in which a service ran elsewhere counts
    /// as zero, so the series of all nodes can be added.
    #[must_use]
    pub fn read(&self, kind: MetricKind, name: &str, range: MetricRange, now: u64) -> Series {
        let ring = Ring::of(range);
        let mut series = empty_series(range, now);
        let (Ok(file), Ok(node)) = (File::open(self.path(kind, name)), File::open(self.path(MetricKind::Node, "")))
        else {
            return Series { points: Vec::new(), ..series };
        };
        for (interval, point) in (series.start / ring.step..).zip(&mut series.points) {
            let record = Some(Record::read(&file, ring, interval)).filter(|record| record.samples > 0);
            *point = record.map(|record| {
                let samples = Record::read(&node, ring, interval).samples.max(record.samples);
                record.sums.map(|sum| sum / samples as f32)
            });
        }
        series
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;

    #[test]
    fn samples_are_averaged_and_expire_with_their_ring() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::new(dir.path().into());
        // The service runs here for half of an hour.
        for number in 0..240 {
            history.add(MetricKind::Node, "", START + number * 15, [1.0; 6]).unwrap();
            if number < 120 {
                history.add(MetricKind::Service, "web", START + number * 15, [4.0; 6]).unwrap();
            }
        }
        let values = |range, now| -> Vec<f32> {
            history.read(MetricKind::Service, "web", range, now).points.into_iter().flatten().map(|it| it[0]).collect()
        };
        assert_eq!(values(MetricRange::Hour, START + 3599), [4.0; 120]);
        assert_eq!(values(MetricRange::Day, START + 3599), [4.0; 6]);
        assert_eq!(values(MetricRange::Month, START + 30 * DAY - 1), [2.0]);
        assert!(
            values(MetricRange::Hour, START + 7200).is_empty()
                && values(MetricRange::Month, START + 30 * DAY).is_empty()
        );
    }

    #[test]
    fn history_stays_below_50_mb() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::new(dir.path().into());
        (0..FILES_MAX + 5)
            .for_each(|number| history.add(MetricKind::Route, &number.to_string(), START, [0.0; 6]).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), FILES_MAX);
        let Ring { first, len, .. } = Ring::of(MetricRange::Month);
        assert!((RECORD_LEN as u64 * (first + len)).next_multiple_of(4096) * (FILES_MAX as u64) < 50_000_000);
    }
}
