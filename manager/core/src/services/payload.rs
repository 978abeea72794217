//! Creates, updates and removes secrets and configs.

use skep_model::owner::{Author, requested_application};
use skep_model::service::UpdateState;
use skep_model::{
    Config, ConfigId, ConfigSpec, ObjectKey, Owner, Release, Secret, SecretId, SecretSpec, Service, ServiceSpec,
    TaskSpec,
};
use skep_tables::{Tables, Transaction};

use crate::access::ownership::set_label;
use crate::outcome::{ControlError, Outcome};
use crate::queries::releases::protected_releases;

/// Docker's exact error message for an attempt to change the name or data of a secret or config.
const LABELS_ONLY: &str = "only updates to Labels are allowed";

pub(crate) fn create_secret(
    tables: &Tables,
    tx: &mut Transaction,
    id: SecretId,
    owner: Owner,
    author: Author,
    mut spec: SecretSpec,
) -> Result<Outcome, ControlError> {
    spec.validate()?;
    let is_external = requested_application(&spec.labels).is_none();
    if !is_external {
        set_label(tables, owner, &mut spec.labels);
    }
    tx.create(Secret { is_external, ..Secret::new(id, owner, author, spec) });
    Ok(Outcome::Created(id.to_string()))
}

pub(crate) fn update_secret(
    tables: &Tables,
    tx: &mut Transaction,
    id: SecretId,
    version: u64,
    spec: SecretSpec,
) -> Result<Outcome, ControlError> {
    let mut secret = tables.secrets.get(id).ok_or_else(|| ControlError::not_found("secret", id))?.as_ref().clone();
    ControlError::check_version("secret", version, &secret.meta)?;
    let same_data = spec.data.is_empty() || spec.data == secret.spec.data;
    if spec.name != secret.spec.name || !same_data {
        return Err(ControlError::invalid(LABELS_ONLY));
    }
    secret.spec.labels = spec.labels;
    set_label(tables, if secret.is_external { Owner::Cluster } else { secret.owner }, &mut secret.spec.labels);
    tx.update(secret);
    Ok(Outcome::Done)
}

pub(crate) fn remove_secret(
    tables: &Tables,
    tx: &mut Transaction,
    id: SecretId,
    force: bool,
) -> Result<Outcome, ControlError> {
    let secret = tables.secrets.get(id).ok_or_else(|| ControlError::not_found("secret", id))?;
    let uses = |spec: &TaskSpec| spec.container.secrets.iter().any(|reference| reference.secret_id == id);
    check_unused(tables, "secret", &secret.spec.name, uses)?;
    let routes_use = |spec: &ServiceSpec| spec.route_secrets().any(|reference| reference.id == Some(id));
    if let Some(service) = tables.services.iter().find(|service| !service.removed && routes_use(&service.spec)) {
        let secret = &secret.spec.name;
        let service = &service.spec.name;
        return Err(ControlError::invalid(format!(
            "secret '{secret}' is in use by a route of service {service}: change the route first"
        )));
    }
    let is_needed = |spec: &ServiceSpec| !force && (uses(&spec.task_template) || routes_use(spec));
    check_releases(tables, "secret", &secret.spec.name, is_needed)?;
    if let Some(volume) = tables.csi_volumes.iter().find(|volume| volume.secrets().any(|(_, secret)| secret == id)) {
        let secret = &secret.spec.name;
        let volume = &volume.spec.name;
        return Err(ControlError::invalid(format!(
            "secret '{secret}' is in use by volume {volume}: remove the volume first"
        )));
    }
    tx.delete(ObjectKey::Secret(id), secret.meta.version);
    Ok(Outcome::Done)
}

pub(crate) fn create_config(
    tables: &Tables,
    tx: &mut Transaction,
    id: ConfigId,
    owner: Owner,
    author: Author,
    mut spec: ConfigSpec,
) -> Result<Outcome, ControlError> {
    spec.validate()?;
    let is_external = requested_application(&spec.labels).is_none();
    if !is_external {
        set_label(tables, owner, &mut spec.labels);
    }
    tx.create(Config { is_external, ..Config::new(id, owner, author, spec) });
    Ok(Outcome::Created(id.to_string()))
}

pub(crate) fn update_config(
    tables: &Tables,
    tx: &mut Transaction,
    id: ConfigId,
    version: u64,
    spec: ConfigSpec,
) -> Result<Outcome, ControlError> {
    let mut config = tables.configs.get(id).ok_or_else(|| ControlError::not_found("config", id))?.as_ref().clone();
    ControlError::check_version("config", version, &config.meta)?;
    let same_data = spec.data.is_empty() || spec.data == config.spec.data;
    if spec.name != config.spec.name || !same_data {
        return Err(ControlError::invalid(LABELS_ONLY));
    }
    config.spec.labels = spec.labels;
    set_label(tables, if config.is_external { Owner::Cluster } else { config.owner }, &mut config.spec.labels);
    tx.update(config);
    Ok(Outcome::Done)
}

pub(crate) fn remove_config(
    tables: &Tables,
    tx: &mut Transaction,
    id: ConfigId,
    force: bool,
) -> Result<Outcome, ControlError> {
    let config = tables.configs.get(id).ok_or_else(|| ControlError::not_found("config", id))?;
    let uses = |spec: &TaskSpec| spec.container.configs.iter().any(|reference| reference.config_id == id);
    check_unused(tables, "config", &config.spec.name, uses)?;
    check_releases(tables, "config", &config.spec.name, |spec| !force && uses(&spec.task_template))?;
    tx.delete(ObjectKey::Config(id), config.meta.version);
    Ok(Outcome::Done)
}

/// Returns whether `uses` is true for any task spec that the service still needs. These are:
///
/// - The current spec.
/// - During an unfinished update or rollback, the specs of the tasks that still run.
/// - During an unfinished update, the previous spec, because a rollback would restore it.
///
fn is_needed_by(tables: &Tables, service: &Service, uses: impl Fn(&TaskSpec) -> bool) -> bool {
    if uses(&service.spec.task_template) {
        return true;
    }
    let is_used_by_task = || tables.tasks_of_service(service.id).any(|task| task.is_runnable() && uses(&task.spec));
    match service.update_status.as_ref().map(|status| status.state) {
        Some(UpdateState::Updating | UpdateState::Paused) => {
            service.previous_spec.as_ref().is_some_and(|spec| uses(&spec.task_template)) || is_used_by_task()
        }
        Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused) => is_used_by_task(),
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) | None => false,
    }
}

fn check_unused(tables: &Tables, kind: &str, name: &str, uses: impl Fn(&TaskSpec) -> bool) -> Result<(), ControlError> {
    let users: Vec<_> =
        tables.services.iter().filter(|service| !service.removed && is_needed_by(tables, service, &uses)).collect();
    if users.is_empty() {
        return Ok(());
    }
    let advice = if users.iter().any(|service| uses(&service.spec.task_template)) {
        "remove it from there first, and wait for the update to finish"
    } else {
        "an unfinished update or rollback still needs it: wait for that to finish or, if it is paused, update the \
         service to a version that works"
    };
    let noun = if users.len() == 1 { "service" } else { "services" };
    let names: Vec<&str> = users.iter().map(|service| service.spec.name.as_str()).collect();
    Err(ControlError::invalid(format!(
        "{kind} '{name}' is in use by the following {noun}: {}; {advice}",
        names.join(", ")
    )))
}

/// Fails if `uses` is true for a service in any release of an application.
fn check_releases(
    tables: &Tables,
    kind: &str,
    name: &str,
    uses: impl Fn(&ServiceSpec) -> bool,
) -> Result<(), ControlError> {
    let needs = |release: &Release| release.spec.services.iter().any(|service| uses(&service.spec));
    let Some((application, release)) = protected_releases(tables).filter(|(_, release)| needs(release)).last() else {
        return Ok(());
    };
    Err(ControlError::invalid(format!(
        "{kind} '{name}' is needed for a rollback to release {} of application {}: 'skep {kind} rm --force' removes \
         it anyway",
        release.number, application.name
    )))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_model::service::{Endpoint, UpdateStatus};
    use skep_model::{Task, Timestamp};

    use super::*;

    #[test]
    fn previous_spec_is_in_use_until_the_update_has_finished() {
        let now = Timestamp::from_nanos(1);
        let old = Arc::new(TaskSpec { force_update: 1, ..TaskSpec::default() });
        for (state, has_old_task, is_in_use) in [
            (UpdateState::Updating, false, true),
            (UpdateState::Paused, false, true),
            (UpdateState::Completed, false, false),
            (UpdateState::RollbackPaused, true, true),
            (UpdateState::RollbackPaused, false, false),
            (UpdateState::RollbackCompleted, false, false),
        ] {
            let task = Task { spec: old.clone(), ..skep_model::fixtures::task(1, 1, 1) };
            let mut tx = Transaction::new(now);
            tx.create(Service {
                id: task.service_id,
                meta: skep_model::Meta::default(),
                owner: Owner::Cluster,
                spec: ServiceSpec::default(),
                previous_spec: Some(ServiceSpec { task_template: old.clone(), ..ServiceSpec::default() }),
                endpoint: Endpoint::default(),
                update_status: Some(UpdateStatus {
                    operation: None,
                    parent: None,
                    state,
                    started_at: now,
                    completed_at: None,
                    message: String::new(),
                    blocker: None,
                    is_automatic_rollback: false,
                }),
                job_status: None,
                removed: false,
                awaits_dependencies: false,
                stopped: false,
                schedule_status: skep_model::schedule::ScheduleStatus::default(),
                one_off: None,
                moving: std::collections::BTreeSet::new(),
                scaling: skep_model::scaling::ScalingStatus::default(),
                paused_routes: std::collections::BTreeMap::new(),
                ready_before: None,
                has_no_standbys: false,
                original_ports: None,
                failing_routes: Default::default(),
                closed_frontends: Default::default(),
                restarted_since: None,
            });
            if has_old_task {
                tx.create(task);
            }
            let mut tables = Tables::default();
            tables.apply_for_test(1, tx).unwrap();
            let result = check_unused(&tables, "secret", "key", |spec| *spec == *old);
            assert_eq!(result.is_err(), is_in_use, "{state:?}, old task: {has_old_task}");
            if let Err(error) = result {
                assert!(error.to_string().contains("if it is paused"), "{error}");
            }
        }
    }
}
