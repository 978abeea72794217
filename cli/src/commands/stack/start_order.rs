//! Validates the dependencies between services, and sorts the services by them.

use std::collections::{BTreeMap, BTreeSet};

use skep_api::service::Dependency;

use super::dependencies::Need;
use super::scope::Declared;
use super::service::Service;

/// Checks the dependencies of all services, adds them to the service specs, and sorts the services
/// so that each comes after those that it waits for.
pub(super) fn resolve(
    declared: &Declared<'_>,
    services: &mut Vec<Service>,
    disabled: &BTreeMap<String, Vec<String>>,
) -> anyhow::Result<()> {
    let known: BTreeSet<String> = services.iter().map(|service| service.key.clone()).collect();
    for service in &mut *services {
        let mut met = Vec::new();
        for need in std::mem::take(&mut service.needs) {
            let other = &need.service;
            match disabled.get(other) {
                _ if known.contains(other) => met.push(need),
                _ if !need.is_required => {}
                Some(profiles) => anyhow::bail!(
                    "{}: service {other:?} belongs to the profile {}, which is not enabled: add --profile {}",
                    need.place,
                    profiles.join(" or "),
                    profiles.first().map_or("", String::as_str)
                ),
                None => anyhow::bail!("{}: there is no service {other:?}", need.place),
            }
        }
        let dependency = |need: &Need| Dependency {
            service: declared.scoped(&need.service),
            condition: need.condition,
            optional: !need.is_required,
        };
        service.spec.depends_on = met.iter().map(dependency).collect();
        service.needs = met;
    }
    let mut sorted: Vec<Service> = Vec::new();
    while !services.is_empty() {
        let is_ready = |service: &Service| {
            service.needs.iter().all(|need| sorted.iter().any(|earlier| earlier.key == need.service))
        };
        match services.iter().position(is_ready) {
            Some(index) => sorted.push(services.remove(index)),
            None => anyhow::bail!("{}", describe_cycle(services)),
        }
    }
    *services = sorted;
    Ok(())
}

/// Describes a cycle. Each of the services depends on another one of them.
fn describe_cycle(services: &[Service]) -> String {
    let next = |key: &str| {
        let service = services.iter().find(|service| service.key == key)?;
        service.needs.iter().find(|need| services.iter().any(|other| other.key == need.service))
    };
    let mut path: Vec<&Need> = Vec::new();
    let mut current = services.first().map_or("", |service| service.key.as_str());
    while let Some(need) = next(current) {
        if let Some(start) = path.iter().position(|earlier| earlier.service == need.service) {
            let names: Vec<&str> = path[start..].iter().chain([&need]).map(|need| need.service.as_str()).collect();
            return format!("{}: services wait for each other: {}", need.place, names.join(" -> "));
        }
        path.push(need);
        current = &need.service;
    }
    "services wait for each other".to_owned()
}
