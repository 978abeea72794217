//! Tests whether the node's disks still take writes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc::{EIO, EROFS, EUCLEAN};
use nix::sys::stat::{major, minor};
use skep_model::condition::{Condition, SLOW_SYNC};
use tokio::time::{Instant, sleep, timeout};

use super::report::Report;

const PROBE_FILE: &str = ".probe";
const INTERVAL: Duration = Duration::from_secs(4);
/// A disk hangs if a write has not ended after this many seconds in which its device has completed no write at all.
const STALLED_SECONDS: u32 = 15;
/// The same, for a file system without a single device, such as Btrfs.
const UNOBSERVED_SECONDS: u32 = 40;
/// The same, for a device that is busy with other writes. Slow is not broken.
const BUSY_SECONDS: u32 = 300;
/// The number of slow writes in a row that make a slow disk.
const SLOW_WRITES: u32 = 6;

/// Writes to each of `dirs` again and again. The first one is the data root. Never returns.
pub(super) async fn test(dirs: Vec<PathBuf>, mut errors: Report, mut hangs: Report, mut slow: Report) {
    // Look up the devices now: `stat` can block once a disk hangs.
    let counters = Vec::from_iter(dirs.iter().map(|dir| counter_file(dir)));
    let mut has_failed = false;
    let mut slow_writes = 0;
    loop {
        let mut cause = None;
        for (dir, counter) in dirs.iter().zip(&counters) {
            let fault = |state: &str| Condition {
                is_of_data_root: *dir == dirs[0],
                ..Condition::new(format!("its disk with {} {state}", dir.display()))
            };
            let start = Instant::now();
            let written = write_watched(dir, counter, || hangs.set(Some(fault("hangs")))).await;
            if *dir == dirs[0] {
                slow_writes = if written.is_ok() && start.elapsed() >= SLOW_SYNC { slow_writes + 1 } else { 0 };
                let cause = || format!("its disk with {} takes {SLOW_SYNC:?} or more for each sync", dir.display());
                slow.set((slow_writes >= SLOW_WRITES).then(|| Condition::new(cause())));
            }
            // A full disk, or a lack of file descriptors, is no fault of the disk.
            match written.map_err(|error| error.raw_os_error()) {
                Err(Some(EROFS)) => cause = cause.or_else(|| Some(fault("is read-only"))),
                Err(Some(EIO | EUCLEAN)) => cause = cause.or_else(|| Some(fault("reports I/O errors"))),
                Ok(()) | Err(_) => {}
            }
        }
        hangs.set(None);

        // A single error may pass.
        let had_failed = std::mem::replace(&mut has_failed, cause.is_some());
        errors.set(cause.filter(|_| had_failed));
        sleep(INTERVAL).await;
    }
}

/// Writes to `dir`, and reports a hang while that takes too long.
async fn write_watched(dir: &Path, counter: &Path, mut report_hang: impl FnMut()) -> io::Result<()> {
    let path = dir.join(PROBE_FILE);
    let mut write = tokio::task::spawn_blocking(move || {
        // Overwriting a block needs no commit of the journal, which would wait for the writes of other programs.
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        file.write_all_at(&[0; 4096], 0)?;
        file.sync_data()
    });

    let mut wait = Wait::default();
    loop {
        if let Ok(result) = timeout(Duration::from_secs(1), &mut write).await {
            return result?;
        }
        if wait.add_second(completed_writes(counter)) {
            report_hang();
        }
    }
}

/// The duration of a pending write, counted in timer ticks. A paused daemon therefore does not blame its disk.
#[derive(Default)]
struct Wait {
    seconds: u32,
    stalled_seconds: u32,
    completed_writes: Option<u64>,
}

impl Wait {
    /// Returns whether the disk hangs.
    fn add_second(&mut self, completed_writes: Option<u64>) -> bool {
        self.seconds += 1;
        self.stalled_seconds = if completed_writes == self.completed_writes { self.stalled_seconds + 1 } else { 0 };
        self.completed_writes = completed_writes;
        let limit = if completed_writes.is_some() { STALLED_SECONDS } else { UNOBSERVED_SECONDS };
        self.stalled_seconds >= limit || self.seconds >= BUSY_SECONDS
    }
}

fn counter_file(dir: &Path) -> PathBuf {
    let device = dir.metadata().map_or(0, |metadata| metadata.dev());
    format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)).into()
}

/// Reads the fifth field of a device's statistics (`Documentation/block/stat.rst` in Linux).
fn completed_writes(counter: &Path) -> Option<u64> {
    fs::read_to_string(counter).ok()?.split_whitespace().nth(4)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_disk_gets_much_more_time_than_a_silent_one() {
        let hangs_after = |completed: fn(u64) -> Option<u64>| {
            let mut wait = Wait::default();
            (1..1000).find(|&second| wait.add_second(completed(second)))
        };
        assert_eq!(hangs_after(|_| Some(7)), Some(16));
        assert_eq!(hangs_after(|_| None), Some(40));
        assert_eq!(hangs_after(|second| Some(second / 10)), Some(300));
    }
}
