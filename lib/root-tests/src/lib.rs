//! Skips unit tests that need root, for example to change the owner of a file.

use std::io::Write as _;

/// Returns whether this process runs as root. If not, prints that the current test is skipped.
#[must_use]
pub fn is_root() -> bool {
    let is_root = nix::unistd::geteuid().is_root();
    if !is_root {
        let line = format!("SKIPPED {}: the test needs root\n", std::thread::current().name().unwrap_or("unknown"));
        // Unlike `eprintln!`, this is not captured, so that `scripts/test` can list it. Standard error may be closed.
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
    is_root
}
