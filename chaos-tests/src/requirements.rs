//! Checks whether this machine meets the requirements of a system test.

use std::process::Command;
use std::sync::LazyLock;

use skep_test_support::{has_program, is_root, skip};

use crate::repository;

/// Returns whether this process can create hosts with containers. If not, reports that the test is skipped.
#[must_use]
pub fn can_create_hosts() -> bool {
    static BLOCKER: LazyLock<Option<String>> = LazyLock::new(|| {
        let output = Command::new(repository().join("scripts/check-host")).output();
        let output = output.expect("the repository has the script");
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    });

    if !is_root() {
        return false;
    }
    if let Some(blocker) = &*BLOCKER {
        skip(blocker);
        return false;
    }
    true
}

/// Returns whether the `docker` client is installed. If not, reports that the test is skipped.
#[must_use]
pub fn has_docker() -> bool {
    has_program("docker")
}

/// Returns from a test, with a message, unless it [can create hosts](can_create_hosts).
#[macro_export]
macro_rules! require_root {
    () => {
        if !$crate::can_create_hosts() {
            return;
        }
    };
}
