//! Lets `skep setup` install Skep on a simulated host.

use std::path::PathBuf;

use serde_json::json;

use crate::processes::HOST_VARIABLE;
use crate::{Host, Terminal};

/// A host with its own system directories, so that `skep setup` does not change this machine. It has no systemd.
#[derive(Debug)]
pub struct Installation<'a> {
    pub host: &'a Host,
}

impl<'a> Installation<'a> {
    /// Creates the directories and `daemon.json`, with which the methods of `host` reach the installed daemon.
    #[must_use]
    pub fn prepare(host: &'a Host) -> Self {
        host.isolate_etc();
        let config = json!({
            "data-root": host.data(),
            "exec-root": host.dir().join("run"),
            "cgroup-parent": host.cgroup(),
            "hosts": ["unix:///run/skep/skep.sock", host.socket()],
            // The default would reboot this machine.
            "reboot-command": "false",
        });
        Terminal::new(host, host.dir().to_owned()).ok(&format!(
            "for dir in /usr/local /run /var/log; do mount -t tmpfs own $dir; done
            ln -s $PWD/log /var/log/skep.log
            mkdir -p /etc/skep; echo '{config}' >/etc/skep/daemon.json"
        ));
        Self { host }
    }

    /// Returns `NAME=VALUE` for the environment of whatever starts the daemon. Without it, the daemon would outlast a
    /// power cut, and the test.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("{HOST_VARIABLE}={}", self.host.data().display())
    }

    /// Returns a shell in which `skep` is the installed binary.
    #[must_use]
    pub fn terminal(&self, dir: PathBuf) -> Terminal<'a> {
        Terminal::with_profile(self.host, dir, format!("export PATH=/usr/local/bin:$PATH {}", self.variable()))
    }
}
