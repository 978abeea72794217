//! Stops the daemon and all containers before the host shuts down.
//!
//! The daemon cannot tell from SIGTERM whether it is only restarted. So the unit `skep-containers.service`,
//! which systemd only stops with the host, runs [`shut_down`].

use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_config::Roots;
use skep_engine::Uninstaller;

use crate::daemon::SHUTDOWN_SIGNAL;
use crate::uninstall::daemon_pid;

/// The time that the daemon gets to tell the cluster and to exit. It is killed afterwards.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Lets the daemon withdraw this node from the cluster and exit, if it runs. Then stops all containers within
/// their grace periods, and returns their number. The next daemon applies their restart policies.
pub fn shut_down(roots: &Roots) -> anyhow::Result<usize> {
    anyhow::ensure!(nix::unistd::geteuid().is_root(), "stopping the daemon requires root: use sudo");
    if let Some(pid) = daemon_pid(&roots.data) {
        // Signals fail if the daemon has just exited.
        let _ = kill(Pid::from_raw(pid), SHUTDOWN_SIGNAL);
        let deadline = Instant::now() + DAEMON_TIMEOUT;
        while daemon_pid(&roots.data) == Some(pid) {
            if Instant::now() >= deadline {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Uninstaller::new(&roots.data, &roots.exec).stop_containers().context("cannot stop the containers")
}
