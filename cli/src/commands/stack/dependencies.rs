//! The order in which services start: `depends_on` and `links`.

use std::collections::{BTreeMap, BTreeSet};

use skep_api::service::DependencyCondition;

use super::document::{Field, Keys, Kind, Node};

/// A service that another one waits for.
#[derive(Clone, Debug)]
pub(super) struct Need {
    /// The key of the other service.
    pub(super) service: String,
    pub(super) condition: DependencyCondition,
    pub(super) is_required: bool,
    /// File, line and path, for messages.
    pub(super) place: String,
}

/// Reads `depends_on` and `links`.
pub(super) fn read(keys: &mut Keys<'_>) -> anyhow::Result<Vec<Need>> {
    let started = |service: &str, field: &Field<'_>| Need {
        service: service.to_owned(),
        condition: DependencyCondition::ServiceStarted,
        is_required: true,
        place: field.place(),
    };
    let mut needs = Vec::new();
    if let Some(field) = keys.take("depends_on") {
        if let Kind::List(_) = &field.node.kind {
            for field in field.items()? {
                needs.push(started(&field.text()?, &field));
            }
        } else {
            for (service, field) in field.entries()? {
                needs.push(long_form(service, &field)?);
            }
        }
    }
    for field in keys.items("links")? {
        let link = field.text()?;
        let service = link.split(':').next().unwrap_or_default();
        if !needs.iter().any(|need| need.service == service) {
            needs.push(started(service, &field));
        }
    }
    Ok(needs)
}

fn long_form(service: &str, field: &Field<'_>) -> anyhow::Result<Need> {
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
    // Services of a cluster find each other by name, also after one of them was replaced.
    keys.ignore("restart");
    keys.finish()?;
    Ok(Need { service: service.to_owned(), condition, is_required, place: field.place() })
}

/// Returns the services that others wait for until they have completed.
pub(super) fn completing(services: &[(&str, Field<'_>)]) -> BTreeSet<String> {
    let needs = services.iter().filter_map(|(_, field)| field.node.map()?.get("depends_on")?.map());
    let completes = |node: &Node| {
        let condition = node.map().and_then(|map| map.get("condition"));
        condition.is_some_and(
            |condition| matches!(&condition.kind, Kind::Scalar(value) if value == "service_completed_successfully"),
        )
    };
    needs.flatten().filter(|(_, node)| completes(node)).map(|(name, _)| name.clone()).collect()
}

/// Returns further names of services, which others use in `links`, by the services' keys.
pub(super) fn links(services: &[(&str, Field<'_>)]) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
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
