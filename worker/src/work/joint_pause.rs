//! Freezes the writers of a backup at the moment that the leader has chosen for a whole application.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_model::work::{PauseOrder, PauseReport};
use skep_volume_copy::{CopyError, Hold, Writers};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::writers::other;

/// The longest time for which frozen writers wait for the other backups, unless half of their `max-pause` is shorter.
const FROZEN_WAIT_MAX: Duration = Duration::from_secs(5);

/// The exchange between one backup and the leader.
pub(super) struct PauseChannel {
    pub(super) order: watch::Sender<PauseOrder>,
    /// The latest report for the leader.
    pub(super) report: watch::Sender<Option<PauseReport>>,
    cancelled: CancellationToken,
    /// Whether the writers were frozen for a joint pause.
    has_begun: AtomicBool,
    /// Whether they were still frozen when the leader had heard the same of all other backups.
    has_succeeded: AtomicBool,
}

impl PauseChannel {
    pub(super) fn new(cancelled: CancellationToken) -> Self {
        Self {
            order: watch::Sender::default(),
            report: watch::Sender::default(),
            cancelled,
            has_begun: AtomicBool::new(false),
            has_succeeded: AtomicBool::new(false),
        }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.has_succeeded.load(Ordering::Relaxed)
    }

    /// Returns whether a joint pause has begun and failed. A separate backup may then still succeed.
    pub(super) fn has_failed(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed) && !self.has_succeeded()
    }

    /// Blocks until the order is another one than `old`. Returns `None` after `timeout`, or if the work is cancelled.
    fn next_order(&self, old: PauseOrder, timeout: Duration) -> Option<PauseOrder> {
        let mut orders = self.order.subscribe();
        Handle::current().block_on(async {
            let changed = async { orders.wait_for(|order| *order != old).await.map(|order| *order).ok() };
            self.cancelled.run_until_cancelled(tokio::time::timeout(timeout, changed)).await?.ok()?
        })
    }
}

/// Writers that are held when the leader says so. Their own time limit still applies. All functions block.
pub(super) struct JointWriters<'a> {
    pub(super) writers: &'a dyn Writers,
    pub(super) channel: &'a PauseChannel,
    /// The longest pause of these writers.
    pub(super) limit: Duration,
}

impl Writers for JointWriters<'_> {
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError> {
        let channel = self.channel;
        if *channel.order.borrow() == PauseOrder::Wait {
            channel.report.send_replace(Some(PauseReport::Ready));
        }
        match channel.next_order(PauseOrder::Wait, Duration::MAX) {
            Some(PauseOrder::Alone) => self.writers.hold(),
            Some(PauseOrder::Freeze) => {
                channel.has_begun.store(true, Ordering::Relaxed);
                let hold = self.writers.hold()?;
                let deadline = Instant::now() + FROZEN_WAIT_MAX.min(self.limit / 2);
                channel.report.send_replace(Some(PauseReport::Frozen));
                Ok(Box::new(JointHold { hold, channel, deadline }))
            }
            // The daemon has restarted since the pause.
            Some(PauseOrder::Thaw) => Err(missed()),
            Some(PauseOrder::Wait) | None => Err(CopyError::Cancelled),
        }
    }
}

struct JointHold<'a> {
    hold: Box<dyn Hold + 'a>,
    channel: &'a PauseChannel,
    /// The time at which the writers no longer wait for the other backups.
    deadline: Instant,
}

impl Hold for JointHold<'_> {
    fn check(&self) -> Result<(), CopyError> {
        self.hold.check()
    }

    fn release(self: Box<Self>) -> Result<Duration, CopyError> {
        let Self { hold, channel, deadline } = *self;
        let order = channel.next_order(PauseOrder::Freeze, deadline.saturating_duration_since(Instant::now()));
        let pause = hold.release()?;
        if order != Some(PauseOrder::Thaw) {
            return Err(missed());
        }
        channel.has_succeeded.store(true, Ordering::Relaxed);
        Ok(pause)
    }
}

fn missed() -> CopyError {
    other("the other volumes of the application were not frozen in time".into(), true)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    struct Idle;

    impl Writers for Idle {
        fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError> {
            Ok(Box::new(Self))
        }
    }

    impl Hold for Idle {
        fn check(&self) -> Result<(), CopyError> {
            Ok(())
        }

        fn release(self: Box<Self>) -> Result<Duration, CopyError> {
            Ok(Duration::ZERO)
        }
    }

    #[tokio::test]
    async fn pause_is_only_joint_if_the_leader_confirms_it_in_time() {
        for (is_confirmed, limit) in [(true, Duration::from_secs(60)), (false, Duration::from_millis(20))] {
            let channel = Arc::new(PauseChannel::new(CancellationToken::new()));
            channel.order.send_replace(PauseOrder::Wait);
            let shared = channel.clone();
            let pause = tokio::task::spawn_blocking(move || {
                JointWriters { writers: &Idle, channel: &shared, limit }.hold()?.release()
            });

            let mut reports = channel.report.subscribe();
            drop(reports.wait_for(|report| *report == Some(PauseReport::Ready)).await.unwrap());
            channel.order.send_replace(PauseOrder::Freeze);
            drop(reports.wait_for(|report| *report == Some(PauseReport::Frozen)).await.unwrap());
            if is_confirmed {
                channel.order.send_replace(PauseOrder::Thaw);
            }
            assert_eq!(pause.await.unwrap().is_ok(), is_confirmed);
            assert_eq!((channel.has_succeeded(), channel.has_failed()), (is_confirmed, !is_confirmed));
        }
    }
}
