//! Converts `x-backup` and `x-standby` of the top-level volumes to policies of their services.

use skep_model::schedule::Schedule;
use skep_model::units::Nanos;
use skep_model::volume_policy::{BackupPolicy, Retention, StandbyPolicy, VolumePolicy};
use skep_model::{ServiceMode, Timestamp};

use crate::document::{YamlField, YamlMapReader, YamlValue};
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
    let mut keys = field.keys()?;
    let (backup, wanted) = keys.take("x-backup").map(|field| backup(scope, &field)).transpose()?.unzip();
    let standby = keys.take("x-standby").map(|field| standby(&field)).transpose()?;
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

/// Reads `x-backup`. Also returns the value of its key `service`.
fn backup(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<(BackupPolicy, Option<String>)> {
    if !matches!(field.node.kind, YamlValue::Map(_)) {
        return Ok((BackupPolicy { disabled: !field.flag()?, ..BackupPolicy::default() }, None));
    }
    let mut keys = field.keys()?;
    let cron = keys.text("schedule")?;
    let time_zone = keys.text("timezone")?;
    let service = keys.text("service")?;
    let policy = BackupPolicy {
        schedule: cron.map(|cron| Schedule { cron, time_zone: time_zone.unwrap_or_default(), ..Schedule::default() }),
        keep: keys.take("keep").map(|field| retention(&field)).transpose()?,
        live: keys.flag("live")?,
        max_pause: duration(&mut keys, "max-pause")?,
        before: command(&mut keys, "before")?,
        after: command(&mut keys, "after")?,
        disabled: false,
    };
    keys.finish()?;
    if let Some(schedule) = &policy.schedule {
        schedule.next_after(Timestamp::NEVER).map_err(|error| field.error_here(error))?;
    }
    if let Some(key) = service.as_deref().filter(|key| !scope.services.contains_key(*key)) {
        return Err(field.error_here(format_args!("no such service: {key}")));
    }
    Ok((policy, service))
}

fn retention(field: &YamlField<'_>) -> anyhow::Result<Retention> {
    let mut keys = field.keys()?;
    let mut count = |key| keys.number::<u32>(key).map(Option::unwrap_or_default);
    let keep = Retention {
        last: count("last")?,
        hourly: count("hourly")?,
        daily: count("daily")?,
        weekly: count("weekly")?,
        monthly: count("monthly")?,
        yearly: count("yearly")?,
    };
    keys.finish().map(|()| keep)
}

fn standby(field: &YamlField<'_>) -> anyhow::Result<StandbyPolicy> {
    let mut keys = field.keys()?;
    let every = keys.duration("every")?;
    let max_pause = duration(&mut keys, "max-pause")?;
    let failover_max_loss = keys.take("failover").map(|field| max_loss(&field)).transpose()?;
    keys.finish()?;
    let every = every.ok_or_else(|| field.error_here("every is missing: set an interval, such as every: 1m"))?;
    Ok(StandbyPolicy { every, max_pause, failover_max_loss })
}

fn max_loss(failover: &YamlField<'_>) -> anyhow::Result<Nanos> {
    let mut keys = failover.keys()?;
    let max_loss = duration(&mut keys, "max-loss")?;
    keys.finish()?;
    max_loss.ok_or_else(|| failover.error_here("max-loss is missing: set the time whose writes you can lose"))
}

/// Reads a duration whose key may have `_` instead of `-`.
fn duration(keys: &mut YamlMapReader<'_>, key: &str) -> anyhow::Result<Option<Nanos>> {
    keys.take(key).or_else(|| keys.take(&key.replace('-', "_"))).map(|field| field.duration()).transpose()
}

/// Reads a command: a string for the shell, or a list of a program and its arguments.
fn command(keys: &mut YamlMapReader<'_>, key: &str) -> anyhow::Result<Vec<String>> {
    let Some(field) = keys.take(key) else { return Ok(Vec::new()) };
    if matches!(field.node.kind, YamlValue::List(_)) {
        return field.texts();
    }
    let script = field.text()?;
    Ok(if script.is_empty() { Vec::new() } else { vec!["/bin/sh".into(), "-c".into(), script] })
}
