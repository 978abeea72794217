//! Tests which commits of a repository are deployed. The tests take the part of the leader's daemon.

use std::assert_matches;

use skep_model::GitSource;
use skep_model::git::{CommitFacts, GitRunId, GitRunState, GitSpec};

use super::previews::{allow_previews, preview, up};
use super::*;
use crate::applications::git::{CheckResult, Lane, next_branch};

/// A cluster on which application `shop` follows a repository.
struct Repository(CommandLab);

impl std::ops::Deref for Repository {
    type Target = CommandLab;

    fn deref(&self) -> &CommandLab {
        &self.0
    }
}

impl std::ops::DerefMut for Repository {
    fn deref_mut(&mut self) -> &mut CommandLab {
        &mut self.0
    }
}

impl Repository {
    fn new() -> Self {
        let mut lab = Self(CommandLab::new());
        let previews = vec!["f/*".to_owned()];
        let spec = GitSpec { url: "git@git.test:shop".into(), branch: "main".into(), previews, ..GitSpec::default() };
        let add = || GitCommand::Add(Box::new(spec.clone()), Box::default());
        assert!(lab.git("ci", add()).contains("only admins"));
        assert_eq!(lab.git(ROOT, add()), "");
        lab
    }

    fn git(&mut self, user: &str, command: GitCommand) -> String {
        let result = self.run(user, Command::Git { application: "shop".into(), command });
        result.err().map(|error| error.message).unwrap_or_default()
    }

    fn source(&self) -> Arc<GitSource> {
        self.0.0.tables.git_sources.iter().next().unwrap().clone()
    }

    fn report(&mut self, report: GitReport) {
        let source = self.source().id;
        self.run(ROOT, Command::ReportGit { source, report }).unwrap();
    }

    /// Reports a check. `heads` is a list such as `main=a f/x=b`, or an error.
    fn check(&mut self, heads: &str) {
        self.pass(1);
        let pairs = heads.split(' ').filter_map(|pair| pair.split_once('='));
        self.report(GitReport::Checked(CheckResult {
            heads: pairs.map(|(name, commit)| (name.to_owned(), commit.to_owned())).collect(),
            error: (!heads.contains('=')).then(|| heads.to_owned()),
            spec_version: self.source().meta.spec_version,
            ..CheckResult::default()
        }));
    }

    /// Starts the next run of a lane, and returns it with its commit.
    fn start(&mut self, lane: Lane) -> Option<(GitRunId, String)> {
        let branch = next_branch(&self.0.0.tables, &self.source(), lane)?.to_owned();
        let id = GitRunId::random();
        self.report(GitReport::Start { branch: branch.clone(), run: id });
        self.source().branches[&branch].run.clone().filter(|run| run.id == id).map(|run| (id, run.commit))
    }

    fn end(&mut self, run: GitRunId, state: GitRunState) {
        self.report(GitReport::End { run, state, facts: CommitFacts::default() });
    }

    /// Creates a release as the `skep up` of a run does.
    fn release(&mut self, commit: &str) {
        let mut deployment = deployment("shop", vec![spec("shop_web", &format!("web:{commit}"), "", "", "")]);
        deployment.options.origin.commit = commit.to_owned();
        self.deploy("git:shop", deployment).unwrap();
    }

    fn deploy_head(&mut self) {
        let (run, commit) = self.start(Lane::Main).unwrap();
        self.release(&commit);
        self.pass(20);
        self.end(run, GitRunState::Succeeded(self.0.0.tables.applications.by_name("shop").unwrap().current));
    }

    fn state(&self) -> GitRunState {
        self.source().branches["main"].run.clone().unwrap().state
    }

    fn problems(&self) -> String {
        let problems = crate::problems::lasting(&self.0.0.tables, &BTreeSet::new(), self.0.0.now);
        problems.iter().map(crate::problems::tests::checked_text).collect()
    }

    fn fail_next(&mut self, lane: Lane) {
        let (run, _) = self.start(lane).unwrap();
        self.end(run, GitRunState::Failed("no Dockerfile".into()));
    }
}

#[test]
fn failed_commit_is_a_problem_and_is_only_tried_again_on_request() {
    let mut lab = Repository::new();
    assert_eq!(lab.start(Lane::Main), None);
    lab.check("main=a");
    let (run, _) = lab.start(Lane::Main).unwrap();
    lab.end(run, GitRunState::Failed("no Dockerfile".into()));
    lab.check("main=a");
    assert_eq!(lab.start(Lane::Main), None);
    assert!(lab.problems().contains("the latest commit of shop has failed: no Dockerfile | commit a of branch main"));

    assert!(lab.git("eu", GitCommand::Retry(None)).contains("may only change"));
    assert_eq!(lab.git("ci", GitCommand::Retry(None)), "");
    lab.deploy_head();
    assert!(!lab.problems().contains("not deployed"));
}

#[test]
fn failed_preview_ranks_below_the_failed_commit_of_its_application() {
    let mut lab = Repository::new();
    allow_previews(&mut lab, ROOT, 1);
    lab.check("main=a f/x=b");
    lab.fail_next(Lane::Previews);
    lab.fail_next(Lane::Main);
    let tables = &lab.0.0.tables;
    let mut problems = crate::problems::find(tables, &BTreeSet::new(), lab.0.0.now);
    problems.sort_by_key(|problem| crate::problems::effect(tables, problem));
    let titles: Vec<&str> = problems.iter().map(|problem| problem.heading()).collect();
    assert!(
        titles.ends_with(&["the latest commit of shop has failed", "preview f-x of shop has failed"]),
        "{titles:?}"
    );
}

#[test]
fn problem_of_a_branch_ends_with_the_branch_or_its_preview() {
    type Ending = fn(&mut Repository);
    let cases: [(bool, Ending); 4] = [
        (true, |lab| assert_eq!(preview(lab, ROOT, PreviewCommand::Down("f-x".into())), "")),
        (true, |lab| lab.check("main=a")),
        (true, |lab| lab.pass(110)),
        (false, |lab| lab.pass(110)),
    ];
    for (has_preview, end) in cases {
        let mut lab = Repository::new();
        allow_previews(&mut lab, ROOT, 1);
        lab.check("main=a f/x=b");
        if has_preview {
            assert_eq!(preview(&mut lab, ROOT, up("f-x")), "");
        }
        lab.fail_next(Lane::Previews);
        assert!(lab.problems().contains("not deployed"));
        end(&mut lab);
        assert!(!lab.problems().contains("not deployed"));
    }
}

#[test]
fn problems_of_a_repository_end_with_the_application() {
    let mut lab = Repository::new();
    lab.check("main=a");
    lab.deploy_head();
    lab.check("main=b");
    lab.fail_next(Lane::Main);
    lab.check("permission denied");
    assert!(lab.problems().contains("not deployed") && lab.problems().contains("cannot read"));
    lab.run("ci", Command::RemoveApplication { name: "shop".into(), volumes: BTreeSet::new() }).unwrap();
    assert!(!lab.problems().contains("shop"), "{}", lab.problems());
}

#[test]
fn later_push_cancels_a_build_but_not_a_rollout() {
    let mut lab = Repository::new();
    lab.check("main=a");
    let (first, _) = lab.start(Lane::Main).unwrap();
    lab.check("main=b");
    lab.end(first, GitRunState::Failed("killed".into()));
    assert_eq!(lab.state(), GitRunState::Withdrawn);

    assert_eq!(lab.start(Lane::Main).unwrap().1, "b");
    lab.release("b");
    lab.check("main=c");
    assert_eq!((lab.state(), lab.start(Lane::Main)), (GitRunState::Running, None));
}

#[test]
fn new_leader_repeats_a_build_but_not_a_release_and_not_for_ever() {
    let mut lab = Repository::new();
    lab.check("main=a");
    lab.deploy_head();

    lab.check("main=bad");
    lab.start(Lane::Main).unwrap();
    lab.start(Lane::Main).unwrap();
    lab.release("bad");
    lab.pass(60);
    assert_eq!(lab.start(Lane::Main), None);
    assert_matches!(lab.state(), GitRunState::Failed(error) if error.starts_with("release 2 failed"));

    lab.check("main=c");
    assert_eq!(std::iter::from_fn(|| lab.start(Lane::Main)).take(9).count(), 3);
    assert!(lab.problems().contains("3 attempts were interrupted"));
}

#[test]
fn rollback_and_removal_pause_the_deployments() {
    let mut lab = Repository::new();
    for heads in ["main=a", "main=b"] {
        lab.check(heads);
        lab.deploy_head();
    }
    lab.check("main=c");
    lab.start(Lane::Main).unwrap();
    lab.run("ci", Command::RollBackApplication { name: "shop".into(), to: None, options: Default::default() }).unwrap();
    lab.pass(20);
    assert_eq!((lab.state(), lab.start(Lane::Main)), (GitRunState::Withdrawn, None));
    assert!(lab.git("ci", GitCommand::Retry(None)).contains("skep git resume"));
    lab.git("ci", GitCommand::Resume);
    lab.deploy_head();

    lab.run("ci", Command::RemoveApplication { name: "shop".into(), volumes: BTreeSet::new() }).unwrap();
    lab.pass(20);
    lab.check("main=d");
    assert_eq!(lab.start(Lane::Main), None);
}

#[test]
fn previews_wait_for_room_and_end_with_their_branches() {
    let mut lab = Repository::new();
    lab.check("main=a f/x=b other=c");
    assert_eq!(lab.start(Lane::Previews), None);
    allow_previews(&mut lab, ROOT, 1);
    lab.check("main=a f/x=b f/X=d");
    let names: BTreeSet<_> = lab.source().branches.values().filter_map(|branch| branch.preview.clone()).collect();
    assert_eq!(names.len(), 2);

    let (run, commit) = lab.start(Lane::Previews).unwrap();
    assert_eq!(commit, "d");
    let name = lab.source().branches["f/X"].preview.clone().unwrap();
    assert_eq!(preview(&mut lab, "git:shop:previews", up(&name)), "");
    lab.end(run, GitRunState::Succeeded(1));
    assert_eq!(lab.start(Lane::Previews), None);

    // A repository that cannot be read, or that is empty, has not lost its branches.
    for heads in ["permission denied", "f/x=b"] {
        lab.check(heads);
        lab.pass(5);
        assert!(lab.problems().contains("cannot read the repository of shop"));
        assert_eq!(lab.0.0.tables.applications.find(skep_tables::Key::Preview).count(), 1);
    }
    lab.check("main=a f/x=b");
    lab.pass(5);
    // The run of the deleted branch may only get this far now.
    assert!(preview(&mut lab, "git:shop:previews", up(&name)).contains("was deleted"));
    assert_eq!(lab.0.0.tables.applications.find(skep_tables::Key::Preview).count(), 0);
    assert_eq!(lab.start(Lane::Previews).unwrap().1, "b");
}

#[test]
fn push_waits_while_a_service_is_stopped() {
    let mut lab = Repository::new();
    lab.check("main=a");
    lab.deploy_head();
    lab.check("main=b");
    lab.start(Lane::Main).unwrap();
    let id = lab.0.0.tables.services.by_name("shop_web").unwrap().id;
    lab.run(ROOT, Command::StopService { id }).unwrap();
    assert_eq!((lab.state(), lab.start(Lane::Main)), (GitRunState::Withdrawn, None));

    lab.release("by-hand");
    lab.pass(20);
    assert_eq!(lab.start(Lane::Main).unwrap().1, "b");
}

#[test]
fn commit_is_tried_again_after_a_long_outage_unless_somebody_has_deployed_by_hand() {
    for is_deployed_by_hand in [false, true] {
        let mut lab = Repository::new();
        for _ in 0..3 {
            lab.check("main=a");
            let (run, _) = lab.start(Lane::Main).unwrap();
            lab.end(run, GitRunState::Interrupted("the registry is down".into()));
        }
        if is_deployed_by_hand {
            assert_eq!(lab.up(ROOT, "shop", vec![web("", "", "")]), "");
        }
        lab.pass(120);
        lab.check("main=a");
        assert_eq!(lab.start(Lane::Main).is_none(), is_deployed_by_hand);
    }
}
