//! Raises the generations of the copies whose files change, and notices generations that have fallen.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use skep_engine::EngineError;
use skep_model::managed_volume::{CopyId, CopyState};
use skep_model::work::{CopyOrder, WorkError};
use skep_model::{Timestamp, with_causes};
use tokio::task::spawn_blocking;

use super::CopyKeeper;
use super::directories::is_replaced;

/// The shortest and the longest time between two generations. A disk that loses less than this is not noticed.
/// Each generation costs the managers two log entries.
const INTERVALS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// Between these limits, the interval is this fraction of the time since the last task has started.
const INTERVALS_PER_UPTIME: u32 = 8;

/// Decides when generations rise.
#[derive(Debug)]
pub(super) struct GenerationSchedule {
    last_start: Instant,
    due: Instant,
    /// The volumes that get the next generation even if nothing writes to them by then.
    changed: BTreeSet<String>,
}

impl Default for GenerationSchedule {
    fn default() -> Self {
        Self { last_start: Instant::now(), due: Instant::now() + INTERVALS.0, changed: BTreeSet::new() }
    }
}

impl GenerationSchedule {
    pub(super) fn handle_start(&mut self, volumes: &[String], now: Instant) {
        self.last_start = now;
        self.due = self.due.min(now + INTERVALS.0);
        self.changed.extend(volumes.iter().cloned());
    }

    /// Returns the volumes whose generation rises now. `written` are those that containers can write to.
    fn take(&mut self, written: BTreeSet<String>, now: Instant) -> BTreeSet<String> {
        self.due = now + ((now - self.last_start) / INTERVALS_PER_UPTIME).clamp(INTERVALS.0, INTERVALS.1);
        let mut volumes = std::mem::replace(&mut self.changed, written);
        volumes.extend(self.changed.iter().cloned());
        volumes
    }
}

impl CopyKeeper {
    /// Returns whether a current copy, which must be in place, is older than the cluster has seen it.
    pub(super) fn is_reverted(&self, order: &CopyOrder) -> bool {
        self.engine.volumes().copies().generation(order.id, Some(&order.volume)) < order.generation
            || is_replaced(order)
    }

    /// Fails if one of these copies is older than the cluster has seen it. It must not replace a better copy.
    pub(crate) fn require_latest(&self, copies: &[CopyId]) -> Result<(), WorkError> {
        let found = self.engine.volumes().copies().inventory().generations;
        let is_older = |order: &CopyOrder| {
            is_replaced(order) || found.get(&order.id).is_some_and(|found| *found < order.generation)
        };
        let Some(order) = copies.iter().filter_map(|&copy| self.order(copy)).find(is_older) else { return Ok(()) };
        let message = format!("the files of volume {} were replaced, or lack writes: see 'skep why'", order.volume);
        Err(WorkError { message, is_temporary: false })
    }

    /// Raises the generations at once. After a backup or a standby copy, every older state is then noticed.
    pub(crate) fn handle_read(&self) {
        self.generations.send_modify(|schedule| schedule.due = Instant::now());
    }

    /// Raises the generations of copies that work has filled.
    pub(crate) async fn handle_filled(self: &Arc<Self>, copies: Vec<CopyId>) -> Result<(), WorkError> {
        let raised = self.raise(move |order| copies.contains(&order.id) && order.state != CopyState::Current).await;
        raised.map_err(|error| WorkError { message: with_causes(&error), is_temporary: false })
    }

    /// Raises the generations of the copies that containers write to. Never returns.
    pub(crate) async fn raise_generations(self: &Arc<Self>) {
        let mut schedule = self.generations.subscribe();
        loop {
            let due = schedule.borrow_and_update().due;
            tokio::select! {
                _ = schedule.changed() => continue,
                () = tokio::time::sleep_until(due.into()) => {}
            }
            let written = self.engine.volumes().copies().written_volumes();
            let mut volumes = BTreeSet::new();
            self.generations.send_modify(|schedule| volumes = schedule.take(written, Instant::now()));
            if volumes.is_empty() {
                continue;
            }
            let is_changed =
                move |order: &CopyOrder| order.state == CopyState::Current && volumes.contains(&order.volume);
            if let Err(error) = self.raise(is_changed).await {
                tracing::warn!(error = with_causes(&error), "cannot raise the generation of a volume");
            }
        }
    }

    /// Gives the selected copies the next generation. Leaves out a current copy whose generation has fallen, because
    /// that would hide it.
    async fn raise(self: &Arc<Self>, select: impl Fn(&CopyOrder) -> bool + Send + 'static) -> Result<(), EngineError> {
        let guard = self.changing.clone().lock_owned().await;
        let keeper = self.clone();
        let raise = move || {
            let _guard = guard;
            let copies = keeper.engine.volumes().copies();
            let inventory = copies.inventory();
            let orders = keeper.orders.borrow().clone().unwrap_or_default();
            let now = Timestamp::from_system(SystemTime::now());
            let mut raised = Vec::new();
            for order in orders.iter().filter(|order| select(order) && inventory.generations.contains_key(&order.id)) {
                let name = inventory.volumes.iter().find(|it| it.copy == Some(order.id)).map(|it| it.name.clone());
                let present = copies.generation(order.id, name.as_deref());
                if present >= order.generation || order.state != CopyState::Current {
                    raised.push((order.id, name, present.max(order.generation).next(now)));
                }
            }
            copies.set_generations(&raised)
        };
        // The task only fails if the daemon is shutting down.
        spawn_blocking(raise).await.unwrap_or(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_gets_one_more_generation_after_its_last_writer_has_ended() {
        let mut schedule = GenerationSchedule::default();
        let start = Instant::now();
        let hour = Duration::from_secs(3600);
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<BTreeSet<_>>();
        assert_eq!(schedule.take(names(&["db"]), start + hour), names(&["db"]));
        assert_eq!(schedule.due, start + hour + INTERVALS.1);

        schedule.handle_start(&["job".to_owned()], start + hour);
        assert_eq!(schedule.due, start + hour + INTERVALS.0);
        assert_eq!(schedule.take(names(&[]), schedule.due), names(&["db", "job"]));
        assert_eq!(schedule.take(names(&[]), schedule.due), names(&[]));
    }
}
