//! The page of a service: its tasks, the actions, the charts and the log.

use askama::Template;
use skep_model::{Service, ServiceMode};
use skep_raft_store::Tables;

use super::parts::{Charted, Charts, Problems, ServiceRow, TaskTable};
use crate::snapshot::Snapshot;

#[derive(Template)]
#[template(path = "service.html")]
pub(super) struct ServicePage<'a> {
    application: Option<&'a str>,
    service: ServiceRow,
    /// The form for scaling follows this number.
    replicas: Option<u64>,
    problems: Problems,
    tasks: TaskTable<'a>,
}

impl<'a> ServicePage<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, name: &str, may_change: bool) -> Option<Self> {
        let service = snapshot.tables.services.by_name(name).filter(|service| !service.removed)?;
        Some(Self {
            application: snapshot.tables.application_name(service.owner),
            service: ServiceRow::new(snapshot, service),
            replicas: replicas(service),
            problems: Problems::new(
                snapshot,
                skep_monitoring::problems::of_service(&snapshot.tables, &snapshot.problems, service),
            ),
            tasks: TaskTable::new(&snapshot.tables, snapshot.tables.tasks_of_service(service.id), may_change),
        })
    }
}

#[derive(Template)]
#[template(path = "service_tools.html")]
pub(super) struct Tools<'a> {
    name: &'a str,
    has_actions: bool,
    replicas: Option<u64>,
    charts: Charts,
}

impl<'a> Tools<'a> {
    pub(super) fn new(tables: &Tables, service: &'a Service, may_change: bool) -> Self {
        let name = &service.spec.name;
        let has_actions = may_change && !service.spec.mode.is_job();
        Self {
            name,
            has_actions,
            replicas: replicas(service),
            charts: Charts::new("service", vec![Charted::new(name.clone(), tables, Some(service))]),
        }
    }
}

const fn replicas(service: &Service) -> Option<u64> {
    if let ServiceMode::Replicated { replicas } = service.spec.mode { Some(replicas) } else { None }
}
