//! Scheduled jobs: the options `--schedule…`, `skep service runs` and `skep service trigger`.

use std::process::ExitCode;

use anyhow::Context as _;
use hyper::Method;
use serde::Serialize;
use skep_api_types::commands::JobRun;
use skep_api_types::service::Service;
use skep_model::schedule::RunState;
use skep_model::units::Nanos;
use skep_model::{ServiceSpec, Timestamp};

use crate::client::{Client, read_json};
use crate::commands::logs::print_frames;
use crate::commands::selection::ApplicationArg;
use crate::commands::values::{duration, replace};
use crate::output::{OutputArg, format_time, print_error, print_line, print_note};
use crate::streams::exit_code;
use crate::watcher::Watcher;

/// The options of `service create` and `service update` for a schedule.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct ScheduleArgs {
    /// Run the service as a job at the times of a cron expression, such as "0 3 * * *"
    #[arg(long, value_name = "CRON")]
    pub(super) schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    schedule_timezone: Option<String>,
    /// Start a scheduled run even if the previous one has not ended
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    schedule_overlap: Option<bool>,
    /// Stop a run that takes longer than this, such as 30m; 0 for no limit
    #[arg(long, value_name = "TIME")]
    schedule_timeout: Option<String>,
}

impl ScheduleArgs {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        if let Some(cron) = &self.schedule {
            let schedule = spec.schedule.get_or_insert_default();
            schedule.cron.clone_from(cron);
            if schedule.triggers == skep_model::schedule::Triggers::UsersOnly {
                schedule.triggers = skep_model::schedule::Triggers::TimesAndUsers;
            }
        }
        if self.schedule_timezone.is_some() || self.schedule_overlap.is_some() || self.schedule_timeout.is_some() {
            let schedule = spec.schedule.as_mut().context("the service has no schedule: add --schedule")?;
            replace(&mut schedule.time_zone, self.schedule_timezone.clone());
            replace(&mut schedule.overlap, self.schedule_overlap);
            if let Some(text) = &self.schedule_timeout {
                schedule.timeout = Some(Nanos(duration(text)?)).filter(|timeout| !timeout.is_zero());
            }
        }
        Ok(())
    }
}

#[derive(clap::Args)]
pub(crate) struct RunsArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Show the output of the run with this number
    #[arg(long, value_name = "RUN")]
    logs: Option<u64>,
    #[command(flatten)]
    format: OutputArg,
    /// Name or ID of the scheduled job
    service: String,
}

#[derive(clap::Args)]
pub(crate) struct TriggerArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Print the number of the run and exit, instead of waiting for its end
    #[arg(short, long)]
    detach: bool,
    /// Name or ID of the scheduled job
    service: String,
}

/// A table row of `skep service runs`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RunRow {
    run: u64,
    started: String,
    started_by: &'static str,
    duration: String,
    state: RunState,
    exit_code: String,
    error: String,
}

impl RunRow {
    fn new(run: JobRun, format: &OutputArg) -> Self {
        let seconds = |end: Timestamp| format!("{:.1}s", end.since(run.started_at).as_secs_f64());
        Self {
            run: run.number,
            started: format.time(run.started_at),
            started_by: if run.due.is_some() { "schedule" } else { "user" },
            duration: run.ended_at.map(seconds).unwrap_or_default(),
            state: run.state,
            exit_code: run.exit_code.map(|code| code.to_string()).unwrap_or_default(),
            error: run.error,
        }
    }
}

pub(super) async fn list_runs(client: &Client, args: RunsArgs) -> anyhow::Result<()> {
    let id = args.application.resolver(client)?.service(&args.service).await?.id;
    if let Some(number) = args.logs {
        return print_logs(client, &find_run(client, &id, number).await?).await;
    }
    let runs: Vec<JobRun> = client.get(&format!("/skep/v1/services/{id}/runs")).await?;
    let columns = [
        ("Run", "RUN"),
        ("Started", "STARTED"),
        ("StartedBy", "STARTED BY"),
        ("Duration", "DURATION"),
        ("State", "STATE"),
        ("ExitCode", "EXIT CODE"),
        ("Error", "ERROR"),
    ];
    let is_table = args.format.is_for_people();
    args.format.print_list(&columns, runs.into_iter().rev(), |run| RunRow::new(run, &args.format))?;
    match client.get::<Service>(&format!("/services/{id}")).await?.next_run {
        Some(time) if is_table => print_line(&format!("\nNext run: {}", format_time(time))),
        Some(_) | None => Ok(()),
    }
}

/// Starts a run, and waits for its end. Then prints its output and returns its exit code.
pub(super) async fn trigger(client: &Client, args: TriggerArgs) -> anyhow::Result<ExitCode> {
    let service = args.application.resolver(client)?.service(&args.service).await?;
    let response = client.send(Method::POST, &format!("/skep/v1/services/{}/runs", service.id)).await?;
    let JobRun { number, .. } = read_json(response).await?;
    if args.detach {
        return print_line(&number.to_string()).map(|()| ExitCode::SUCCESS);
    }
    print_note(format!("Started run {number} of {}. It continues if you press Ctrl-C.", service.name));
    let run = Watcher::new(&format!("skep service ps {}", service.name))
        .run(async |display| {
            let run = find_run(client, &service.id, number).await?;
            if run.state != RunState::Active {
                return Ok(Some(run));
            }
            if !run.error.is_empty() {
                display.show("error", &run.error);
            }
            Ok(None)
        })
        .await?;
    print_logs(client, &run).await?;
    match run.state {
        RunState::Succeeded => return Ok(ExitCode::SUCCESS),
        RunState::Stopped => print_error(&anyhow::anyhow!("run {number} was stopped")),
        RunState::Active | RunState::Failed => print_error(&anyhow::anyhow!("run {number} has failed: {}", run.error)),
    }
    Ok(exit_code(run.exit_code.unwrap_or(1).into()))
}

async fn find_run(client: &Client, service: &str, number: u64) -> anyhow::Result<JobRun> {
    let runs: Vec<JobRun> = client.get(&format!("/skep/v1/services/{service}/runs")).await?;
    runs.into_iter().find(|run| run.number == number).with_context(|| format!("run {number} is not in the history"))
}

async fn print_logs(client: &Client, run: &JobRun) -> anyhow::Result<()> {
    for task in &run.tasks {
        print_frames(client, &format!("/tasks/{task}/logs?stdout=1&stderr=1"), |_| None).await?;
    }
    Ok(())
}
