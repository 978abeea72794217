//! Checks that the secrets and configs of a service exist.

use skep_model::ServiceSpec;
use skep_tables::Tables;

use crate::outcome::ControlError;

/// Fails if the spec refers to a secret or config that does not exist.
pub(crate) fn check_references(tables: &Tables, spec: &ServiceSpec) -> Result<(), ControlError> {
    let Some((kind, name, id)) = missing_reference(tables, spec) else { return Ok(()) };
    Err(ControlError::invalid(format!("{kind} {name} ({id}) does not exist: create it first")))
}

/// Fails if the spec that a rollback would restore refers to a removed secret or config.
pub(crate) fn check_rollback(tables: &Tables, previous: &ServiceSpec) -> Result<(), ControlError> {
    let Some((kind, name, id)) = missing_reference(tables, previous) else { return Ok(()) };
    Err(ControlError::invalid(format!(
        "the previous version uses {kind} {name} ({id}), which was removed; a new {kind} of that name has another id: \
         use 'service update' to restore the previous settings with an existing {kind}"
    )))
}

/// Finds the first secret or config that `spec` refers to but that does not exist. Returns its kind
/// ("secret" or "config"), name and id.
fn missing_reference<'a>(tables: &Tables, spec: &'a ServiceSpec) -> Option<(&'static str, &'a str, String)> {
    let container = &spec.task_template.container;
    if let Some(secret) = container.secrets.iter().find(|secret| tables.secrets.get(secret.secret_id).is_none()) {
        return Some(("secret", &secret.secret_name, secret.secret_id.to_string()));
    }
    let mut of_routes = spec.route_secrets().filter_map(|secret| Some((&secret.name, secret.id?)));
    if let Some((name, id)) = of_routes.find(|&(_, id)| tables.secrets.get(id).is_none()) {
        return Some(("secret", name, id.to_string()));
    }
    let config = container.configs.iter().find(|config| tables.configs.get(config.config_id).is_none())?;
    Some(("config", &config.config_name, config.config_id.to_string()))
}
