//! The problems of repositories: one that cannot be read, and commits that were not deployed.

use skep_model::git::{GitBranch, GitRun, GitRunState, short_commit};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{GitSource, Timestamp};
use skep_tables::Tables;

use crate::access::ownership::has_preview;
use crate::queries::releases::services_of;

pub(super) fn find(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    for source in tables.git_sources.iter() {
        let Some(application) = tables.applications.get(source.application) else { continue };
        let name = &application.name;
        let subject = || ProblemSubject::Application(application.id);

        // The removal of an application only pauses its repository.
        let is_removed = source.pause.is_some() && services_of(tables, application).next().is_none();
        if let Some(error) = source.check.error.as_ref().filter(|_| !is_removed) {
            let problem = Problem::new(error);
            let remedy = Remedy::run(
                "Fix the cause, because no push is deployed until then, and try again",
                format!("skep git check -p {name}"),
            );
            problems.push(
                problem
                    .about(subject(), ProblemKind::GitCheck, format!("cannot read the repository of {name}"))
                    .with_remedy(remedy),
            );
        }

        for (branch_name, branch) in &source.branches {
            let Some(run) = branch.run.as_ref().filter(|run| run.commit == branch.head) else { continue };
            let GitRunState::Failed(error) = &run.state else { continue };
            if !is_wanted(tables, source, branch, run, now) {
                continue;
            }
            let commit = short_commit(&run.commit);
            let mut lines = error.lines();
            let mut problem = Problem::new(lines.next().unwrap_or_default());
            problem.evidence.extend(lines.map(str::to_owned));
            problem.evidence.push(format!("commit {commit} of branch {branch_name} of {name} was not deployed"));
            let title = match &branch.preview {
                Some(preview) => format!("preview {preview} of {name} has failed"),
                None => format!("the latest commit of {name} has failed"),
            };
            // A branch can have a name that a shell would run, so the commands do not contain it.
            let remedy = match branch.preview {
                None => Remedy::run("Read the log", format!("skep git logs -p {name}"))
                    .and(Remedy::run("Push a fix, or try again", format!("skep git retry -p {name}"))),
                Some(_) => Remedy::run("Read the log", format!("skep git logs -p {name} --branch BRANCH"))
                    .and(Remedy::run("Push a fix, or try again", format!("skep git retry -p {name} --branch BRANCH"))),
            };
            let kind = ProblemKind::GitCommit(commit, branch_name.clone());
            problems.push(problem.about(subject(), kind, title).with_remedy(remedy));
        }
    }
    problems
}

/// Returns whether the commit of a failed run should still be deployed.
fn is_wanted(tables: &Tables, source: &GitSource, branch: &GitBranch, run: &GitRun, now: Timestamp) -> bool {
    match &branch.preview {
        None => source.pause.is_none(),
        Some(name) if has_preview(tables, source.application, name) => true,
        // The preview has expired, or a user has removed it.
        Some(_) if run.had_preview => false,
        // The problem lasts as long as the preview would have lasted.
        Some(_) => {
            let application = tables.applications.get(source.application);
            let settings = application.and_then(|application| application.preview_settings.as_ref());
            settings.is_some_and(|settings| now.since(run.since) < settings.lifetime.duration())
        }
    }
}
