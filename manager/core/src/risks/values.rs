//! Finds the values that a release would lose, or take from another environment.

use std::collections::BTreeSet;

use skep_model::ServiceSpec;
use skep_model::application::ApplicationSpec;
use skep_model::project::UsedValues;
use skep_model::risk::{Risk, RiskKind};

/// Returns the risks for the values of the application `name`.
pub(super) fn risks(name: &str, running: &ApplicationSpec, next: &ApplicationSpec) -> Vec<Risk> {
    let Some(new) = &next.values else { return Vec::new() };
    let old = running.values.as_ref();
    let mut risks = Vec::new();

    if let Some((was, is)) = old.and_then(|old| old.environment.as_ref()).zip(new.environment.as_ref())
        && was != is
    {
        let sentence =
            format!("{name} has the values of the {was} environment, and gets those of the {is} environment.");
        risks.push(Risk::new(RiskKind::OtherEnvironment, is, sentence));
    }

    let mut lost: BTreeSet<String> = BTreeSet::new();
    if let Some(old) = old {
        lost.extend(&old.given & &new.missing);
        for file in old.given_files.intersection(&new.missing_files) {
            risks.push(Risk::new(RiskKind::LostValue, file, format!("The variables in {file} lose their values.")));
        }
    }
    for service in &next.services {
        if let Some(running) = running.service(&service.spec.name) {
            lost.extend(lost_in_service(&running.spec, &service.spec, old, new));
        }
    }
    for variable in lost {
        risks.push(Risk::new(RiskKind::LostValue, &variable, format!("The variable {variable} loses its value.")));
    }

    for value in new.shared.iter().filter(|value| old.is_none_or(|old| !old.shared.contains(*value))) {
        let sentence = format!("{name} gets the same value as the main application for {value}.");
        risks.push(Risk::new(RiskKind::SharedValue, value, sentence));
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
        // The running release has not recorded what it was given. If a file and a variable are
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
