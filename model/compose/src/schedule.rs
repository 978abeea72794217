//! Converts the `triggers` of a job, and `x-schedule`, which turns a service into a scheduled job.

use skep_model::schedule::{Schedule, Triggers};
use skep_model::{ServiceMode, ServiceSpec, Timestamp};

use crate::document::{YamlField, YamlMapReader};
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
            ..Schedule::default()
        },
    };
    schedule.next_after(Timestamp::NEVER).map_err(|error| value.error(error))?;
    make_job(spec, schedule);
    Ok(())
}

/// Applies the key `triggers` of an entry of `jobs`.
pub(crate) fn apply_triggers(
    spec: &mut ServiceSpec,
    job: &YamlField<'_>,
    job_keys: &mut YamlMapReader<'_>,
) -> anyhow::Result<()> {
    if spec.schedule.is_some() {
        return Err(job.error_here("x-schedule is for services: use triggers.schedule"));
    }
    let missing = || job.error_here("triggers is missing: set triggers.schedule, or triggers.manual to true");
    let field = job_keys.take("triggers").ok_or_else(missing)?;
    let mut keys = field.keys()?;
    let is_manual = keys.take("manual").map(|field| field.flag()).transpose()?;
    let timeout = keys.duration("x-timeout")?.filter(|timeout| !timeout.is_zero());
    let times = keys.items("schedule")?;
    keys.finish()?;

    let schedule = match (&times[..], is_manual) {
        ([], Some(true)) => Schedule { triggers: Triggers::UsersOnly, ..Schedule::default() },
        ([], _) => return Err(field.error_here("the job would never run: set schedule, or manual to true")),
        ([time], Some(false)) => Schedule { triggers: Triggers::TimesOnly, ..read_times(time)? },
        ([time], _) => read_times(time)?,
        ([_, second, ..], _) => {
            return Err(second.error_here("a job can only have one schedule: add another job that extends this one"));
        }
    };
    make_job(spec, Schedule { timeout, ..schedule });
    Ok(())
}

/// Converts an entry of `triggers.schedule`: a cron expression, or a map.
fn read_times(field: &YamlField<'_>) -> anyhow::Result<Schedule> {
    let mut schedule = Schedule { skips_while_busy: true, ..Schedule::default() };
    if field.node.map().is_some() {
        let mut keys = field.keys()?;
        schedule.cron = keys.text("cron")?.ok_or_else(|| field.error_here("cron is missing"))?;
        schedule.time_zone = keys.text("timezone")?.unwrap_or_default();
        schedule.skips_while_busy = match keys.text("concurrency")?.as_deref() {
            None | Some("forbid") => true,
            Some("queue") => false,
            Some(other) => {
                return Err(field.error_here(format_args!("invalid concurrency {other:?}: use forbid or queue")));
            }
        };
        schedule.skips_missed = match keys.text("missed_fires")?.as_deref() {
            None | Some("one") => false,
            Some("skip") => true,
            Some(other) => {
                return Err(field.error_here(format_args!("invalid missed_fires {other:?}: use one or skip")));
            }
        };
        keys.finish()?;
    } else {
        schedule.cron = field.text()?;
    }
    schedule.next_after(Timestamp::NEVER).map_err(|error| field.error_here(error))?;
    Ok(schedule)
}

fn make_job(spec: &mut ServiceSpec, schedule: Schedule) {
    spec.schedule = Some(schedule);
    spec.mode = match spec.mode {
        ServiceMode::Replicated { replicas } => {
            ServiceMode::ReplicatedJob { max_concurrent: replicas, total_completions: replicas }
        }
        ServiceMode::Global => ServiceMode::GlobalJob,
        job @ (ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob) => job,
    };
}
