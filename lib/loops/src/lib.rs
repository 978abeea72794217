//! Keeps the last result of each background loop, and finds those that fail or hang.
//!
//! A runner gives each loop a [`Loop`], through which the loop passes each round of its work. The time between two rounds
//! does not count, so a loop may wait for work as long as it likes. After a failure, it has to try again.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The default time without a successful round after which a busy loop is stuck. Single failures are normal.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(60);

/// The loops of one runner.
#[derive(Clone, Debug, Default)]
pub struct Loops(Arc<Mutex<BTreeMap<&'static str, Attempts>>>);

/// The rounds of a loop since its last success.
#[derive(Debug)]
struct Attempts {
    deadline: Instant,
    last_error: Option<String>,
    is_logged: bool,
}

impl Loops {
    /// Returns the handle for a loop. `name` must be unique, and completes the words "the work on".
    #[must_use]
    pub fn add(&self, name: &'static str) -> Loop {
        Loop { all: self.clone(), name, progress_deadline: PROGRESS_DEADLINE }
    }

    /// Returns the names of the loops that are stuck, each with the reason. Logs those that are new.
    #[must_use]
    pub fn stuck(&self) -> BTreeMap<String, String> {
        let mut stuck = BTreeMap::new();
        for (&name, attempts) in self.lock().iter_mut().filter(|(_, attempts)| attempts.deadline <= Instant::now()) {
            let reason = attempts.last_error.as_deref().unwrap_or("a step does not end");
            if !std::mem::replace(&mut attempts.is_logged, true) {
                tracing::error!(name, reason, "a background loop is stuck");
            }
            stuck.insert(name.to_owned(), reason.to_owned());
        }
        stuck
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Attempts>> {
        self.0.lock()
    }
}

/// The handle of one loop. Dropping it forgets the loop, unless that has panicked.
#[derive(Debug)]
pub struct Loop {
    all: Loops,
    name: &'static str,
    progress_deadline: Duration,
}

impl Loop {
    /// Allows rounds that are longer, or further apart, than a minute.
    #[must_use]
    pub const fn with_progress_deadline(mut self, progress_deadline: Duration) -> Self {
        self.progress_deadline = progress_deadline;
        self
    }

    /// Runs one round, and records its result. Returns `None` if it has failed.
    pub async fn round<T, E: Display>(&self, work: impl Future<Output = Result<T, E>>) -> Option<T> {
        self.record_attempt(None);
        match work.await {
            Ok(value) => {
                self.all.lock().remove(self.name);
                Some(value)
            }
            Err(error) => {
                tracing::debug!(name = self.name, %error, "a round of a background loop has failed");
                self.record_attempt(Some(error.to_string()));
                None
            }
        }
    }

    /// Runs a round that can hang, but not fail.
    pub async fn step<T>(&self, work: impl Future<Output = T>) -> T {
        self.record_attempt(None);
        let value = work.await;
        self.all.lock().remove(self.name);
        value
    }

    fn record_attempt(&self, error: Option<String>) {
        let first = Attempts { deadline: Instant::now() + self.progress_deadline, last_error: None, is_logged: false };
        let mut all = self.all.lock();
        let attempts = all.entry(self.name).or_insert(first);
        if error.is_some() {
            attempts.last_error = error;
        }
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.record_attempt(Some("it has crashed".to_owned()));
        } else {
            self.all.lock().remove(self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn loop_is_stuck_after_a_minute_without_success() {
        let loops = Loops::default();
        let [crashed, failing, hanging, recovered, stopped, _idle] =
            ["crashed", "failing", "hanging", "recovered", "stopped", "idle"].map(|name| loops.add(name));
        for handle in [&failing, &recovered, &stopped] {
            handle.round(async { Err::<(), _>("too large") }).await;
        }
        drop(stopped);
        tokio::spawn(async move { hanging.step(std::future::pending::<()>()).await });
        tokio::spawn(async move { crashed.step(async { panic!("a bug") }).await });

        tokio::time::sleep(PROGRESS_DEADLINE / 2).await;
        recovered.step(async {}).await;
        failing.round(async { Err::<(), _>("too large") }).await;
        assert!(loops.stuck().is_empty());
        tokio::time::sleep(PROGRESS_DEADLINE / 2).await;
        assert_eq!(Vec::from_iter(loops.stuck().into_values()), ["it has crashed", "too large", "a step does not end"]);
    }
}
