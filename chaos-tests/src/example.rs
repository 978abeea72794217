//! Deploys the applications in `examples/`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::database::{debian_archive, debian_archive_of};
use crate::{Host, Terminal, program, repository};

/// A copy of one directory of `examples/` on a host.
#[derive(Debug)]
pub struct Example<'a> {
    host: &'a Host,
    dir: PathBuf,
}

impl<'a> Example<'a> {
    /// Copies the example `name` to `host`.
    #[must_use]
    pub fn new(host: &'a Host, name: &str) -> Self {
        let source = repository().join("examples").join(name);
        let copied = Command::new("cp").arg("-R").arg(source).arg(host.dir()).status();
        assert!(copied.is_ok_and(|status| status.success()), "cannot copy the example {name}");
        Self { host, dir: host.dir().join(name) }
    }

    /// Returns a shell in the directory of the copy.
    #[must_use]
    pub fn into_terminal(self) -> Terminal<'a> {
        Terminal::new(self.host, self.dir)
    }

    /// Creates or replaces a file of the copy.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.join(name), text).expect("the host's directory is writable");
    }

    /// Runs shell commands in the example's directory and returns their standard output. The
    /// command `skep` uses the host's daemon. Panics if a command fails.
    #[track_caller]
    pub fn shell(&self, commands: &str) -> String {
        let (dir, program, socket) = (self.dir.display(), program(), self.host.socket());
        let skep = format!("skep() {{ timeout 300 '{}' -H {socket} \"$@\"; }}", program.display());
        let ran = self.host.exec("sh", &["-ec", &format!("{skep}; cd {dir}; {commands}")]);
        assert!(ran.success, "in {dir}: {commands}\n{}{}", ran.stdout, ran.stderr);
        ran.stdout
    }
}

impl Host {
    /// Imports a substitute for the base image of the examples. It already has their packages, so
    /// their builds need no network. The first call downloads the packages from Debian.
    pub fn import_debian(&self) {
        self.ok(&["import", &debian_archive().display().to_string(), "debian:bookworm-slim"]);
    }
}

impl Example<'_> {
    /// Like [`Host::import_debian`], for a large example that has its own base image: `django` or `wordpress`.
    pub fn import_base_image(host: &Host, example: &str) {
        host.ok(&["import", &debian_archive_of(example).display().to_string(), "debian:bookworm-slim"]);
    }
}
