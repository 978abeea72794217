//! Collects the task states that runners report, and sends them to the manager in batches. All
//! current states are sent again in each new session.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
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
    /// The last status of each task, for the next session.
    newest: BTreeMap<TaskId, TaskStatus>,
    /// The statuses that the current session has not sent yet.
    unsent: BTreeMap<TaskId, TaskStatus>,
}

impl TaskStatusReporter {
    fn lock(&self) -> parking_lot::MutexGuard<'_, StatusQueue> {
        self.0.queue.lock()
    }

    /// Queues the status of a task. Replaces an earlier status that has not been sent yet.
    pub fn report(&self, id: TaskId, status: TaskStatus) {
        let mut queue = self.lock();
        queue.newest.insert(id, status.clone());
        queue.unsent.insert(id, status);
        drop(queue);
        self.0.updates.notify_one();
    }

    /// Returns the last status that was reported for a task.
    pub(crate) fn last(&self, id: TaskId) -> Option<TaskStatus> {
        self.lock().newest.get(&id).cloned()
    }

    /// Changes the task's last status, and reports the result.
    pub(crate) fn amend(&self, id: TaskId, change: impl FnOnce(&mut TaskStatus)) {
        let mut queue = self.lock();
        let Some(status) = queue.newest.get_mut(&id) else { return };
        change(status);
        let status = status.clone();
        queue.unsent.insert(id, status);
        drop(queue);
        self.0.updates.notify_one();
    }

    /// Deletes the status of a task that is no longer assigned to this node.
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
            let updates = self.take_unsent();
            if !updates.is_empty() {
                return StatusBatch { updates };
            }
            self.0.updates.notified().await;
        }
    }

    /// Removes up to [`BATCH_MAX`] statuses from the queue, and encodes them.
    fn take_unsent(&self) -> Vec<TaskStatusUpdate> {
        let mut queue = self.lock();
        let mut updates = Vec::new();
        while updates.len() < BATCH_MAX
            && let Some((id, status)) = queue.unsent.pop_first()
        {
            updates.push(TaskStatusUpdate { task_id: id.to_bytes().to_vec(), status: encoding::encode(&status) });
        }
        updates
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skep_model::TaskState;

    use super::*;

    fn report(reporter: &TaskStatusReporter, id: u128, state: TaskState) {
        reporter.report(TaskId::from_u128(id), TaskStatus { state, ..TaskStatus::default() });
    }

    /// Returns the states in the next batch, or none if the reporter would wait.
    fn sent(reporter: &TaskStatusReporter) -> Vec<TaskState> {
        let updates = reporter.next_batch().now_or_never().unwrap_or_default().updates;
        updates.iter().map(|update| encoding::decode::<TaskStatus>(&update.status).unwrap().state).collect()
    }

    #[test]
    fn only_the_newest_status_is_sent_and_only_once() {
        let reporter = TaskStatusReporter::default();
        report(&reporter, 1, TaskState::Starting);
        report(&reporter, 1, TaskState::Running);
        assert_eq!(sent(&reporter), [TaskState::Running]);
        assert_eq!(sent(&reporter), []);
    }

    #[test]
    fn new_session_gets_the_statuses_of_all_remaining_tasks() {
        let reporter = TaskStatusReporter::default();
        report(&reporter, 1, TaskState::Running);
        report(&reporter, 2, TaskState::Failed);
        sent(&reporter);
        reporter.forget(TaskId::from_u128(2));
        reporter.begin_session();
        assert_eq!(sent(&reporter), [TaskState::Running]);
    }

    #[test]
    fn many_statuses_are_split_into_batches() {
        let reporter = TaskStatusReporter::default();
        for id in 0..=BATCH_MAX {
            report(&reporter, id as u128, TaskState::Running);
        }
        assert_eq!([sent(&reporter).len(), sent(&reporter).len()], [BATCH_MAX, 1]);
    }
}
