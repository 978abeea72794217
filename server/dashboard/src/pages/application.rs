//! The page of an application: its services, the progress of its update, and its releases.

use askama::Template;
use skep_api_types::application::{Release, ServiceState, ServiceStatus};
use skep_api_types::git::{Branch, BranchState, Repository};
use skep_api_types::preview::Preview;
use skep_manager_core::applications::{git, services_of};
use skep_model::application::{Application, ReleaseReason, ReleaseState};
use skep_model::preparation::{Preparation, Rehearsal, RehearsalResult, RehearsalStep};
use skep_raft_store::Tables;

use super::parts::{BAD, BUSY, Badge, Charts, GOOD, IDLE, Problems, ServiceTable, Time, WARN};
use crate::snapshot::Snapshot;

#[derive(Template)]
#[template(path = "application.html")]
pub(super) struct ApplicationPage<'a> {
    name: &'a str,
    origin: Option<Origin>,
    problems: Problems,
    services: ServiceTable,
    rollout: Option<Rollout>,
    repository: Option<Repository>,
    previews: Vec<Preview>,
    /// The latest first.
    releases: Vec<ReleaseRow>,
}

/// The application of which a preview or a backup test is a temporary copy.
pub(super) struct Origin {
    pub(super) application: String,
    /// The name under which the copy is listed below that application.
    pub(super) short_name: String,
    pub(super) tag: &'static str,
}

impl Origin {
    pub(super) fn of(tables: &Tables, copy: &Application) -> Option<Self> {
        let original = tables.applications.get(copy.original()?)?;
        let application = original.name.clone();
        // An application without services has no row that could explain a short name.
        let has_row = services_of(tables, original).next().is_some();
        Some(match copy.preview() {
            Some(_) if !has_row => Self { application, short_name: copy.name.clone(), tag: "preview" },
            Some(preview) => Self { application, short_name: preview.name.clone(), tag: "preview" },
            None if copy.is_rehearsal() => Self { application, short_name: "rehearsal".to_owned(), tag: "test" },
            None => Self { application, short_name: "backups".to_owned(), tag: "test" },
        })
    }
}

struct Rollout {
    release: u64,
    /// The services that are not ready yet.
    waiting: Vec<ServiceStatus>,
    total: usize,
}

struct ReleaseRow {
    number: u64,
    state: Badge,
    is_current: bool,
    time: Time,
    user: String,
    commit: String,
    subject: String,
    /// The services and settings that differ from `previous`.
    changes: String,
    /// The command that has created the release, or the cause of its failure.
    note: String,
    /// Sentences about its rehearsal and its backup.
    preparation: Vec<String>,
    is_rehearsed: bool,
    /// Whether it has changed nothing, and therefore has no logs.
    is_held: bool,
    /// The names of the risks that its author has accepted.
    risks: String,
    /// The release with which it is compared.
    previous: Option<u64>,
    may_return: bool,
}

pub(super) const fn release_state(state: &ReleaseState, preparation: &Preparation) -> Badge {
    match state {
        ReleaseState::Deploying if preparation.is_held => Badge(BUSY, "preparing"),
        ReleaseState::Failed(_) if preparation.is_held => Badge(WARN, "not deployed"),
        ReleaseState::Deploying => Badge(BUSY, "deploying"),
        ReleaseState::Succeeded => Badge(GOOD, "succeeded"),
        ReleaseState::Failed(_) => Badge(BAD, "failed"),
        ReleaseState::Replaced => Badge(IDLE, "replaced"),
    }
}

fn describe_preparation(release: &Release, rehearsal: Option<&Rehearsal>) -> Vec<String> {
    let mut lines =
        Vec::from_iter(rehearsal.iter().flat_map(|rehearsal| &rehearsal.steps).map(RehearsalStep::describe));
    lines
        .extend(rehearsal.iter().flat_map(|rehearsal| &rehearsal.omissions).map(|text| format!("In the copy, {text}")));
    // The note of a release that was not deployed already has the result.
    let result = rehearsal.and_then(|rehearsal| rehearsal.result.as_ref()).filter(|_| !release.preparation.is_held);
    lines.extend(result.map(|result| format!("Result: {}", result.describe())));
    let backups = release.preparation.backups.iter();
    lines.extend(backups.map(|(id, volume)| format!("Before the release, {volume} was backed up as {id:.8}")));
    if let ReleaseState::Failed(failure) = &release.state {
        lines.extend(release.preparation.is_held.then(|| "The release has changed nothing".to_owned()));
        lines.extend(failure.restore.steps.iter().map(ToString::to_string));
    }
    lines
}

impl<'a> ApplicationPage<'a> {
    pub(super) fn new(snapshot: &Snapshot, name: &'a str, may_change: bool) -> Option<Self> {
        let tables = &snapshot.tables;
        let application = tables.applications.by_name(name)?;
        let services = ServiceTable::new(snapshot, services_of(tables, application));
        let mut stored = skep_api::applications::describe_application(tables, application);
        let repository = git::source_of(tables, application.id).map(|it| skep_git::describe_repository(tables, it));
        if services.rows.is_empty() && stored.releases.is_empty() && repository.is_none() {
            return None;
        }
        let mut releases = Vec::<ReleaseRow>::new();
        for release in stored.releases {
            let is_current = release.number == stored.current;
            let previous = releases
                .iter()
                .rfind(|earlier| earlier.state.0 != BAD && !earlier.is_held)
                .map(|earlier| earlier.number);
            let spec = |number| Some(&skep_manager_core::applications::release(tables, application, number)?.spec);
            let specs = previous.and_then(spec).zip(spec(release.number));
            let running = stored.rehearsal.as_ref().filter(|it| it.operation.to_string() == release.operation);
            let rehearsal = release.preparation.rehearsal.as_ref().or(running);
            let accepted = release.risks.iter().filter(|risk| !risk.prevents_release());
            releases.push(ReleaseRow {
                preparation: describe_preparation(&release, rehearsal),
                is_rehearsed: rehearsal.is_some_and(|it| it.result == Some(RehearsalResult::Passed)),
                risks: Vec::from_iter(accepted.map(|risk| risk.id().to_string())).join(" "),
                is_held: release.preparation.is_held,
                number: release.number,
                state: release_state(&release.state, &release.preparation),
                is_current,
                time: Time(Some(release.created_at)),
                user: release.origin.user,
                commit: release.origin.commit,
                subject: release.origin.subject,
                changes: specs
                    .map(|(before, after)| skep_api::applications::summarize_release(name, before, after))
                    .unwrap_or_default(),
                previous,
                may_return: may_change && !is_current && release.state == ReleaseState::Succeeded,
                note: match release.state {
                    ReleaseState::Failed(failure) => {
                        let cause = failure.problem.map_or(failure.cause, |problem| problem.to_string());
                        match &release.reason {
                            ReleaseReason::Patch(tag) => format!("patch of {tag}: {cause}"),
                            _ => cause,
                        }
                    }
                    ReleaseState::Deploying | ReleaseState::Succeeded | ReleaseState::Replaced => {
                        release.reason.describe().unwrap_or_default()
                    }
                },
            });
        }
        releases.reverse();
        let total = stored.services.len();
        stored.services.retain(|service| matches!(service.state, ServiceState::Starting | ServiceState::Failed));
        let rollout =
            stored.is_rolling_out.then_some(Rollout { release: stored.current, waiting: stored.services, total });
        let problems = skep_monitoring::problems::of_application(tables, &snapshot.problems, application);
        let mut previews = skep_api::previews::describe_previews(tables);
        previews.retain(|preview| preview.original == application.name && !preview.is_removing);
        let origin = Origin::of(tables, application);
        Some(Self {
            name,
            origin,
            problems: Problems::new(snapshot, problems),
            services,
            rollout,
            repository,
            previews,
            releases,
        })
    }

    const fn branch_state(branch: &Branch) -> Badge {
        let tone = match branch.state {
            BranchState::Deployed => GOOD,
            BranchState::Waiting | BranchState::Deploying => BUSY,
            BranchState::Paused => WARN,
            BranchState::Failed => BAD,
            BranchState::Expired => IDLE,
        };
        Badge(tone, branch.state.as_str())
    }

    /// Returns the address of the log of a branch's last run.
    fn log_address(&self, branch: &Branch) -> String {
        let since = branch.run_started_at.as_nanos() / 1_000_000_000 - 1;
        format!("/logs?application={}&task={}&git=1&since={since}", skep_model::escape(self.name), branch.run)
    }
}

/// The charts and the timeline of an application.
#[derive(Template)]
#[template(path = "application_tools.html")]
pub(super) struct Tools<'a> {
    name: &'a str,
    charts: Option<Charts>,
}

impl<'a> Tools<'a> {
    pub(super) fn new(tables: &Tables, application: &'a Application) -> Self {
        let routes = skep_manager_core::routes::all(tables).filter(|(service, _)| service.owner == application.owner());
        let charts = Charts::of_routes(tables, routes.map(|(service, route)| (Some(&**service), route)));
        Self { name: &application.name, charts }
    }
}
