//! Converts `x-schedule`, which turns a service into a scheduled job.

use skep_model::schedule::Schedule;
use skep_model::{ServiceMode, ServiceSpec, Timestamp};

use crate::extensions::shape::{Form, Located};
use crate::extensions::syntax::ScheduleKeys;

pub(crate) fn apply(spec: &mut ServiceSpec, value: &Located<Form<String, ScheduleKeys>>) -> anyhow::Result<()> {
    let schedule = match &value.value {
        Form::Short(cron) => Schedule { cron: cron.clone(), ..Schedule::default() },
        Form::Long(keys) => Schedule {
            cron: keys.cron.clone(),
            time_zone: keys.timezone.clone().unwrap_or_default(),
            overlap: keys.overlap,
            timeout: keys.timeout.filter(|timeout| !timeout.is_zero()),
        },
    };
    schedule.next_after(Timestamp::NEVER).map_err(|error| value.error(error))?;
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
