//! Imitates power cuts and reboots.

use std::fs;

use super::Host;
use crate::processes;

/// The file in a host's directory that its daemon creates instead of rebooting this machine.
pub(super) const REBOOT_REQUEST: &str = "reboot-requested";

/// The power switch of a host.
#[derive(Debug)]
pub struct PowerSwitch<'a>(pub(super) &'a Host);

impl PowerSwitch<'_> {
    /// Ends everything that a reboot ends: processes, mounts, runtime files and the overlay networks.
    /// The daemon must have stopped.
    pub fn off(&self) {
        let host = self.0;
        processes::kill_by_path(host.dir());
        processes::clear_cgroups(host.cgroup());
        let dir = host.dir().display();
        let unmount = format!("grep -o ' {dir}/[^ ]*' /proc/mounts | sort -r | xargs -r umount -l");
        let ran = host.exec("sh", &["-ec", &format!("{unmount}; rm -r {dir}/run; ip link del skep-mesh || true")]);
        assert!(ran.success, "cannot power off {}: {}", host.name(), ran.stderr);
    }

    /// Cuts the power of a running host: it sends nothing more, not even a reset.
    pub fn cut(&self) {
        self.0.disconnect();
        self.0.kill_daemon();
        self.off();
    }

    /// Connects a host without power again, and starts its daemon.
    pub fn on(&self) {
        self.0.reconnect();
        self.0.start_daemon();
    }

    /// Does what systemd does, if the daemon has asked for a reboot. Returns whether it has.
    #[must_use]
    pub fn reboot_if_requested(&self) -> bool {
        let host = self.0;
        if fs::remove_file(host.dir().join(REBOOT_REQUEST)).is_err() {
            return false;
        }
        let [data, run] = [host.data(), host.dir().join("run")].map(|path| path.display().to_string());
        host.ok(&["shutdown", "--data-root", &data, "--exec-root", &run]);
        self.cut();
        self.on();
        true
    }
}
