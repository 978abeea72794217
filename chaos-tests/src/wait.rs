//! Waits for a condition with a deadline. On a timeout, the panic message contains the last
//! observation.

use std::time::{Duration, Instant};

/// Default timeout for [`wait_for`] and [`wait_until`]. Only a failing test should reach it.
pub const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `check` until it returns `Ok`. Panics after `limit` with the last `Err`, which describes
/// the current state.
#[track_caller]
pub fn wait_for<T>(condition: &str, limit: Duration, mut check: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        match check() {
            Ok(value) => return value,
            Err(state) if Instant::now() >= deadline => {
                panic!("timed out after {limit:?} waiting for: {condition}\nlast state: {state}")
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL),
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
