//! Identifies and stops the proxy at the other end of a Unix socket. The kernel supplies all facts,
//! because that proxy may be compromised.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Clone, Copy)]
pub(crate) struct PeerProcess(Pid);

impl PeerProcess {
    /// Returns `None` if the process is not visible in this PID namespace.
    pub(crate) fn of(stream: &impl AsFd) -> Option<Self> {
        let pid = getsockopt(stream, sockopt::PeerCredentials).ok()?.pid();
        (pid > 0).then(|| Self(Pid::from_raw(pid)))
    }

    /// Returns whether starting `program` would run another binary than this process does.
    pub(crate) fn differs_from(self, program: &Path) -> bool {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let running = identity(Path::new(&format!("/proc/{}/exe", self.0)));
        identity(program).is_some_and(|program| Some(program) != running)
    }

    /// Kills the process, and blocks until it has closed its sockets.
    pub(crate) fn kill(self) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        if kill(self.0, Signal::SIGKILL).is_ok() {
            while self.is_running() && Instant::now() < deadline {
                std::thread::sleep(EXIT_CHECK_INTERVAL);
            }
        }
    }

    /// Returns whether any thread is left. The sockets stay open until the last one has exited.
    fn is_running(self) -> bool {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0)).unwrap_or_default();
        let is_alive = stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with(['Z', 'X']));
        is_alive || fs::read_dir(format!("/proc/{}/task", self.0)).is_ok_and(|threads| threads.count() > 1)
    }
}
