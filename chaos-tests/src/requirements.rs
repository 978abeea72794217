//! Checks whether this machine meets the requirements of a test.

use std::io::Write as _;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Returns whether this process runs as root, which creating namespaces requires.
#[must_use]
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Returns whether the `docker` client is installed. Prints a message if it is not.
#[must_use]
pub fn has_docker() -> bool {
    let found = std::process::Command::new("docker").arg("--version").output().is_ok();
    if !found {
        skip("the docker client is not installed");
    }
    found
}

/// Returns whether this machine's processor has instructions for AES-GCM.
#[must_use]
pub fn has_aes_instructions() -> bool {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let has_flag = |name: &str| cpuinfo.split_whitespace().any(|flag| flag == name);
    has_flag("aes") && (has_flag("pclmulqdq") || has_flag("pmull"))
}

/// Prints that a test is skipped, with the reason. The test harness does not capture this output,
/// and `scripts/test` lists it at the end.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {}\n", thread.name().unwrap_or("unknown"), reason.trim().replace('\n', " "));
    // Ignore errors: standard error may be closed.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// A lock that tests hold while they run: for writing if a test must run alone, otherwise for
/// reading.
static TEST_LOCK: RwLock<()> = RwLock::new(());

/// The lock guard that a test holds until it ends. See [`start_test`].
#[derive(Debug)]
#[allow(dead_code, reason = "only dropped")]
pub enum TestGuard {
    Parallel(RwLockReadGuard<'static, ()>),
    Alone(RwLockWriteGuard<'static, ()>),
}

/// Waits until a test may start. If `alone` is set, no other test runs at the same time, which
/// timing-sensitive tests need.
#[must_use]
pub fn start_test(alone: bool) -> TestGuard {
    // Ignore poisoning: a test that panics still removes its hosts.
    match alone {
        true => TestGuard::Alone(TEST_LOCK.write().unwrap_or_else(PoisonError::into_inner)),
        false => TestGuard::Parallel(TEST_LOCK.read().unwrap_or_else(PoisonError::into_inner)),
    }
}

/// Returns from a test, with a message, if this process is not root. With `require_root!(alone)`, no
/// other test runs at the same time.
#[macro_export]
macro_rules! require_root {
    () => {
        $crate::require_root!(@ false)
    };
    (alone) => {
        $crate::require_root!(@ true)
    };
    (@ $alone:expr) => {
        if !$crate::is_root() {
            return $crate::skip("namespaces and containers need root");
        }
        let _running = $crate::start_test($alone);
    };
}
