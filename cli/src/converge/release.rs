//! Shows the progress of a release until the cluster has ended it. The client decides nothing.

use std::collections::BTreeSet;
use std::path::Path;

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use skep_api_types::application::{Application, RolloutOptions, ServiceState};
use skep_compose::values::duration;
use skep_model::application::{Origin, ReleaseFailure, ReleaseState};
use skep_model::units::Nanos;
use tokio::signal::unix::Signal;

use super::display::ProgressDisplay;
use crate::client::{Client, escape};
use crate::output::{escape_controls, print_line, print_prose};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long requests may fail, for example during an election or a restart of the daemon.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The way in which [`wait`] has ended, if the release did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitOutcome {
    Succeeded,
    /// The user passed `--detach`.
    Detached,
}

/// The error after Ctrl-C. The result of the release is unknown, so a script must not continue.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl Interrupted {
    /// The exit code that shells use for SIGINT.
    pub(crate) const EXIT_CODE: u8 = 130;
}

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("interrupted")
    }
}

impl std::error::Error for Interrupted {}

/// Waits until release `number` has succeeded. If it fails, waits for the rollback, and returns the
/// cause as an error.
pub(crate) async fn wait(
    client: &Client,
    name: &str,
    number: u64,
    args: &RolloutArgs,
    interrupts: &mut Signal,
) -> anyhow::Result<WaitOutcome> {
    if !args.detach {
        tokio::select! {
            ended = watch(client, name, number, args.quiet) => return ended.map(|()| WaitOutcome::Succeeded),
            _ = interrupts.recv() => print_line("\nStopped waiting.")?,
        }
    }
    print_prose(&format!("The cluster continues with release {number}. 'skep releases -p {name}' shows the result."))?;
    if args.detach { Ok(WaitOutcome::Detached) } else { Err(Interrupted.into()) }
}

pub(crate) async fn watch(client: &Client, name: &str, number: u64, is_quiet: bool) -> anyhow::Result<()> {
    let mut application = fetch(client, name).await?;
    let mut display = ProgressDisplay::new(is_quiet, application.services.iter().map(|it| short_name(name, &it.name)))?;
    // The ids of failed tasks, and the names of services whose log was printed.
    let mut reported = BTreeSet::new();
    let mut logged = BTreeSet::new();
    let mut is_rollback_shown = false;
    loop {
        let state = application.release(number).map_or(&ReleaseState::Replaced, |release| &release.state);
        let is_deploying = *state == ReleaseState::Deploying;
        for service in &application.services {
            let short = short_name(name, &service.name);
            for task in service.failed_tasks.iter().filter(|task| is_deploying && reported.insert(task.id.clone())) {
                let error = if task.error.is_empty() { "it has exited with code 0" } else { &task.error };
                display.print_failure(short, error);
                if logged.insert(service.name.clone()) {
                    display.print_log(client, &task.id, None).await;
                }
            }
            let text = match service.state {
                ServiceState::Starting => service.detail.as_str(),
                ServiceState::Running => "running",
                ServiceState::Finished => "finished",
                ServiceState::Scheduled => "scheduled",
                ServiceState::Stopped => "stopped",
                ServiceState::Failed => "failed",
            };
            if !matches!(state, ReleaseState::Failed(_)) {
                display.show(short, text);
            }
        }
        match state {
            ReleaseState::Deploying => {}
            ReleaseState::Succeeded => return Ok(()),
            ReleaseState::Replaced => {
                bail!("release {number} of {name} was replaced by a later one: see 'skep releases -p {name}'")
            }
            ReleaseState::Failed(failure) => {
                let is_rolling_back = application.is_rolling_out && application.current < number;
                if !std::mem::replace(&mut is_rollback_shown, true) {
                    explain(client, &mut display, &application, failure, &logged).await;
                    // Ticks for the other services would look like a success.
                    display.clear();
                    if application.current < number {
                        display.print(&format!(
                            "Release {number} has failed. Returning to release {}.",
                            application.current
                        ));
                    }
                }
                if !is_rolling_back {
                    bail!(describe_failure(&application, number, failure));
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        application = fetch(client, name).await?;
    }
}

/// Shows the service that has failed a release. Also prints its log, unless it is one of `logged`.
async fn explain(
    client: &Client,
    display: &mut ProgressDisplay,
    application: &Application,
    failure: &ReleaseFailure,
    logged: &BTreeSet<String>,
) {
    let is_logged = failure.service.as_ref().is_some_and(|name| logged.contains(name));
    let mut title = Some("The log of the failed task ends with:");
    if let (Some(name), Some(error)) = (&failure.service, &failure.service_error) {
        let short = short_name(&application.name, name);
        // The release can fail between two requests, before the failed task was seen.
        if !is_logged {
            display.print_failure(short, error);
            title = None;
        }
    }
    if let Some(task) = failure.task.filter(|_| !is_logged) {
        display.print_log(client, &task.to_string(), title).await;
    }
}

async fn fetch(client: &Client, name: &str) -> anyhow::Result<Application> {
    let start = Instant::now();
    loop {
        match client.find(&application_path(name)).await {
            Ok(found) => return found.with_context(|| format!("application {name} was removed")),
            Err(_) if start.elapsed() < OUTAGE_MAX => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => {
                return Err(
                    error.context(format!("the result is unknown: check 'skep releases -p {name}' on another manager"))
                );
            }
        }
    }
}

fn describe_failure(application: &Application, number: u64, failure: &ReleaseFailure) -> String {
    let Application { name, current, releases, .. } = application;
    let has_good_release = releases.iter().any(|release| release.state == ReleaseState::Succeeded);
    let state = if let Some(error) = &failure.rollback_error {
        format!("The rollback has failed, too: {error}")
    } else if *current < number {
        format!("{name} runs release {current} again. Volumes keep their current data.")
    } else if has_good_release {
        format!("The services stay as they are. 'skep rollback -p {name}' returns to the last good release.")
    } else {
        "There is no earlier release to return to. Fix the cause, and run 'skep up' again.".to_owned()
    };
    let mut lines = vec![format!("release {number} of {name} failed: {}", escape_controls(&failure.cause))];
    if let Some(problem) = &failure.problem {
        if problem.cause != failure.cause {
            lines.push(format!("At that time: {}.", escape_controls(&problem.cause)));
        }
        lines.extend(crate::output::problems::details(problem));
    }
    format!("{}\n{state}", lines.join("\n"))
}

/// Options of commands that create a release.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct RolloutArgs {
    /// Do not wait; the cluster still completes the release, or rolls it back
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", value_name = "BOOL", hide_default_value = true, hide_possible_values = true)]
    pub(crate) detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Fail the release if no task becomes ready for this long [default: 5m]
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// Keep the state of a failed release, for debugging
    #[arg(long)]
    no_rollback: bool,
}

impl RolloutArgs {
    /// Returns the options for the request. `dir` is the directory whose Git commit is recorded.
    pub(crate) fn options(&self, dir: Option<&Path>) -> anyhow::Result<RolloutOptions> {
        Ok(RolloutOptions {
            origin: origin(dir),
            timeout: timeout(self.timeout.as_deref())?,
            no_rollback: self.no_rollback,
        })
    }
}

/// Parses the value of `--timeout`.
pub(crate) fn timeout(text: Option<&str>) -> anyhow::Result<Option<Nanos>> {
    let timeout = text.map(duration).transpose()?.map(Nanos);
    anyhow::ensure!(timeout.is_none_or(|timeout| timeout.0 > 0), "invalid --timeout: must be positive");
    Ok(timeout)
}

pub(crate) fn application_path(name: &str) -> String {
    format!("/skep/v1/applications/{}", escape(name))
}

/// Returns the name of a service in its Compose file.
pub(crate) fn short_name<'a>(application: &str, service: &'a str) -> &'a str {
    service.strip_prefix(application).and_then(|name| name.strip_prefix('_')).unwrap_or(service)
}

/// Returns the user, and the Git commit of `dir` if there is one.
pub(crate) fn origin(dir: Option<&Path>) -> Origin {
    let from_environment = ["SUDO_USER", "USER"].iter().find_map(|name| std::env::var(name).ok());
    let from_system = || Some(nix::unistd::User::from_uid(nix::unistd::getuid()).ok()??.name);
    let user = from_environment.or_else(from_system).unwrap_or_else(|| "unknown".to_owned());
    let host = nix::unistd::gethostname().unwrap_or_default();
    let git = |arguments: &[&str]| crate::local_files::ask_git(dir?, arguments);
    Origin {
        user: format!("{user}@{}", host.to_string_lossy()),
        commit: git(&["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]).unwrap_or_default(),
        subject: format!("{:.100}", git(&["log", "-1", "--no-show-signature", "--format=%s"]).unwrap_or_default()),
    }
}
