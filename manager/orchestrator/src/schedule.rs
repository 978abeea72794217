//! Starts the runs of scheduled jobs, and keeps their history.
//!
//! One write to the service adds a run and moves the time of the next one. A new leader therefore
//! neither repeats nor skips a run: it finds the time in the past, and starts the run late.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_model::schedule::{JobRun, RunState, Schedule};
use skep_model::{JobStatus, Service, TaskState};

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, NextWakeup, TaskChange, TaskIdGenerator, reaper, restart, single_runs};

/// Number of ended runs that are kept. Older ones are deleted with their tasks and logs.
const HISTORY_LEN: usize = 10;
/// A run that starts later than this also replaces all further runs that were missed.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);
/// If the clock is set back by more than this, the schedule continues at the new time, as in cron.
/// After a smaller correction, the job waits, so that it does not run twice for the same time.
const CLOCK_CORRECTION_MAX: Duration = Duration::from_secs(3 * 60 * 60);
/// Longest time between two checks of the clock, which may be set while the leader waits.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the run of a scheduled job if one is due, continues its active runs, and deletes old runs.
pub(super) fn reconcile(
    plan: &mut ServicePlan,
    schedule: &Schedule,
    cluster: &ClusterSnapshot<'_>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    start_due_run(plan, schedule, cluster, wakeup);
    let mut by_run: BTreeMap<Option<u64>, Vec<TaskChange>> = BTreeMap::new();
    for change in std::mem::take(&mut plan.changes) {
        by_run.entry(change.task.job_iteration).or_default().push(change);
    }

    // Forget the oldest runs that have ended.
    let mut runs = plan.service.schedule_status.runs.clone();
    let mut surplus = runs.iter().filter(|run| run.state != RunState::Active).count().saturating_sub(HISTORY_LEN);
    runs.retain(|run| {
        let is_dropped = surplus > 0 && run.state != RunState::Active;
        surplus -= usize::from(is_dropped);
        !is_dropped
    });

    // Each active run is planned like a separate job.
    let mut kept = Vec::new();
    for run in &mut runs {
        let mut part = plan.with_changes(by_run.remove(&Some(run.number)).unwrap_or_default());
        if run.state == RunState::Active {
            advance_run(&mut part, run, schedule, cluster, ids, wakeup);
        } else {
            // A run that was given up still has its lost tasks.
            part.stop_all_tasks();
        }
        kept.extend(part.changes);
    }

    // The tasks that are left belong to forgotten runs.
    plan.changes = by_run.into_values().flatten().collect();
    plan.changes.iter_mut().for_each(|change| change.advance_desired_state(TaskState::Remove));
    reaper::reap(plan, cluster);
    plan.changes.extend(kept);
    if runs != plan.service.schedule_status.runs {
        Arc::make_mut(&mut plan.service).schedule_status.runs = runs;
    }
}

/// Adds a run if one is due and may start, and computes the time of the next one.
fn start_due_run(plan: &mut ServicePlan, schedule: &Schedule, cluster: &ClusterSnapshot<'_>, wakeup: &mut NextWakeup) {
    let service = plan.service.clone();
    let now = cluster.now;
    let status = &service.schedule_status;
    let may_return_to_docker =
        cluster.tables.adoption_of_owner(service.owner).is_some_and(|adoption| adoption.is_closed());
    if service.stopped || cluster.tables.is_drill() || may_return_to_docker {
        if status.next_run.is_some() {
            Arc::make_mut(&mut plan.service).schedule_status.next_run = None;
        }
        return;
    }
    let done_until = match status.next_run {
        _ if status.done_until.since(now) > CLOCK_CORRECTION_MAX => now,
        // The job was just created, started, or given another schedule.
        None => status.done_until.max(service.meta.updated_at),
        Some(due) if now < due => return wakeup.request(due.min(now.plus(CLOCK_CHECK_INTERVAL))),
        Some(due) => {
            // The tasks of a stopped run may take a while to end.
            let is_busy = plan.changes.iter().any(|change| restart::blocks_slot(cluster, &change.task));
            let mut next = Service::clone(&service);
            single_runs::give_up_lost_runs(cluster.tables, &mut next, now);
            if !next.schedule_status.has_room(schedule) || (is_busy && !schedule.overlap) {
                return;
            }
            let is_late = now.since(due) > CATCH_UP_MAX;
            let busy_until = status.runs.iter().filter_map(|run| run.ended_at).max().filter(|&end| end > due);
            match busy_until {
                // The run is only left out now, so that a run that hangs still makes the job overdue.
                Some(end) if schedule.skips_while_busy => end,
                None if is_late && schedule.skips_missed => now,
                Some(_) | None => {
                    next.begin_run(Some(due), now);
                    plan.service = Arc::new(next);
                    if is_late { now } else { due }
                }
            }
        }
    };
    let next_run = schedule.next_after(done_until).ok();
    // Writing the service changes `updated_at`, so without a next run this would never end.
    if next_run.is_some() || status.next_run.is_some() {
        let status = &mut Arc::make_mut(&mut plan.service).schedule_status;
        status.done_until = done_until;
        status.next_run = next_run;
    }
}

/// Reconciles the tasks of one run like those of an ordinary job, and records when it has ended.
fn advance_run(
    plan: &mut ServicePlan,
    run: &mut JobRun,
    schedule: &Schedule,
    cluster: &ClusterSnapshot<'_>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    if plan.service.stopped {
        plan.stop_all_tasks();
        reaper::reap(plan, cluster);
        run.state = RunState::Stopped;
        run.ended_at = Some(cluster.now);
        return;
    }
    let first_start = plan.changes.iter().filter_map(|change| change.task.running_since).min();
    let is_working = plan.changes.iter().any(|change| !change.task.is_done());
    if let Some((start, timeout)) = first_start.zip(schedule.timeout).filter(|_| is_working) {
        let deadline = start.plus(timeout.duration());
        if cluster.now >= deadline {
            plan.stop_all_tasks();
            reaper::reap(plan, cluster);
            run.timed_out = true;
            run.state = RunState::Failed;
            run.ended_at = Some(cluster.now);
            return;
        }
        wakeup.request(deadline);
    }
    Arc::make_mut(&mut plan.service).job_status =
        Some(JobStatus { iteration: run.number, last_execution: run.started_at });
    plan.remove_outdated_waiting_tasks();
    plan.stop_misplaced_tasks(cluster, wakeup);
    plan.stop_duplicates();
    let wanted = plan.desired_slots(cluster);
    plan.remove_surplus_slots(&wanted);
    let mut retry = NextWakeup::default();
    restart::fill_empty_slots(plan, cluster, &wanted, ids, &mut retry);
    restart::start_replacements(plan, cluster, wakeup);
    if let Some(time) = retry.time() {
        wakeup.request(time);
    } else if !plan.changes.iter().any(TaskChange::is_live) {
        let done = plan.changes.iter().filter(|change| change.task.is_done()).count();
        run.state = if done >= wanted.len() { RunState::Succeeded } else { RunState::Failed };
        run.ended_at = Some(cluster.now);
    }
    reaper::reap(plan, cluster);
}
