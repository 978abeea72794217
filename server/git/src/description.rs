//! Describes a repository for `skep git ls`, `skep status` and the dashboard.

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use ring::digest::{SHA256, digest};
use skep_api_types::git::{Branch, BranchState, Repository};
use skep_manager_core::applications::{self, git};
use skep_model::application::ReleaseState;
use skep_model::git::{GitBranch, GitRun, GitRunState, short_commit};
use skep_model::preview::application_name;
use skep_model::{GitSource, Owner, Timestamp};
use skep_raft_store::Tables;

#[must_use]
pub fn describe_repository(tables: &Tables, source: &GitSource) -> Repository {
    let application = tables.application_name(Owner::Application(source.application)).unwrap_or_default();
    let describe = |(name, branch): (&String, &GitBranch)| {
        let run = branch.run.as_ref().filter(|run| run.commit == branch.head);
        let (state, detail) = branch_state(tables, source, branch, run);
        Branch {
            name: name.clone(),
            application: branch
                .preview
                .as_ref()
                .map_or_else(|| application.to_owned(), |it| application_name(application, it)),
            commit: short_commit(&branch.head),
            subject: run.map(|run| run.facts.subject.clone()).unwrap_or_default(),
            state,
            detail,
            since: run.map_or(branch.moved_at, |run| run.since),
            run: branch.run.as_ref().map(|run| run.id.to_string()).unwrap_or_default(),
            run_started_at: branch.run.as_ref().map_or(Timestamp::NEVER, |run| run.started_at),
        }
    };
    let mut branches: Vec<Branch> = source.branches.iter().map(describe).collect();
    branches.sort_by_key(|branch| branch.name != source.spec.branch);

    Repository {
        application: application.to_owned(),
        spec: source.spec.clone(),
        pause: source.pause.clone(),
        checked_at: Some(source.check.at).filter(|at| *at != Timestamp::NEVER),
        check_error: source.check.error.clone(),
        is_checking: source.check.requested > source.check.answered,
        host_key: fingerprint(&source.credentials.known_hosts).unwrap_or_default(),
        branches,
    }
}

/// Returns the state of a branch's head, whose run is `run`, and a phrase that explains it.
fn branch_state(
    tables: &Tables,
    source: &GitSource,
    branch: &GitBranch,
    run: Option<&GitRun>,
) -> (BranchState, String) {
    let pause = source.pause.clone().filter(|_| branch.preview.is_none());
    match (run.map(|run| (run, &run.state)), pause) {
        (Some((run, GitRunState::Running)), _) if run.attempt > 1 => {
            (BranchState::Deploying, format!("attempt {}: the one before was interrupted", run.attempt))
        }
        (Some((_, GitRunState::Running)), _) => (BranchState::Deploying, String::new()),
        (_, Some(reason)) => (BranchState::Paused, reason),
        (Some((_, GitRunState::Failed(error))), _) => (BranchState::Failed, error.clone()),
        (Some((run, GitRunState::Succeeded(number))), _) => release_state(tables, source, branch, run, *number),
        (Some((_, GitRunState::Interrupted(cause))), _) => (BranchState::Waiting, format!("will try again: {cause}")),
        (Some((_, GitRunState::Withdrawn)) | None, _) => {
            (BranchState::Waiting, git::waiting_reason(tables, source, branch).unwrap_or_default())
        }
    }
}

/// Returns the state of a commit that has become the release `number`.
fn release_state(
    tables: &Tables,
    source: &GitSource,
    branch: &GitBranch,
    run: &GitRun,
    number: u64,
) -> (BranchState, String) {
    let Some(application) = git::target(tables, source, branch) else {
        return (BranchState::Expired, "the next push brings the preview back".to_owned());
    };
    if let Some(ReleaseState::Failed(failure)) = applications::release(tables, application, number).map(|it| &it.state)
    {
        return (BranchState::Failed, format!("release {number} failed later: {}", failure.cause));
    }

    let mut detail = match application.preview() {
        Some(preview) => preview.host.clone(),
        None if application.current == number => format!("release {number}"),
        None if application.current == 0 => format!("release {number}, which was removed"),
        None => format!("release {number}, but release {} runs now", application.current),
    };
    if run.attempt > 1 {
        detail += &format!(", at attempt {}", run.attempt);
    }
    if let Some(replaced) = &run.facts.replaces {
        detail += &format!(", after a forced push that dropped {}", short_commit(replaced));
    }
    (BranchState::Deployed, detail)
}

/// Returns the fingerprint of the first key in a `known_hosts` file, such as `SHA256:… (ssh-ed25519)`.
fn fingerprint(known_hosts: &str) -> Option<String> {
    let mut words = known_hosts.split_whitespace().skip(1);
    let kind = words.next()?;
    let key = BASE64_STANDARD.decode(words.next()?).ok()?;
    Some(format!("SHA256:{} ({kind})", BASE64_STANDARD_NO_PAD.encode(digest(&SHA256, &key))))
}
