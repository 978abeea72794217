//! Skips tests that this machine cannot run, and says why.

use std::fs;
use std::io::Write as _;

/// The start of the line with which a test reports that it was skipped. The reason follows.
pub const SKIPPED: &str = "SKIPPED: ";

/// `CAP_NET_ADMIN` and `CAP_SYS_ADMIN` (capabilities(7)).
const ADMIN_CAPABILITIES: u64 = 1 << 12 | 1 << 21;

/// Reports that the current test, or a part of it, is skipped. `make test` lists the reasons at its end.
pub fn skip(reason: &str) {
    let line = format!("{SKIPPED}{}\n", reason.trim().replace('\n', " "));
    // Unlike `eprintln!`, this is not captured by the test harness. Standard error may be closed.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Returns whether this process has all rights of root. If not, reports that the current test is skipped.
#[must_use]
pub fn is_root() -> bool {
    if !nix::unistd::geteuid().is_root() {
        skip("they need root");
        return false;
    }
    if !has_admin_capabilities() || is_in_user_namespace() {
        skip("root may not create namespaces and mounts here, as in a container without --privileged");
        return false;
    }
    true
}

/// Returns whether `PATH` has a program. If not, reports that the current test is skipped.
#[must_use]
pub fn has_program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    if !is_found {
        skip(&format!("the program {name} is missing"));
    }
    is_found
}

/// Returns whether `make soak` runs this test. It then has the machine to itself, and the optimized binary.
#[must_use]
pub fn is_soak() -> bool {
    std::env::var_os("SKEP_SOAK").is_some()
}

fn has_admin_capabilities() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let digits = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap_or_default();
    u64::from_str_radix(digits.trim(), 16).is_ok_and(|mask| mask & ADMIN_CAPABILITIES == ADMIN_CAPABILITIES)
}

/// Only the first user namespace has all user IDs (user_namespaces(7)).
fn is_in_user_namespace() -> bool {
    fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}
