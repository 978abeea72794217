//! Waits for a condition with a deadline. On a timeout, the panic message contains the last
//! observation.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Default timeout for [`wait_for`] and [`wait_until`]. Only a failing test should reach it.
pub const LIMIT: Duration = Duration::from_secs(60);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(300);

static POLLS_QUICKLY: AtomicBool = AtomicBool::new(false);

/// Returns `promised` in `make soak`, which has the machine to itself. Other runs share it, and only get [`LIMIT`].
#[must_use]
pub fn time_limit(promised: Duration) -> Duration {
    if skep_test_support::is_soak() { promised } else { promised.max(LIMIT) }
}

/// Makes all waits of this process check every 20 ms, for benchmarks that measure how long they take.
pub fn poll_quickly() {
    POLLS_QUICKLY.store(true, Ordering::Relaxed);
}

/// Returns the pause before the next check. It grows with the time already `waited`: most checks start a
/// client, which needs over 20 ms of CPU time that the daemons then lack.
fn pause(waited: Duration) -> Duration {
    if POLLS_QUICKLY.load(Ordering::Relaxed) { PAUSE_MIN } else { (waited / 4).clamp(PAUSE_MIN, PAUSE_MAX) }
}

/// Calls `check` until it returns `Ok`. Panics after `limit` with the last `Err`, which describes
/// the current state.
#[track_caller]
pub fn wait_for<T>(condition: &str, limit: Duration, mut check: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match check() {
            Ok(value) => return value,
            Err(state) if start.elapsed() >= limit => {
                panic!("timed out after {limit:?} waiting for: {condition}\nlast state: {state}")
            }
            Err(_) => std::thread::sleep(pause(start.elapsed())),
        }
    }
}

/// Waits until `check` returns true. On a timeout, panics with the text that `check` last returned.
#[track_caller]
pub fn wait_until(condition: &str, limit: Duration, mut check: impl FnMut() -> (bool, String)) {
    wait_for(condition, limit, || {
        let (is_met, state) = check();
        if is_met { Ok(()) } else { Err(state) }
    });
}
