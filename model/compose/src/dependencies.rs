//! The order in which services start: `depends_on` and `links`.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::service::DependencyCondition;

use crate::document::{YamlField, YamlMapReader, YamlNode, YamlValue};

/// An entry of `depends_on` or `links`: a service that must start first.
#[derive(Clone, Debug)]
pub(crate) struct ServiceDependency {
    /// The key of the required service in the Compose file.
    pub(crate) service: String,
    pub(crate) condition: DependencyCondition,
    pub(crate) is_required: bool,
    pub(crate) restart: bool,
    /// The file name, line and YAML path, for error messages.
    pub(crate) location: String,
}

/// Reads `depends_on` and `links`.
pub(crate) fn read(keys: &mut YamlMapReader<'_>) -> anyhow::Result<Vec<ServiceDependency>> {
    let started = |service: &str, field: &YamlField<'_>| ServiceDependency {
        service: service.to_owned(),
        condition: DependencyCondition::ServiceStarted,
        is_required: true,
        restart: false,
        location: field.location(),
    };
    let mut depends_on = Vec::new();
    if let Some(field) = keys.take("depends_on") {
        if let YamlValue::List(_) = &field.node.kind {
            for field in field.items()? {
                depends_on.push(started(&field.text()?, &field));
            }
        } else {
            for (service, field) in field.entries()? {
                depends_on.push(long_form(service, &field)?);
            }
        }
    }
    for field in keys.items("links")? {
        let link = field.text()?;
        let service = link.split(':').next().unwrap_or_default();
        if !depends_on.iter().any(|dependency| dependency.service == service) {
            depends_on.push(ServiceDependency { restart: true, ..started(service, &field) });
        }
    }
    Ok(depends_on)
}

fn long_form(service: &str, field: &YamlField<'_>) -> anyhow::Result<ServiceDependency> {
    let mut keys = field.keys()?;
    let condition = keys.take("condition").map(|field| match field.text()?.as_str() {
        "service_started" => Ok(DependencyCondition::ServiceStarted),
        "service_healthy" => Ok(DependencyCondition::ServiceHealthy),
        "service_completed_successfully" => Ok(DependencyCondition::ServiceCompletedSuccessfully),
        other => Err(field.error_here(format_args!(
            "invalid condition {other:?}: use service_started, service_healthy or service_completed_successfully"
        ))),
    });
    let condition = condition.transpose()?.unwrap_or_default();
    let is_required = keys.take("required").map_or(Ok(true), |field| field.flag())?;
    let restart = keys.take("restart").map_or(Ok(false), |field| field.flag())?;
    keys.finish()?;
    Ok(ServiceDependency { service: service.to_owned(), condition, is_required, restart, location: field.location() })
}

/// Returns the services that another service depends on with the condition
/// `service_completed_successfully`.
pub(crate) fn awaited_jobs(services: &[(&str, YamlField<'_>)]) -> BTreeSet<String> {
    let depends_on = services.iter().filter_map(|(_, field)| field.node.map()?.get("depends_on")?.map());
    let completes = |node: &YamlNode| {
        let condition = node.map().and_then(|map| map.get("condition"));
        condition.is_some_and(
            |condition| matches!(&condition.kind, YamlValue::Scalar(value) if value == "service_completed_successfully"),
        )
    };
    depends_on.flatten().filter(|(_, node)| completes(node)).map(|(name, _)| name.clone()).collect()
}

/// Returns the aliases that `links` entries define, by the key of the linked service.
pub(crate) fn links(services: &[(&str, YamlField<'_>)]) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (_, field) in services {
        for link in field.keys()?.texts("links")? {
            if let Some((service, alias)) = link.split_once(':') {
                names.entry(service.to_owned()).or_default().push(alias.to_owned());
            }
        }
    }
    Ok(names)
}
