//! The state of the cluster at one moment, with its problems. All visitors share it, and its pages.
//!
//! It comes from this manager's own copy of the store, so the pages also work without a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use skep_http::{DaemonState, NodeLoads};
use skep_manager::Manager;
use skep_manager_core::problems;
use skep_manager_core::routes::route_errors::RouteTraffic;
use skep_model::history::HistoryEvent;
use skep_model::problem::{Problem, ProblemKey};
use skep_model::{NodeId, Timestamp};
use skep_raft_store::Tables;

use crate::Shared;
use crate::api::Failure;
use crate::site_map::Page;

/// The shortest time between two snapshots.
pub(crate) const INTERVAL_MIN: Duration = Duration::from_millis(300);
/// The longest time between two snapshots, and the interval of the questions to other nodes.
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The data counts as stale if no leader confirms it within this time.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of problems that are shown with a log.
const LOGS_MAX: usize = 10;
/// The interval at which the [`Activity`] is fetched.
const ACTIVITY_INTERVAL: Duration = Duration::from_secs(6);

pub(crate) struct Snapshot {
    pub(crate) tables: Arc<Tables>,
    /// The problems, sorted by their effect, the worst first.
    pub(crate) problems: Vec<Problem>,
    pub(crate) loads: NodeLoads,
    pub(crate) activity: Arc<Activity>,
    /// The node that serves the dashboard.
    pub(crate) node: NodeId,
    /// The Raft ID of the leader.
    pub(crate) leader: Option<u64>,
    pub(crate) is_stale: bool,
    taken: Instant,
    /// The pages that were rendered, with and without the controls for changes.
    pub(crate) pages: Mutex<BTreeMap<(Page, bool), Arc<str>>>,
}

/// The recent past of the cluster.
#[derive(Default)]
pub(crate) struct Activity {
    /// By the addresses of the routes.
    pub(crate) traffic: BTreeMap<String, RouteTraffic>,
    /// The events of the last day.
    pub(crate) events: Vec<HistoryEvent>,
    received: Option<Instant>,
}

/// The answers of other nodes. They are fetched in the background, so that no page waits for them.
#[derive(Default)]
struct Answers {
    /// The managers that answer the leader.
    reachable: Option<BTreeSet<u64>>,
    is_stale: bool,
    /// The ends of the logs of failed tasks, by the keys of their problems.
    logs: BTreeMap<ProblemKey, Vec<String>>,
    activity: Arc<Activity>,
    received: Option<Instant>,
    is_asking: bool,
}

#[derive(Default)]
pub(crate) struct Snapshots(Mutex<(Option<Arc<Snapshot>>, Answers)>);

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

pub(crate) async fn manager(daemon: &DaemonState) -> Result<Manager, Failure> {
    let unavailable = |_| Failure::new(StatusCode::SERVICE_UNAVAILABLE, "no manager runs on this node");
    daemon.swarm.manager().await.map_err(unavailable)
}

impl Shared {
    pub(crate) async fn snapshot(self: &Arc<Self>) -> Result<Arc<Snapshot>, Failure> {
        let manager = manager(&self.daemon).await?;
        let (tables, (latest, answers)) = (manager.stale_view(), &mut *lock(&self.snapshots.0));
        let lifetime = |it: &Snapshot| if Arc::ptr_eq(&it.tables, &tables) { INTERVAL_MAX } else { INTERVAL_MIN };
        if let Some(latest) = latest.as_ref().filter(|it| it.taken.elapsed() < lifetime(it)) {
            return Ok(latest.clone());
        }
        // Old answers are from an earlier visit.
        if answers.received.is_some_and(|time| time.elapsed() > 10 * INTERVAL_MAX) {
            *answers = Answers { is_asking: answers.is_asking, ..Answers::default() };
        }
        let reachable = answers.reachable.clone().unwrap_or_else(|| manager.store().voters());
        let activity = answers.activity.clone();
        let mut problems = problems::find(&tables, &reachable, Timestamp::from_system(SystemTime::now()));
        problems::sort(&tables, &mut problems);
        for problem in &mut problems {
            problem.log = answers.logs.get(&problem.key).cloned().unwrap_or_default();
        }
        let loads = skep_monitoring::metrics::node_loads(&self.daemon, &tables);
        let leader = manager.store().leadership().borrow().leader;
        let node = manager.node();
        let is_stale = answers.is_stale;
        let taken = Instant::now();
        let snapshot = Arc::new(Snapshot {
            tables,
            problems,
            loads,
            activity,
            node,
            leader,
            is_stale,
            taken,
            pages: Mutex::default(),
        });
        if !answers.is_asking && answers.received.is_none_or(|time| time.elapsed() >= INTERVAL_MAX) {
            answers.is_asking = true;
            tokio::spawn(self.clone().ask(manager, snapshot.clone()));
        }
        Ok(latest.insert(snapshot).clone())
    }

    async fn current_activity(&self, snapshot: &Snapshot) -> Arc<Activity> {
        if snapshot.activity.received.is_some_and(|time| time.elapsed() < ACTIVITY_INTERVAL) {
            return snapshot.activity.clone();
        }
        let (traffic, events) = tokio::join!(
            skep_monitoring::metrics::route_traffic(&self.daemon, &snapshot.tables),
            skep_monitoring::history::recent_events(&self.daemon, &snapshot.tables)
        );
        Arc::new(Activity { traffic, events, received: Some(Instant::now()) })
    }

    async fn ask(self: Arc<Self>, manager: Manager, snapshot: Arc<Snapshot>) {
        let confirm = async { manager.read().await.is_ok().then_some(manager.reachable().await) };
        let with_task = snapshot.problems.iter().filter(|problem| !problem.task.is_empty()).take(LOGS_MAX);
        let (keys, logs): (Vec<_>, Vec<_>) = with_task
            .map(|it| (it.key.clone(), skep_monitoring::problems::last_lines(&self.daemon, &snapshot.tables, &it.task)))
            .unzip();
        let (reachable, logs, activity) = tokio::join!(
            tokio::time::timeout(LEADER_TIMEOUT, confirm),
            futures::future::join_all(logs),
            self.current_activity(&snapshot)
        );
        let reachable = reachable.ok().flatten();
        let logs = keys.into_iter().zip(logs).collect();
        let (latest, answers) = &mut *lock(&self.snapshots.0);
        if answers.is_stale != reachable.is_none() || answers.logs != logs || !Arc::ptr_eq(&answers.activity, &activity)
        {
            *latest = None;
        }
        *answers = Answers {
            is_stale: reachable.is_none(),
            reachable,
            logs,
            activity,
            received: Some(Instant::now()),
            is_asking: false,
        };
    }
}
