//! Obtains the leases of exclusive tasks from the leader, and passes them to their containers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_engine::{Engine, EngineError, lease_clock};
use skep_model::certificate::FLOATING_IP_LEASE;
use skep_model::volume_policy::{LEASE_PERIOD, LEASE_RENEWAL_INTERVAL};
use skep_model::{Task, TaskId, with_causes};
use skep_rpc::grpc::{LeaseGrant, LeaseRequest};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The leases of this node's tasks.
#[derive(Clone, Default)]
pub(crate) struct Leases(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The end of each lease in the latest grant. Each exclusive task has a receiver.
    ends: watch::Sender<BTreeMap<TaskId, Duration>>,
    /// The end of the lease of the floating address, if the latest grant has one.
    floating_ip_end: Mutex<Option<Duration>>,
    wanted: Notify,
}

impl Leases {
    /// Waits until a request is due. `last` is the time of the last one in this session.
    ///
    /// The number of a request is its time. A lease begins then, so a late grant cannot extend it.
    pub(crate) async fn next_request(&self, last: &mut Option<Instant>) -> LeaseRequest {
        let due = last.map_or_else(Instant::now, |last| last + LEASE_RENEWAL_INTERVAL);
        tokio::select! {
            () = self.0.wanted.notified() => {}
            () = tokio::time::sleep_until(due), if self.0.ends.receiver_count() > 0 => {}
        }
        *last = Some(Instant::now());
        LeaseRequest { number: u64::try_from(lease_clock().as_nanos()).unwrap_or(0) }
    }

    pub(crate) fn are_in_use(&self) -> bool {
        self.0.ends.receiver_count() > 0
    }

    pub(crate) fn handle_grant(&self, grant: &LeaseGrant) {
        let requested_at = Duration::from_nanos(grant.number).min(lease_clock());
        *self.0.floating_ip_end.lock() = grant.floating_ip.then_some(requested_at + FLOATING_IP_LEASE);
        let end = requested_at + LEASE_PERIOD;
        self.0.ends.send_replace(grant.tasks.iter().filter_map(|id| Some((TaskId::from_bytes(id)?, end))).collect());
    }

    pub(crate) fn has_floating_ip_lease(&self) -> bool {
        self.0.floating_ip_end.lock().is_some_and(|end| lease_clock() < end)
    }

    /// Returns a receiver for the grants. The node asks for them as long as one exists.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<TaskId, Duration>> {
        let ends = self.0.ends.subscribe();
        self.0.wanted.notify_one();
        ends
    }

    /// Waits for a new lease, and gives it to the task's container.
    pub(crate) async fn acquire(&self, engine: &Engine, task: &Task) -> Result<(), String> {
        let mut ends = self.subscribe();
        loop {
            ends.changed().await.expect("this object has the sender");
            let end = ends.borrow_and_update().get(&task.id).copied();
            if let Some(end) = end.filter(|&end| end > lease_clock() + LEASE_PERIOD / 2) {
                return engine.containers().renew_lease(&task.name(), end).map_err(|error| with_causes(&error));
            }
        }
    }

    /// Renews the lease of a task's container with each grant. Never returns.
    pub(crate) async fn keep(&self, engine: &Engine, task: TaskId, container: &str) {
        let mut ends = self.subscribe();
        loop {
            ends.changed().await.expect("this object has the sender");
            let Some(end) = ends.borrow_and_update().get(&task).copied() else { continue };
            match engine.containers().renew_lease(container, end) {
                Ok(()) | Err(EngineError::NoContainer(_)) => {}
                Err(error) => tracing::warn!(%task, error = with_causes(&error), "cannot renew the lease of a task"),
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn grant(leases: &Leases, requested_at: Duration, task: TaskId) {
        let number = requested_at.as_nanos().try_into().unwrap();
        leases.handle_grant(&LeaseGrant { number, tasks: vec![task.to_bytes().to_vec()], floating_ip: false });
        assert!(!leases.has_floating_ip_lease(), "a former holder gets grants, too");
    }

    #[test]
    fn lease_begins_with_its_request_and_never_in_the_future() {
        let (leases, task) = (Leases::default(), TaskId::from_u128(1));
        let ends = leases.subscribe();
        let earlier = lease_clock() / 2;
        grant(&leases, earlier, task);
        assert_eq!(ends.borrow()[&task], earlier + LEASE_PERIOD);
        grant(&leases, lease_clock() + Duration::from_secs(3600), task);
        assert!(ends.borrow()[&task] <= lease_clock() + LEASE_PERIOD);
    }

    #[test]
    fn lease_is_not_renewed_by_a_grant_for_other_tasks() {
        let leases = Leases::default();
        let ends = leases.subscribe();
        grant(&leases, lease_clock(), TaskId::from_u128(1));
        grant(&leases, lease_clock(), TaskId::from_u128(2));
        assert!(ends.borrow().keys().eq([&TaskId::from_u128(2)]));
    }
}
