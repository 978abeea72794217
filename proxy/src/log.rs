//! The log of the proxy process: its standard error, which the daemon has opened as a file.

use std::fmt;
use std::io::{self, Write as _};
use std::time::SystemTime;

use skep_model::Timestamp;

/// The maximum size of the log. The kernel enforces it. A full log is emptied.
pub(crate) const LEN_MAX: u64 = 1 << 20;

/// Appends a line to the log.
pub(crate) fn write(message: fmt::Arguments<'_>) {
    let line = format!("{} {message}\n", Timestamp::from_system(SystemTime::now()));
    let append = || io::stderr().write_all(line.as_bytes());
    if append().is_err() && nix::unistd::ftruncate(io::stderr(), 0).is_ok() {
        // There is no other place to report this error.
        drop(append());
    }
}
