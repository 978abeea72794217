//! Converts `x-schedule`, which turns a service into a scheduled job.

use skep_model::schedule::Schedule;
use skep_model::{ServiceMode, ServiceSpec, Timestamp};

use crate::document::YamlMapReader;

/// Applies `x-schedule`: a cron expression, or a map with `cron`, `timezone`, `overlap` and `timeout`.
pub(crate) fn apply(spec: &mut ServiceSpec, keys: &mut YamlMapReader<'_>) -> anyhow::Result<()> {
    let Some(field) = keys.take("x-schedule") else { return Ok(()) };
    let schedule = if field.node.map().is_some() {
        let mut keys = field.keys()?;
        let cron = keys.text("cron")?;
        let time_zone = keys.text("timezone")?.unwrap_or_default();
        let overlap = keys.flag("overlap")?;
        let timeout = keys.duration("timeout")?.filter(|timeout| !timeout.is_zero());
        keys.finish()?;
        let cron = cron.ok_or_else(|| field.error_here("cron is missing"))?;
        Schedule { cron, time_zone, overlap, timeout }
    } else {
        Schedule { cron: field.text()?, ..Schedule::default() }
    };
    schedule.next_after(Timestamp::NEVER).map_err(|error| field.error_here(error))?;
    spec.schedule = Some(schedule);
    spec.mode = match spec.mode {
        ServiceMode::Replicated { replicas } => {
            ServiceMode::ReplicatedJob { max_concurrent: replicas, total_completions: replicas }
        }
        ServiceMode::Global => ServiceMode::GlobalJob,
        job @ (ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob) => job,
    };
    Ok(())
}
