//! Publishes the results of one test, and keeps a fault that comes and goes from moving tasks back and forth.

use std::time::{Duration, Instant};

use skep_model::condition::{Condition, ConditionKind, Conditions};
use tokio::sync::watch;

/// The time for which a test must pass before its condition ends. It doubles with each relapse, up to [`RELAPSES_MAX`] times.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
const RELAPSES_MAX: u32 = 6;
/// A failure within this time after the last one is a relapse.
const RELAPSE_WINDOW: Duration = Duration::from_secs(3600);

/// One kind among the node's conditions.
pub(super) struct Report {
    kind: ConditionKind,
    all: watch::Sender<Conditions>,
    /// The time since which the test passes again. `None` while it fails, and if it has never failed.
    passes_since: Option<Instant>,
    relapses: u32,
}

impl Report {
    pub(super) const fn new(kind: ConditionKind, all: watch::Sender<Conditions>) -> Self {
        Self { kind, all, passes_since: None, relapses: 0 }
    }

    /// Records the result of a test. `None` means that it has passed.
    pub(super) fn set(&mut self, found: Option<Condition>) {
        self.set_at(found, Instant::now());
    }

    fn set_at(&mut self, found: Option<Condition>, now: Instant) {
        let before = self.all.borrow().get(&self.kind).cloned();
        let after = match (found, before.clone()) {
            (Some(found), _) => {
                if let Some(since) = self.passes_since.take() {
                    self.relapses = if now - since < RELAPSE_WINDOW { RELAPSES_MAX.min(self.relapses + 1) } else { 0 };
                }
                Some(found)
            }
            (None, Some(last)) => {
                let passed = now - *self.passes_since.get_or_insert(now);
                (passed < RECOVERY_TIME * 2u32.pow(self.relapses)).then_some(Condition { is_recovering: true, ..last })
            }
            (None, None) => None,
        };
        if after == before {
            return;
        }

        // The log comes last, because it may be on the disk that hangs.
        if let Some(condition) = after {
            self.all.send_modify(|all| drop(all.insert(self.kind, condition.clone())));
            if before.is_none() {
                tracing::warn!(kind = ?self.kind, condition.cause, "this node has a condition");
            }
        } else {
            self.all.send_modify(|all| drop(all.remove(&self.kind)));
            tracing::info!(kind = ?self.kind, "a condition of this node has ended");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_that_returns_every_minute_soon_stays() {
        let mut report = Report::new(ConditionKind::DiskHangs, watch::Sender::default());
        let start = Instant::now();
        let mut healthy = Vec::new();
        for second in 0..3600 {
            report.set_at(
                (second % 60 == 0 && second < 1800).then(Condition::default),
                start + Duration::from_secs(second),
            );
            if second % 60 == 59 && report.all.borrow().is_empty() {
                healthy.push(second / 60);
            }
        }
        assert_eq!(healthy[..4], [0, 1, 2, 39]);
    }
}
