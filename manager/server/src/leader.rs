//! The work that only the leader does, from its election until it loses leadership.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_csi::Drivers;
use skep_manager_core::applications::rollout;
use skep_manager_core::entry_limits::{ACTIONS_PER_ENTRY_MAX, ENTRY_LEN_MAX};
use skep_manager_core::leases::LeaseTimers;
use skep_manager_core::objects::managers;
use skep_manager_core::orchestrator::{Planner, rebalance};
use skep_manager_core::outcome::ControlError;
use skep_manager_core::wakeup::NextWakeup;
use skep_manager_core::{adoptions, backup_tests, cluster_version, node_removal, ownership, reboots};
use skep_model::{TaskId, Timestamp, encoding};
use skep_raft_store::{Key, Store, Tables, Transaction};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::certificates::{self, Acme, AcmeClient};
use crate::dispatcher::Dispatcher;
use crate::dns::{self, Dns, DnsClient};
use crate::{csi_volumes, floating_ip, roles, trust, writes};

/// Delay before the orchestrator runs again after the store rejected its plan.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Delay before a failed change of Raft membership or of the root CA is retried.
const ROLE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Delay between a change of the store and the next check of Raft membership and the root CA. One
/// check then covers all changes made during the delay.
const DEBOUNCE: Duration = Duration::from_millis(10);
/// Interval at which the leader looks for managers to replace, and tasks to rebalance.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between two checks of the leases, which cover all changes of the store in between.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between the steps of a reboot. Some conditions, such as the answers of managers, do not change the store.
const REBOOT_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between plans while nothing changes and nothing is due.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// The leader's clients for services outside of the cluster.
#[derive(Clone)]
pub struct ExternalClients {
    pub acme: Arc<dyn Acme>,
    pub dns: Arc<dyn Dns>,
}

impl ExternalClients {
    pub(crate) fn real() -> Self {
        let dns = Arc::new(DnsClient::default());
        Self { acme: Arc::new(AcmeClient::new(dns.clone())), dns }
    }
}

impl std::fmt::Debug for ExternalClients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExternalClients").finish_non_exhaustive()
    }
}

/// Runs the leader's background work until the `stop` token is cancelled.
pub(crate) async fn lead(
    store: Store,
    dispatcher: Dispatcher,
    drivers: Drivers,
    clients: ExternalClients,
    verifies_plans: bool,
    stop: CancellationToken,
) {
    // Plans can take long, so they get a task of their own.
    let planning = AbortOnDropHandle::new(tokio::spawn(orchestrate(store.clone(), verifies_plans)));
    tokio::select! {
        () = stop.cancelled() => {}
        ended = planning => ended.expect("the orchestrator does not panic"),
        () = look_after_cluster(&store) => {}
        () = dispatcher.watch_deadlines() => {}
        () = dispatcher.announce_changes() => {}
        () = watch_leases(&store) => {}
        () = reconcile_nodes(&store) => {}
        () = watch_rollouts(&store, &dispatcher) => {}
        () = follow(&store, backup_tests::plan) => {}
        () = follow(&store, skep_manager_core::previews::plan) => {}
        () = follow(&store, adoptions::plan) => {}
        () = csi_volumes::reconcile(&store, &drivers) => {}
        () = certificates::reconcile(&store, &dispatcher, clients.acme) => {}
        () = dns::reconcile(&store, &*clients.dns) => {}
        () = floating_ip::reconcile(&store, &dispatcher) => {}
        () = reboot_nodes(&store) => {}
    }
}

/// Removes Raft members that are no longer managers, completes a rotation of the root CA once every
/// node has a new certificate, removes nodes, and raises the cluster version.
///
/// Every change of the store wakes this loop, and there can be thousands per second. The loop
/// therefore runs a single check for all changes within [`DEBOUNCE`].
async fn reconcile_nodes(store: &Store) {
    let mut applied = store.applied();
    loop {
        applied.mark_unchanged();
        let members = roles::remove_next_member(store).await;
        let delay = match (members, trust::complete_ca_rotation(store).await, update_nodes(store).await) {
            (Ok(true), Ok(()), Ok(_)) => continue,
            (Ok(false), Ok(()), Ok(next_run)) => {
                if let Ok(Err(_)) = tokio::time::timeout(next_run, applied.changed()).await {
                    return;
                }
                DEBOUNCE
            }
            _ => ROLE_RETRY_DELAY,
        };
        tokio::time::sleep(delay).await;
    }
}

/// Takes the next step of a node's removal, and raises the cluster version. Returns the time after
/// which to do so again even if the store does not change.
async fn update_nodes(store: &Store) -> Result<Duration, ControlError> {
    let now = Timestamp::from_system(SystemTime::now());
    store
        .update(|tables| Ok::<_, ControlError>((cluster_version::plan(tables, now), ())))
        .await
        .map_err(writes::to_control_error)?;
    let wakeup =
        writes::update_with_quorum(store, |tables, quorum| Ok(node_removal::plan(tables, quorum, now))).await?;
    Ok(wakeup.time().map_or(IDLE_INTERVAL, |at| at.since(now)))
}

/// Takes the steps of `skep node reboot`, and hands over the leadership before this manager's own.
async fn reboot_nodes(store: &Store) {
    let mut applied = store.applied();
    loop {
        applied.mark_unchanged();
        if reboots::current(&store.view()).is_none() {
            if applied.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(DEBOUNCE).await;
            continue;
        }
        let now = Timestamp::from_system(SystemTime::now());
        let planned = writes::update_with_quorum(store, |tables, quorum| {
            let transaction = skep_raft_store::compute(|| reboots::plan(tables, quorum, now));
            Ok((transaction, reboots::should_hand_over(tables, quorum)))
        });
        // If the store rejects the step, the next round makes a new one.
        if planned.await.unwrap_or(false) {
            tracing::info!("handing over the leadership, because this node is about to reboot");
            store.transfer_leadership(roles::LEADERSHIP_TRANSFER_TIMEOUT).await;
        }
        tokio::time::sleep(REBOOT_INTERVAL).await;
    }
}

/// Ends the rollouts of applications once they have succeeded or failed.
async fn watch_rollouts(store: &Store, dispatcher: &Dispatcher) {
    let mut applied = store.applied();
    loop {
        applied.mark_unchanged();
        let now = Timestamp::from_system(SystemTime::now());
        let written = store.update(|tables| Ok::<_, ControlError>(rollout::plan(tables, dispatcher.routed(), now)));
        let next_run = written.await.map_or(RETRY_DELAY, |next| next.time().map_or(IDLE_INTERVAL, |at| at.since(now)));
        if let Ok(Err(_)) = tokio::time::timeout(next_run, applied.changed()).await {
            return;
        }
        if store.view().applications.has(Key::Changing) {
            tokio::time::sleep(DEBOUNCE).await;
        }
    }
}

/// Writes the transactions of `plan` whenever the store has changed, or the time that it has asked for has come.
async fn follow(store: &Store, plan: fn(&Tables, Timestamp) -> (Transaction, NextWakeup)) {
    let mut applied = store.applied();
    loop {
        applied.mark_unchanged();
        let now = Timestamp::from_system(SystemTime::now());
        let written = store.update(|tables| Ok::<_, ControlError>(plan(tables, now))).await;
        let next_run = written.map_or(RETRY_DELAY, |next| next.time().map_or(IDLE_INTERVAL, |at| at.since(now)));
        // A long wait is cut short, because the clock may be set meanwhile.
        if let Ok(Err(_)) = tokio::time::timeout(next_run.min(IDLE_INTERVAL), applied.changed()).await {
            return;
        }
        tokio::time::sleep(DEBOUNCE).await;
    }
}

/// Runs the orchestrator after each change of the store, and at the time that the orchestrator
/// requested in its last plan.
async fn orchestrate(store: Store, verifies_plans: bool) {
    let (store, mut applied, mut planner) = (&store, store.applied(), Planner::default());
    let make_plan = if verifies_plans { Planner::plan_and_verify } else { Planner::plan };
    let mut was_rejected = false;
    loop {
        // After a conflict, make the other writers wait. Otherwise, a worker that keeps changing the
        // status of one task could make every plan fail, for all services.
        let paused = if was_rejected { Some(store.pause_updates().await) } else { None };
        let now = Timestamp::from_system(SystemTime::now());
        applied.mark_unchanged();
        let plan = skep_raft_store::compute(|| make_plan(&mut planner, &store.view(), now, &mut TaskId::random));
        let is_empty = plan.transaction.is_empty();
        let written = if is_empty { Ok(()) } else { write(store, plan.transaction).await };
        drop(paused);
        was_rejected = written.is_err();
        if let Err(error) = written {
            tracing::debug!(%error, "discarded a plan of the orchestrator: the store rejected it");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        if !is_empty {
            continue;
        }
        let delay = plan.next_run.map_or(IDLE_INTERVAL, |at| at.since(now));
        if let Ok(Err(_)) = tokio::time::timeout(delay, applied.changed()).await {
            return;
        }
    }
}

/// Replaces managers that stay down, forgets empty applications, and rebalances the tasks if the cluster's settings ask for it.
async fn look_after_cluster(store: &Store) {
    let elected = Instant::now();
    let mut last_rebalance = Instant::now();
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        let now = Timestamp::from_system(SystemTime::now());
        let silence = |id| store.time_since_answer(id).min(elected.elapsed());
        let replaced = writes::update_with_quorum(store, |tables, quorum| {
            Ok(managers::replace_lost(tables, quorum, &silence, now))
        })
        .await;
        if let Ok(Some((lost, promoted))) = replaced {
            tracing::warn!(lost, promoted, "replaced a manager that has stayed down");
        }
        // If this fails, the next round tries again.
        drop(
            store
                .update(|tables| Ok::<_, ControlError>((ownership::delete_unused_applications(tables, now), ())))
                .await,
        );
        if rebalance::automatic_delay(&store.view()).is_some_and(|delay| last_rebalance.elapsed() >= delay) {
            last_rebalance = Instant::now();
            let transaction = skep_raft_store::compute(|| rebalance::plan_automatic(&store.view(), now));
            // If the store rejects the moves, they are chosen again after the delay.
            if !transaction.is_empty() && store.propose(&transaction).await.is_ok() {
                tracing::info!(services = transaction.actions.len(), "began to rebalance the tasks");
            }
        }
    }
}

/// Writes a plan, in several log entries if it is large. If an entry is rejected, the orchestrator
/// makes a new plan for the rest.
pub(crate) async fn write(store: &Store, transaction: Transaction) -> Result<(), skep_raft_store::ProposeError> {
    let mut part = Transaction::new(transaction.at);
    let mut len = 0;
    for action in transaction.actions {
        let action_len = encoding::encode(&action).len();
        if part.actions.len() == ACTIONS_PER_ENTRY_MAX || (len + action_len > ENTRY_LEN_MAX && !part.is_empty()) {
            store.propose(&std::mem::replace(&mut part, Transaction::new(transaction.at))).await?;
            len = 0;
        }
        part.actions.push(action);
        len += action_len;
    }
    store.propose(&part).await.map(drop)
}

/// Stops the tasks whose leases have ended.
async fn watch_leases(store: &Store) {
    let mut applied = store.applied();
    let mut timers = LeaseTimers::default();
    loop {
        applied.mark_unchanged();
        let tables = store.view();
        let transaction = timers.plan(&tables, Instant::now().into_std(), Timestamp::from_system(SystemTime::now()));
        // If the store rejects the transaction, the next check makes a new one.
        if !transaction.is_empty() && store.propose(&transaction).await.is_ok() {
            tracing::info!("marked the exclusive tasks of a node as stopped: their leases have ended");
        }
        drop(tables);
        if !timers.are_running() && applied.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
    }
}
