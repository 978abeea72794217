//! Counts the tasks that have ended although they should have run, for the metrics of the node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of such tasks of each service, since the last call of [`take`](Self::take).
#[derive(Clone, Debug, Default)]
pub struct TaskExits(Arc<Mutex<BTreeMap<String, u64>>>);

impl TaskExits {
    pub(crate) fn add(&self, service: &str) {
        *self.0.lock().entry(service.to_owned()).or_default() += 1;
    }

    /// Returns the counts by the names of the services, and resets them.
    #[must_use]
    pub fn take(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut *self.0.lock())
    }
}
