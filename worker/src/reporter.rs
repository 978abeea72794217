//! Collects the task states that runners report, and sends them to the manager in batches. All
//! current states are sent again in each new session.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use skep_model::{TaskId, TaskStatus, encoding};
use skep_rpc::grpc::{StatusBatch, TaskStatusUpdate};
use tokio::sync::Notify;

/// Maximum number of task states in one batch, as limited by the protocol.
const BATCH_MAX: usize = 1000;

/// A queue of task statuses for the manager. It keeps only the newest status of each task.
#[derive(Clone, Default)]
pub struct TaskStatusReporter(Arc<SharedReporterState>);

impl std::fmt::Debug for TaskStatusReporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reporter").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct SharedReporterState {
    queue: Mutex<StatusQueue>,
    updates: Notify,
}

#[derive(Default)]
struct StatusQueue {
    newest: BTreeMap<TaskId, TaskStatus>,
    unsent: BTreeMap<TaskId, TaskStatus>,
}

impl TaskStatusReporter {
    fn lock(&self) -> std::sync::MutexGuard<'_, StatusQueue> {
        self.0.queue.lock().expect("no thread panics while holding the lock")
    }

    pub fn report(&self, id: TaskId, status: TaskStatus) {
        let mut queue = self.lock();
        queue.newest.insert(id, status.clone());
        queue.unsent.insert(id, status);
        drop(queue);
        self.0.updates.notify_one();
    }

    pub fn forget(&self, id: TaskId) {
        let mut queue = self.lock();
        queue.newest.remove(&id);
        queue.unsent.remove(&id);
    }

    /// Queues all statuses again for a new session, as the previous manager may not have stored
    /// them.
    pub fn begin_session(&self) {
        let mut queue = self.lock();
        queue.unsent = queue.newest.clone();
        drop(queue);
        self.0.updates.notify_one();
    }

    /// Waits until there are statuses to send.
    pub async fn next_batch(&self) -> StatusBatch {
        loop {
            {
                let mut queue = self.lock();
                let ids: Vec<TaskId> = queue.unsent.keys().take(BATCH_MAX).copied().collect();
                if !ids.is_empty() {
                    let update = |id: &TaskId, status: &TaskStatus| TaskStatusUpdate {
                        task_id: id.to_bytes().to_vec(),
                        status: encoding::encode(status),
                    };
                    let updates = ids.iter().filter_map(|id| queue.unsent.remove(id).map(|s| update(id, &s)));
                    return StatusBatch { updates: updates.collect() };
                }
            }
            self.0.updates.notified().await;
        }
    }
}
