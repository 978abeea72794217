//! `skep backup test`

use std::time::{Duration, Instant};

use anyhow::Context as _;
use hyper::Method;
use skep_api_types::backup::{TestRequest, TestResult, TestStarted, Tests};
use skep_model::backup_test::{TestPhase, TestSpec};
use skep_model::units::Nanos;

use crate::client::{Client, escape};
use crate::commands::selection::ApplicationArg;
use crate::commands::values::duration;
use crate::output::{escape_controls, format_time, print_line, print_prose, print_warning};
use crate::watcher::{DetachArg, Watcher};

const TESTS_PATH: &str = "/skep/v1/backups/tests";
/// How long the client waits until the temporary application is gone. That takes longer while a node is down.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct TestArgs {
    /// Service in which the command runs [default: the only one that writes to a volume]
    #[arg(long, value_name = "NAME", requires = "command")]
    service: Option<String>,
    /// Time that the services have to become healthy, and the command after that [default: 10m]
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// Run the test at the times of a cron expression, such as "0 5 * * 1", instead of now
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "schedule")]
    schedule_timezone: Option<String>,
    /// Remove the schedule, and forget a failed test
    #[arg(long, conflicts_with_all = ["schedule", "command", "timeout"])]
    no_schedule: bool,
    #[command(flatten)]
    wait: DetachArg,
    #[command(flatten)]
    application: ApplicationArg,
    /// Command that must succeed in the copy
    #[arg(last = true)]
    command: Vec<String>,
}

pub(super) async fn run(client: &Client, args: TestArgs) -> anyhow::Result<()> {
    let name = &args.application.name()?;
    let path = format!("{TESTS_PATH}/{}", escape(name));
    if args.no_schedule {
        client.send(Method::DELETE, &format!("{path}/schedule")).await?;
        return print_prose(&format!("The backups of {name} are no longer tested on a schedule."));
    }

    let timeout = args.timeout.as_deref().map(duration).transpose()?.map(Nanos);
    let request = TestRequest {
        spec: TestSpec { command: args.command, service: args.service, timeout },
        schedule: args.schedule,
        time_zone: args.schedule_timezone.unwrap_or_default(),
    };
    let TestStarted { id } = client.post_json(&path, &request).await?;
    if request.schedule.is_some() {
        return match fetch(client, name).await?.next_run {
            Some(time) => print_line(&format!("The backups of {name} are next tested at {}.", format_time(time))),
            None => print_prose("The schedule is stored. It begins once the cluster is no longer a drill."),
        };
    } else if args.wait.detach {
        return print_line(&id);
    }

    let result = watch(client, name, &id).await?;
    match result.error {
        Some(error) => anyhow::bail!("the test of the backups of {name} has failed: {}", escape_controls(&error)),
        None => print_prose(&format!(
            "The test has passed: {name} works with its backup of {}.",
            format_time(result.backup_time)
        )),
    }
}

async fn fetch(client: &Client, application: &str) -> anyhow::Result<Tests> {
    let all: Vec<Tests> = client.find(TESTS_PATH).await?.unwrap_or_default();
    Ok(all.into_iter().find(|tests| tests.application.eq_ignore_ascii_case(application)).unwrap_or_default())
}

/// Shows the phases of a test. Returns its result once the temporary application is gone.
async fn watch(client: &Client, application: &str, id: &str) -> anyhow::Result<TestResult> {
    let mut shown = None;
    let mut since = Instant::now();
    let mut result = None;
    Watcher::of_operation(id)
        .run(async |display| {
            let Tests { runs, last, .. } = fetch(client, application).await?;
            if let Some(last) = last.filter(|last| last.id == id) {
                result = Some(last);
            }
            let Some(run) = runs.into_iter().find(|run| run.id == id) else { return Ok(Some(())) };
            if shown.is_none() {
                run.omissions.iter().for_each(|text| print_warning(escape_controls(text)));
            }
            if shown.replace(run.phase) != Some(run.phase) {
                since = Instant::now();
                if !run.log.is_empty() {
                    display.print("The end of the log of the failed task:");
                    run.log.iter().for_each(|line| display.print(&format!("  {}", escape_controls(line))));
                }
            }
            let text = match run.phase {
                TestPhase::Restoring => format!("Restoring the backups into the temporary application {}", run.name),
                TestPhase::Starting => "Waiting until its services are healthy".to_owned(),
                TestPhase::Checking => "Running the command".to_owned(),
                TestPhase::Removing | TestPhase::Switching => format!("Removing {}", run.name),
            };
            display.show(id, &text);
            if run.phase == TestPhase::Removing && since.elapsed() > REMOVAL_TIMEOUT {
                display.print("The removal continues in the cluster.");
                return Ok(Some(()));
            }
            Ok(None)
        })
        .await?;
    result.context("the test was cancelled")
}
