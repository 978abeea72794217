//! Ranks problems by what they do to visitors and to data.

use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_tables::Tables;

use super::services::task_counts;

/// The effect of a problem. The worst one is the least.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// No task answers the routes with these addresses.
    DomainsDown(Vec<String>),
    /// Some visitors get errors.
    FailingRequests,
    /// No task answers a published port.
    PortDown,
    /// The cluster can bear fewer faults, and visitors may be sent to the wrong place.
    Infrastructure,
    DataAtRisk,
    ServiceDown,
    Other,
}

#[must_use]
pub fn effect(tables: &Tables, problem: &Problem) -> Effect {
    use ProblemKind as Kind;
    match (&problem.key.subject, &problem.key.kind) {
        (_, Kind::RouteErrors(_) | Kind::Ports) => Effect::FailingRequests,
        (&ProblemSubject::Service(id), Kind::Tasks | Kind::Update) => {
            let is_down = |service: &&std::sync::Arc<skep_model::Service>| {
                !service.spec.mode.is_job() && task_counts(tables, service).running == 0
            };
            let Some(service) = tables.services.get(id).filter(is_down) else { return Effect::Other };
            let routes = service.spec.routes.iter().filter(|route| route.redirect.is_empty());
            match routes.map(|route| route.address()).collect::<Vec<_>>() {
                addresses if !addresses.is_empty() => Effect::DomainsDown(addresses),
                _ if !service.endpoint.ports.is_empty() => Effect::PortDown,
                _ => Effect::ServiceDown,
            }
        }
        (_, Kind::Down | Kind::Quorum | Kind::Manager | Kind::Network | Kind::Proxy)
        | (_, Kind::Certificate | Kind::Dns | Kind::FloatingIp) => Effect::Infrastructure,
        (ProblemSubject::Volume(_) | ProblemSubject::BackupTarget, _) | (_, Kind::Disk | Kind::Lost(_)) => {
            Effect::DataAtRisk
        }
        _ => Effect::Other,
    }
}
