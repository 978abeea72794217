//! Waits until all services of a stack have converged.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde::de::DeserializeOwned;
use skep_api_types::service::Service;
use skep_api_types::task::Task;
use skep_model::TaskState;
use skep_model::port::Protocol;

use super::{ObservedServiceState, WaitArgs, assess};
use crate::client::Client;
use crate::commands::logs::for_each_frame;
use crate::commands::values::duration;
use crate::output::{Filters, Tone, print_line, print_note, wrap};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of task failures after which the client stops waiting for a service without running
/// tasks. This takes about 20 s if tasks fail immediately.
const FAILURES_MAX: usize = 4;
/// Upper limit for the monitor period, in which the client watches running tasks for failures.
/// Applies only to services with a health check or a published TCP port: their readiness is checked
/// directly, so a short period is enough.
const CHECKED_MONITOR_PERIOD: Duration = Duration::from_secs(1);
/// The number of lines of a failed task's log that are printed.
const LOG_LINES: u32 = 20;

/// Waits for the services of a stack to converge. Must be created before the deployment, so that it
/// can tell new tasks from old ones.
#[derive(Debug)]
pub(crate) struct StackConvergenceWaiter {
    /// The API filters that select the stack's services and tasks.
    filters: Filters,
    /// The prefix `STACK_`, which is removed from service names in the output.
    prefix: String,
    /// IDs of tasks from before the deployment.
    old_task_ids: BTreeSet<String>,
}

/// The progress of a service towards its desired state.
#[derive(Default)]
struct ServiceProgress {
    /// The time at which the service's tasks reached a stable state; `None` while they are changing.
    settled_since: Option<Instant>,
    /// Whether the service has converged.
    is_done: bool,
    /// Whether the orchestrator has stopped restarting the service's failed tasks.
    has_given_up: bool,
    /// IDs of new tasks that have failed.
    failures: BTreeSet<String>,
    /// Whether the last lines of a task's log were printed.
    has_shown_log: bool,
    state: String,
}

impl StackConvergenceWaiter {
    /// Records the existing tasks of the stack that `label` selects.
    pub(crate) async fn open(client: &Client, label: &str, prefix: &str) -> anyhow::Result<Self> {
        let filters = Filters::single("label", label);
        let mut waiter = Self { filters, prefix: prefix.to_owned(), old_task_ids: BTreeSet::new() };
        let tasks: Vec<Task> = waiter.list(client, "tasks").await?;
        waiter.old_task_ids = tasks.into_iter().map(|task| task.id).collect();
        Ok(waiter)
    }

    async fn list<T: DeserializeOwned>(&self, client: &Client, kind: &str) -> anyhow::Result<Vec<T>> {
        client.get(&format!("/{kind}?status=true&{}", self.filters.query())).await
    }

    /// Waits until all tasks of these services run and are healthy, or have completed. Prints why
    /// tasks fail.
    ///
    /// Returns an error if a service keeps failing, if its update fails, or after `--timeout`.
    pub(crate) async fn wait(&self, client: &Client, services: &[String], options: &WaitArgs) -> anyhow::Result<()> {
        let timeout = options.timeout.as_deref().map(duration).transpose()?;
        let timeout = timeout.map(|timeout| Duration::from_nanos(timeout.unsigned_abs()));
        let start = Instant::now();
        let mut display = ProgressDisplay::new(options.quiet, services.iter().map(|name| self.short_name(name)))?;
        let mut all: BTreeMap<&str, ServiceProgress> =
            services.iter().map(|name| (name.as_str(), ServiceProgress::default())).collect();
        loop {
            let found: Vec<Service> = self.list(client, "services").await?;
            let tasks: Vec<Task> = self.list(client, "tasks").await?;
            let has_timed_out = timeout.is_some_and(|timeout| start.elapsed() >= timeout);
            for service in &found {
                let name = service.spec.name.as_str();
                let Some(progress) = all.get_mut(name) else { continue };
                let service_tasks: Vec<&Task> = tasks.iter().filter(|task| task.service_id == service.id).collect();
                let mut observed = assess(name, service, &service_tasks, options);
                if observed.incomplete_reason.is_empty() && has_readiness_check(service) {
                    observed.monitor = observed.monitor.min(CHECKED_MONITOR_PERIOD);
                }
                let failed = self.update(progress, &service_tasks, &observed);
                display.show(self.short_name(name), &progress.state);
                for task in &failed {
                    display.print_failure(self.short_name(name), &task.status.error);
                }
                let timeout_error = (has_timed_out && !progress.is_done)
                    .then(|| format!("service {name} is not ready: {}", progress.state));
                let reason = failure(name, progress, &observed).or(timeout_error);
                let newest = service_tasks.iter().max_by_key(|task| task.created_at);
                let task = failed.last().or_else(|| newest.filter(|_| reason.is_some()));
                // A rejected task has no log.
                if let Some(task) =
                    task.filter(|task| !progress.has_shown_log && task.status.state != TaskState::Rejected)
                {
                    progress.has_shown_log = true;
                    display.print_log(client, &task.id, None).await;
                }
                if let Some(reason) = reason {
                    anyhow::bail!("{reason}");
                }
            }
            if all.values().all(|progress| progress.is_done) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Updates the progress of a service. Returns the tasks that have failed since the last call.
    fn update<'a>(
        &self,
        progress: &mut ServiceProgress,
        tasks: &[&'a Task],
        observed: &ObservedServiceState,
    ) -> Vec<&'a Task> {
        let is_new =
            |id: &String| observed.failures.iter().any(|task| task.id == *id) && !self.old_task_ids.contains(id);
        let mut is_first = |id: &String| is_new(id) && progress.failures.insert(id.clone());
        let failed = tasks.iter().filter(|task| is_first(&task.id)).copied().collect();
        let is_unchanged = || {
            let mut running = tasks.iter().filter(|task| task.status.state == TaskState::Running);
            running.all(|task| self.old_task_ids.contains(&task.id))
        };
        let since =
            if observed.settled { *progress.settled_since.get_or_insert_with(Instant::now) } else { Instant::now() };
        let is_stable = observed.settled && since.elapsed() >= observed.monitor;
        let is_complete = observed.incomplete_reason.is_empty();
        progress.is_done = is_complete && (is_stable || observed.settled && is_unchanged());
        progress.has_given_up = !is_complete && is_stable;
        if !observed.settled {
            progress.settled_since = None;
        }
        progress.state = describe(progress.is_done, observed);
        failed
    }

    fn short_name<'a>(&self, name: &'a str) -> &'a str {
        name.strip_prefix(&self.prefix).unwrap_or(name)
    }
}

/// Returns whether tasks must pass a readiness check before they count as running: a health check,
/// or listening on a published TCP port.
fn has_readiness_check(service: &Service) -> bool {
    let check = service.spec.task_template.container.healthcheck.as_ref();
    check.and_then(|check| check.test.first()).is_some_and(|kind| kind != "NONE")
        || service.endpoint.ports.iter().any(|port| port.protocol == Protocol::Tcp)
}

/// Returns an error message if a service has failed.
fn failure(name: &str, progress: &ServiceProgress, observed: &ObservedServiceState) -> Option<String> {
    let keeps_failing = progress.failures.len() >= FAILURES_MAX && observed.running == 0;
    let last = observed.failures.last().map(ToString::to_string).unwrap_or_default();
    match &observed.failure {
        Some(reason) => Some(reason.clone()),
        None if progress.has_given_up => Some(format!("service {name} failed: {last}")),
        None if keeps_failing => {
            Some(format!("service {name} keeps failing: {last} (its tasks continue to be restarted)"))
        }
        None => None,
    }
}

/// Describes the state of a service.
fn describe(is_done: bool, observed: &ObservedServiceState) -> String {
    let ObservedServiceState { is_job, running, outdated, finished, desired, waiting_reason, .. } = observed;
    let is_complete = observed.settled && observed.incomplete_reason.is_empty();
    match (is_complete, is_done) {
        (true, _) if *is_job || (*finished > 0 && finished == desired) => "finished".to_owned(),
        (true, true) => "running".to_owned(),
        (true, false) => "started".to_owned(),
        (false, _) if !waiting_reason.is_empty() => waiting_reason.clone(),
        (false, _) if *outdated > 0 => {
            format!("updating, {running} of {desired} tasks are up to date, {} running", running + outdated)
        }
        (false, _) if *desired > 1 => format!("starting, {running} of {desired} tasks are running"),
        (false, _) => "starting".to_owned(),
    }
}

/// Shows the state of each service: on a terminal with one line per service, otherwise with one
/// line per change.
pub(super) struct ProgressDisplay {
    is_quiet: bool,
    name_len: usize,
    bars: Option<MultiProgress>,
    rows: BTreeMap<String, (ProgressBar, String)>,
    /// The failures that were printed.
    failures: BTreeSet<String>,
}

impl ProgressDisplay {
    pub(super) fn new<'a>(is_quiet: bool, services: impl Iterator<Item = &'a str>) -> anyhow::Result<Self> {
        let bars = (!is_quiet && std::io::stderr().is_terminal()).then(MultiProgress::new);
        let style = ProgressStyle::with_template("{spinner} {msg}")?.tick_chars("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏✔");
        let row = |name: &str| {
            let bar = bars.as_ref().map_or_else(ProgressBar::hidden, |bars| bars.add(ProgressBar::new_spinner()));
            bar.set_style(style.clone());
            (name.to_owned(), (bar, String::new()))
        };
        let rows: BTreeMap<_, _> = services.map(row).collect();
        let name_len = rows.keys().map(|name| name.chars().count()).max().unwrap_or(0);
        Ok(Self { is_quiet, name_len, bars, rows, failures: BTreeSet::new() })
    }

    pub(super) fn show(&mut self, service: &str, state: &str) {
        let name_len = self.name_len;
        let Some((bar, last)) = self.rows.get_mut(service) else { return };
        bar.tick();
        if last == state {
            return;
        }
        state.clone_into(last);
        let text = format!("{service:name_len$}  {state}");
        // Any other text says what the service is waiting for.
        let tone = match state {
            "running" | "finished" | "scheduled" | "stopped" | "failed" => Tone::of_state(state),
            _ => Tone::Busy,
        };
        // The spinner takes two columns, and the name is followed by two spaces.
        let indent = name_len + 4;
        let width = usize::from(console::Term::stderr().size().1).saturating_sub(indent);
        let lines: Vec<_> = wrap(state, width).iter().map(|line| tone.paint(line).for_stderr().to_string()).collect();
        let message = format!("{service:name_len$}  {}", lines.join(&format!("\n{}", " ".repeat(indent))));
        if bar.is_finished() {
            bar.reset();
        }
        match state {
            "running" | "finished" | "scheduled" | "stopped" => bar.finish_with_message(message),
            _ => bar.set_message(message),
        }
        if self.bars.is_none() && !self.is_quiet {
            // Progress output is best effort.
            drop(print_line(&text));
        }
    }

    /// Prints why a task has failed, unless another task of the service has failed in the same way.
    pub(super) fn print_failure(&mut self, service: &str, cause: &str) {
        let text = format!("{service} {} {cause}", Tone::Bad.paint("failed:").for_stderr());
        if self.failures.insert(text.clone()) {
            self.print(&text);
        }
    }

    /// Prints the last lines of a task's log. `heading` is only printed if there are any.
    pub(super) async fn print_log(&self, client: &Client, task: &str, mut heading: Option<&str>) {
        let path = format!("/tasks/{task}/logs?stdout=1&stderr=1&tail={LOG_LINES}");
        let print = |text: String, _| {
            if let Some(heading) = heading.take() {
                self.print(heading);
            }
            self.print(&format!("    {}", text.trim_end()));
            Ok(())
        };
        // Ignore errors: a task has no log if its container was never created.
        drop(for_each_frame(client, &path, print).await);
    }

    /// Prints a message above the progress lines.
    pub(super) fn print(&self, text: &str) {
        match &self.bars {
            _ if self.is_quiet => {}
            // Ignore errors: printing only fails if the terminal was closed.
            Some(bars) => drop(bars.println(text)),
            None => print_note(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_model::TaskSpec;
    use skep_model::TaskState::{Complete, Failed, Ready, Running, Shutdown};
    use skep_model::task::RestartCondition::{self, Any, OnFailure};
    use skep_model::task::RestartPolicy;

    use super::*;

    /// Returns whether a service with one replica has converged, and its status text. `tasks`
    /// contains the state of each task and whether it should run. The monitor period is zero.
    fn state(condition: RestartCondition, tasks: &[(TaskState, bool)]) -> (bool, String) {
        let mut service = Service { id: "s".into(), ..Service::default() };
        service.spec.name = "shop_web".into();
        let restart_policy = Some(RestartPolicy { condition, ..RestartPolicy::default() });
        service.spec.task_template = Arc::new(TaskSpec { restart_policy, ..TaskSpec::default() });
        let task = |(index, &(state, should_run)): (usize, &(TaskState, bool))| {
            let desired_state = if should_run { Running } else { Shutdown };
            let mut task = Task { id: index.to_string(), slot: 1, desired_state, ..Task::default() };
            task.status.state = state;
            task.status.error = if state == Failed { "exit 1".into() } else { String::new() };
            task
        };
        let tasks: Vec<Task> = tasks.iter().enumerate().map(task).collect();
        let tasks: Vec<&Task> = tasks.iter().collect();
        let observed = assess("shop_web", &service, &tasks, &WaitArgs::default());
        let observed = ObservedServiceState { monitor: Duration::ZERO, ..observed };
        let waiter = StackConvergenceWaiter {
            filters: Filters::default(),
            prefix: "shop_".into(),
            old_task_ids: BTreeSet::new(),
        };
        let mut progress = ServiceProgress::default();
        waiter.update(&mut progress, &tasks, &observed);
        (progress.is_done, failure("shop_web", &progress, &observed).unwrap_or(progress.state))
    }

    #[test]
    fn services_are_done_when_they_run_or_have_finished() {
        assert_eq!(state(Any, &[]), (false, "starting".into()));
        assert_eq!(state(Any, &[(Running, true)]), (true, "running".into()));
        assert_eq!(state(OnFailure, &[(Complete, false)]), (true, "finished".into()));
        assert_eq!(state(OnFailure, &[(Failed, false), (Complete, false)]), (true, "finished".into()));
        assert_eq!(state(Any, &[(Complete, false)]), (false, "starting".into()), "it will be restarted");
    }

    #[test]
    fn service_fails_if_it_is_not_restarted_or_keeps_failing() {
        assert_eq!(
            state(RestartCondition::None, &[(Failed, false)]),
            (false, "service shop_web failed: shop_web.1: exit 1".into())
        );
        let twice = [(Failed, false), (Failed, false), (Ready, true)];
        assert_eq!(state(Any, &twice), (false, "starting".into()));
        let often = [[(Failed, false)].repeat(5), vec![(Ready, true)]].concat();
        let want = "service shop_web keeps failing: shop_web.1: exit 1 (its tasks continue to be restarted)";
        assert_eq!(state(Any, &often).1, want);
    }

    #[test]
    fn update_progress_counts_old_and_new_tasks() {
        let mut service = Service::default();
        service.spec.mode = skep_model::ServiceMode::Replicated { replicas: 3 };
        let mut new = Task { desired_state: Running, ..Task::default() };
        new.status.state = Running;
        let old = Task { spec: Arc::new(TaskSpec { force_update: 1, ..TaskSpec::default() }), ..new.clone() };
        let observed = assess("web", &service, &[&new, &old, &old], &WaitArgs::default());
        assert_eq!(describe(false, &observed), "updating, 1 of 3 tasks are up to date, 3 running");
    }
}
