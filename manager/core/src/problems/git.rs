//! The problems of repositories: one that cannot be read, and commits that were not deployed.

use skep_model::git::{GitRunState, short_commit};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_tables::Tables;

pub(super) fn find(tables: &Tables) -> Vec<Problem> {
    let mut problems = Vec::new();
    for source in tables.git_sources.iter() {
        let Some(application) = tables.applications.get(source.application) else { continue };
        let name = &application.name;
        let subject = || ProblemSubject::Application(application.id);

        if let Some(error) = &source.check.error {
            let problem = Problem::new(format!("cannot read the repository of {name}: {error}"));
            let remedy = format!("No push is deployed until this is fixed. 'skep git check -p {name}' tries again.");
            problems.push(problem.about(subject(), ProblemKind::GitCheck).with_remedy(remedy));
        }

        for (branch_name, branch) in &source.branches {
            let Some(run) = branch.run.as_ref().filter(|run| run.commit == branch.head) else { continue };
            let GitRunState::Failed(error) = &run.state else { continue };
            let commit = short_commit(&run.commit);
            let mut lines = error.lines();
            let cause = lines.next().unwrap_or_default();
            let problem = Problem {
                evidence: lines.map(str::to_owned).collect(),
                ..Problem::new(format!("commit {commit} of branch {branch_name} of {name} was not deployed: {cause}"))
            };
            // A branch can have a name that a shell would run, so the commands do not contain it.
            let option = if branch.preview.is_some() { " --branch BRANCH" } else { "" };
            let remedy = format!(
                "'skep git logs -p {name}{option}' shows the log. Push a fix, or run 'skep git retry -p {name}{option}'."
            );
            let kind = ProblemKind::GitCommit(commit, branch_name.clone());
            problems.push(problem.about(subject(), kind).with_remedy(remedy));
        }
    }
    problems
}
