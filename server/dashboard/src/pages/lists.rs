//! The lists of volumes, routes and scheduled jobs.

use askama::Template;
use skep_api_types::managed_volume::{ManagedVolume, VolumeCopy};
use skep_api_types::route::{RouteCertificateState, RouteStatus};
use skep_model::Service;
use skep_model::managed_volume::CopyState;
use skep_model::problem::{ProblemKind, ProblemSubject};
use skep_model::schedule::{JobRun, RunState, Schedule};
use skep_model::units::ByteSize;
use skep_raft_store::Tables;

use super::parts::{BAD, BUSY, Badge, Charts, GOOD, IDLE, Problems, Time, WARN};
use super::past::seconds;
use crate::snapshot::Snapshot;

#[derive(Template)]
#[template(path = "volumes.html")]
pub(super) struct VolumeList {
    problems: Problems,
    volumes: Vec<ManagedVolume>,
}

impl VolumeList {
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        let mut volumes = skep_api::managed_volumes::describe_volumes(&snapshot.tables).volumes;
        volumes.sort_by_key(|volume| volume.services.is_empty());
        Self {
            problems: Problems::with_keys(snapshot, |key| {
                matches!(key.subject, ProblemSubject::Volume(_) | ProblemSubject::BackupTarget)
            }),
            volumes,
        }
    }

    fn state(copy: &VolumeCopy) -> Badge {
        match copy.state {
            CopyState::Current if copy.is_reverted => Badge(BAD, "reverted"),
            CopyState::Trashed => Badge(IDLE, "in the trash"),
            CopyState::Current if copy.is_on_ready_node() => Badge(GOOD, "current"),
            CopyState::Standby if copy.is_on_ready_node() => Badge(GOOD, "standby"),
            CopyState::Current => Badge(BAD, "unreachable"),
            CopyState::Standby => Badge(WARN, "unreachable standby"),
            CopyState::Incomplete => Badge(BUSY, "incomplete"),
            CopyState::Outdated | CopyState::Deleted => Badge(IDLE, "outdated"),
        }
    }

    fn size(volume: &ManagedVolume) -> String {
        let bytes = volume.copies_in(CopyState::Current).map(|copy| copy.size).max().filter(|&bytes| bytes > 0);
        bytes.map(|bytes| ByteSize(bytes.try_into().unwrap_or(i64::MAX)).to_string()).unwrap_or_default()
    }
}

#[derive(Template)]
#[template(path = "routes.html")]
pub(super) struct RouteList {
    problems: Problems,
    routes: Vec<RouteStatus>,
}

impl RouteList {
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        let problems = Problems::with_keys(snapshot, |key| {
            matches!(key.kind, ProblemKind::Certificate | ProblemKind::Proxy | ProblemKind::RouteErrors(_))
        });
        Self { problems, routes: skep_api::routes::describe_routes(&snapshot.tables).routes }
    }

    const fn certificate(route: &RouteStatus) -> Badge {
        match route.certificate {
            RouteCertificateState::None => Badge(IDLE, "HTTP only"),
            RouteCertificateState::Pending => Badge(BUSY, "pending"),
            RouteCertificateState::Valid => Badge(GOOD, "valid"),
            RouteCertificateState::Failed => Badge(BAD, "failed"),
        }
    }
}

pub(super) fn route_charts(tables: &Tables) -> Option<Charts> {
    let dashboard = skep_manager_core::routes::dashboard(tables).map(|route| (None, route));
    let of_services = skep_manager_core::routes::all(tables).map(|(service, route)| (Some(&**service), route));
    Charts::of_routes(tables, of_services.chain(dashboard))
}

#[derive(Template)]
#[template(path = "jobs.html")]
pub(super) struct JobList<'a> {
    problems: Problems,
    jobs: Vec<(&'a Service, &'a Schedule)>,
    tables: &'a Tables,
}

impl<'a> JobList<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Self {
        let services = snapshot.tables.services.iter().filter(|service| !service.removed);
        let mut jobs: Vec<_> =
            services.filter_map(|service| Some((&**service, service.spec.schedule.as_ref()?))).collect();
        jobs.sort_by_key(|(service, _)| &service.spec.name);
        let problems = skep_monitoring::problems::of_services(&snapshot.problems, |name| {
            jobs.iter().any(|job| job.0.spec.name == name)
        });
        Self { problems: Problems::new(snapshot, problems), jobs, tables: &snapshot.tables }
    }

    /// Returns the address of the log of a run. The log outlasts the run's tasks, so its time selects it, too.
    fn output(&self, service: &Service, run: &JobRun) -> String {
        let tasks = self.tables.tasks_of_service(service.id).filter(|task| task.job_iteration == Some(run.number));
        let task = match Vec::from_iter(tasks)[..] {
            [only] => format!("&task={}", only.id),
            _ => String::new(),
        };
        let since = seconds(run.started_at).saturating_sub(1);
        let until = run.ended_at.map(|end| format!("&until={}", seconds(end) + 2)).unwrap_or_default();
        format!("/logs?service={}{task}&since={since}{until}", service.spec.name)
    }

    const fn state(run: &JobRun) -> Badge {
        match run.state {
            RunState::Active => Badge(BUSY, "running"),
            RunState::Succeeded => Badge(GOOD, "succeeded"),
            RunState::Failed => Badge(BAD, "failed"),
            RunState::Stopped => Badge(IDLE, "stopped"),
        }
    }
}
