//! Describes operations to users.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::operation::{OperationState, WaitReason, short_id};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::units::describe_duration;
use skep_model::{Operation, Timestamp};
use skep_tables::Tables;

use super::headers::with_history;
use super::{running, volumes};

/// The time after which `skep status` shows a periodic operation. A standby copy runs every few seconds.
const PERIODIC_DELAY: Duration = Duration::from_secs(30);

/// Returns the running and the recent operations. Those that have ended come first, the oldest at the start.
#[must_use]
pub fn list(tables: &Tables, now: Timestamp) -> Vec<Operation> {
    let mut all = BTreeMap::from_iter(tables.operations.iter().map(|header| (header.id, Operation::clone(header))));
    all.extend(running(tables).into_iter().map(|header| (header.id, with_history(tables, header, now))));
    let mut all = Vec::from_iter(all.into_values());
    all.sort_by_key(|header| (!header.has_ended(), header.since));
    all
}

/// Describes an operation's phase, or names the operation in `all` that blocks it.
#[must_use]
pub fn describe_progress(header: &Operation, all: &[Operation]) -> String {
    if let OperationState::Queued(WaitReason::Claim(id)) = header.state
        && let Some(holder) = all.iter().find(|other| other.id == id)
    {
        return format!("waiting for the {}, operation {}", holder.title, short_id(id));
    }
    header.progress.clone()
}

/// Returns a line about each running operation, for `skep status` and the dashboard.
#[must_use]
pub fn notes(tables: &Tables, now: Timestamp) -> Vec<String> {
    let all = list(tables, now);
    let is_routine =
        |header: &Operation| volumes::is_periodic(tables, header.id) && now.since(header.since) < PERIODIC_DELAY;
    let shown = all.iter().filter(|header| !header.has_ended() && !is_routine(header));
    skep_model::list::shortened(shown.map(|header| {
        let author = header.author.as_ref().map(|name| format!(" by {name}")).unwrap_or_default();
        format!("the {}{author}: {} (operation {})", header.title, describe_progress(header, &all), short_id(header.id))
    }))
}

/// Returns a problem for each operation that has been in one phase for too long.
pub(crate) fn problems(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let all = list(tables, now);
    let problem = |header: &Operation| {
        let age = describe_duration(header.stalled_for(now)?);
        let cause = format!("the {} has made no progress for {age}: {}", header.title, describe_progress(header, &all));
        let problem = Problem::new(cause).about(
            ProblemSubject::Cluster,
            ProblemKind::Operation(header.id.to_string()),
            "an operation is stuck",
        );
        let id = short_id(header.id);
        let check = Remedy::run("Check that its nodes are up, or remove those that are gone", "skep node ls");
        Some(problem.with_remedy(if header.cancellation_refusal().is_none() {
            check.or(Remedy::run("Cancel it", format!("skep operation cancel {id}")))
        } else {
            check
        }))
    };
    all.iter().filter(|header| !tables.is_temporary(header.owner)).filter_map(problem).collect()
}
