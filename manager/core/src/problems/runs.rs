//! Finds the runs of scheduled jobs that take too long.

use std::time::Duration;

use skep_model::problem::Problem;
use skep_model::remedy::Remedy;
use skep_model::schedule::RunState;
use skep_model::units::describe_duration;
use skep_model::{Service, Timestamp};

/// How long a run may wait for an earlier one before it is overdue.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Explains why a job has not started a run that is due.
pub(super) fn overdue(service: &Service, now: Timestamp) -> Option<Problem> {
    let name = &service.spec.name;
    let status = &service.schedule_status;
    let delay = now.since(status.next_run?);
    let blocking = status.runs.iter().find(|run| run.state == RunState::Active).filter(|_| delay > DELAY_MAX)?;
    let number = blocking.number;
    let age = describe_duration(now.since(blocking.started_at));
    let remedy = Remedy::run("Read its output", format!("skep service runs {name} --logs {number}"))
        .and(
            Remedy::run("To end the run, restart the job", format!("skep stop {name}"))
                .then(format!("skep start {name}")),
        )
        .and(Remedy::say("To end such runs automatically, set a timeout in x-schedule"));
    let evidence = vec![format!("the next run was due {} ago", describe_duration(delay))];
    Some(Problem { evidence, ..Problem::new(format!("run {number} has not ended after {age}")).with_remedy(remedy) })
}

/// Explains the failure of the last run that has ended, if it has reached its time-out.
pub(super) fn timed_out(service: &Service) -> Option<Problem> {
    let ended = service.schedule_status.runs.iter().max_by_key(|run| run.ended_at);
    let name = &service.spec.name;
    let number = ended.filter(|run| run.timed_out)?.number;
    let remedy = Remedy::run("Read its output", format!("skep service runs {name} --logs {number}"))
        .or(Remedy::say("Raise the timeout in x-schedule"));
    Some(Problem::new(format!("run {number} was stopped at its timeout")).with_remedy(remedy))
}
