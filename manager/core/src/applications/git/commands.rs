//! The commands with which users connect, pause and remove repositories.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::git::{GitCheck, GitCredentials, GitRunState, GitSpec};
use skep_model::owner::Trust;
use skep_model::risk::RiskId;
use skep_model::user::{Role, TokenDigest, UserSpec};
use skep_model::{Application, Extensible, GitSource, GitSourceId, Meta, ObjectKey, Owner, ServiceId, User, UserId};

use super::{branches, runs, source_of};
use crate::access::confinement;
use crate::access::ownership::ensure_application;
use crate::outcome::{ControlError, Outcome};
use crate::plan::draft::Draft;

/// A command for the repository of an application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum GitCommand {
    /// Connects the application to a repository, or replaces the settings of that connection.
    Add(Box<GitSpec>, Box<GitCredentials>),
    Remove,
    /// Stops deploying the main branch. The text is the name of the user.
    Pause(String),
    Resume,
    /// Deploys the head of this branch again, by default that of the main one.
    Retry(Option<String>),
    Check,
    /// Deploys the failed head of the main branch again, and accepts these risks of it.
    Confirm(BTreeSet<RiskId>),
    /// Deploys the head of the main branch again, with the latest images.
    Refresh,
}

impl GitCommand {
    /// Returns whether the deployers of the application may use the command.
    pub(crate) const fn is_for_deployers(&self) -> bool {
        matches!(self, Self::Pause(_) | Self::Resume | Self::Retry(_) | Self::Check | Self::Confirm(_) | Self::Refresh)
    }
}

/// Makes the changes of a command for the application `name`. `id` becomes the ID of a new source.
pub(crate) fn execute(
    draft: &mut Draft<'_>,
    id: u128,
    name: &str,
    command: GitCommand,
) -> Result<Outcome, ControlError> {
    let tables = draft.base();
    let existing = tables.applications.by_name(name).and_then(|application| source_of(tables, application.id));
    let missing = || ControlError::invalid(format!("application {name} has no repository: see 'skep git ls'"));
    let find = || existing.map(|source| GitSource::clone(source)).ok_or_else(missing);

    let mut source = match command {
        GitCommand::Add(spec, credentials) => add(draft, GitSourceId::from_u128(id), name, *spec, *credentials)?,
        GitCommand::Remove => {
            let source = find()?;
            draft.delete(ObjectKey::User(source.deployer))?;
            draft.delete(ObjectKey::User(source.preview_deployer))?;
            return draft.delete(ObjectKey::GitSource(source.id)).map(|()| Outcome::Done);
        }
        GitCommand::Pause(user) => {
            find()?;
            return pause(draft, name, format!("{user} has paused it")).map(|()| Outcome::Done);
        }
        GitCommand::Resume => GitSource { pause: None, ..find()? },
        GitCommand::Retry(branch) => {
            let mut source = find()?;
            retry(&mut source, name, branch)?;
            source
        }
        GitCommand::Check => find()?,
        GitCommand::Refresh => {
            let mut source = find()?;
            if let Some(branch) = source.branches.get_mut(&source.spec.branch) {
                if branch.run.as_ref().is_some_and(|run| run.state == GitRunState::Running) {
                    return Err(ControlError::invalid("a commit is being deployed: try again when that has ended"));
                }
                branch.refreshed = Some(branch.head.clone());
            }
            retry(&mut source, name, None)?;
            source
        }
        GitCommand::Confirm(risks) => {
            let mut source = find()?;
            confirm(&mut source, risks)?;
            retry(&mut source, name, None)?;
            source
        }
    };
    source.check.requested += 1;
    draft.put(source).map(|()| Outcome::Done)
}

fn add(
    draft: &mut Draft<'_>,
    id: GitSourceId,
    name: &str,
    spec: GitSpec,
    credentials: GitCredentials,
) -> Result<GitSource, ControlError> {
    spec.validate().map_err(ControlError::invalid)?;
    let application = ensure_application(draft, name)?;
    if application.trust == Trust::Trusted {
        let reason = confinement::reason_for_trust(draft.tables(), &application).map(|reason| format!(": {reason}"));
        return Err(ControlError::invalid(format!(
            "commits are deployed with the rights of a deployer, but application {name} is trusted{}. Once it uses \
             nothing of the hosts, run 'skep app update -p {name} --confine'",
            reason.unwrap_or_default()
        )));
    }
    // The leader may be about to delete it. This write makes that fail.
    draft.put(Application::clone(&application))?;

    let Some(before) = source_of(draft.base(), application.id) else {
        let source = GitSource {
            id,
            meta: Meta::default(),
            application: application.id,
            spec,
            credentials,
            deployer: UserId::random(),
            preview_deployer: UserId::random(),
            pause: None,
            check: GitCheck::default(),
            branches: BTreeMap::new(),
        };
        return ensure_users(draft, &source).map(|()| source);
    };

    let mut source = GitSource { spec, credentials, ..GitSource::clone(before) };
    let files = |spec: &GitSpec| (spec.directory.clone(), spec.files.clone(), spec.environment.clone());
    let has_other_files = files(&source.spec) != files(&before.spec);
    for run in source.branches.values_mut().filter_map(|branch| branch.run.as_mut()) {
        if has_other_files || matches!(run.state, GitRunState::Failed(_)) {
            run.state = GitRunState::Withdrawn;
        }
    }
    // The heads may be those of another repository, so nothing runs before the next check.
    if source.spec.url != before.spec.url {
        source.check = GitCheck { requested: source.check.requested, ..GitCheck::default() };
    }
    let heads = source.branches.iter().map(|(name, branch)| (name.clone(), branch.head.clone())).collect();
    branches::follow(draft, &mut source, &heads).map(|()| source)
}

/// Creates the users of a source, unless they exist. Backups contain no users.
pub(super) fn ensure_users(draft: &mut Draft<'_>, source: &GitSource) -> Result<(), ControlError> {
    let Some(application) = draft.tables().applications.get(source.application).cloned() else { return Ok(()) };
    for (id, previews_only) in [(source.deployer, false), (source.preview_deployer, true)] {
        // Other users cannot have a colon in their name.
        let name = format!("git:{}{}", application.name, if previews_only { ":previews" } else { "" });
        let applications = [application.name.clone()].into();
        let spec = UserSpec { name, role: Role::Deployer, applications, expires: None, previews_only };
        if !draft.tables().users.contains(id) {
            let applications = [application.id].into();
            draft.create(User { id, meta: Meta::default(), spec, applications, token: TokenDigest::default() })?;
        }
    }
    Ok(())
}

/// Stops deploying the main branch of the application `name`, if it has a repository.
pub(crate) fn pause(draft: &mut Draft<'_>, name: &str, reason: String) -> Result<(), ControlError> {
    let tables = draft.base();
    let Some(found) = tables.applications.by_name(name).and_then(|application| source_of(tables, application.id))
    else {
        return Ok(());
    };
    let mut source = GitSource { pause: Some(reason), ..GitSource::clone(found) };
    if let Some(branch) = source.branches.get_mut(&found.spec.branch) {
        runs::withdraw_build(tables, found, branch);
    }
    draft.put(source)
}

/// Cancels the build of the main branch of a service's application, because its release would start the service.
pub(crate) fn hold_for_stop(draft: &mut Draft<'_>, service: ServiceId) -> Result<(), ControlError> {
    let tables = draft.base();
    let Some(Owner::Application(application)) = tables.services.get(service).map(|service| service.owner) else {
        return Ok(());
    };
    let Some(found) = source_of(tables, application) else { return Ok(()) };
    let mut source = GitSource::clone(found);
    if let Some(branch) = source.branches.get_mut(&found.spec.branch) {
        runs::withdraw_build(tables, found, branch);
    }
    draft.put(source)
}

fn confirm(source: &mut GitSource, risks: BTreeSet<RiskId>) -> Result<(), ControlError> {
    let failed = source.branches.get_mut(&source.spec.branch).filter(|branch| {
        branch.run.as_ref().is_some_and(|run| run.commit == branch.head && matches!(run.state, GitRunState::Failed(_)))
    });
    let branch =
        failed.ok_or_else(|| ControlError::invalid("there is nothing to confirm: the latest commit has not failed"))?;
    if branch.confirmed.replace(branch.head.clone()).as_ref() != Some(&branch.head) {
        branch.accepted_risks.clear();
    }
    branch.accepted_risks.extend(risks);
    Ok(())
}

fn retry(source: &mut GitSource, application: &str, branch: Option<String>) -> Result<(), ControlError> {
    let name = branch.unwrap_or_else(|| source.spec.branch.clone());
    let branch = source.branches.get_mut(&name).ok_or_else(|| ControlError::not_found("branch", &name))?;
    if let Some(reason) = source.pause.as_ref().filter(|_| branch.preview.is_none()) {
        return Err(ControlError::invalid(format!(
            "branch {name} is not deployed, because {reason}: run 'skep git resume -p {application}' first"
        )));
    }
    if let Some(run) = branch.run.as_mut().filter(|run| run.state != GitRunState::Running) {
        run.state = GitRunState::Withdrawn;
        branch.rebuild = None;
    }
    Ok(())
}
