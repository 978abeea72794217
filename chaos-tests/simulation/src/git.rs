//! Pushes to a repository while faults occur. In the end, the last commit must run or be reported as failed, and the
//! preview of a deleted branch must be gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_manager::Manager;
use skep_manager_core::applications::git::{self, CheckResult, GitCommand, GitReport, Lane};
use skep_manager_core::applications::previews::{PreviewCommand, PreviewRequest, SettingsChange};
use skep_manager_core::applications::{self, Deployment, ServiceRequest};
use skep_manager_core::control::Command;
use skep_model::application::ReleaseState;
use skep_model::git::{CommitFacts, GitRunId, GitRunState, GitSpec};
use skep_model::owned_image::{ImageOrigin, OwnedImage};
use skep_model::user::Principal;
use skep_model::{GitSource, preview};
use skep_raft_store::Tables;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::host::Host;
use crate::{faults, services};

const NAME: &str = "site";
const FAULTS_DURATION: Duration = Duration::from_secs(8);
/// Time in which the cluster must have caught up with the repository after the faults have ended.
const TIMEOUT: Duration = Duration::from_secs(400);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The heads of the branches.
type Repository = Mutex<BTreeMap<String, String>>;

/// Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let repository = Repository::default();
    let daemons = futures::future::join_all(cluster.hosts.iter().map(|host| lead(host, &repository)));
    tokio::select! {
        result = push_and_check(cluster, &repository) => result,
        _ = daemons => unreachable!("the daemons never return"),
    }
}

async fn push_and_check(cluster: &Cluster, repository: &Repository) -> Result<u64, String> {
    let execute = async |command| {
        let result = cluster.first_manager().await?.execute(Principal::Root, command).await;
        result.map_err(|error| format!("cannot change the repository: {error}"))
    };
    let push = |branch: &str, commit: Option<u32>| {
        let mut heads = repository.lock();
        heads.remove(branch);
        heads.extend(commit.map(|number| (branch.to_owned(), number.to_string())));
    };
    let spec = GitSpec {
        url: "git@git.test:site".into(),
        branch: "main".into(),
        previews: vec!["*".into()],
        ..GitSpec::default()
    };
    let settings = SettingsChange { domain: Some("preview.test".into()), ..SettingsChange::default() };
    execute(Command::Git { application: NAME.into(), command: GitCommand::Add(Box::new(spec), Box::default()) })
        .await?;
    execute(Command::Preview { application: NAME.into(), command: PreviewCommand::Configure(settings) }).await?;

    let pushes = async {
        for number in 1..u32::MAX {
            push("main", Some(number));
            push("next", rand::random_ratio(3, 4).then_some(number));
            sleep(Duration::from_millis(rand::random_range(100..4000))).await;
        }
    };
    let faults = tokio::select! {
        faults = faults::inject(cluster, FAULTS_DURATION) => faults,
        () = pushes => unreachable!("there are more numbers than pushes"),
    };
    faults::end(cluster);
    cluster.recover().await?;

    push("next", None);
    let head = repository.lock()["main"].clone();
    wait_until(cluster, |tables| {
        let source = tables.git_sources.iter().next()?;
        let run = source.branches.get("main")?.run.as_ref().filter(|run| run.commit == head)?;
        let image = tables.services.by_name("site_web").map(|web| &web.spec.task_template.container.image);
        let has_ended = match &run.state {
            GitRunState::Succeeded(_) => image == Some(&format!("shop:{head}")),
            state => matches!(state, GitRunState::Failed(_)),
        };
        (has_ended && tables.applications.iter().all(|it| it.preview().is_none())).then_some(())
    })
    .await?;

    execute(Command::Git { application: NAME.into(), command: GitCommand::Remove }).await?;
    if cluster.checks.tables().services.by_name("site_web").is_some() {
        execute(Command::RemoveApplication { name: NAME.into(), volumes: [].into() }).await?;
    }
    wait_until(cluster, |tables| tables.applications.by_name(NAME).is_none().then_some(())).await?;
    cluster.recover().await.map(|()| faults)
}

async fn wait_until(cluster: &Cluster, condition: impl Fn(&Tables) -> Option<()>) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while condition(&cluster.checks.tables()).is_none() {
        if Instant::now() > deadline {
            let tables = cluster.checks.tables();
            let previews = tables.applications.iter().filter_map(|it| it.preview()).count();
            let branches = tables.git_sources.iter().next().map(|source| &source.branches);
            return Err(format!("the cluster has not followed its repository: {previews} previews, {branches:?}"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Does the work of the daemon while the manager on a host believes that it leads.
async fn lead(host: &Host, repository: &Repository) {
    loop {
        if let Some((manager, killed)) = host.manager().filter(|(manager, _)| manager.is_leader())
            && let Some(source) = manager.stale_view().git_sources.iter().next().cloned()
        {
            let checks = async {
                while manager.is_leader() {
                    let heads = repository.lock().clone();
                    let result =
                        CheckResult { heads, spec_version: source.meta.spec_version, ..CheckResult::default() };
                    report(&manager, &source, GitReport::Checked(result)).await;
                    sleep(3 * POLL_INTERVAL).await;
                }
            };
            let runs = async |lane| loop {
                deploy(&manager, lane).await;
                sleep(POLL_INTERVAL).await;
            };
            tokio::select! {
                () = checks => {}
                () = runs(Lane::Main) => {}
                () = runs(Lane::Previews) => {}
                () = killed.cancelled() => {}
                () = manager.stopped() => {}
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn report(manager: &Manager, source: &GitSource, report: GitReport) -> Option<()> {
    manager.execute(Principal::Root, Command::ReportGit { source: source.id, report }).await.ok().map(drop)
}

/// Carries out the next run of a lane. At any error, it leaves the run as a lost leader would.
async fn deploy(manager: &Manager, lane: Lane) -> Option<()> {
    let tables = manager.stale_view();
    let source = tables.git_sources.iter().next()?;
    let name = git::next_branch(&tables, source, lane)?;
    let id = GitRunId::random();
    report(manager, source, GitReport::Start { branch: name.to_owned(), run: id }).await?;
    let find = |tables: &Tables| {
        let run = tables.git_sources.get(source.id)?.branches.get(name)?.run.clone();
        run.filter(|run| run.id == id && run.state == GitRunState::Running)
    };
    let run = find(&*manager.read().await.ok()?)?;

    let mut application = NAME.to_owned();
    let mut user = Principal::User(source.deployer);
    if let Some(name) = source.branches[name].preview.clone() {
        application = preview::application_name(NAME, &name);
        user = Principal::User(source.preview_deployer);
        let command = PreviewCommand::Up(PreviewRequest { name, ..PreviewRequest::default() });
        manager.execute(user, Command::Preview { application: NAME.into(), command }).await.ok()?;
    }
    sleep(Duration::from_millis(rand::random_range(0..1500))).await;
    find(&manager.stale_view())?;

    let mut spec = services::service(&format!("{application}_web"), 1);
    Arc::make_mut(&mut spec.task_template).container.image = format!("shop:{}", run.commit);
    let reference = spec.task_template.container.image.clone();
    let mut deployment = Box::new(Deployment {
        images: vec![OwnedImage { tag: None, reference, origin: ImageOrigin::Registry, recorded_at: run.started_at }],
        application: application.clone(),
        services: vec![ServiceRequest { spec, ..ServiceRequest::default() }],
        based_on: run.base_release,
        is_preview: lane == Lane::Previews,
        ..Deployment::default()
    });
    deployment.options.origin.commit.clone_from(&run.commit);
    manager.execute(user, Command::Deploy { deployment }).await.ok()?;

    let state = loop {
        let tables = manager.read().await.ok()?;
        find(&tables)?;
        let newest = applications::releases(&tables, tables.applications.by_name(&application)?).pop()?;
        match &newest.state {
            ReleaseState::Deploying => sleep(POLL_INTERVAL).await,
            ReleaseState::Succeeded => break GitRunState::Succeeded(newest.number),
            other => break GitRunState::Failed(format!("{other:?}")),
        }
    };
    report(manager, source, GitReport::End { run: id, state, facts: CommitFacts::default() }).await
}
