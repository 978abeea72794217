//! Knows the ports on which a task should listen. Without a health check, they show whether it has started.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::port::{EPHEMERAL_PORT_MIN, Protocol};
use skep_model::target::Frontend;
use skep_model::task::{Slot, StartSign};
use skep_model::{Service, ServiceSpec, Task, TaskState, Timestamp};
use skep_tables::Tables;

/// How long a program gets to open a port that it may not need. After that, its ports count as its usual ones.
pub const START_TIME: Duration = Duration::from_secs(120);

/// The difference between new tasks and the tasks before them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Novelty {
    /// They have another spec. They must serve its routes and published ports, and may have dropped other ports.
    Spec,
    /// The same program runs on another copy of its data. It should work as before, but need not work better.
    Data,
}

/// The reason why a running task does not seem to have started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedPort {
    /// `None` if any port will do.
    pub port: Option<u16>,
    pub need: PortNeed,
}

/// The weight of a [`ClosedPort`], the lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortNeed {
    /// The program may never open the port. It is only awaited until this time.
    Possible(Timestamp),
    /// The port is awaited for as long as the command allows, but its absence is no failure.
    Likely,
    /// The service does not work without the port.
    Required,
}

impl std::fmt::Display for ClosedPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.port {
            Some(port) => write!(f, "waiting until it listens on port {port}"),
            None => f.write_str("waiting until it listens on a port of its image"),
        }
    }
}

/// Returns the port that a running task has yet to open, if any. `previous` is the spec before `spec`.
pub fn closed_port(
    spec: &ServiceSpec,
    previous: Option<&ServiceSpec>,
    task: &Task,
    novelty: Novelty,
    now: Timestamp,
) -> Option<ClosedPort> {
    let sign = task.status.start_sign.filter(|_| task.is_ready())?;
    let has_check = sign == StartSign::HealthCheck || task.spec.ready.is_some();
    if novelty == Novelty::Spec {
        // A health check says nothing about the port in a route. Read the spec: the task gets new routes a moment later.
        let mut ports = spec.routes.iter().map(|route| route.port).filter(|&port| port != 0);
        if let Some(port) = ports.find(|&port| is_closed(task, port) && !is_old_mistake(previous, task, port)) {
            return Some(ClosedPort { port: Some(port), need: PortNeed::Required });
        }
        if let Some(closed) = closed_published_port(spec, previous, task, has_check, now) {
            return Some(closed);
        }
    }
    if has_check {
        return None;
    }

    let open = &task.status.listening_ports;
    let possible = now.end_of_wait(task.running_since?, START_TIME).map(PortNeed::Possible);
    let Some(usual) = &task.usual_ports else {
        return possible.filter(|_| sign == StartSign::ExposedPort).map(|need| ClosedPort { port: None, need });
    };
    // Only count the ports, because a new version may use other numbers.
    let port = usual.iter().copied().find(|&port| is_closed(task, port)).filter(|_| open.len() < usual.len())?;
    let need = match novelty {
        Novelty::Spec => possible?,
        Novelty::Data if open.is_empty() || closed_route_port(task) == Some(port) => PortNeed::Required,
        Novelty::Data => PortNeed::Likely,
    };
    Some(ClosedPort { port: Some(port), need })
}

/// Returns a route's port if the running task does not listen on it.
pub fn closed_route_port(task: &Task) -> Option<u16> {
    task.status.start_sign?;
    route_ports(task).find(|&port| is_closed(task, port))
}

fn route_ports(task: &Task) -> impl Iterator<Item = u16> {
    let routes = task.targets.iter().filter(|(frontend, _)| matches!(frontend, Frontend::Route(_)));
    routes.map(|(_, target)| target.port)
}

/// Returns whether a route led to a closed port before, while another route works. A rollback would not repair it.
fn is_old_mistake(previous: Option<&ServiceSpec>, task: &Task, port: u16) -> bool {
    previous.is_some_and(|previous| previous.routes.iter().any(|route| route.port == port))
        && task.usual_ports.as_ref().is_none_or(|usual| !usual.contains(&port))
        && route_ports(task).any(|other| !is_closed(task, other))
}

/// Returns a published port if all of them are closed. Some never open, such as 443 of a web server without a
/// certificate, or that of a debugger.
fn closed_published_port(
    spec: &ServiceSpec,
    previous: Option<&ServiceSpec>,
    task: &Task,
    has_check: bool,
    now: Timestamp,
) -> Option<ClosedPort> {
    let port = published_ports(spec).next()?;
    if !spec.routes.is_empty() || !published_ports(spec).all(|port| is_closed(task, port)) {
        return None;
    }

    let open = &task.status.listening_ports;
    let was_open = |port| open.contains(&port) || task.usual_ports.as_ref().is_some_and(|usual| usual.contains(&port));
    let was_reachable = previous.into_iter().chain([spec]).flat_map(published_ports).any(was_open);
    let need = match previous {
        _ if was_reachable => PortNeed::Required,
        _ if has_check || task.usual_ports.is_some() => return None,
        None if open.is_empty() && task.status.loopback_ports.is_empty() => PortNeed::Likely,
        None => PortNeed::Required,
        Some(_) => PortNeed::Possible(now.end_of_wait(task.running_since?, START_TIME)?),
    };
    Some(ClosedPort { port: Some(port), need })
}

fn published_ports(spec: &ServiceSpec) -> impl Iterator<Item = u16> {
    let published = spec.ingress_ports().chain(spec.host_ports());
    published.filter(|port| port.protocol == Protocol::Tcp).map(|port| port.target_port)
}

fn is_closed(task: &Task, port: u16) -> bool {
    // A node only reports a high port if the task was created with it.
    let is_reported = port < EPHEMERAL_PORT_MIN
        || task.mesh_ports.contains(&(Protocol::Tcp, port))
        || task.ports.iter().any(|published| published.target_port == port);
    is_reported && !task.status.listening_ports.contains(&port)
}

/// The ports that the next tasks of a service are likely to open.
#[derive(Debug)]
pub struct UsualPorts {
    by_slot: BTreeMap<Slot, Vec<u16>>,
    original: Option<Vec<u16>>,
}

impl UsualPorts {
    pub fn of(tables: &Tables, service: &Service, now: Timestamp) -> Self {
        let mut tasks: Vec<_> = tables.tasks_of_service(service.id).collect();
        tasks.sort_by_key(|task| (task.status.state == TaskState::Running, task.meta.created_at));
        let by_slot = tasks.into_iter().filter_map(|task| Some((task.slot, known_ports(task, now)?.clone()))).collect();
        Self { by_slot, original: service.original_ports.clone() }
    }

    /// Returns the ports of the last task in a slot, or else in another one. Returns `None` if they are unknown.
    pub fn of_slot(&self, slot: Slot) -> Option<Vec<u16>> {
        self.by_slot.get(&slot).or_else(|| self.by_slot.values().next()).or(self.original.as_ref()).cloned()
    }
}

/// Returns the ports of a task. If it had no time to open them, returns the previous task's ports.
fn known_ports(task: &Task, now: Timestamp) -> Option<&Vec<u16>> {
    let end = if task.status.state.is_terminal() { task.meta.updated_at } else { now };
    let had_time = task.running_since.is_some_and(|since| end.since(since) >= START_TIME);
    let own = &task.status.listening_ports;
    let is_complete = match &task.usual_ports {
        Some(usual) => own.len() >= usual.len(),
        None => !own.is_empty() && task.status.start_sign != Some(StartSign::ExposedPort),
    };
    if had_time || is_complete { Some(own) } else { task.usual_ports.as_ref() }
}
