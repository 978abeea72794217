//! Shows the progress of a release until the cluster has ended it. The client decides nothing.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, bail};
use skep_api_types::application::{Application, RolloutOptions, ServiceState};
use skep_api_types::service::Service;
use skep_compose::values::duration;
use skep_model::application::{AutomaticRollback, Origin, ReleaseFailure, ReleaseState};
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::preparation::Rehearsal;
use skep_model::units::Nanos;
use tokio::signal::unix::Signal;

use super::display::{print_log, show_service};
use super::preparation::{NotDeployed, PreparationView};
use crate::client::{Client, escape};
use crate::operations;
use crate::output::Filters;
use crate::output::{Tone, escape_controls, print_line, print_note};
use crate::watcher::{Display, Watcher};

/// The way in which [`wait`] has ended, if the release did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitOutcome {
    Succeeded,
    /// The user passed `--detach`.
    Detached,
}

/// Waits until release `number` has succeeded. If it fails, waits for the rollback, and returns the
/// cause as an error.
pub(crate) async fn wait(
    client: &Client,
    name: &str,
    number: u64,
    args: &RolloutArgs,
    interrupts: &mut Signal,
) -> anyhow::Result<WaitOutcome> {
    wait_with(client, name, number, args, interrupts, &mut None).await
}

/// Like [`wait`], and also stores the rehearsal of the release, if it has one.
pub(crate) async fn wait_with(
    client: &Client,
    name: &str,
    number: u64,
    args: &RolloutArgs,
    interrupts: &mut Signal,
    rehearsal: &mut Option<Rehearsal>,
) -> anyhow::Result<WaitOutcome> {
    let detach_message =
        format!("The cluster continues with release {number}. 'skep releases -p {name}' shows the result.");
    let find_application = async || -> anyhow::Result<Application> {
        client.find(&application_path(name)).await?.with_context(|| format!("application {name} was removed"))
    };
    let mut view = ReleaseView::default();
    let mut preparation = PreparationView::default();
    let mut has_waited = false;
    let poll = async |display: &mut Display| {
        let application = find_application().await?;
        let Some(release) = application.release(number) else { bail!(describe_absence(&application, number)) };
        let id = &release.operation;
        if args.detach {
            print_note(format!("To wait for release {number}, run 'skep operation watch' with this ID:"));
            print_line(id)?;
            return Ok(Some(WaitOutcome::Detached));
        }

        // The rollback of a failed release belongs to the same operation, or is a part of it.
        let running = operations::fetch(client, id).await?.into_iter().find(|found| !found.state.has_ended());
        let id = id.clone();
        // The operation may have ended after the first request.
        let application = if running.is_some() { application } else { find_application().await? };
        let Some(release) = application.release(number) else { bail!(describe_absence(&application, number)) };

        // A release that had succeeded before this command says nothing new about its preparation.
        has_waited |= running.is_some() || release.state != ReleaseState::Succeeded;
        if has_waited {
            *rehearsal = preparation.show_rehearsal(display, &application, &id);
            preparation.show_backups(display, release);
        }
        if !release.preparation.is_held {
            view.show(client, display, &application, number).await;
        } else if let Some(operation) = &running {
            PreparationView::show_phase(display, operation);
        }
        if running.is_some() { Ok(None) } else { result(&application, number) }
    };
    Watcher::with_detach_message(detach_message).quiet(args.quiet).run_with(interrupts, poll).await
}

/// Returns the result of a release whose operation has ended.
fn result(application: &Application, number: u64) -> anyhow::Result<Option<WaitOutcome>> {
    if let Some(held) = application.release(number).filter(|release| release.preparation.is_held)
        && let ReleaseState::Failed(failure) = &held.state
    {
        let name = &application.name;
        let message = format!("release {number} of {name} has changed nothing: {}", escape_controls(&failure.cause));
        bail!(NotDeployed { message, risks: held.risks.clone() });
    }
    match application.release(number).map(|release| &release.state) {
        Some(ReleaseState::Deploying) => Ok(None),
        Some(ReleaseState::Succeeded) => Ok(Some(WaitOutcome::Succeeded)),
        Some(ReleaseState::Failed(failure)) => bail!(describe_failure(application, number, failure)),
        Some(ReleaseState::Replaced) | None => bail!(describe_absence(application, number)),
    }
}

fn describe_absence(application: &Application, number: u64) -> String {
    let name = &application.name;
    if application.current == 0 {
        return format!("application {name} was removed");
    }
    format!("release {number} of {name} was replaced by a later one: see 'skep releases -p {name}'")
}

/// The things that were printed about a release, so that none is repeated.
#[derive(Default)]
pub(crate) struct ReleaseView {
    failures: BTreeSet<String>,
    /// The names of the services whose log was printed.
    logged: BTreeSet<String>,
    is_explained: bool,
}

impl ReleaseView {
    /// Shows the services of release `number`, or why it has failed.
    pub(crate) async fn show(
        &mut self,
        client: &Client,
        display: &mut Display,
        application: &Application,
        number: u64,
    ) {
        let state = application.release(number).map(|release| &release.state);
        if let Some(ReleaseState::Failed(failure)) = state {
            if !std::mem::replace(&mut self.is_explained, true) {
                // Ticks for the other services would look like a success.
                display.remove_stale_rows();
                self.explain(client, display, &application.name, failure).await;
                if let Some(to) = failure.fallback.filter(|_| failure.rollback != AutomaticRollback::None) {
                    let part = if failure.rollback == AutomaticRollback::Whole { "" } else { "the code of " };
                    display.print(&format!("Release {number} has failed. Returning to {part}release {to}."));
                }
            }
            return;
        }

        let names = application.services.iter().map(|service| short_name(&application.name, &service.name));
        let name_len = names.clone().map(|name| name.chars().count()).max().unwrap_or(0);
        for (service, name) in application.services.iter().zip(names) {
            for task in service.failed_tasks.iter().filter(|_| state == Some(&ReleaseState::Deploying)) {
                self.print_failure(
                    display,
                    name,
                    if task.error.is_empty() { "it has exited with code 0" } else { &task.error },
                );
                if self.logged.insert(service.name.clone()) {
                    print_log(display, client, &task.id, None).await;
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
            show_service(display, name, name_len, text);
        }
    }

    /// Shows the service that has failed a release. That can happen between two polls, before its task was seen.
    async fn explain(&mut self, client: &Client, display: &Display, application: &str, failure: &ReleaseFailure) {
        if failure.service.as_ref().is_some_and(|name| self.logged.contains(name)) {
            return;
        }
        let mut title = Some("The log of the failed task ends with:");
        if let (Some(name), Some(error)) = (&failure.service, &failure.service_error) {
            self.print_failure(display, short_name(application, name), error);
            title = None;
        }
        if let Some(task) = failure.task {
            print_log(display, client, &task.to_string(), title).await;
        }
    }

    /// Prints why a task has failed, unless another task of the service has failed in the same way.
    fn print_failure(&mut self, display: &Display, service: &str, cause: &str) {
        let text = format!("{service} {} {cause}", Tone::Bad.paint("failed:").for_stderr());
        if self.failures.insert(text.clone()) {
            display.print(&text);
        }
    }
}

fn describe_failure(application: &Application, number: u64, failure: &ReleaseFailure) -> String {
    let name = &application.name;
    let to = failure.fallback.unwrap_or_default();
    let has_good_release = application.releases.iter().any(|release| release.state == ReleaseState::Succeeded);
    let state = match (&failure.rollback, &failure.rollback_error) {
        (AutomaticRollback::None, None) if !has_good_release => {
            "There is no earlier release to return to. Fix the cause, and run 'skep up' again.".to_owned()
        }
        (AutomaticRollback::None, None) => "The release was not rolled back.".to_owned(),
        (AutomaticRollback::None, Some(reason)) => format!("It was not rolled back: {}.", reason.trim_end_matches('.')),
        (_, Some(error)) => format!("It could not be rolled back: {error}"),
        (AutomaticRollback::Whole, None) => format!("{name} runs release {to} again. Volumes keep their current data."),
        (AutomaticRollback::Code(services), None) => {
            let services = Vec::from_iter(services.iter().map(|service| short_name(name, service))).join(", ");
            match application.release(number + 1).map(|release| &release.state) {
                Some(ReleaseState::Failed(second)) => {
                    format!("The code of release {to} has failed in {services}, too: {}", second.cause)
                }
                Some(_) | None => format!(
                    "Release {} has returned {services} to the code of release {to}. Everything else stays as it is.",
                    number + 1
                ),
            }
        }
    };
    let mut lines = vec![format!("release {number} of {name} failed: {}", escape_controls(&failure.cause))];
    if let Some(problem) = &failure.problem {
        if problem.to_string() != failure.cause {
            lines.push(format!("At that time: {}.", escape_controls(&problem.to_string())));
        }
        lines.extend(crate::output::problems::details(problem));
    }
    lines.push(escape_controls(&state));
    lines.extend(failure.notes.iter().map(|sentence| escape_controls(sentence)));
    if has_good_release && (failure.rollback != AutomaticRollback::Whole || failure.rollback_error.is_some()) {
        lines.push(failure.advice(name).to_string());
    } else if !failure.restore.is_empty() {
        lines.push(failure.restore.to_string());
    }
    lines.join("\n")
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
    /// Fail the release if it takes longer [default: 5m without progress]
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
            accept: BTreeSet::new(),
        })
    }
}

/// Parses the value of `--timeout`.
pub(crate) fn timeout(text: Option<&str>) -> anyhow::Result<Option<Nanos>> {
    let timeout = text.map(duration).transpose()?.map(Nanos);
    anyhow::ensure!(timeout.is_none_or(|timeout| timeout.0 > 0), "invalid --timeout: must be positive");
    Ok(timeout)
}

/// Returns the services of an application.
pub(crate) async fn services(client: &Client, application: &str) -> anyhow::Result<Vec<Service>> {
    let label = format!("{NAMESPACE_LABEL}={application}");
    client.get(&format!("/services?{}", Filters::single("label", &label).query())).await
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
        selection: Vec::new(),
    }
}
