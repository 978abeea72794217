//! The settings with which `scripts/demo-vm` adapts the demo to its virtual machine.

use std::time::Duration;

/// How much longer the demo waits for everything on an emulated CPU.
const SLOWDOWN: u32 = 10;

/// Returns whether the machine is emulated.
pub(super) fn is_slow() -> bool {
    std::env::var("SKEP_DEMO_SLOW").is_ok_and(|value| value == "true")
}

/// Returns the time to wait on this machine for something that takes at most `usual` elsewhere.
pub(super) fn timeout(usual: Duration) -> Duration {
    if is_slow() { usual * SLOWDOWN } else { usual }
}

/// Returns the arguments of `skep` that open the dashboard. A virtual machine only forwards one port.
pub(super) fn dashboard_command() -> String {
    match std::env::var("SKEP_DEMO_PORT") {
        Ok(port) => format!("dashboard --no-open --port {port}"),
        Err(_) => "dashboard".to_owned(),
    }
}
