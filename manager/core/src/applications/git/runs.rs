//! Starts and ends the attempts to deploy a commit.

use std::sync::Arc;
use std::time::Duration;

use skep_model::application::{ReleaseReason, ReleaseState};
use skep_model::git::{CommitFacts, GitBranch, GitRun, GitRunId, GitRunState, short_commit};
use skep_model::operation::OperationResult;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::units::describe_duration;
use skep_model::{Application, GitSource, Release, Timestamp};
use skep_tables::Tables;

use super::target;
use crate::access::ownership::has_preview;
use crate::applications::previews;
use crate::operations::{self, Admission};
use crate::outcome::ControlError;
use crate::plan::alert_events;
use crate::plan::draft::Draft;
use crate::queries::releases::{releases, services_of};

/// The number of attempts after which an interrupted commit counts as failed.
const ATTEMPTS_MAX: u32 = 3;

/// The delays before the late attempts that such a commit still gets. They outlast an outage of a day.
const RETRY_MINUTES: [u64; 7] = [2, 10, 30, 60, 180, 480, 720];

/// A group of branches that are deployed one after the other. Previews never delay the check-out of the main branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    Main,
    Previews,
}

/// Returns the branch whose head is deployed next, if the leader has no run in this lane.
#[must_use]
pub fn next_branch<'a>(tables: &Tables, source: &'a GitSource, lane: Lane) -> Option<&'a str> {
    let due = source.branches.iter().filter(|(_, branch)| {
        branch.preview.is_none() == (lane == Lane::Main)
            && needs_run(tables, source, branch)
            && waiting_reason(tables, source, branch).is_none()
    });
    // If there is no room for all previews, the branches on which people work come first.
    due.max_by_key(|(_, branch)| branch.moved_at).map(|(name, _)| name.as_str())
}

fn needs_run(tables: &Tables, source: &GitSource, branch: &GitBranch) -> bool {
    let Some(run) = branch.run.as_ref().filter(|run| run.commit == branch.head) else { return true };
    match run.state {
        // An earlier leader has begun it.
        GitRunState::Running | GitRunState::Withdrawn => true,
        GitRunState::Interrupted(_) => source.check.at > run.since,
        // A late attempt must not replace what somebody has deployed by hand in the meantime.
        GitRunState::Failed(_) => {
            run.retry_at.is_some_and(|time| time <= source.check.at)
                && newest_release(tables, source, branch) <= run.base_release
        }
        GitRunState::Succeeded(_) => false,
    }
}

/// Returns the reason why no run of a branch can start now, if there is one.
#[must_use]
pub fn waiting_reason(tables: &Tables, source: &GitSource, branch: &GitBranch) -> Option<String> {
    if let Some(reason) = source.pause.as_ref().filter(|_| branch.preview.is_none()) {
        return Some(reason.clone());
    }
    if tables.is_drill() {
        return Some("the cluster is a drill".to_owned());
    }
    if source.check.error.is_some() || source.check.at == Timestamp::NEVER {
        return Some("the repository cannot be read".to_owned());
    }
    let Some(found) = target(tables, source, branch) else {
        return previews::failed_precondition(tables, tables.applications.get(source.application)?);
    };
    // A user's deployment may replace some operations. A push waits for all of them.
    match operations::admit(&operations::deployment_of(found), &operations::running(tables)) {
        Admission::WaitFor(holder) | Admission::Preempt(holder) => {
            return Some(format!("the {} is in progress", holder.title));
        }
        Admission::Start => {}
    }
    if previews::is_stopping(tables, found) {
        return Some(format!("{} is being stopped", found.name));
    }
    // A release would start a stopped service, perhaps in the middle of a recovery.
    let stopped = services_of(tables, found).find(|service| service.stopped && !service.spec.mode.is_job());
    stopped.filter(|_| branch.preview.is_none()).map(|service| format!("service {} is stopped", service.spec.name))
}

/// Returns the number of the last release of a branch's application, or 0.
fn newest_release(tables: &Tables, source: &GitSource, branch: &GitBranch) -> u64 {
    let newest = target(tables, source, branch).and_then(|application| releases(tables, application).pop());
    newest.map_or(0, |release| release.number)
}

/// Returns the release that a run has created.
fn release_of<'a>(
    tables: &'a Tables,
    source: &GitSource,
    branch: &GitBranch,
    run: &GitRun,
) -> Option<&'a Arc<Release>> {
    releases(tables, target(tables, source, branch)?).into_iter().find(|release| {
        release.number > run.base_release
            && matches!(release.reason, ReleaseReason::Deployment | ReleaseReason::Patch(_))
            && release.origin.commit == short_commit(&run.commit)
    })
}

/// Cancels the run of a branch, unless it has already created a release.
pub(super) fn withdraw_build(tables: &Tables, source: &GitSource, branch: &mut GitBranch) {
    let is_building =
        |run: &GitRun| run.state == GitRunState::Running && release_of(tables, source, branch, run).is_none();
    if branch.run.as_ref().is_some_and(is_building) {
        branch.run.iter_mut().for_each(|run| run.state = GitRunState::Withdrawn);
    }
}

/// Starts the run `id`, if the branch needs one. If an earlier leader's run has got as far as a release, takes the
/// result of that instead.
pub(super) fn start(tables: &Tables, source: &mut GitSource, name: &str, id: GitRunId, now: Timestamp) {
    let Some(branch) = source.branches.get(name) else { return };
    let is_repeated = branch.run.as_ref().is_some_and(|run| run.id == id);
    if is_repeated || !needs_run(tables, source, branch) || waiting_reason(tables, source, branch).is_some() {
        return;
    }

    let is_unfinished = |run: &&GitRun| {
        matches!(run.state, GitRunState::Running | GitRunState::Interrupted(_) | GitRunState::Failed(_))
    };
    let earlier = branch.run.as_ref().filter(|run| run.commit == branch.head).filter(is_unfinished);
    if let Some(run) = earlier.filter(|run| run.state == GitRunState::Running) {
        let release = release_of(tables, source, branch, run);
        let state = match release.map(|release| (release.number, &release.state)) {
            Some((number, ReleaseState::Succeeded)) => Some(GitRunState::Succeeded(number)),
            Some((number, ReleaseState::Failed(failure))) => {
                Some(GitRunState::Failed(format!("release {number} failed: {}", failure.cause)))
            }
            // The commit itself may be the reason, so there are no late attempts.
            _ if run.attempt >= ATTEMPTS_MAX => {
                Some(GitRunState::Failed(format!("{} attempts were interrupted: the leader was lost", run.attempt)))
            }
            _ => None,
        };
        if let Some(state) = state {
            let subject = release.map(|release| release.origin.subject.clone()).unwrap_or_default();
            let earlier_id = run.id;
            return end(tables, source, earlier_id, state, CommitFacts { subject, replaces: None }, now);
        }
    }

    let run = GitRun {
        id,
        commit: branch.head.clone(),
        attempt: earlier.map_or(1, |run| run.attempt + 1),
        started_at: now,
        since: now,
        base_release: newest_release(tables, source, branch),
        retry_at: None,
        had_preview: false,
        state: GitRunState::Running,
        facts: CommitFacts::default(),
    };
    source.branches.entry(name.to_owned()).and_modify(|branch| branch.run = Some(run));
}

/// Ends the operations of the runs that have a result in `after`, and had none in `before`.
pub(super) fn end_operations(draft: &mut Draft<'_>, before: &GitSource, after: &GitSource) -> Result<(), ControlError> {
    for (name, branch) in &after.branches {
        let earlier = before.branches.get(name).and_then(|branch| branch.run.as_ref());
        let Some(run) = branch.run.as_ref().filter(|run| Some(*run) != earlier) else { continue };
        let result = match &run.state {
            GitRunState::Succeeded(_) => OperationResult::Succeeded,
            GitRunState::Failed(cause) | GitRunState::Interrupted(cause) => OperationResult::Failed(cause.clone()),
            GitRunState::Running | GitRunState::Withdrawn => continue,
        };
        operations::end_in(draft, operations::id_from(run.id.to_bytes()), result)?;
    }
    Ok(())
}

/// Forgets a rebuild whose run has ended. The commit is still deployed, so a failure only sends an alert.
pub(super) fn end_rebuild(draft: &mut Draft<'_>, source: &mut GitSource) -> Result<(), ControlError> {
    let tables = draft.base();
    let Some(application) = tables.applications.get(source.application) else { return Ok(()) };
    let before = source.clone();
    let Some(branch) = source.branches.get_mut(&before.spec.branch) else { return Ok(()) };
    let Some((rebuild, mut run)) = branch.due_rebuild().cloned().zip(branch.run.clone()) else {
        branch.rebuild = None;
        return Ok(());
    };
    match &run.state {
        GitRunState::Running | GitRunState::Interrupted(_) | GitRunState::Withdrawn => return Ok(()),
        // A release reports its own result.
        GitRunState::Failed(error) if release_of(tables, &before, branch, &run).is_none() => {
            let title = format!("{} was not patched", application.name);
            let event = Problem::new(format!("cannot build on {}: {error}", rebuild.source));
            let subject = ProblemSubject::Application(application.id);
            alert_events::add(draft, &event.about(subject, ProblemKind::OutdatedImages, title))?;

            let mut changed = Application::clone(application);
            let attempts = changed.patch_attempts.iter_mut().filter(|attempt| attempt.source == rebuild.source);
            // With `retry_at`, the cause was an outage.
            attempts.for_each(|attempt| attempt.is_final = run.retry_at.is_none());
            draft.put(changed)?;
        }
        GitRunState::Failed(_) | GitRunState::Succeeded(_) => {}
    }
    run.state = GitRunState::Succeeded(application.current);
    run.retry_at = None;
    branch.run = Some(run);
    branch.rebuild = None;
    Ok(())
}

/// Stores the result of the run `id`, unless that has been withdrawn.
pub(super) fn end(
    tables: &Tables,
    source: &mut GitSource,
    id: GitRunId,
    state: GitRunState,
    facts: CommitFacts,
    now: Timestamp,
) {
    for GitBranch { run, deployed, preview, .. } in source.branches.values_mut() {
        let Some(run) = run.as_mut().filter(|run| run.id == id && run.state == GitRunState::Running) else { continue };
        // A forced push can interrupt a fetch, so check the repository at once after the first attempt.
        source.check.requested += u64::from(matches!(state, GitRunState::Interrupted(_)) && run.attempt == 1);
        run.state = match state {
            GitRunState::Interrupted(cause) if run.attempt >= ATTEMPTS_MAX => {
                let delay = RETRY_MINUTES
                    .get((run.attempt - ATTEMPTS_MAX) as usize)
                    .map(|minutes| Duration::from_secs(minutes * 60));
                run.retry_at = delay.map(|delay| now.plus(delay));
                let outlook = delay.map(|delay| {
                    format!("\nThe next attempt follows {} after the last one.", describe_duration(delay))
                });
                GitRunState::Failed(format!(
                    "{} attempts were interrupted: {cause}{}",
                    run.attempt,
                    outlook.unwrap_or_default()
                ))
            }
            other => other,
        };
        if matches!(run.state, GitRunState::Succeeded(_)) {
            deployed.clone_from(&run.commit);
        }
        run.since = now;
        run.facts = facts;
        run.had_preview = preview.as_ref().is_some_and(|name| has_preview(tables, source.application, name));
        return;
    }
}
