//! The parts that several pages have in common.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use askama::Template;
use askama::filters::HtmlSafe;
use skep_manager_core::problems::{Effect, TaskCounts, effect, merge, task_counts};
use skep_model::port::{PortRange, Protocol, service_ranges};
use skep_model::problem::{Problem, ProblemKey};
use skep_model::task::Slot;
use skep_model::{Service, Task, TaskState, Timestamp};
use skep_raft_store::Tables;

use crate::snapshot::Snapshot;

/// Maximum number of rows in a list of tasks.
const TASKS_MAX: usize = 100;
/// Maximum number of rows for tasks that have ended without a failure.
const STOPPED_TASKS_MAX: usize = 3;
/// Maximum number of problems on a page.
const PROBLEMS_MAX: usize = 20;
/// Number of problems whose details are visible without a click.
const EXPANDED_PROBLEMS: usize = 2;

/// The colour of a state, as the name of a class in the style sheet.
pub(super) type Tone = &'static str;
pub(super) const GOOD: Tone = "good";
pub(super) const BUSY: Tone = "busy";
pub(super) const WARN: Tone = "warn";
pub(super) const BAD: Tone = "bad";
pub(super) const IDLE: Tone = "idle";

/// A state, as a coloured dot and a word.
#[derive(Clone, Copy, Template)]
#[template(ext = "html", source = r#"<span class="state {{ self.0 }}">{{ self.1 }}</span>"#)]
pub(super) struct Badge(pub(super) Tone, pub(super) &'static str);

/// A time. The browser shows the distance from now, so the page does not change as time passes.
#[derive(Template)]
#[template(ext = "html", source = r#"{% if let Some(it) = self.0 %}<time datetime="{{ it }}"></time>{% endif %}"#)]
pub(super) struct Time(pub(super) Option<Timestamp>);

/// The share of a resource that is in use.
#[derive(Template)]
#[template(path = "meter.html")]
pub(super) struct Meter {
    /// `None` if the node has not reported it.
    pub(super) percent: Option<u8>,
    /// The capacity, with its unit.
    pub(super) total: String,
}

impl Meter {
    const fn tone(&self) -> Tone {
        match self.percent {
            Some(90..) => BAD,
            Some(75..) => WARN,
            Some(_) | None => IDLE,
        }
    }
}

#[derive(Template)]
#[template(path = "charts.html")]
pub(super) struct Charts {
    kind: &'static str,
    /// The objects from which the visitor chooses.
    objects: Vec<Charted>,
}

/// An object with metrics, and the logs and events that belong to it. An empty name stands for all.
pub(super) struct Charted {
    name: String,
    application: String,
    service: String,
}

impl Charted {
    pub(super) fn new(name: String, tables: &Tables, service: Option<&Service>) -> Self {
        Self {
            name,
            application: service.and_then(|it| tables.application_name(it.owner)).unwrap_or_default().to_owned(),
            service: service.map(|it| it.spec.name.clone()).unwrap_or_default(),
        }
    }
}

impl Charts {
    pub(super) const fn new(kind: &'static str, objects: Vec<Charted>) -> Self {
        Self { kind, objects }
    }

    /// Returns `None` if there are no routes.
    pub(super) fn of_routes<'a>(
        tables: &Tables,
        routes: impl Iterator<Item = (Option<&'a Service>, &'a skep_model::route::Route)>,
    ) -> Option<Self> {
        let mut objects: Vec<_> =
            routes.map(|(service, route)| Charted::new(route.address(), tables, service)).collect();
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        (!objects.is_empty()).then(|| Self::new("route", objects))
    }
}

#[derive(Template)]
#[template(path = "problems.html")]
pub(super) struct Problems {
    shown: Vec<(Tone, Problem)>,
    hidden: usize,
    /// The number of problems whose details are visible without a click.
    pub(super) expanded: usize,
}

impl Problems {
    pub(super) fn new(snapshot: &Snapshot, all: impl IntoIterator<Item = Problem>) -> Self {
        let with_tone = |problem: Problem| {
            let tone = match effect(&snapshot.tables, &problem) {
                Effect::Preview => IDLE,
                Effect::NotUpdated | Effect::Other => WARN,
                _ => BAD,
            };
            (tone, problem)
        };
        let mut all = Vec::from_iter(all);
        merge(&snapshot.tables, &mut all);
        let mut all = all.into_iter();
        Self {
            shown: all.by_ref().take(PROBLEMS_MAX).map(with_tone).collect(),
            hidden: all.count(),
            expanded: EXPANDED_PROBLEMS,
        }
    }

    /// Returns the problems whose keys are selected.
    pub(super) fn with_keys(snapshot: &Snapshot, is_shown: fn(&ProblemKey) -> bool) -> Self {
        Self::new(snapshot, snapshot.problems.iter().filter(|problem| is_shown(&problem.key)).cloned())
    }

    /// Returns a number for the ID of a problem's HTML element, which keeps its state when the page changes.
    fn element_id(problem: &Problem) -> u64 {
        let mut hasher = DefaultHasher::new();
        problem.key.hash(&mut hasher);
        hasher.finish()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.shown.is_empty()
    }
}

/// A sentence in which the commands between single quotes are shown as code.
#[derive(Template)]
#[template(
    ext = "html",
    source = "{% for (text, code) in self.0 %}{{ text }}{% if !code.is_empty() %}<code>{{ code }}</code>{% endif %}{% endfor %}"
)]
pub(super) struct Prose<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Prose<'a> {
    pub(super) fn new(mut text: &'a str) -> Self {
        let mut parts = Vec::new();
        while let Some(start) = ["'skep ", "'journalctl "].iter().filter_map(|start| text.find(start)).min()
            && let Some((command, rest)) = text[start + 1..].split_once('\'')
        {
            parts.push((&text[..start], command));
            text = rest;
        }
        parts.push((text, ""));
        Self(parts)
    }
}

pub(super) struct Address {
    pub(super) text: String,
    /// Empty if a browser cannot open the address.
    pub(super) url: String,
}

pub(super) struct ServiceRow {
    pub(super) name: String,
    /// The name in the Compose file.
    pub(super) short_name: String,
    pub(super) state: Badge,
    /// The running and the desired tasks, or the schedule.
    pub(super) tasks: String,
    pub(super) image: String,
    pub(super) addresses: Vec<Address>,
    /// During an update: the tasks that run the new spec, and all tasks.
    pub(super) progress: Option<(usize, u64)>,
}

impl ServiceRow {
    pub(super) fn new(snapshot: &Snapshot, service: &Service) -> Self {
        let tables = &snapshot.tables;
        let spec = &service.spec;
        let TaskCounts { running, desired, .. } = task_counts(tables, service);
        let is_updating = service.update_status.as_ref().is_some_and(|update| update.state.is_in_progress());
        let has_problem = if tables.is_temporary(service.owner) {
            skep_monitoring::problems::of_service(tables, &snapshot.problems, service)
                .iter()
                .any(Problem::is_of_service)
        } else {
            snapshot.problems.iter().any(|problem| problem.is_of_service() && problem.services.contains(&spec.name))
        };
        let has_completed = |task: &Arc<Task>| task.status.state == TaskState::Complete;
        let state = match (spec.mode.is_job(), running) {
            _ if service.stopped => Badge(IDLE, "stopped"),
            _ if is_updating => Badge(BUSY, "updating"),
            (true, _) if has_problem => Badge(BAD, "failed"),
            (false, 0) if has_problem => Badge(BAD, "down"),
            _ if has_problem => Badge(WARN, "degraded"),
            (_, 1..) => Badge(GOOD, "running"),
            _ if spec.schedule.is_some() => Badge(IDLE, "scheduled"),
            _ if tables.tasks_of_service(service.id).any(has_completed) => Badge(IDLE, "finished"),
            _ => Badge(IDLE, "no tasks"),
        };
        let is_updated = |task: &&Arc<Task>| {
            task.status.state == TaskState::Running && task.is_runnable() && task.spec == spec.task_template
        };
        let short_name = tables
            .application_name(service.owner)
            .and_then(|application| spec.name.strip_prefix(application)?.strip_prefix('_'));
        Self {
            name: spec.name.clone(),
            short_name: short_name.unwrap_or(&spec.name).to_owned(),
            state,
            tasks: if spec.mode.is_job() { "job".to_owned() } else { format!("{running}/{desired}") },
            image: without_digest(&spec.task_template.container.image).to_owned(),
            addresses: addresses(snapshot, service),
            progress: is_updating.then(|| (tables.tasks_of_service(service.id).filter(is_updated).count(), desired)),
        }
    }
}

fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

fn addresses(snapshot: &Snapshot, service: &Service) -> Vec<Address> {
    let routes = service.spec.routes.iter().filter(|route| route.redirect.is_empty());
    let routes = routes.map(|route| Address { text: route.address(), url: route.url() });
    let own =
        snapshot.tables.nodes.get(snapshot.node).and_then(|node| node.status.addr.parse::<std::net::IpAddr>().ok());
    let ports = service_ranges(service.endpoint.ports.iter().filter(|port| port.published_port != 0));
    let ports = ports.into_iter().map(|PortRange { kind: port, published, .. }| {
        let is_tcp = port.protocol == Protocol::Tcp;
        let url = own
            .filter(|_| is_tcp && published.first == published.last)
            .map(|host| format!("http://{}", std::net::SocketAddr::new(host, port.published_port)));
        Address { text: format!(":{published}{}", if is_tcp { "" } else { "/udp" }), url: url.unwrap_or_default() }
    });
    routes.chain(ports).collect()
}

#[derive(Template)]
#[template(path = "services.html")]
pub(super) struct ServiceTable {
    pub(super) rows: Vec<ServiceRow>,
}

impl ServiceTable {
    pub(super) fn new<'a>(snapshot: &Snapshot, services: impl IntoIterator<Item = &'a Arc<Service>>) -> Self {
        let listed = services.into_iter().filter(|service| !service.removed && service.one_off.is_none());
        let mut rows: Vec<_> = listed.map(|service| ServiceRow::new(snapshot, service)).collect();
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        Self { rows }
    }
}

/// Returns the name by which commands such as `skep exec` find a task.
pub(crate) fn replica_name(task: &Task) -> String {
    match task.slot {
        Slot::Replica(number) => format!("{}.{number}", task.service_name),
        Slot::Node(_) => task.service_name.clone(),
    }
}

pub(super) fn task_state(tables: &Tables, task: &Task) -> Badge {
    let is_lost = task.node_id.and_then(|id| tables.nodes.get(id)).is_some_and(|node| node.is_down_for(task.id));
    match task.status.state {
        state @ (TaskState::Failed | TaskState::Rejected) => Badge(BAD, state.as_str()),
        state if state.is_terminal() => Badge(IDLE, state.as_str()),
        _ if is_lost => Badge(WARN, "unknown"),
        _ if !task.desired_state.is_wanted() => Badge(BUSY, "stopping"),
        TaskState::Running if task.status.unhealthy => Badge(WARN, "unhealthy"),
        TaskState::Running => Badge(GOOD, "running"),
        TaskState::Starting if task.status.restarts > 0 => Badge(WARN, "restarting"),
        state => Badge(BUSY, state.as_str()),
    }
}

struct TaskRow<'a> {
    task: &'a Task,
    name: String,
    state: Badge,
    /// The name of its node.
    node: String,
    image: &'a str,
    has_log: bool,
    has_terminal: bool,
}

#[derive(Template)]
#[template(path = "tasks.html")]
pub(super) struct TaskTable<'a> {
    rows: Vec<TaskRow<'a>>,
    hidden: usize,
}

impl<'a> TaskTable<'a> {
    /// Lists the current tasks, and then those that have ended, the latest first.
    pub(super) fn new(tables: &Tables, tasks: impl Iterator<Item = &'a Arc<Task>>, may_change: bool) -> Self {
        let (mut ended, mut current): (Vec<_>, Vec<_>) = tasks.partition(|task| task.status.state.is_terminal());
        current.sort_by_key(|task| (&task.service_name, task.slot, task.meta.created_at));
        ended.sort_by_key(|task| Reverse(task.status.timestamp));
        let total = current.len() + ended.len();
        let mut stopped = 0;
        ended.retain(|task| {
            let has_failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
            stopped += usize::from(!has_failed);
            has_failed || stopped <= STOPPED_TASKS_MAX
        });
        let row = |task: &'a Arc<Task>| TaskRow {
            task,
            name: replica_name(task),
            state: task_state(tables, task),
            node: task.node_id.and_then(|id| tables.nodes.get(id)).map(|node| node.display_name()).unwrap_or_default(),
            image: without_digest(&task.spec.container.image),
            has_log: task.status.container_status.is_some(),
            has_terminal: may_change && matches!(task.status.state, TaskState::Starting | TaskState::Running),
        };
        let rows: Vec<_> =
            current.into_iter().take(TASKS_MAX).chain(ended.into_iter().take(TASKS_MAX / 5)).map(row).collect();
        Self { hidden: total - rows.len(), rows }
    }
}

impl HtmlSafe for Badge {}
impl HtmlSafe for Time {}
impl HtmlSafe for Meter {}
impl HtmlSafe for Charts {}
impl HtmlSafe for Problems {}
impl HtmlSafe for Prose<'_> {}
impl HtmlSafe for ServiceTable {}
impl HtmlSafe for TaskTable<'_> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_meter_has_the_colour_of_its_load() {
        for (percent, tone) in [(9, IDLE), (80, WARN), (99, BAD)] {
            let html = Meter { percent: Some(percent), total: String::new() }.to_string();
            assert!(html.starts_with(&format!(r#"<span class="meter {tone}">"#)), "{html}");
        }
    }

    #[test]
    fn commands_in_a_sentence_become_code_and_markup_stays_text() {
        let html = Prose::new("The node's <b> log: 'skep logs <i>'. Then 'skep up").to_string();
        assert_eq!(html, "The node&#39;s &#60;b&#62; log: <code>skep logs &#60;i&#62;</code>. Then &#39;skep up");
    }
}
