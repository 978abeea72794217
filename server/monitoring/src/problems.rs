//! Gathers the explanation that `skep status` and `skep why` show.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use skep_api_types::monitoring::{ClusterTotals, Explanation};
use skep_http::caller::now;
use skep_http::query::is_on;
use skep_http::{ApiError, DaemonState, names, node_calls};
use skep_manager_core::applications::{self, git, services_of};
use skep_manager_core::nodes::reboots;
use skep_manager_core::problems::{self, TaskCounts, survival, task_counts};
use skep_manager_core::routes;
use skep_manager_core::services::autoscaling;
use skep_model::application::ReleaseState;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::suggestion::suggest;
use skep_model::{Node, Service};
use skep_orchestrator::rebalance;
use skep_raft_store::{Key, Tables, compute};

/// Number of lines of a failed task's log that a problem gets.
const LOG_LINES: usize = 10;
const LINE_LEN_MAX: usize = 500;
/// Maximum number of problems that get a log in one response.
const LOGS_MAX: usize = 10;
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[derive(Debug)]
pub struct ProblemQuery {
    /// The name of a service, an application or a node. Empty for the whole cluster.
    subject: String,
    /// The application in whose directory the client runs. `subject` may be one of its short names.
    application: String,
    /// Whether to add the last lines of the logs of failed tasks.
    logs: String,
    /// Whether to say if the cluster would survive the loss of a node.
    survival: String,
}

/// Returns the problems and the notes that a query asks for.
pub async fn explanation(state: &DaemonState, query: ProblemQuery) -> Result<Explanation, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let reachable = manager.reachable().await;
    let mut explanation = compute(|| select(&tables, problems::find(&tables, &reachable, now()), &query))?;
    compute(|| {
        problems::sort(&tables, &mut explanation.problems);
        problems::merge(&tables, &mut explanation.problems);
    });
    if query.subject.is_empty() {
        explanation.notes.extend(problems::single_point_of_failure(&tables, &reachable));
        explanation.notes.extend(skep_manager_core::managed_volumes::backup_note(&tables));
        explanation.notes.extend(skep_manager_core::operations::notes(&tables, now()));
        explanation.notes.extend(reboots::note(&tables));
        explanation.notes.extend(routes::pause_note(tables.services.iter()));
        explanation.notes.extend(rebalance::describe(tables.services.iter()));
        explanation.notes.extend(compute(|| service_notes(&tables, tables.services.iter())));
        explanation.notes.extend(problems::backup_notes(&tables, now()));
        explanation.notes.extend(applications::image_check::notes(&tables));
        explanation.totals = Some(compute(|| totals(&tables)));
    }
    if is_on(&query.survival) {
        let quorum = manager.quorum().await;
        explanation.survival = compute(|| survival::summary(&tables, &quorum, now()));
    }
    if is_on(&query.logs) {
        let with_task = explanation.problems.iter_mut().filter(|problem| !problem.task.is_empty()).take(LOGS_MAX);
        let read = async |problem: &mut Problem| problem.log = last_lines(state, &tables, &problem.task).await;
        futures::future::join_all(with_task.map(read).collect::<Vec<_>>()).await;
    }
    Ok(explanation)
}

/// Returns facts about services that are no problems now, but may explain one.
fn service_notes<'a>(tables: &Tables, services: impl Iterator<Item = &'a Arc<Service>>) -> Vec<String> {
    let notes = services.filter(|service| !service.removed && service.one_off.is_none()).flat_map(|service| {
        [
            problems::interruption_note(tables, service, now()),
            problems::restart_note(tables, service, now()),
            problems::idle_note(service),
            problems::dependency_note(tables, service),
            problems::socket_warning(tables, service.owner, &service.spec),
            skep_manager_core::managed_volumes::pause_note(tables, service),
        ]
    });
    skep_model::list::shortened(notes.flatten())
}

fn totals(tables: &Tables) -> ClusterTotals {
    let mut totals = ClusterTotals {
        nodes: tables.nodes.len() as u64,
        ready_nodes: tables.nodes.iter().filter(|node| node.status.state == skep_model::NodeState::Ready).count()
            as u64,
        managers: tables.nodes.find(Key::Manager).count() as u64,
        ..ClusterTotals::default()
    };
    for service in tables.services.iter().filter(|service| !service.removed && service.one_off.is_none()) {
        totals.services += 1;
        if !service.spec.mode.is_job() {
            let counts = task_counts(tables, service);
            totals.running_tasks += counts.running;
            totals.desired_tasks += counts.desired;
        }
    }
    totals
}

/// Returns the end of a task's log. It is empty if the task's node does not answer.
pub async fn last_lines(state: &DaemonState, tables: &Tables, task: &str) -> Vec<String> {
    let node = task.parse().ok().and_then(|id| tables.nodes.get(tables.tasks.get(id)?.node_id?));
    let path = format!("/skep/v1/tasks/{task}/container-log?stdout=1&stderr=1&tail={LOG_LINES}");
    let asking =
        node_calls::ask_all::<skep_log_drivers::LogLine>(state, Vec::from_iter(node.cloned()), &path, LOG_LINES);
    let answers = tokio::time::timeout(LOG_TIMEOUT, asking).await.unwrap_or_default();
    let lines = answers.into_iter().filter_map(|(_, lines)| lines).flatten();
    let plain = lines
        .map(|line| String::from_utf8_lossy(&skep_log_archive::without_colours(line.text.as_bytes())).into_owned());
    plain.map(|text| format!("{:.LINE_LEN_MAX$}", text.trim_end())).collect()
}

/// Returns the problems of some services, after those of the nodes that have caused them.
#[must_use]
pub fn of_services(all: &[Problem], is_selected: impl Fn(&str) -> bool) -> Vec<Problem> {
    let is_own = |problem: &Problem| problem.services.iter().any(|name| is_selected(name));
    let is_cause = |cause: &Problem| {
        matches!(cause.key.kind, ProblemKind::Down | ProblemKind::Condition(_))
            && all.iter().any(|problem| problem.node == cause.node && is_own(problem))
    };
    all.iter().filter(|problem| is_own(problem) || is_cause(problem)).cloned().collect()
}

fn select(tables: &Tables, all: Vec<Problem>, query: &ProblemQuery) -> Result<Explanation, ApiError> {
    let name = names::split_replica(&query.subject).0;
    if name.is_empty() {
        let services = counted(tables.services.iter().filter(|service| !service.removed).count(), "service");
        return Ok(Explanation {
            summary: format!("the cluster has {} and {services}", counted(tables.nodes.len(), "node")),
            problems: all,
            ..Explanation::default()
        });
    }
    // A Compose file often has a service with the name of the application.
    let application = tables.applications.by_name(name).filter(|application| is_in_use(tables, application));
    if let Some(service) = names::find(tables, &query.application, name).filter(|_| application.is_none()) {
        let problems = of_service(tables, &all, service);
        return Ok(Explanation {
            summary: describe_service(tables, service),
            problems,
            notes: autoscaling::explain(service, now())
                .into_iter()
                .chain(rebalance::describe([service].into_iter()))
                .chain(routes::pause_note([service].into_iter()))
                .chain(service_notes(tables, [service].into_iter()))
                .collect(),
            ..Explanation::default()
        });
    } else if let Some(application) = application {
        return Ok(explain_application(tables, &all, application));
    } else if let Ok(node) = skep_http::lookup::find_node(tables, &query.subject) {
        return Ok(explain_node(tables, all, node));
    }
    let services = || tables.services.iter().filter(|service| !service.removed);
    let matching: Vec<_> = services().filter(|service| names::short_name(tables, service) == Some(name)).collect();
    if let [only] = matching[..] {
        return select(tables, all, &ProblemQuery { subject: only.spec.name.clone(), ..ProblemQuery::default() });
    }
    let known = services()
        .flat_map(|it| [Some(it.spec.name.as_str()), names::short_name(tables, it), tables.application_name(it.owner)]);
    let known = known.flatten().chain(tables.nodes.iter().map(|node| node.description.hostname.as_str()));
    Err(ApiError::not_found(match matching.first() {
        Some(first) => format!("several services have the name {name}: use a full name, such as {}", first.spec.name),
        None => format!("no service, application or node has the name {name}{}", suggest(name, known)),
    }))
}

/// Returns whether an application is more than a record of its former volumes.
fn is_in_use(tables: &Tables, application: &skep_model::Application) -> bool {
    application.current > 0
        || application.removal.is_some()
        || application.preview().is_some()
        || services_of(tables, application).next().is_some()
        || git::source_of(tables, application.id).is_some()
}

fn explain_node(tables: &Tables, mut problems: Vec<Problem>, node: &Node) -> Explanation {
    problems.retain(|problem| problem.node == node.display_name());
    // The problems of services refer to this very explanation.
    let own_command = format!("skep why {}", node.display_name());
    for problem in &mut problems {
        problem.remedy.steps.retain(|step| !step.commands.contains(&own_command));
    }
    Explanation { summary: describe_node(tables, node), problems, ..Explanation::default() }
}

/// Returns a text such as "1 node" or "3 nodes".
fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn describe_service(tables: &Tables, service: &Service) -> String {
    let (name, TaskCounts { running, desired, completed }) = (&service.spec.name, task_counts(tables, service));
    match service.spec.mode.is_job() {
        _ if service.stopped => format!("service {name} is stopped: 'skep start {name}' starts it"),
        true => format!("job {name} has {running} running and {completed} completed tasks"),
        false => format!("service {name} runs {running} of {desired} tasks"),
    }
}

fn describe_node(tables: &Tables, node: &Node) -> String {
    let tasks = counted(tables.tasks_of_node(node.id).filter(|task| task.is_runnable()).count(), "task");
    let name = node.display_name();
    let state = node.status.state.as_str();
    let availability = node.spec.availability.as_str();
    format!("node {name} is {state}, has the availability {availability}, and has {tasks}")
}

/// Returns the problems of a service, and their causes. `all` are those of the cluster, which leave out the tasks of previews.
#[must_use]
pub fn of_service(tables: &Tables, all: &[Problem], service: &Service) -> Vec<Problem> {
    let mut problems = of_services(all, |name| name == service.spec.name);
    problems.extend(problems::causes_of(tables, all, &problems));
    if tables.is_temporary(service.owner) {
        problems.extend(problems::of_service(tables, service, now()));
    }
    problems
}

/// Returns the problems of an application, its services and its repository.
#[must_use]
pub fn of_application(tables: &Tables, all: &[Problem], application: &skep_model::Application) -> Vec<Problem> {
    let is_own = |service: &str| tables.service_of(application.owner(), service).is_some();
    let mut problems = of_services(all, is_own);
    let is_about_it = |problem: &&Problem| problem.key.subject == ProblemSubject::Application(application.id);
    problems.extend(all.iter().filter(is_about_it).filter(|problem| problem.services.is_empty()).cloned());
    // The problems of a preview are not those of the cluster.
    if let Some(preview) = application.preview() {
        problems.extend(preview.stop_reason.iter().map(|reason| {
            let title = format!("preview {} was stopped", preview.name);
            Problem::new(reason)
                .about(ProblemSubject::Application(application.id), ProblemKind::PreviewStopped, title)
                .with_remedy(Remedy::run(
                    "Push again, or start it by hand",
                    format!("skep preview up {}", preview.name),
                ))
        }));
        problems.extend(services_of(tables, application).flat_map(|it| problems::of_service(tables, it, now())));
    }
    problems::sort(tables, &mut problems);
    problems
}

fn explain_application(tables: &Tables, all: &[Problem], application: &skep_model::Application) -> Explanation {
    let name = &application.name;
    let mut problems = of_application(tables, all, application);
    let mut summary =
        format!("application {name} has {}", counted(services_of(tables, application).count(), "service"));
    if application.current > 0 {
        summary += &format!(", at release {}", application.current);
        let newest = applications::releases(tables, application).pop().filter(|it| it.number != application.current);
        let outcome =
            if newest.is_some_and(|it| it.preparation.is_held) { "was not deployed" } else { "was rolled back" };
        if let Some((number, ReleaseState::Failed(failure))) = newest.map(|release| (release.number, &release.state))
            && problems.iter().all(|problem| problem.key.kind != ProblemKind::Rollback(number))
        {
            let plain = || {
                Problem::new(&failure.cause).with_remedy(Remedy::run("When it is ready, deploy it again", "skep up"))
            };
            let then = failure.problem.as_deref().cloned().unwrap_or_else(plain);
            problems.push(Problem { title: format!("release {number} {outcome}"), cause: then.to_string(), ..then });
        }
    }
    let mut notes = service_notes(tables, services_of(tables, application));
    notes.extend(services_of(tables, application).flat_map(|service| autoscaling::explain(service, now())));
    notes.extend(routes::pause_note(services_of(tables, application)));
    Explanation { summary, problems, notes, ..Explanation::default() }
}
