//! The list of nodes, and the page of one node.

use askama::Template;
use askama::filters::HtmlSafe;
use skep_model::problem::ProblemSubject;
use skep_model::units::ByteSize;
use skep_model::{Availability, Node, NodeState};

use super::parts::{BAD, BUSY, Badge, GOOD, IDLE, Meter, Problems, TaskTable, replica_name, task_state};
use crate::snapshot::Snapshot;

/// In a cluster with more tasks, they are only counted.
const DOTS_MAX: usize = 300;

struct NodeRow {
    id: String,
    name: String,
    state: Badge,
    role: &'static str,
    address: String,
    task_count: usize,
    /// The name and the state of each task.
    dots: Vec<(String, Badge)>,
    /// CPU, memory and disk.
    meters: [Meter; 3],
}

impl NodeRow {
    fn new(snapshot: &Snapshot, node: &Node) -> Self {
        let tables = &snapshot.tables;
        let description = &node.description;
        let tasks = || tables.tasks_of_node(node.id).filter(|task| task.is_runnable());
        let dots = tasks()
            .take_while(|_| tables.tasks.len() <= DOTS_MAX)
            .map(|task| (replica_name(task), task_state(tables, task)));
        let mut dots: Vec<_> = dots.collect();
        dots.sort_by(|a, b| a.0.cmp(&b.0));
        let is_leader = node.raft.as_ref().is_some_and(|member| Some(member.raft_id) == snapshot.leader);
        Self {
            id: node.id.to_string(),
            name: node.display_name(),
            state: match (node.status.state, node.spec.availability) {
                (NodeState::Down, _) => Badge(BAD, "down"),
                (NodeState::Unknown, _) => Badge(BUSY, "connecting"),
                (NodeState::Ready, Availability::Active) => Badge(GOOD, "ready"),
                (NodeState::Ready, Availability::Pause) => Badge(IDLE, "paused"),
                (NodeState::Ready, Availability::Drain) => Badge(IDLE, "drained"),
            },
            role: if is_leader { "leader" } else { node.role().as_str() },
            address: node.status.addr.clone(),
            task_count: tasks().count(),
            dots,
            meters: meters(snapshot, node, ByteSize(description.disk.used.0.saturating_add(description.disk.free.0))),
        }
    }
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "percentages are rounded"
)]
fn meters(snapshot: &Snapshot, node: &Node, disk: ByteSize) -> [Meter; 3] {
    let resources = &node.description.resources;
    let load = snapshot.loads.get(&node.id).filter(|_| node.status.state == NodeState::Ready);
    let cpus = resources.nano_cpus.0 as f32 / 1e9;
    let share = |index: usize, total: f32| load.map(|values| (100.0 * values[index] / total).round().min(100.0) as u8);
    [
        Meter { percent: share(0, cpus), total: format!("{cpus} CPU{}", if cpus > 1.0 { "s" } else { "" }) },
        Meter { percent: share(1, resources.memory_bytes.0 as f32), total: resources.memory_bytes.to_string() },
        Meter { percent: share(2, disk.0 as f32).filter(|_| disk.0 > 0), total: disk.to_string() },
    ]
}

#[derive(Template)]
#[template(path = "node_table.html")]
pub(super) struct NodeTable {
    rows: Vec<NodeRow>,
}

impl HtmlSafe for NodeTable {}

impl NodeTable {
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        let mut rows: Vec<_> = snapshot.tables.nodes.iter().map(|node| NodeRow::new(snapshot, node)).collect();
        // This puts node10 after node9.
        rows.sort_by_cached_key(|row| {
            (row.name.trim_end_matches(char::is_numeric).to_owned(), row.name.len(), row.name.clone())
        });
        Self { rows }
    }
}

#[derive(Template)]
#[template(path = "nodes.html")]
pub(super) struct NodeList {
    problems: Problems,
    nodes: NodeTable,
}

impl NodeList {
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        Self {
            problems: Problems::with_keys(snapshot, |key| matches!(key.subject, ProblemSubject::Node(_))),
            nodes: NodeTable::new(snapshot),
        }
    }
}

#[derive(Template)]
#[template(path = "node.html")]
pub(super) struct NodePage<'a> {
    node: &'a Node,
    problems: Problems,
    load: NodeTable,
    tasks: TaskTable<'a>,
}

impl<'a> NodePage<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, id: &str) -> Option<Self> {
        let node = snapshot.tables.nodes.get(id.parse().ok()?)?;
        Some(Self {
            node,
            problems: Problems::new(
                snapshot,
                snapshot.problems.iter().filter(|it| it.node == node.display_name()).cloned(),
            ),
            load: NodeTable { rows: vec![NodeRow::new(snapshot, node)] },
            tasks: TaskTable::new(&snapshot.tables, snapshot.tables.tasks_of_node(node.id), false),
        })
    }
}
