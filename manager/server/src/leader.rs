//! The work that only the leader does, from its election until it loses leadership.

mod agreement;
mod runner;

use std::sync::Arc;
use std::time::Duration;

use skep_csi::Drivers;
use skep_loops::Loops;
use skep_manager_core::access::ownership;
use skep_manager_core::applications::{adoptions, preparation, previews, rollout};
use skep_manager_core::control;
use skep_manager_core::nodes::{cluster_version, drain, managers, node_removal, reboots, taints};
use skep_manager_core::outcome::ControlError;
use skep_manager_core::plan::entry_limits::{ACTIONS_PER_ENTRY_MAX, ENTRY_LEN_MAX};
use skep_manager_core::plan::wakeup::NextWakeup;
use skep_manager_core::services::Planner;
use skep_model::{TaskId, encoding};
use skep_orchestrator::leases::LeaseTimers;
use skep_orchestrator::rebalance;
use skep_raft_store::{Key, Store, Transaction};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::agreement::Comparisons;
use self::runner::{Next, Runner, now};
use crate::certificates::{self, Acme, AcmeClient};
use crate::dispatcher::Dispatcher;
use crate::dns::{self, Dns, DnsClient};
use crate::{csi_volumes, floating_ip, roles, trust, writes};

/// Delay before a failed change of Raft membership or of the root CA is retried.
const ROLE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval at which the leader looks for managers to replace, and tasks to rebalance.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between two checks of the leases, which cover all changes of the store in between.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between the decisions about nodes that have conditions. Each may have to predict the loss of a node.
const CONDITION_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the steps of a reboot. Some conditions, such as the answers of managers, do not change the store.
const REBOOT_INTERVAL: Duration = Duration::from_millis(200);

/// The pause of the orchestrator after two plans that had nothing to do. Most writes do not concern it.
const IDLE_PLAN_INTERVAL: Duration = Duration::from_millis(5);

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

/// One period in which this manager is the leader.
#[derive(Clone)]
pub(crate) struct Term {
    pub(crate) loops: Loops,
    pub(crate) end: CancellationToken,
}

/// Runs the leader's background work until the term ends.
pub(crate) async fn lead(
    store: Store,
    dispatcher: Dispatcher,
    drivers: Drivers,
    clients: ExternalClients,
    verifies_plans: bool,
    term: Term,
) {
    let loops = term.loops;
    let runner = Runner::new(store.clone(), loops.clone());
    let elected = Instant::now();
    let last_rebalance = Mutex::new(elected);
    let leases = Mutex::default();
    let comparisons = Comparisons::new(store.clone(), verifies_plans);
    // Plans can take long, so they get a task of their own.
    let planning = AbortOnDropHandle::new(tokio::spawn(orchestrate(runner.clone(), store.clone(), verifies_plans)));
    tokio::select! {
        () = term.end.cancelled() => {}
        ended = planning => ended.expect("the orchestrator does not panic"),
        () = runner.run("its own loops", || runner.report()) => {}
        () = runner.run("the Raft group and the CA", || update_members(&store)) => {}
        () = runner.run("drains", || drain_nodes(&store)) => {}
        () = runner.run("the removal of nodes", || remove_nodes(&store)) => {}
        () = runner.run("the conditions of nodes", || restrict_nodes(&store)) => {}
        () = runner.run("reboots", || reboot_nodes(&store)) => {}
        () = runner.run("lost managers", || replace_lost_manager(&store, elected)) => {}
        () = runner.run("the comparison of the managers", || comparisons.compare_if_due()) => {}
        () = runner.run("unused applications", || delete_unused_applications(&store)) => {}
        () = runner.run("rebalancing", || rebalance_tasks(&store, &last_rebalance)) => {}
        () = runner.run("leases", || end_leases(&store, &leases)) => {}
        () = runner.follow("the cluster version", |tables, now| (cluster_version::plan(tables, now), NextWakeup::default())) => {}
        () = runner.follow("releases", |tables, now| rollout::plan(tables, dispatcher.routed(), now)) => {}
        () = runner.follow("operations", control::supervise_operations) => {}
        () = runner.follow("tests of backups and rehearsals", preparation::plan) => {}
        () = runner.follow("previews", previews::plan) => {}
        () = runner.follow("adoptions", adoptions::plan) => {}
        // These also wait for nodes, or for services outside of the cluster.
        () = dispatcher.watch_deadlines(loops.add("heartbeats")) => {}
        () = dispatcher.announce_changes(loops.add("assignments")) => {}
        () = csi_volumes::reconcile(&store, &drivers, loops.add("cluster volumes")) => {}
        () = certificates::reconcile(&store, &dispatcher, clients.acme, loops.add("certificates")) => {}
        () = dns::reconcile(&store, &*clients.dns, loops.add("DNS records")) => {}
        () = floating_ip::choose_holder(&store, &dispatcher, loops.add("the floating address")) => {}
        () = floating_ip::run_hooks(&store, loops.add("the hook of the floating address")) => {}
    }
}

/// Removes a Raft member that is no longer a manager, and completes a rotation of the root CA once every node has a new
/// certificate.
async fn update_members(store: &Store) -> Result<Next, ControlError> {
    let removed = roles::remove_next_member(store).await.map_err(ControlError::invalid);
    let rotated = trust::complete_ca_rotation(store).await.map_err(ControlError::invalid);
    match rotated.and(removed) {
        Ok(true) => Ok(Next::Now),
        Ok(false) => Ok(Next::Change(None)),
        Err(error) => {
            tokio::time::sleep(ROLE_RETRY_DELAY).await;
            Err(error)
        }
    }
}

async fn restrict_nodes(store: &Store) -> Result<Next, ControlError> {
    if !store.view().nodes.has(Key::Impaired) {
        return Ok(Next::Change(None));
    }
    let written = store.update(|tables| {
        let transaction = skep_raft_store::compute(|| taints::plan(tables, now()));
        let next = if transaction.is_empty() { Next::After(CONDITION_INTERVAL) } else { Next::Now };
        Ok((transaction, next))
    });
    written.await.map_err(writes::to_control_error)
}

async fn drain_nodes(store: &Store) -> Result<Next, ControlError> {
    if !store.view().nodes.has(Key::Leaving) {
        return Ok(Next::Change(None));
    }
    let wakeup = store.update(|tables| Ok(skep_raft_store::compute(|| drain::plan(tables, now()))));
    Ok(Next::Change(wakeup.await.map_err(writes::to_control_error)?.time()))
}

async fn remove_nodes(store: &Store) -> Result<Next, ControlError> {
    let wakeup =
        writes::update_with_quorum(store, |tables, quorum| Ok(node_removal::plan(tables, quorum, now()))).await?;
    Ok(Next::Change(wakeup.time()))
}

/// Takes the next step of `skep node reboot`. Hands over the leadership before this manager reboots.
async fn reboot_nodes(store: &Store) -> Result<Next, ControlError> {
    if reboots::current(&store.view()).is_none() {
        return Ok(Next::Change(None));
    }
    let should_hand_over = writes::update_with_quorum(store, |tables, quorum| {
        let transaction = skep_raft_store::compute(|| reboots::plan(tables, quorum, now()));
        Ok((transaction, reboots::should_hand_over(tables, quorum)))
    });
    if should_hand_over.await? {
        tracing::info!("handing over the leadership, because this node is about to reboot");
        store.transfer_leadership(roles::LEADERSHIP_TRANSFER_TIMEOUT).await;
    }
    Ok(Next::After(REBOOT_INTERVAL))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LastPlan {
    Empty,
    Written,
    Rejected,
}

/// Runs the orchestrator after each change of the store, and at the time that it has requested in its last plan.
async fn orchestrate(runner: Runner, store: Store, verifies_plans: bool) {
    let make_plan = if verifies_plans { Planner::plan_and_verify } else { Planner::plan };
    // The mutex is never contended. It only lets the `Fn` closure change the state.
    let state = Mutex::new((Planner::default(), LastPlan::Written));
    let round = || async {
        let (planner, last) = &mut *state.lock().await;
        let previous = std::mem::replace(last, LastPlan::Written);
        // After a conflict, make the other writers wait. Otherwise, a worker that keeps changing the
        // status of one task could make every plan fail, for all services.
        let _paused = if previous == LastPlan::Rejected { Some(store.pause_updates().await) } else { None };
        // After a panic, the next round begins with a new planner, which plans all services.
        let mut in_use = std::mem::take(planner);
        let plan = skep_raft_store::compute(|| make_plan(&mut in_use, &store.view(), now(), &mut TaskId::random));
        *planner = in_use;
        if plan.transaction.is_empty() {
            *last = LastPlan::Empty;
            if previous == LastPlan::Empty {
                tokio::time::sleep(IDLE_PLAN_INTERVAL).await;
            }
            return Ok(Next::FirstChange(plan.next_run));
        }
        let written = write(&store, plan.transaction).await;
        *last = if written.is_ok() { LastPlan::Written } else { LastPlan::Rejected };
        written.map(|()| Next::Now).map_err(ControlError::invalid)
    };
    runner.run("tasks and volumes", round).await;
}

async fn replace_lost_manager(store: &Store, elected: Instant) -> Result<Next, ControlError> {
    let silence = |id| store.time_since_answer(id).min(elected.elapsed());
    let replaced =
        writes::update_with_quorum(store, |tables, quorum| Ok(managers::replace_lost(tables, quorum, &silence, now())));
    if let Some((lost, promoted)) = replaced.await? {
        tracing::warn!(lost, promoted, "replaced a manager that has stayed down");
    }
    Ok(Next::After(UPKEEP_INTERVAL))
}

async fn delete_unused_applications(store: &Store) -> Result<Next, ControlError> {
    let deleted =
        store.update(|tables| Ok((ownership::delete_unused_applications(tables, now()), Next::After(UPKEEP_INTERVAL))));
    deleted.await.map_err(writes::to_control_error)
}

/// Rebalances the tasks if the cluster's settings ask for it. `last` is the time of the last attempt.
async fn rebalance_tasks(store: &Store, last: &Mutex<Instant>) -> Result<Next, ControlError> {
    let mut last = last.lock().await;
    if rebalance::automatic_delay(&store.view()).is_some_and(|delay| last.elapsed() >= delay) {
        *last = Instant::now();
        let transaction = skep_raft_store::compute(|| rebalance::plan_automatic(&store.view(), now()));
        if !transaction.is_empty() {
            store.propose(&transaction).await.map_err(ControlError::invalid)?;
            tracing::info!(services = transaction.actions.len(), "began to rebalance the tasks");
        }
    }
    Ok(Next::After(UPKEEP_INTERVAL))
}

/// Writes a plan, in several log entries if it is large. If an entry is rejected, the orchestrator
/// makes a new plan for the rest.
pub(crate) async fn write(store: &Store, transaction: Transaction) -> Result<(), skep_raft_store::ProposeError> {
    let mut part = Transaction::new(transaction.at);
    let mut len = 0;
    for action in transaction.actions {
        let action_len = encoding::encode(&action).len();
        let is_full =
            part.actions.len() >= ACTIONS_PER_ENTRY_MAX || (len + action_len > ENTRY_LEN_MAX && !part.is_empty());
        // The result of an update follows its service, and must be in the same entry.
        if is_full && !matches!(action.key(), skep_model::ObjectKey::Operation(_)) {
            store.propose(&std::mem::replace(&mut part, Transaction::new(transaction.at))).await?;
            len = 0;
        }
        part.actions.push(action);
        len += action_len;
    }
    store.propose(&part).await.map(drop)
}

/// Stops the tasks whose leases have ended.
async fn end_leases(store: &Store, timers: &Mutex<LeaseTimers>) -> Result<Next, ControlError> {
    tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
    let mut timers = timers.lock().await;
    let transaction = timers.plan(&store.view(), Instant::now().into_std(), now());
    if !transaction.is_empty() {
        store.propose(&transaction).await.map_err(ControlError::invalid)?;
        tracing::info!("marked the exclusive tasks of a node as stopped: their leases have ended");
    }
    Ok(if timers.are_running() { Next::Now } else { Next::FirstChange(None) })
}
