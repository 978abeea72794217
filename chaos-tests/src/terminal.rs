//! Runs shell commands on a host, as a user in a project's directory does.

use std::fs;
use std::path::PathBuf;

use crate::{CommandOutput, Host, LIMIT, program, wait_until};

/// A shell in a directory of a host. The command `skep` uses the host's daemon, unless a variable names another.
#[derive(Debug)]
pub struct Terminal<'a> {
    host: &'a Host,
    dir: PathBuf,
    /// The commands that run before all others.
    profile: String,
}

impl<'a> Terminal<'a> {
    /// Creates the directory if it does not exist. All hosts see the same files.
    #[must_use]
    pub fn new(host: &'a Host, dir: PathBuf) -> Self {
        let skep = format!("skep() {{ timeout 300 '{}' \"$@\"; }}", program().display());
        Self::with_profile(host, dir, format!("{skep}; export SKEP_HOST={}", host.socket()))
    }

    pub(crate) fn with_profile(host: &'a Host, dir: PathBuf, profile: String) -> Self {
        fs::create_dir_all(&dir).expect("the host's directory is writable");
        Self { host, dir, profile }
    }

    /// Creates or replaces a file in the directory.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.join(name), text).expect("the host's directory is writable");
    }

    /// Runs commands until one fails. Their standard error is part of `stdout`.
    #[must_use]
    pub fn run(&self, commands: &str) -> CommandOutput {
        self.host.exec("sh", &["-ec", &format!("exec 2>&1; {}; cd {}; {commands}", self.profile, self.dir.display())])
    }

    /// Returns the output of commands. Panics if one fails.
    #[track_caller]
    pub fn ok(&self, commands: &str) -> String {
        let ran = self.run(commands);
        assert!(ran.success, "{commands}\n{}", ran.stdout);
        ran.stdout
    }

    /// Panics unless the commands succeed, and print `expected`.
    #[track_caller]
    pub fn prints(&self, commands: &str, expected: &str) {
        let output = self.ok(commands);
        assert!(output.contains(expected), "{commands} should print {expected:?}:\n{output}");
    }

    /// Panics unless a command fails, and the output has `expected`.
    #[track_caller]
    pub fn fails(&self, commands: &str, expected: &str) {
        let ran = self.run(commands);
        assert!(
            !ran.success && ran.stdout.contains(expected),
            "{commands} should fail with {expected:?}:\n{}",
            ran.stdout
        );
    }

    /// Repeats commands until they print `expected`.
    #[track_caller]
    pub fn awaits(&self, commands: &str, expected: &str) {
        wait_until(&format!("{commands} prints {expected:?}"), 2 * LIMIT, || {
            let output = self.run(commands).stdout;
            (output.contains(expected), output)
        });
    }
}
