//! Finds the values that a release would lose, or take from another environment (ADR 84).

use std::collections::BTreeSet;

use skep_model::application::ApplicationSpec;
use skep_model::project::UsedValues;
use skep_model::{Application, ServiceSpec};
use skep_tables::Tables;

use crate::queries::releases::release;

/// Returns a few sentences for each change of values that the user has to confirm. They contain no value.
pub(super) fn risks(tables: &Tables, application: &Application, spec: &ApplicationSpec) -> Vec<String> {
    let Some(new) = &spec.values else { return Vec::new() };
    let old = release(tables, application, application.current).and_then(|current| current.spec.values.as_ref());
    let name = &application.name;
    let mut risks = Vec::new();

    if let Some((was, is)) = old.and_then(|old| old.environment.as_ref()).zip(new.environment.as_ref())
        && was != is
    {
        risks.push(format!("{name} runs with the values of the {was} environment, and would get those of the {is} environment. Check -p and --env."));
    }

    let mut lost: BTreeSet<String> = BTreeSet::new();
    if let Some(old) = old {
        lost.extend(&old.given & &new.missing);
        lost.extend(old.given_files.intersection(&new.missing_files).map(|file| format!("those in {file}")));
    }
    for service in &spec.services {
        if let Some(running) = tables.service_of(application.owner(), &service.spec.name) {
            lost.extend(lost_in_service(&running.spec, &service.spec, old, new));
        }
    }
    if !lost.is_empty() {
        risks.push(format!(
            "The running release of {name} has values for variables that are now empty or not set: {}. Is a file such \
             as .env missing? A push only has the files in the repository: see 'skep secret seal'.",
            list(&lost)
        ));
    }

    let shared = list(new.shared.iter().filter(|value| old.is_none_or(|old| !old.shared.contains(*value))));
    if !shared.is_empty() {
        risks.push(format!(
            "{name} would get the same values as the main application for: {shared}. It could then use the data or the \
             accounts of production. Put its own values into files that end with the name of its environment, such as \
             .env.staging or password.txt.staging."
        ));
    }
    risks
}

/// Returns the variables that a service loses from its containers.
fn lost_in_service(
    running: &ServiceSpec,
    next: &ServiceSpec,
    old: Option<&UsedValues>,
    new: &UsedValues,
) -> Vec<String> {
    let is_lost = |name: &&str| match old {
        Some(old) => old.from_env_files.contains(*name) && value(next, name).is_none(),
        // An earlier version has deployed the service, and has not recorded what it was given. If a file and a variable are
        // missing, any changed value may contain a default.
        None => {
            let may_be_missing =
                new.missing.contains(*name) || !new.missing.is_empty() && new.missing_files.contains(".env");
            may_be_missing && value(next, name) != value(running, name)
        }
    };
    let names = running.task_template.container.env.iter().filter_map(|entry| entry.split('=').next());
    names.filter(|name| value(running, name).is_some()).filter(is_lost).map(str::to_owned).collect()
}

fn value<'a>(spec: &'a ServiceSpec, name: &str) -> Option<&'a str> {
    let mut entries = spec.task_template.container.env.iter();
    entries.find_map(|entry| entry.strip_prefix(name)?.strip_prefix('=')).filter(|value| !value.is_empty())
}

fn list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}
