//! Collects the task states that workers report and writes them in batches: many reports become one
//! log entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_manager_core::plan::entry_limits::ENTRY_LEN_MAX;
use skep_model::id::is_container_id;
use skep_model::port::PortConfig;
use skep_model::task::{PastFailure, PortStatus};
use skep_model::{NodeId, Task, TaskId, TaskState, TaskStatus, Timestamp, encoding, with_causes};
use skep_raft_store::{Store, Tables, Transaction};
use skep_rpc::grpc::{StatusBatch, TaskStatusUpdate};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Maximum number of task status reports that wait to be written. While the queue is full, the
/// sessions of reporting workers wait.
const REPORTS_MAX: usize = 1024;
/// Maximum total size of the reports that wait to be written, in bytes.
const QUEUED_LEN_MAX: u32 = 32 << 20;
/// Maximum number of task states in one message, and in one log entry.
const BATCH_MAX: usize = 5000;
/// Maximum size of an encoded task status, in bytes. Larger ones are rejected, because every
/// manager has to store each status.
const STATUS_LEN_MAX: usize = 64 << 10;
/// Maximum length of a task's error in bytes. Longer ones are truncated, as workers already do.
const ERROR_LEN_MAX: usize = 4096;
/// Maximum length of the message and of the container ID in a task status, in bytes. Longer ones
/// are truncated.
const TEXT_LEN_MAX: usize = 256;
/// Maximum number of listening ports that are stored for a task. Further ones are dropped.
const LISTENING_PORTS_MAX: usize = 64;
/// Delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

struct Report {
    node: NodeId,
    statuses: Vec<(TaskId, TaskStatus)>,
}

/// A handle that queues workers' task status reports. A background task writes them to the store.
#[derive(Clone)]
pub(crate) struct StatusWriter {
    reports: mpsc::Sender<QueuedReport>,
    /// Has one permit for each byte that still fits into the queue.
    free_bytes: Arc<Semaphore>,
}

/// A report, with the permits for its size.
type QueuedReport = (Report, OwnedSemaphorePermit);

impl StatusWriter {
    pub(crate) fn spawn(store: Store, stop: CancellationToken) -> Self {
        let (writer, reports) = Self::new();
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = write_all(&store, reports) => {}
            }
        });
        writer
    }

    fn new() -> (Self, mpsc::Receiver<QueuedReport>) {
        let (reports, receiver) = mpsc::channel(REPORTS_MAX);
        (Self { reports, free_bytes: Arc::new(Semaphore::new(QUEUED_LEN_MAX as usize)) }, receiver)
    }

    /// Queues a worker's report. Waits while the queue is full.
    pub(super) async fn queue(&self, node: NodeId, batch: &StatusBatch) -> Result<(), Status> {
        let len: usize = batch.updates.iter().map(|update| size_of::<TaskStatus>() + update.status.len()).sum();
        let len = u32::try_from(len).unwrap_or(u32::MAX).min(QUEUED_LEN_MAX);
        let permits = self.free_bytes.clone().acquire_many_owned(len).await.expect("the semaphore is never closed");
        let sent = self.reports.send((Report { node, statuses: read(batch)? }, permits)).await;
        sent.map_err(|_| Status::unavailable("this manager is no longer the leader"))
    }
}

/// Decodes the task states in a worker's message.
pub(super) fn read(batch: &StatusBatch) -> Result<Vec<(TaskId, TaskStatus)>, Status> {
    let invalid = |what: &str| Status::invalid_argument(what.to_owned());
    if batch.updates.len() > BATCH_MAX {
        return Err(invalid("too many task states in one message"));
    }
    let status = |update: &TaskStatusUpdate| {
        let id = TaskId::from_bytes(&update.task_id).ok_or_else(|| invalid("invalid task ID"))?;
        if update.status.len() > STATUS_LEN_MAX {
            return Err(invalid("the status of a task is too long"));
        }
        let status = encoding::decode(&update.status).map_err(|error| invalid(&error.to_string()))?;
        Ok((id, truncate_texts(status)))
    };
    batch.updates.iter().map(status).collect()
}

fn truncate_texts(mut status: TaskStatus) -> TaskStatus {
    status.error.truncate(status.error.floor_char_boundary(ERROR_LEN_MAX));
    status.message.truncate(status.message.floor_char_boundary(TEXT_LEN_MAX));
    status.host_shortage = status.host_shortage.map(|user| format!("{user:.TEXT_LEN_MAX$}"));
    status.past_failures.truncate(PastFailure::KEPT);
    for failure in &mut status.past_failures {
        failure.error.truncate(failure.error.floor_char_boundary(ERROR_LEN_MAX));
        failure.host_shortage = failure.host_shortage.take().map(|user| format!("{user:.TEXT_LEN_MAX$}"));
    }
    status.listening_ports.truncate(LISTENING_PORTS_MAX);
    status.loopback_ports.truncate(LISTENING_PORTS_MAX);
    // Clients put this id into URLs, and managers forward requests for it to the node.
    if let Some(container) = status.container_status.as_mut().filter(|status| !is_container_id(&status.container_id)) {
        container.container_id.clear();
    }
    status
}

/// Returns `status` with only the ports that `task` asks for. The worker chooses their published
/// numbers. All other fields of the ports are copied from the task.
fn restrict_ports(status: &TaskStatus, task: &Task) -> TaskStatus {
    let ports = task.ports.iter().zip(&status.port_status.ports);
    let ports = ports.map(|(wanted, got)| PortConfig { published_port: got.published_port, ..wanted.clone() });
    TaskStatus { port_status: PortStatus { ports: ports.collect() }, ..status.clone() }
}

/// Maps a task and the node that reported on it to the newest reported status.
///
/// The key includes the node so that a false report from another node cannot overwrite the report
/// from the task's own node.
type LatestStatuses = BTreeMap<(TaskId, NodeId), TaskStatus>;

/// Writes the queued reports until the queue is closed. Each write takes all reports that have arrived during the last
/// one.
async fn write_all(store: &Store, mut reports: mpsc::Receiver<QueuedReport>) {
    let mut newest = LatestStatuses::new();
    let mut permits = Vec::new();
    let mut is_logged = false;
    loop {
        if newest.is_empty() {
            // The reports count towards the queue's size until all of them are written.
            permits.clear();
            let Some((report, permit)) = reports.recv().await else { return };
            merge(&mut newest, report);
            permits.push(permit);
        }
        while newest.len() < BATCH_MAX
            && permits.len() < REPORTS_MAX
            && let Ok((report, permit)) = reports.try_recv()
        {
            merge(&mut newest, report);
            permits.push(permit);
        }
        let written = store.update(|tables| Ok::<_, !>(transaction(tables, &newest)));
        match written.await {
            Ok(rest) => {
                newest = rest.map_or_else(LatestStatuses::new, |first| newest.split_off(&first));
                is_logged = false;
            }
            // Workers do not repeat reports within a session, so keep the statuses and retry until
            // the write succeeds or this manager loses leadership.
            Err(error) => {
                if !is_logged {
                    tracing::warn!(
                        error = with_causes(&error),
                        "cannot write the task states that workers reported, retrying"
                    );
                    is_logged = true;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Adds a report to the statuses that wait. A status only replaces one that it can follow.
fn merge(newest: &mut LatestStatuses, Report { node, statuses }: Report) {
    for (id, status) in statuses {
        let newer = newest.get(&(id, node)).is_none_or(|before| status.can_follow(before));
        if newer {
            newest.insert((id, node), status);
        }
    }
}

/// Builds a transaction that stores as many task statuses as fit into one log entry. Also returns
/// the key of the first status that did not fit, or `None` if all fit.
///
/// Skips a status if it cannot follow the stored one, or if it does not come from the
/// task's own node.
fn transaction(tables: &Tables, newest: &LatestStatuses) -> (Transaction, Option<(TaskId, NodeId)>) {
    let now = Timestamp::from_system(SystemTime::now());
    let mut transaction = Transaction::new(now);
    let mut len = 0;
    for (&(id, node), status) in newest {
        if len > ENTRY_LEN_MAX {
            return (transaction, Some((id, node)));
        }
        let Some(task) = tables.tasks.get(id).filter(|task| task.node_id == Some(node)) else { continue };
        let mut status = restrict_ports(status, task);
        if status.state != TaskState::Running {
            // Keep the ports on which the task listened. Its replacement is expected to open the same ones.
            status.listening_ports.clone_from(&task.status.listening_ports);
        }
        if !status.can_follow(&task.status) {
            continue;
        }
        let changed = task.with_report(status, now, tables.index + 1);
        if changed.status == task.status {
            continue;
        }
        len += encoding::encode(&changed).len();
        transaction.update(changed);
    }
    (transaction, None)
}

/// Returns the changes to write for the task states that one node reports.
#[cfg(test)]
pub(super) fn write(tables: &Tables, node: NodeId, statuses: Vec<(TaskId, TaskStatus)>) -> Transaction {
    let mut newest = LatestStatuses::new();
    merge(&mut newest, Report { node, statuses });
    transaction(tables, &newest).0
}

#[cfg(test)]
mod tests {
    use skep_model::fixtures;
    use skep_model::task::ContainerStatus;

    use super::*;

    #[test]
    fn large_statuses_are_written_in_several_entries() {
        let (mut tables, mut newest) = (Tables::default(), LatestStatuses::new());
        let mut assigned = Transaction::new(Timestamp::from_nanos(1));
        for number in 1..=200 {
            let task = fixtures::task(number, 1, 1);
            let message = "x".repeat(60 << 10);
            let status = TaskStatus { state: TaskState::Failed, message, ..TaskStatus::default() };
            newest.insert((task.id, NodeId::from_u128(1)), status);
            assigned.create(task);
        }
        tables.apply_for_test(1, assigned).unwrap();
        let (first, rest) = transaction(&tables, &newest);
        assert!(encoding::encode(&first).len() < 2 * ENTRY_LEN_MAX);
        let rest = newest.split_off(&rest.unwrap());
        assert_eq!(first.actions.len() + rest.len(), 200);
    }

    #[test]
    fn a_node_cannot_report_or_hide_the_state_of_another_nodes_task() {
        let task = fixtures::task(7, 1, 1);
        let mut tables = Tables::default();
        let mut assigned = Transaction::new(Timestamp::from_nanos(1));
        assigned.create(task.clone());
        tables.apply_for_test(1, assigned).unwrap();

        let report = |node, state| {
            let status = TaskStatus { state, ..TaskStatus::default() };
            Report { node: NodeId::from_u128(node), statuses: vec![(task.id, status)] }
        };
        let mut newest = LatestStatuses::new();
        merge(&mut newest, report(1, TaskState::Complete));
        merge(&mut newest, report(2, TaskState::Failed));
        tables.apply_for_test(2, transaction(&tables, &newest).0).unwrap();
        assert_eq!(tables.tasks.get(task.id).unwrap().status.state, TaskState::Complete);
    }

    #[tokio::test]
    async fn queue_is_limited_in_bytes() {
        let (writer, mut reports) = StatusWriter::new();
        let status = encoding::encode(&TaskStatus { message: "x".repeat(60 << 10), ..TaskStatus::default() });
        let update = TaskStatusUpdate { task_id: TaskId::from_u128(1).to_bytes().to_vec(), status };
        let is_queued = async || {
            let batch = StatusBatch { updates: vec![update.clone(); 128] };
            tokio::time::timeout(Duration::ZERO, writer.queue(NodeId::from_u128(1), &batch)).await.is_ok()
        };
        for _ in 0..4 {
            assert!(is_queued().await);
        }
        assert!(!is_queued().await);
        drop(reports.recv().await);
        assert!(is_queued().await);
    }

    #[test]
    fn long_texts_and_additional_ports_of_a_status_are_not_stored() {
        let wanted = PortConfig { target_port: 80, ..PortConfig::default() };
        let task = Task { ports: vec![wanted.clone()], ..fixtures::task(7, 1, 1) };
        let mut tables = Tables::default();
        let mut assigned = Transaction::new(Timestamp::from_nanos(1));
        assigned.create(task.clone());
        tables.apply_for_test(1, assigned).unwrap();

        // Each character has three bytes, so the limits are in the middle of a character.
        let long = "€".repeat(2000);
        let port = PortConfig { name: long.clone(), published_port: 8080, ..PortConfig::default() };
        let status = encoding::encode(&TaskStatus {
            timestamp: Timestamp::from_nanos(2),
            state: TaskState::Running,
            message: long.clone(),
            error: long.clone(),
            container_status: Some(ContainerStatus { container_id: long, ..ContainerStatus::default() }),
            port_status: PortStatus { ports: vec![port; 3] },
            ..TaskStatus::default()
        });
        let batch = StatusBatch { updates: vec![TaskStatusUpdate { task_id: task.id.to_bytes().to_vec(), status }] };
        let written = write(&tables, NodeId::from_u128(1), read(&batch).unwrap());
        tables.apply_for_test(2, written).unwrap();

        let stored = &tables.tasks.get(task.id).unwrap().status;
        let container_id = &stored.container_status.as_ref().unwrap().container_id;
        assert_eq!([stored.error.len(), stored.message.len(), container_id.len()], [4095, 255, 0]);
        assert_eq!(stored.port_status.ports, [PortConfig { published_port: 8080, ..wanted }]);
    }
}
