//! The leases of a host's containers. As with the real shim, they end even if the daemon is dead.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use skep_model::TaskId;
use skep_model::volume_policy::LEASE_PERIOD;
use tokio::time::Instant;

/// The exit code of a container that was killed at the end of its lease.
pub(crate) const LEASE_ENDED: i32 = 137;
/// The rates at which a host's clock may run, compared to the leader's.
const CLOCK_RATES: [f64; 3] = [0.9, 1.0, 1.1];

#[derive(Clone)]
pub(crate) struct Leases {
    ends: Arc<Mutex<BTreeMap<TaskId, Instant>>>,
    clock_rate: f64,
}

impl Leases {
    pub(crate) fn new() -> Self {
        Self { ends: Arc::default(), clock_rate: CLOCK_RATES[rand::random_range(0..CLOCK_RATES.len())] }
    }

    fn ends(&self) -> MutexGuard<'_, BTreeMap<TaskId, Instant>> {
        self.ends.lock()
    }

    pub(crate) fn renew(&self, task: TaskId, requested_at: Instant) {
        self.ends().insert(task, requested_at + LEASE_PERIOD.div_f64(self.clock_rate));
    }

    /// Returns the end of a task's lease, unless it has passed.
    pub(crate) fn end(&self, task: TaskId) -> Option<Instant> {
        self.ends().get(&task).copied().filter(|&end| end > Instant::now())
    }
}
