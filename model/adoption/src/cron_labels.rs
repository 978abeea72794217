//! Turns the labels of swarm-cronjob into a schedule. The labels are removed, so that the tool does not run the job as well.

use std::sync::Arc;

use skep_model::schedule::Schedule;
use skep_model::task::RestartCondition;
use skep_model::{ServiceMode, ServiceSpec, Timestamp};

const PREFIX: &str = "swarm.cronjob.";

fn label<'a>(spec: &'a ServiceSpec, key: &str) -> Option<&'a str> {
    spec.labels.get(&format!("{PREFIX}{key}")).map(|value| value.trim())
}

fn is_set(spec: &ServiceSpec, key: &str) -> bool {
    label(spec, key).is_some_and(|value| ["true", "t", "1"].contains(&value.to_lowercase().as_str()))
}

/// Returns whether swarm-cronjob starts a service.
pub(crate) fn is_scheduled(spec: &ServiceSpec) -> bool {
    is_set(spec, "enable")
}

/// Makes a scheduled job of a service that swarm-cronjob starts. Leaves other services as they are.
pub(crate) fn translate(spec: &mut ServiceSpec, default_zone: &str) -> Result<(), String> {
    if !is_scheduled(spec) {
        return Ok(());
    }
    let text = label(spec, "schedule").unwrap_or_default();
    let own_zone = ["CRON_TZ=", "TZ="].iter().find_map(|key| text.strip_prefix(key)?.split_once(' '));
    let (time_zone, cron) = own_zone.unwrap_or((default_zone, text));
    let schedule = Schedule {
        cron: cron.trim().to_owned(),
        time_zone: time_zone.to_owned(),
        skips_while_busy: is_set(spec, "skip-running"),
        ..Schedule::default()
    };
    schedule.next_after(Timestamp::from_nanos(0)).map_err(|error| error.to_string())?;
    let count = label(spec, "replicas").unwrap_or("1").parse().map_err(|_| "invalid number of replicas")?;

    spec.mode = match spec.mode {
        ServiceMode::Replicated { .. } => {
            ServiceMode::ReplicatedJob { max_concurrent: count, total_completions: count }
        }
        ServiceMode::Global => ServiceMode::GlobalJob,
        job @ (ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob) => job,
    };
    let restart = Arc::make_mut(&mut spec.task_template).restart_policy.get_or_insert_default();
    if restart.condition == RestartCondition::Any {
        restart.condition = RestartCondition::OnFailure;
    }
    spec.update_config = None;
    spec.rollback_config = None;
    spec.schedule = Some(schedule);
    spec.labels.retain(|key, _| !key.starts_with(PREFIX));
    Ok(())
}
