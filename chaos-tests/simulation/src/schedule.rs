//! Runs a scheduled job while faults occur, and checks that no run is skipped or repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_manager_core::outcome::ControlError;
use skep_model::schedule::{JobRun, Schedule};
use skep_model::user::Principal;
use skep_model::{ServiceMode, ServiceSpec, Timestamp};
use skep_raft_store::Tables;

use crate::services;

const NAME: &str = "report";
const PERIOD: Duration = Duration::from_secs(3);
/// A run that is later than this replaces the other missed runs. Only a clock that jumps causes that.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);
/// If the clock is set back by more than this, the schedule continues at the new time, as in cron.
const CLOCK_CORRECTION_MAX: Duration = Duration::from_secs(3 * 60 * 60);

/// Creates the job. It has no tasks, because simulated containers do not end by themselves.
pub(crate) async fn create(manager: &Manager) -> Result<(), ControlError> {
    let spec = ServiceSpec {
        mode: ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 0 },
        schedule: Some(Schedule { cron: format!("*/{} * * * * *", PERIOD.as_secs()), ..Schedule::default() }),
        ..services::service(NAME, 0)
    };
    manager.execute(Principal::Root, Command::CreateService { application: None, spec }).await.map(drop)
}

/// Remembers the runs that any manager has stored.
#[derive(Default)]
pub(crate) struct ScheduleChecker(BTreeMap<u64, JobRun>);

impl ScheduleChecker {
    pub(crate) fn check(&mut self, tables: &Tables) -> Result<(), String> {
        let Some(job) = tables.services.by_name(NAME) else { return Ok(()) };
        let due = |run: &JobRun| run.due.unwrap_or(Timestamp::NEVER);
        for run in &job.schedule_status.runs {
            if let Some(known) = self.0.insert(run.number, run.clone())
                && known.started_at != run.started_at
            {
                return Err(format!("a run was started twice: {known:?} and {run:?}"));
            }
            let Some(previous) = self.0.get(&(run.number - 1)) else { continue };
            let was_late = previous.started_at.since(due(previous)) > CATCH_UP_MAX;
            let has_caught_up = was_late && due(run) > previous.started_at;
            let was_set_back = previous.started_at.since(due(run)) + PERIOD > CLOCK_CORRECTION_MAX;
            if due(run) != due(previous).plus(PERIOD) && !has_caught_up && !was_set_back {
                return Err(format!("a run was skipped or repeated: {run:?} follows {previous:?}"));
            }
        }
        Ok(())
    }
}
