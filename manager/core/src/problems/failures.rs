//! Explains why tasks fail, and detects crash loops.

use std::time::Duration;

use skep_model::application::Fallback;
use skep_model::problem::Problem;
use skep_model::remedy::Remedy;
use skep_model::task::{Eviction, FailureKind, Interruption, RestartCondition};
use skep_model::units::describe_duration;
use skep_model::{Service, Task, TaskSpec, TaskState, Timestamp};
use skep_tables::Tables;

use super::nodes;
use crate::managed_volumes::mounts::uses_local_volumes;
use skep_orchestrator::single_runs;

/// A service is in a crash loop after this many failures within [`LOOP_WINDOW`].
const LOOP_FAILURES: usize = 3;
const LOOP_WINDOW: Duration = Duration::from_secs(3600);
/// A crash loop ends after this time without a failure, or after twice its interval if that is longer.
const LOOP_END: Duration = Duration::from_secs(60);
/// How long a note reports an interruption.
const INTERRUPTION_REPORT_TIME: Duration = Duration::from_secs(24 * 3600);
/// The exit codes after SIGKILL and SIGTERM, which usually come from outside of the program.
const STOP_SIGNAL_CODES: [i32; 2] = [137, 143];
const SECRETS_DIR: &str = "/run/secrets/";

/// Returns whether a task has ended although it should run.
pub(super) fn has_failed(task: &Task) -> bool {
    let condition = task.spec.restart_policy.as_ref().map(|policy| policy.condition).unwrap_or_default();
    let must_run = task.job_iteration.is_none() && condition == RestartCondition::Any;
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
        || task.status.state == TaskState::Complete && must_run && !task.has_ended_on_purpose()
}

/// Returns the failed tasks with this spec, and the past failures of all such tasks, oldest first.
pub(super) fn failed_with(spec: &TaskSpec, tasks: &[&Task]) -> Vec<Task> {
    let mut failed = Vec::new();
    let may_have_failed = |task: &&&Task| has_failed(task) || !task.status.past_failures.is_empty();
    for &task in tasks.iter().filter(may_have_failed).filter(|task| *task.spec == *spec) {
        // A failing health check has interrupted nothing while the task goes on.
        let has_interrupted = |run: &Task| run.status.failure != FailureKind::Unhealthy || !task.is_runnable();
        failed.extend(task.past_runs().filter(has_interrupted).chain([task.clone()]).filter(has_failed));
    }
    failed.sort_by_key(|task| task.status.timestamp);
    failed
}

/// Explains the latest failure of a task with the service's current spec.
pub(super) fn of_latest(tables: &Tables, service: &Service, tasks: &[&Task]) -> Option<Problem> {
    let spec = &service.spec.task_template;
    let unhealthy = || tasks.iter().filter(|task| task.spec == *spec).flat_map(|task| task.past_runs()).last();
    let latest = failed_with(spec, tasks).pop().or_else(|| unhealthy().filter(has_failed))?;
    Some(explain(tables, service, &latest, tasks))
}

/// Explains the failures of a service whose tasks run at the moment, but will probably fail again.
pub(super) fn crash_loop(tables: &Tables, service: &Service, tasks: &[&Task], now: Timestamp) -> Option<Problem> {
    let mut failed = failed_with(&service.spec.task_template, tasks);
    let latest = failed.last()?.clone();
    failed.retain(|task| task.slot == latest.slot && now.since(task.status.timestamp) < LOOP_WINDOW);
    let first = failed.first().filter(|_| failed.len() >= LOOP_FAILURES)?;
    let interval = latest.status.timestamp.since(first.status.timestamp) / u32::try_from(failed.len() - 1).ok()?;
    (now.since(latest.status.timestamp) < LOOP_END.max(interval * 2)).then(|| explain(tables, service, &latest, tasks))
}

/// Explains why a running task is unhealthy, if one is.
pub(super) fn unhealthy(tables: &Tables, service: &Service, tasks: &[&Task]) -> Option<Problem> {
    let task = tasks.iter().find(|task| task.is_runnable() && task.status.unhealthy)?;
    let name = &service.spec.name;
    let node = tables.nodes.get(task.node_id?)?.display_name();
    let mut remedy = Remedy::run("Read its log, and check the services that it needs", format!("skep logs {name}"));
    if !service.spec.restart_unhealthy {
        remedy = remedy
            .and(Remedy::run("If it hangs, restart it", format!("skep restart {name}")))
            .and(Remedy::say("To restart it whenever it is unhealthy, set 'x-restart-unhealthy: true'"));
    }
    let evidence = vec![format!("{} on node {node}: {}", task.slot_name(), task.status.message)];
    Some(Problem { evidence, task: task.id.to_string(), ..Problem::new("its health check fails").with_remedy(remedy) })
}

/// Explains that the kernel has killed processes in a task whose main process goes on.
pub(super) fn killed_processes(tables: &Tables, tasks: &[&Task]) -> Option<Problem> {
    let (task, node, count) = tasks.iter().filter(|task| task.is_runnable()).find_map(|task| {
        let node = tables.nodes.get(task.node_id?)?;
        Some((task, node.display_name(), node.description.oom_kills.get(&task.id)?))
    })?;
    let limit = task.spec.resources.limits.as_ref().map(|limits| limits.memory_bytes).filter(|limit| !limit.is_zero());
    let (fact, remedy) = match limit {
        Some(limit) => (
            format!("its memory limit is {limit}"),
            "Raise deploy.resources.limits.memory, or make the program use less",
        ),
        None => (
            "it has no memory limit".to_owned(),
            "Set deploy.resources.limits.memory for the services of that node, or add memory",
        ),
    };
    let cause = format!(
        "the kernel has killed {count} of the processes of {} on node {node} for lack of memory. Its main process goes on",
        task.slot_name()
    );
    Some(Problem { evidence: vec![fact], ..Problem::new(cause).with_remedy(Remedy::say(remedy)) })
}

/// Explains why a running task has no network, if one has none.
pub(super) fn lost_network(service: &Service, tasks: &[&Task]) -> Option<Problem> {
    let task = tasks.iter().find(|task| task.is_runnable() && task.status.has_lost_network)?;
    let provider = task.spec.network_provider()?;
    let cause = format!("it shares the network of {provider}, which has stopped. Its restart policy forbids a restart");
    Some(Problem::new(cause).with_remedy(Remedy::run("Run it again", single_runs::command_to_repeat(service))))
}

/// Explains a run that is not repeated, although its node is lost or was removed.
pub(super) fn lost_run(tables: &Tables, service: &Service, tasks: &[&Task], now: Timestamp) -> Option<Problem> {
    let again = single_runs::command_to_repeat(service);
    // A task with data has to wait for its node in any case.
    if let Some(task) = tasks.iter().find(|task| single_runs::is_lost(tables, task, now) && !uses_local_volumes(task)) {
        let node = tables.nodes.get(task.node_id?)?.display_name();
        let cause = format!("node {node} is down, and may still run it. Its restart policy forbids a second run");
        let remedy = Remedy::say(format!("Bring node {node} back")).or(Remedy::run("Run it again", again));
        return Some(Problem { node, ..Problem::new(cause).with_remedy(remedy) });
    }

    let is_last = |task: &Task| {
        tasks.iter().all(|other| other.slot != task.slot || other.meta.spec_version <= task.meta.spec_version)
    };
    let is_orphan = |task: &Task| task.status.state == TaskState::Orphaned && task.desired_state < TaskState::Remove;
    tasks.iter().find(|task| task.spec.forbids_restart() && is_orphan(task) && is_last(task))?;
    let cause = "its node was removed from the cluster. Its restart policy forbids a second run";
    Some(Problem::new(cause).with_remedy(Remedy::run("Run it again", again)))
}

/// Describes the failure of a task as an event in the past. Returns `None` if the task has left no cause.
pub(crate) fn of_failed_task(tables: &Tables, service: &Service, task: &Task) -> Option<Problem> {
    let tasks: Vec<&Task> = tables.tasks_of_service(service.id).map(|task| &**task).collect();
    let reason = explain(tables, service, task, &tasks);
    if reason.cause.is_empty() {
        return None;
    }
    let name = &service.spec.name;
    Some(Problem { title: format!("service {name} failed"), services: vec![name.clone()], ..reason })
}

/// Explains the failure of `task`. `tasks` are all tasks of its service.
pub(super) fn explain(tables: &Tables, service: &Service, task: &Task, tasks: &[&Task]) -> Problem {
    let node = task.node_id.and_then(|id| tables.nodes.get(id));
    let node_name = node.map(|node| node.display_name()).unwrap_or_default();
    if let Some(interruption) = task.status.interruption {
        return interrupted(service, task, interruption, node_name);
    }
    let full_disk =
        node.filter(|node| nodes::is_full(node.description.disk)).and_then(|node| nodes::full_disk(tables, node));
    let of_disk = full_disk.or_else(|| super::conditions::of_unusable_disk(node?));
    let has_own_cause =
        task.status.failure == FailureKind::OutOfMemory || task.status.eviction == Some(Eviction::DiskShortage);
    let mut reason = match of_disk.filter(|_| !has_own_cause) {
        Some(full) => Problem { cause: full.to_string(), node: node_name.clone(), ..full },
        None => by_kind(tables, service, task, &node_name),
    };
    if !task.status.error.is_empty() && !reason.cause.contains(&task.status.error) {
        reason.evidence.push(format!("{} on node {node_name}: {}", task.slot_name(), task.status.error));
    }
    let failed = failed_with(&task.spec, tasks);
    if let [first, .., last] = &failed[..] {
        let count = failed.len();
        let time = last.status.timestamp.since(first.status.timestamp);
        reason.evidence.push(format!("its last {count} failures were within {}", describe_duration(time)));
    }
    let has_log = task.status.state != TaskState::Rejected;
    Problem { task: if has_log { task.id.to_string() } else { String::new() }, ..reason }
}

/// Explains the end of a task that neither its program nor its settings have caused.
fn interrupted(service: &Service, task: &Task, interruption: Interruption, node: String) -> Problem {
    let name = &service.spec.name;
    let check = match interruption {
        Interruption::HostFailure => {
            Remedy::run(format!("If you do not know why, read the log of the last boot on {node}"), "journalctl -b -1")
        }
        Interruption::LeaseEnded => Remedy::say(format!("Check the managers, and the network between them and {node}")),
        Interruption::HostShutdown | Interruption::ContainerRemoved => Remedy::default(),
    };
    let policy = task.spec.restart_policy.clone().unwrap_or_default();
    let may_give_up = policy.condition == RestartCondition::None || policy.max_attempts.is_some_and(|count| count > 0);
    let next = if !may_give_up || task.status.state == TaskState::Shutdown && !task.spec.forbids_restart() {
        Remedy::say("The cluster starts a new task by itself")
    } else if service.spec.schedule.is_some() {
        Remedy::run("Wait for the next run, or start one", format!("skep service trigger {name}"))
    } else {
        Remedy::run("Start it again", format!("skep restart {name}"))
    };
    let cause = format!("its task on node {node} was interrupted: {}", interruption.describe());
    Problem { node, ..Problem::new(cause).with_remedy(check.and(next)) }
}

/// Describes the latest recent interruption of a service's tasks. The service may run again by now.
#[must_use]
pub fn interruption_note(tables: &Tables, service: &Service, now: Timestamp) -> Option<String> {
    let interrupted = tables.tasks_of_service(service.id).filter_map(|task| Some((task, task.status.interruption?)));
    let (task, interruption) = interrupted.max_by_key(|(task, _)| task.status.timestamp)?;
    let age = Some(now.since(task.status.timestamp)).filter(|age| *age < INTERRUPTION_REPORT_TIME)?;
    let node = tables.nodes.get(task.node_id?)?.display_name();
    let slot = task.slot_name();
    let age = describe_duration(age);
    Some(format!("{slot} on node {node} was found interrupted {age} ago: {}", interruption.describe()))
}

/// Describes the latest recent exit after which a node has restarted a container of the service.
#[must_use]
pub fn restart_note(tables: &Tables, service: &Service, now: Timestamp) -> Option<String> {
    let live = tables.tasks_of_service(service.id).filter(|task| task.is_runnable());
    let failures = live.flat_map(|task| task.status.past_failures.iter().map(move |failure| (task, failure)));
    let exits = failures.filter(|(_, failure)| failure.kind != FailureKind::Unhealthy && !failure.error.is_empty());
    let (task, exit) = exits.max_by_key(|(_, failure)| failure.stored_at)?;
    let age = Some(now.since(exit.stored_at)).filter(|age| *age < INTERRUPTION_REPORT_TIME)?;
    let node = tables.nodes.get(task.node_id?)?.display_name();
    Some(format!("{} on node {node} was restarted {} ago: {}", task.slot_name(), describe_duration(age), exit.error))
}

/// Returns the state to which a service's application returns if its release fails now.
pub(super) fn fallback<'a>(tables: &'a Tables, service: &Service) -> Option<&'a Fallback> {
    tables.application(service.owner)?.rollout.as_ref()?.fallback.as_ref()
}

fn image_remedy(image: &str) -> Remedy {
    // A name only gets a digest if a registry or a node had the image.
    let check = if image.contains('@') {
        Remedy::say("Check that the node reaches the registry, or a node that has the image (UDP port 7946)")
            .and(Remedy::say("If nobody has the image any more, build or pull it again, and deploy it"))
    } else {
        Remedy::say("Check the name and the tag")
    };
    check.and(Remedy::run("For a private image, give the cluster a login", "skep registry login -u USER REGISTRY"))
}

fn by_kind(tables: &Tables, service: &Service, task: &Task, node: &str) -> Problem {
    let status = &task.status;
    let name = &service.spec.name;
    let limit = task.spec.resources.limits.as_ref().map(|limits| limits.memory_bytes).filter(|limit| !limit.is_zero());
    let code = status.container_status.as_ref().map_or(0, |container| container.exit_code);
    // A rollback removes a new service, with its log.
    let read_log = match fallback(tables, service).filter(|good| good.spec.service(name).is_none()) {
        Some(_) => Remedy::say("To keep the service and its whole log, deploy with --no-rollback"),
        None => Remedy::run("Read the whole log", format!("skep logs {name}")),
    };
    let (cause, remedy) = match (status.failure, limit, missing_secret(tables, &task.spec)) {
        (FailureKind::OutOfMemory, ..) if let Some(largest) = &status.host_shortage => (
            format!("node {node} ran out of memory, and its largest user was {largest}"),
            Remedy::say("Set deploy.resources.limits.memory for the largest user, or add memory"),
        ),
        _ if status.eviction == Some(Eviction::DiskShortage) => (
            format!("node {node} has removed its container: {}", status.error),
            Remedy::run("See what uses the space", format!("skep --node {node} system df")),
        ),
        (FailureKind::OutOfMemory, Some(limit), _) => (
            format!("it ran out of memory at its limit of {limit}"),
            Remedy::say("Raise deploy.resources.limits.memory, or make the program use less"),
        ),
        (FailureKind::OutOfMemory, None, _) => (
            format!("it has no memory limit, and node {node} ran out of memory"),
            Remedy::say("Set deploy.resources.limits.memory for the services of that node, or add memory"),
        ),
        (FailureKind::Image, ..) => {
            (format!("node {node} could not get its image: {}", status.error), image_remedy(&task.spec.container.image))
        }
        (.., Some(secret)) => (
            format!("it failed, and lacked the secret {secret} that its settings refer to"),
            Remedy::say(format!("Create the secret if necessary, and list {secret} under 'secrets' of the service")),
        ),
        (FailureKind::Unhealthy, ..) if status.state == TaskState::Starting && task.keeps_starting => (
            "its health check has not passed yet. The task goes on, because it may be recovering its data".to_owned(),
            Remedy::run("See its progress", format!("skep logs {name}"))
                .and(Remedy::run("If it hangs, restart it", format!("skep restart {name}"))),
        ),
        (FailureKind::Unhealthy, ..) if task.follows_compose && service.spec.restart_unhealthy => (
            "its health check failed, and x-restart-unhealthy restarts its container".to_owned(),
            read_log.and(Remedy::say("If a restart does not help, remove x-restart-unhealthy")),
        ),
        (FailureKind::Unhealthy, ..) if status.error.contains("not found") => (
            "its health check failed".to_owned(),
            Remedy::say("Check that the image has the program that healthcheck.test runs"),
        ),
        (FailureKind::Unhealthy, ..) => (
            "its health check failed".to_owned(),
            Remedy::say("If the program is only slow to start, raise healthcheck.start_period").and(read_log),
        ),
        _ if status.state == TaskState::Complete => (
            "its command exited with code 0".to_owned(),
            Remedy::say("Make the program run in the foreground")
                .and(Remedy::say("If it should run once, set 'restart: on-failure'")),
        ),
        _ if STOP_SIGNAL_CODES.contains(&code) && status.failure != FailureKind::Start => (
            format!("its program was ended by signal {} (exit code {code})", code - 128),
            Remedy::run(format!("See whether somebody has stopped its container on node {node}"), "skep audit-log")
                .and(read_log),
        ),
        _ if code != 0 && status.failure != FailureKind::Start => {
            (format!("its program exited with code {code}"), read_log)
        }
        _ => (status.error.clone(), Remedy::say("Correct the settings of the service, and deploy it again")),
    };
    Problem::new(cause).with_remedy(remedy)
}

/// Returns the name of a secret that no longer exists, or of a file in `/run/secrets` that a variable or
/// an argument names although nothing provides it.
fn missing_secret(tables: &Tables, spec: &TaskSpec) -> Option<String> {
    let container = &spec.container;
    if let Some(gone) = container.secrets.iter().find(|secret| tables.secrets.get(secret.secret_id).is_none()) {
        return Some(gone.secret_name.clone());
    }
    let files = container
        .secrets
        .iter()
        .map(|secret| &secret.file.name)
        .chain(container.configs.iter().map(|config| &config.file.name));
    let files: Vec<&str> = files.map(|name| name.trim_start_matches(SECRETS_DIR)).collect();
    let is_provided = |name: &str| {
        let path = format!("{SECRETS_DIR}{name}");
        files.iter().any(|file| file.split('/').next() == Some(name))
            || container.mounts.iter().any(|mount| path.starts_with(&mount.target) || mount.target.starts_with(&path))
    };
    let texts = container.env.iter().chain(&container.command).chain(&container.args);
    let names = texts.flat_map(|text| text.split(SECRETS_DIR).skip(1));
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    let mut names = names.filter_map(|rest| rest.split(|c| !is_in_name(c)).next());
    names.find(|name| !name.is_empty() && !is_provided(name)).map(str::to_owned)
}
