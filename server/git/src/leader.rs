//! Checks the repositories and carries out their runs, while this node is the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_http::DaemonState;
use skep_http::caller::now;
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager_core::applications::git::{self, CheckResult, GitReport, Lane};
use skep_manager_core::control::Command;
use skep_model::git::{GitRunId, GitRunState};
use skep_model::user::Principal;
use skep_model::{GitSource, GitSourceId, with_causes};
use skep_raft_store::Tables;
use tokio_util::task::AbortOnDropHandle;

use super::repository::Repository;
use super::run::Job;
use super::workspace;

/// The interval at which the leader looks for work, and the one while it has no repository.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after the store has refused a report.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of repositories that are checked at once.
const CHECKS_MAX: usize = 8;

/// The work that goes on for a source. There is at most one of each kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Check,
    Run(Lane),
}

/// Begins to delete the workspaces of an earlier daemon. Must be called before the first run.
pub fn remove_leftovers(state: &DaemonState) {
    let leftovers = workspace::list(state);
    tokio::task::spawn_blocking(move || workspace::remove_leftovers(&leftovers));
}

/// Starts the work that is due. A loop of the leader, whose end also cancels that work.
pub async fn run(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    let mut active = BTreeMap::new();
    loop {
        rounds.step(async { start_due_work(&state, &manager, &mut active) }).await;
        tokio::time::sleep(if manager.stale_view().git_sources.is_empty() { IDLE_INTERVAL } else { BUSY_INTERVAL })
            .await;
    }
}

fn start_due_work(
    state: &Arc<DaemonState>,
    manager: &Manager,
    active: &mut BTreeMap<(GitSourceId, Work), AbortOnDropHandle<()>>,
) {
    let tables = manager.stale_view();
    // Work that ends has seen its report in the store, so it is removed before the store is read.
    active.retain(|(id, _), task| !task.is_finished() && tables.git_sources.contains(*id));
    let tables = manager.stale_view();
    for source in tables.git_sources.iter() {
        let checks = active.keys().filter(|(_, work)| *work == Work::Check).count();
        let mut start = |work: Work, task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>>| {
            active.entry((source.id, work)).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(task)));
        };
        if checks < CHECKS_MAX && git::is_check_due(&tables, source, now()) {
            start(Work::Check, Box::pin(check(state.clone(), manager.clone(), source.clone())));
        }
        for lane in [Lane::Main, Lane::Previews] {
            if let Some(branch) = git::next_branch(&tables, source, lane) {
                let task = deploy(state.clone(), manager.clone(), source.id, branch.to_owned());
                start(Work::Run(lane), Box::pin(task));
            }
        }
    }
}

/// Writes a report, and returns the state after it. If that fails, waits a moment, and returns `None`.
async fn send(manager: &Manager, source: GitSourceId, report: GitReport) -> Option<Arc<Tables>> {
    let error = match manager.execute(Principal::Root, Command::ReportGit { source, report }).await {
        Ok(_) => match manager.read().await {
            Ok(tables) => return Some(tables),
            Err(error) => with_causes(&error),
        },
        Err(error) => with_causes(&error),
    };
    tracing::warn!(repository = %source, error, "cannot store the state of a repository");
    tokio::time::sleep(RETRY_DELAY).await;
    None
}

async fn check(state: Arc<DaemonState>, manager: Manager, source: Arc<GitSource>) {
    let spec_version = source.meta.spec_version;
    let mut result = CheckResult { requested: source.check.requested, spec_version, ..CheckResult::default() };
    match Repository::new(&state, &source) {
        Ok(repository) => {
            match repository.heads().await {
                Ok(heads) => result.heads = heads,
                Err(error) => result.error = Some(error),
            }
            result.known_hosts = repository.new_host_key();
        }
        Err(error) => result.error = Some(error),
    }
    send(&manager, source.id, GitReport::Checked(result)).await;
}

/// Deploys the head of a branch, unless the store withdraws the run first.
async fn deploy(state: Arc<DaemonState>, manager: Manager, source_id: GitSourceId, name: String) {
    let id = GitRunId::random();
    let term = manager.store().leadership().borrow().term;
    let Some(tables) = send(&manager, source_id, GitReport::Start { branch: name.clone(), run: id }).await else {
        return;
    };
    let Some(source) = tables.git_sources.get(source_id) else { return };
    let Some(branch) = source.branches.get(&name) else { return };
    let Some(run) = branch.run.as_ref().filter(|run| run.id == id) else { return };

    let is_wanted = || {
        let tables = manager.stale_view();
        let run = tables.git_sources.get(source_id).and_then(|source| source.branches.get(&name)?.run.as_ref());
        run.is_some_and(|run| run.id == id && run.state == GitRunState::Running)
    };
    let withdrawal = async {
        while is_wanted() {
            tokio::time::sleep(BUSY_INTERVAL).await;
        }
    };

    let job = Job { state: &state, tables: &tables, source, name: &name, branch, run };
    let mut log = job.open_log();
    let (result, facts) = tokio::select! {
        ended = job.carry_out(&mut log) => ended,
        () = withdrawal => return log.line("Cancelled: the branch has moved or was deleted, or a user has paused it."),
    };

    // A failure during an election says nothing about the commit. The next leader finds the run, and repeats it.
    let is_same_term = || manager.is_leader() && manager.store().leadership().borrow().term == term;
    while is_wanted() && !(manager.read().await.is_ok() && is_same_term()) {
        if !is_same_term() {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let report = GitReport::End { run: id, state: result, facts };
    while is_wanted() && send(&manager, source_id, report.clone()).await.is_none() {}
}
