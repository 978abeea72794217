//! Validates the dependencies between services, and sorts the services by them.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::service::Dependency;

use crate::dependencies::ServiceDependency;
use crate::scope::ComposeContext;
use crate::service::ComposeService;
use crate::workloads::WorkloadKind;

/// Validates the dependencies of all services, adds them to the service specs, and sorts the
/// services so that each comes after its dependencies.
pub(crate) fn resolve(
    scope: &ComposeContext<'_>,
    services: &mut Vec<ComposeService>,
    disabled: &BTreeMap<String, Vec<String>>,
) -> anyhow::Result<()> {
    let known: BTreeSet<String> = services.iter().map(|service| service.key.clone()).collect();
    let jobs = services.iter().filter(|service| service.kind == WorkloadKind::Job);
    let jobs: BTreeSet<String> = jobs.map(|job| job.key.clone()).collect();
    for service in &mut *services {
        let mut satisfied = Vec::new();
        for dependency in std::mem::take(&mut service.depends_on) {
            let other = &dependency.service;
            match disabled.get(other) {
                _ if jobs.contains(other) => anyhow::bail!(
                    "{}: cannot wait for job {other:?}, which only its triggers start: use pre_start",
                    dependency.location
                ),
                _ if known.contains(other) => satisfied.push(dependency),
                _ if !dependency.is_required => {}
                Some(profiles) => anyhow::bail!(
                    "{}: service {other:?} belongs to the profile {}, which is not enabled: add --profile {}",
                    dependency.location,
                    profiles.join(" or "),
                    profiles.first().map_or("", String::as_str)
                ),
                None => anyhow::bail!("{}: there is no service {other:?}", dependency.location),
            }
        }
        let to_spec = |dependency: &ServiceDependency| Dependency {
            service: scope.service_name(&dependency.service),
            condition: dependency.condition,
            optional: !dependency.is_required,
            restart: dependency.restart,
        };
        service.spec.depends_on = satisfied.iter().map(to_spec).collect();
        service.depends_on = satisfied;
    }
    let mut sorted: Vec<ComposeService> = Vec::new();
    while !services.is_empty() {
        let is_ready = |service: &ComposeService| {
            service.depends_on.iter().all(|dependency| sorted.iter().any(|earlier| earlier.key == dependency.service))
        };
        // If possible, a service comes after the one that authenticates its requests, which
        // `skep stack deploy` must create first.
        let has_authenticators = |service: &ComposeService| {
            let mut all = service.spec.routes.iter().filter_map(|route| route.forward_auth.as_ref());
            all.all(|auth| auth.service == service.name() || services.iter().all(|it| it.name() != auth.service))
        };
        let preferred = services.iter().position(|service| is_ready(service) && has_authenticators(service));
        match preferred.or_else(|| services.iter().position(is_ready)) {
            Some(index) => sorted.push(services.remove(index)),
            None => anyhow::bail!("{}", describe_cycle(services)),
        }
    }
    *services = sorted;
    Ok(())
}

/// Returns the error message for a dependency cycle. Every service in `services` must have a
/// dependency within that list.
fn describe_cycle(services: &[ComposeService]) -> String {
    let next = |key: &str| {
        let service = services.iter().find(|service| service.key == key)?;
        service.depends_on.iter().find(|dependency| services.iter().any(|other| other.key == dependency.service))
    };
    let mut path: Vec<&ServiceDependency> = Vec::new();
    let mut current = services.first().map_or("", |service| service.key.as_str());
    while let Some(dependency) = next(current) {
        if let Some(start) = path.iter().position(|earlier| earlier.service == dependency.service) {
            let names: Vec<&str> =
                path[start..].iter().chain([&dependency]).map(|dependency| dependency.service.as_str()).collect();
            return format!("{}: services wait for each other: {}", dependency.location, names.join(" -> "));
        }
        path.push(dependency);
        current = &dependency.service;
    }
    "services wait for each other".to_owned()
}
