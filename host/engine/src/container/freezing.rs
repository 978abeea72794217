//! The helper process that freezes cgroups for a limited time.
//!
//! The helper both freezes and thaws, so the containers continue even if the daemon is killed or
//! stopped at any point.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;

/// The helper's exit code if it has thawed the cgroups because of the time limit.
pub(crate) const EXPIRED_EXIT_CODE: i32 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The freezer of cgroups v1 can get stuck while processes fork. As in runc, it is thawed and frozen
/// again after this many attempts.
const V1_ATTEMPTS: u32 = 200;

/// The freezer of a cgroup: its file `cgroup.freeze`, or `freezer.state` with cgroups v1.
#[derive(Clone, Debug)]
pub(crate) struct CgroupFreezer(pub(crate) PathBuf);

impl CgroupFreezer {
    pub(crate) const V1_FILE: &str = "freezer.state";
    pub(crate) const V2_FILE: &str = "cgroup.freeze";

    fn is_v1(&self) -> bool {
        self.0.ends_with(Self::V1_FILE)
    }

    fn write(&self, v1: &str, v2: &str) -> io::Result<()> {
        let mut file = fs::File::options().write(true).truncate(true).open(&self.0)?;
        file.write_all(if self.is_v1() { v1 } else { v2 }.as_bytes())
    }

    /// Lets the processes continue. Does nothing if they are not frozen, or the cgroup is gone.
    pub(crate) fn thaw(&self) -> io::Result<()> {
        self.write("THAWED", "0").or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
    }

    /// Asks the kernel to freeze the processes. Returns whether all of them have stopped.
    fn try_freeze(&self) -> io::Result<bool> {
        self.write("FROZEN", "1")?;
        let state = if self.is_v1() { self.0.clone() } else { self.0.with_file_name("cgroup.events") };
        Ok(fs::read_to_string(state)?.lines().any(|line| matches!(line, "FROZEN" | "frozen 1")))
    }
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ENODEV)
}

/// Runs `skep freeze MILLISECONDS FILE...`: freezes cgroups, prints an empty line, and thaws them when
/// standard input has data or is closed, or at the time limit.
#[must_use]
pub fn freeze_main(limit_millis: i32, files: &[OsString]) -> i32 {
    // Signals for the daemon's process group or service must not end the helper early.
    let _ = SigSet::all().thread_block();
    let freezers: Vec<_> = files.iter().map(|file| CgroupFreezer(Path::new(file).to_owned())).collect();
    let deadline = Instant::now() + Duration::from_millis(limit_millis.unsigned_abs().into());
    let announce = || io::stdout().write_all(b"\n").and_then(|()| io::stdout().flush());
    match hold(&freezers, deadline, io::stdin().as_fd(), announce) {
        Ok(true) => 0,
        Ok(false) => EXPIRED_EXIT_CODE,
        Err(error) => {
            let _ = write!(io::stderr(), "{error}");
            1
        }
    }
}

/// Keeps the cgroups frozen until `release` is readable. Returns false if the deadline came first.
fn hold(
    freezers: &[CgroupFreezer],
    deadline: Instant,
    release: BorrowedFd<'_>,
    announce: impl FnOnce() -> io::Result<()>,
) -> io::Result<bool> {
    let is_released = freeze_all(freezers, deadline).and_then(|is_frozen| {
        if !is_frozen {
            return Ok(false);
        }
        announce()?;
        let left = PollTimeout::try_from(deadline.saturating_duration_since(Instant::now()));
        Ok(poll(&mut [PollFd::new(release, PollFlags::POLLIN)], left.unwrap_or(PollTimeout::MAX))? > 0)
    });
    // Thaw all cgroups, even if one fails.
    let thawed: Vec<_> = freezers.iter().map(CgroupFreezer::thaw).collect();
    thawed.into_iter().collect::<io::Result<()>>().and(is_released)
}

fn freeze_all(freezers: &[CgroupFreezer], deadline: Instant) -> io::Result<bool> {
    let mut pending = freezers.to_vec();
    for attempt in 1_u32.. {
        for freezer in std::mem::take(&mut pending) {
            if freezer.is_v1() && attempt.is_multiple_of(V1_ATTEMPTS) {
                freezer.thaw()?;
                thread::sleep(POLL_INTERVAL);
            }
            if !freezer.try_freeze()? {
                pending.push(freezer);
            }
        }
        if pending.is_empty() || Instant::now() >= deadline {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(pending.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroups_are_thawed_when_the_daemon_is_gone_or_late() {
        let dir = tempfile::tempdir().unwrap();
        let files = [CgroupFreezer::V1_FILE, CgroupFreezer::V2_FILE].map(|name| dir.path().join(name));
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        let states = || files.each_ref().map(|file| fs::read_to_string(file).unwrap());
        // Whether the processes stop, whether the daemon is gone, and the limit in milliseconds.
        for (stops, is_gone, limit) in [(true, true, 60_000), (true, false, 10), (false, true, 10)] {
            fs::write(dir.path().join("cgroup.events"), format!("populated 1\nfrozen {}\n", u8::from(stops))).unwrap();
            let (release, daemon) = io::pipe().unwrap();
            let _daemon = (!is_gone).then_some(daemon);
            let announce = || {
                assert!(stops && states() == ["FROZEN", "1"]);
                Ok(())
            };
            let deadline = Instant::now() + Duration::from_millis(limit);
            let is_released = hold(&files.clone().map(CgroupFreezer), deadline, release.as_fd(), announce).unwrap();
            assert_eq!((is_released, states()), (stops && is_gone, ["THAWED", "0"].map(String::from)));
        }
    }
}
