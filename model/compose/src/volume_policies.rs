//! Converts `x-backup` and `x-standby` of the top-level volumes to policies of their services.

use skep_model::schedule::Schedule;
use skep_model::volume_policy::{BackupPolicy, Retention, StandbyPolicy, VolumePolicy};
use skep_model::{ServiceMode, Timestamp};

use crate::document::YamlField;
use crate::extensions::shape::{Form, Keys as _, Located};
use crate::extensions::syntax::{BackupKeys, KeepKeys, PolicyExtensions};
use crate::scope::ComposeContext;
use crate::service::ComposeService;

/// The keys of a volume that [`apply`] reads.
pub(crate) const KEYS: [&str; 2] = ["x-backup", "x-standby"];

/// Adds the policy in `field` to the services that mount the volume or the directory `name`.
pub(crate) fn apply(
    scope: &ComposeContext<'_>,
    name: &String,
    field: &YamlField<'_>,
    services: &mut [ComposeService],
) -> anyhow::Result<()> {
    let extensions = PolicyExtensions::take(field, &mut field.keys()?)?;
    let (backup, wanted) = extensions.backup.map(|value| backup(scope, &value)).transpose()?.unzip();
    let standby = extensions.standby.map(|keys| StandbyPolicy {
        every: keys.every,
        max_pause: keys.max_pause,
        failover_max_loss: keys.failover.map(|failover| failover.max_loss),
    });
    if backup.is_none() && standby.is_none() {
        return Ok(());
    }
    let mut users: Vec<_> = services.iter_mut().filter(|it| it.mounts().iter().any(|it| it.source == *name)).collect();
    if users.is_empty() {
        scope.warn(field, "x-backup and x-standby have no effect: no enabled service mounts the volume");
        return Ok(());
    }
    let has_hooks = backup.as_ref().is_some_and(|backup| !backup.before.is_empty() || !backup.after.is_empty());
    let runner = has_hooks.then(|| hook_service(field, name, wanted.flatten(), &users)).transpose()?;
    // A change of its spec would run a job again, and a global service cannot have a standby copy.
    let is_replicated = |service: &ComposeService| matches!(service.spec.mode, ServiceMode::Replicated { .. });
    let has_replicated = users.iter().any(|service| is_replicated(service));
    for service in &mut users {
        let is_holder = is_replicated(service) || !has_replicated;
        let runs_hooks = runner.as_ref() == Some(&service.key);
        if !is_holder && !runs_hooks {
            continue;
        }
        let mut backup = backup.clone();
        if let Some(backup) = backup.as_mut().filter(|_| !runs_hooks) {
            backup.before = Vec::new();
            backup.after = Vec::new();
        }
        let standby = standby.clone().filter(|_| is_holder);
        service.spec.volume_policies.push(VolumePolicy { volume: name.clone(), backup, standby });
        // The leader checks the policy of a directory, once it has made that a volume.
        if scope.volumes.values().any(|volume| volume.name == *name) {
            let invalid = |error| field.error_here(format_args!("service {}: {error}", service.key));
            service.spec.validate().map_err(invalid)?;
        }
    }
    Ok(())
}

/// Returns the key of the service in which `before` and `after` run.
fn hook_service(
    field: &YamlField<'_>,
    volume: &str,
    wanted: Option<String>,
    users: &[&mut ComposeService],
) -> anyhow::Result<String> {
    let running = || users.iter().filter(|service| !service.spec.mode.is_job());
    if let Some(key) = wanted {
        let reason = format!("x-backup.service: {key} must be enabled, mount the volume, and not be a job");
        return if running().any(|service| service.key == key) { Ok(key) } else { Err(field.error_here(reason)) };
    }
    let writers = running().filter(|service| service.mounts().iter().any(|it| it.source == volume && !it.read_only));
    let mut keys: Vec<&str> = writers.map(|service| service.key.as_str()).collect();
    if keys.is_empty() {
        keys.extend(running().map(|service| service.key.as_str()));
    }
    match keys[..] {
        [key] => Ok(key.to_owned()),
        [] => Err(field.error_here("before and after need a service that mounts the volume, and is not a job")),
        _ => Err(field.error_here(format_args!(
            "services {} use the volume: set x-backup.service to the one that runs before and after",
            keys.join(", ")
        ))),
    }
}

/// Converts `x-backup`. Also returns the value of its key `service`.
fn backup(
    scope: &ComposeContext<'_>,
    value: &Located<Form<bool, BackupKeys>>,
) -> anyhow::Result<(BackupPolicy, Option<String>)> {
    let keys = match &value.value {
        Form::Short(is_enabled) => {
            return Ok((BackupPolicy { disabled: !is_enabled, ..BackupPolicy::default() }, None));
        }
        Form::Long(keys) => keys,
    };
    // An unset variable becomes an empty text.
    let cron = keys.schedule.clone().filter(|text| !text.is_empty());
    let service = keys.service.clone().filter(|text| !text.is_empty());
    let time_zone = keys.timezone.clone().unwrap_or_default();
    let policy = BackupPolicy {
        schedule: cron.map(|cron| Schedule { cron, time_zone, ..Schedule::default() }),
        keep: keys.keep.as_ref().map(retention),
        live: keys.live,
        max_pause: keys.max_pause,
        before: command(keys.before.as_ref()),
        after: command(keys.after.as_ref()),
        disabled: false,
    };
    if let Some(schedule) = &policy.schedule {
        schedule.next_after(Timestamp::NEVER).map_err(|error| value.error(error))?;
    }
    if let Some(key) = service.as_deref().filter(|key| !scope.services.contains_key(*key)) {
        return Err(value.error(format_args!("no such service: {key}")));
    }
    Ok((policy, service))
}

fn retention(keys: &KeepKeys) -> Retention {
    Retention {
        last: keys.last.unwrap_or(0),
        hourly: keys.hourly.unwrap_or(0),
        daily: keys.daily.unwrap_or(0),
        weekly: keys.weekly.unwrap_or(0),
        monthly: keys.monthly.unwrap_or(0),
        yearly: keys.yearly.unwrap_or(0),
    }
}

/// Converts a command: a string for the shell, or a list of a program and its arguments.
fn command(value: Option<&Form<String, Vec<String>>>) -> Vec<String> {
    match value {
        Some(Form::Long(words)) => words.clone(),
        Some(Form::Short(script)) if !script.is_empty() => vec!["/bin/sh".into(), "-c".into(), script.clone()],
        Some(Form::Short(_)) | None => Vec::new(),
    }
}
