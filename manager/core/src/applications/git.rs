//! Decides which commits of a repository are deployed.
//!
//! The leader's daemon lists the branches, runs `skep up`, and sends the results as [`GitReport`]s. All state is in
//! the store, so a new leader repeats the runs that the old one has not ended.
//!
//! - `commands` has the commands of users.
//! - `branches` follows the branches, and `runs` starts and ends their runs.

mod branches;
mod commands;
mod runs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_model::git::{CommitFacts, GitBranch, GitCheck, GitRunId, GitRunState, Rebuild};
use skep_model::user::Principal;
use skep_model::{Application, ApplicationId, Extensible, GitSource, GitSourceId, Owner, Timestamp};
use skep_tables::{Key, Tables};

use crate::outcome::{ControlError, Outcome};
use crate::plan::draft::Draft;

pub use self::commands::GitCommand;
pub(crate) use self::commands::{execute, hold_for_stop, pause};
pub use self::runs::{Lane, next_branch, waiting_reason};

/// The time between two checks of a repository.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A result or a step of the leader's daemon.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum GitReport {
    Checked(CheckResult),
    /// Starts a run for the head of a branch. The store then shows whether the run is to be carried out.
    Start {
        branch: String,
        run: GitRunId,
    },
    End {
        run: GitRunId,
        state: GitRunState,
        facts: CommitFacts,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct CheckResult {
    /// The value of [`GitCheck::requested`] when the check began.
    pub requested: u64,
    /// The source's `spec_version` at that time. The result for another spec is ignored.
    pub spec_version: u64,
    /// The latest commit of each branch that the source follows.
    pub heads: BTreeMap<String, String>,
    pub error: Option<String>,
    /// The server's SSH key, if this was the first connection.
    pub known_hosts: Option<String>,
}

/// Returns the repository of an application.
#[must_use]
pub fn source_of(tables: &Tables, application: ApplicationId) -> Option<&Arc<GitSource>> {
    tables.git_sources.find(Key::Owner(Owner::Application(application))).next()
}

/// Returns the rebuild for which `principal` deploys, if it is the deployer of an application's repository.
#[must_use]
pub fn rebuild_by(tables: &Tables, application: ApplicationId, principal: Principal) -> Option<&Rebuild> {
    let source = source_of(tables, application).filter(|source| principal == Principal::User(source.deployer))?;
    source.branches.get(&source.spec.branch)?.due_rebuild()
}

/// Returns the application that runs a branch. A preview may not exist.
#[must_use]
pub fn target<'a>(tables: &'a Tables, source: &GitSource, branch: &GitBranch) -> Option<&'a Arc<Application>> {
    match &branch.preview {
        None => tables.applications.get(source.application),
        Some(name) => crate::applications::previews::find(tables, source.application, name),
    }
}

/// Returns whether the leader should list the branches of a repository now.
#[must_use]
pub fn is_check_due(tables: &Tables, source: &GitSource, now: Timestamp) -> bool {
    let GitCheck { at, requested, answered, .. } = source.check;
    // `at` is in the future if the clock was set back.
    !tables.is_drill() && (requested > answered || at > now || now.since(at) >= CHECK_INTERVAL)
}

pub(crate) fn report(draft: &mut Draft<'_>, id: GitSourceId, report: GitReport) -> Result<Outcome, ControlError> {
    let found = draft.base().git_sources.get(id).ok_or_else(|| ControlError::not_found("repository", id))?;
    let mut source = GitSource::clone(found);
    match report {
        GitReport::Checked(result) => branches::record_check(draft, &mut source, result)?,
        GitReport::Start { branch, run } => {
            commands::ensure_users(draft, &source)?;
            runs::start(draft.base(), &mut source, &branch, run, draft.now());
        }
        GitReport::End { run, state, facts } => runs::end(draft.base(), &mut source, run, state, facts, draft.now()),
    }
    runs::end_operations(draft, found, &source)?;
    runs::end_rebuild(draft, &mut source)?;
    draft.put(source).map(|()| Outcome::Done)
}

/// Returns a repository as a restored cluster gets it. Its next commit must not meet data that is still being restored.
#[must_use]
pub fn restored(source: &GitSource) -> GitSource {
    let mut restored = source.clone();
    restored.pause.get_or_insert_with(|| "the cluster was restored from a backup".to_owned());
    restored
}

/// Fails if the run of a branch asks for its preview after the branch was deleted. Nothing would remove that preview.
pub(crate) fn require_branch(draft: &mut Draft<'_>, principal: Principal, preview: &str) -> Result<(), ControlError> {
    let mut sources = draft.base().git_sources.iter();
    let Some(source) = sources.find(|source| principal == Principal::User(source.preview_deployer)) else {
        return Ok(());
    };
    if source.branches.values().all(|branch| branch.preview.as_deref() != Some(preview)) {
        return Err(ControlError::invalid(format!("the branch of preview {preview} was deleted")));
    }
    // Writing the source makes either this command fail, or a deletion at the same moment.
    draft.put(GitSource::clone(source))
}
