//! Explains why no node can run a task.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use skep_model::constraint::Constraint;
use skep_model::encoding::encode;
use skep_model::problem::Problem;
use skep_model::remedy::Remedy;
use skep_model::resources::{Platform, Resources};
use skep_model::units::ByteSize;
use skep_model::{Node, NodeState, Task, device};
use skep_tables::{Key, Tables};

use super::shortened;

/// The results of [`refusal`] in one state of the cluster. Each checks all nodes, and many
/// services have the same requirements.
#[derive(Default)]
pub(super) struct Refusals(RefCell<BTreeMap<Vec<u8>, Option<Problem>>>);

impl Refusals {
    pub(super) fn of(&self, tables: &Tables, task: &Task) -> Option<Problem> {
        let spec = &task.spec;
        let needs = [encode(&spec.placement), encode(&spec.resources.reservations), encode(&spec.container.devices)];
        let key = [encode(&task.node_id), needs.concat()].concat();
        self.0.borrow_mut().entry(key).or_insert_with(|| refusal(tables, task)).clone()
    }
}

/// Returns the first requirement of a task that leaves no node: its constraints, its platform, its devices or its
/// reservations. Returns `None` if the reason is another one.
fn refusal(tables: &Tables, task: &Task) -> Option<Problem> {
    let placement = &task.spec.placement;
    let all: Vec<&Node> = tables.nodes.iter().map(AsRef::as_ref).collect();
    let all: Vec<&Node> = all.into_iter().filter(|node| task.node_id.is_none_or(|id| id == node.id)).collect();
    let rules: Vec<_> =
        placement.constraints.iter().filter_map(|text| Some((text.as_str(), text.parse().ok()?))).collect();
    let mut nodes = all.clone();
    nodes.retain(|node| rules.iter().all(|(_, rule): &(_, Constraint)| rule.is_satisfied_by(node)));
    if nodes.is_empty() {
        return (!rules.is_empty()).then(|| unsatisfied(&all, &rules));
    }
    let allowed = nodes.clone();
    let wanted = placement.allowed_platforms();
    nodes
        .retain(|node| wanted.is_empty() || wanted.iter().any(|platform| platform.runs_on(&node.description.platform)));
    if nodes.is_empty() {
        return Some(other_platform(&allowed, wanted));
    }
    let allowed = nodes.clone();
    let devices = task.spec.container.cdi_names();
    nodes.retain(|node| device::choose(&devices, &node.description.devices, &[]).is_some());
    if nodes.is_empty() {
        return Some(missing_devices(&allowed, &devices));
    }
    let (available, others): (Vec<&Node>, Vec<&Node>) = nodes.into_iter().partition(|node| node.accepts_tasks());
    if available.is_empty() {
        return Some(unavailable(&others));
    }
    no_room(tables, &available, &task.spec.resources.reserved())
}

fn unsatisfied(nodes: &[&Node], rules: &[(&str, Constraint)]) -> Problem {
    let impossible = rules.iter().position(|(_, rule)| !nodes.iter().any(|node| rule.is_satisfied_by(node)));
    let rules = impossible.map_or(rules, |index| &rules[index..=index]);
    let describe = |node: &&Node| {
        let values = rules.iter().map(|(text, rule)| {
            let key = text.split(['=', '!']).next().unwrap_or_default().trim();
            format!("{key} is {}", rule.value_of(node).unwrap_or_else(|| "not set".to_owned()))
        });
        format!("{}: {}", node.display_name(), values.collect::<Vec<_>>().join(", "))
    };
    let texts: Vec<&str> = rules.iter().map(|(text, _)| *text).collect();
    let label = rules.iter().find_map(|(text, _)| text.trim().strip_prefix("node.labels.")?.split_once("=="));
    let remedy = match label {
        Some((key, value)) => {
            let label = skep_model::shell_word(&format!("{}={}", key.trim(), value.trim()));
            Remedy::run("Label a node", format!("skep node update --label-add {label} NODE"))
                .or(Remedy::say("Change the constraint"))
        }
        None => Remedy::say("Change the constraint, or add a node that satisfies it"),
    };
    let cause = format!("no node satisfies {}", texts.join(" and "));
    Problem { evidence: shortened(nodes.iter().map(describe)), ..Problem::new(cause).with_remedy(remedy) }
}

fn other_platform(nodes: &[&Node], wanted: &[Platform]) -> Problem {
    let list = |names: BTreeSet<String>| Vec::from_iter(names).join(", ");
    let of_node = |node: &&Node| format!("{}/{}", node.description.platform.os, node.description.architecture_alias());
    let image = list(wanted.iter().map(|platform| format!("{}/{}", platform.os, platform.architecture)).collect());
    let actual = list(nodes.iter().map(of_node).collect());
    Problem::new(format!("its image is for {image}, but the nodes are {actual}")).with_remedy(Remedy::say(format!(
        "Use an image for {actual}, or add a node with the CPU architecture of the image"
    )))
}

fn missing_devices(nodes: &[&Node], wanted: &[&str]) -> Problem {
    let describe = |node: &&Node| match node.description.devices.as_slice() {
        [] => format!("{} has no CDI devices", node.display_name()),
        devices => format!("{} has {}", node.display_name(), shortened(devices.iter().cloned()).join(", ")),
    };
    let cause = format!("it needs {}, which no suitable node has", device::describe(wanted));
    let problem = Problem::new(cause).with_remedy(Remedy::say(device::HOW_TO_DESCRIBE));
    Problem { evidence: shortened(nodes.iter().map(describe)), ..problem }
}

fn unavailable(nodes: &[&Node]) -> Problem {
    let describe = |node: &&Node| match node.status.state {
        NodeState::Ready => format!("{} has the availability {}", node.display_name(), node.spec.availability.as_str()),
        state => format!("{} is {}", node.display_name(), state.as_str()),
    };
    let cause = format!("no suitable node is available: {}", shortened(nodes.iter().map(describe)).join(", "));
    let down = nodes.iter().find(|node| node.status.state != NodeState::Ready);
    let remedy = match down {
        Some(_) => Remedy::say("Bring the node back, or let the service run on other nodes"),
        None => Remedy::run("Make a node available", "skep node activate NODE"),
    };
    Problem {
        node: down.map(|node| node.display_name()).unwrap_or_default(),
        ..Problem::new(cause).with_remedy(remedy)
    }
}

/// A resource that tasks can reserve: how to read its amount, and how to format one.
type Resource = (fn(&Resources) -> i64, fn(i64) -> String);

const RESOURCES: [Resource; 2] = [
    (|resources| resources.memory_bytes.0, |bytes| format!("{} of memory", ByteSize(bytes))),
    (|resources| resources.nano_cpus.0, |nanos| format!("{} CPUs", (nanos / 10_000_000) as f64 / 100.0)),
];

fn no_room(tables: &Tables, nodes: &[&Node], wanted: &Resources) -> Option<Problem> {
    let free = |node: &Node, amount: fn(&Resources) -> i64| {
        let active = tables.tasks.find(Key::Reserving(node.id));
        let reserved = active.filter_map(|task| task.spec.resources.reservations.as_ref()).map(amount);
        reserved.fold(amount(&node.description.resources), i64::saturating_sub).max(0)
    };
    let mut nodes = nodes.to_vec();
    for (amount, format) in RESOURCES.into_iter().filter(|(amount, _)| amount(wanted) > 0) {
        let most = nodes.iter().map(|node| free(node, amount)).max()?;
        if most < amount(wanted) {
            let describe = |node: &&Node| {
                let (free, total) = (format(free(node, amount)), format(amount(&node.description.resources)));
                format!("{} has {total}, and {free} free", node.display_name())
            };
            let cause =
                format!("it reserves {}, but no node has more than {} free", format(amount(wanted)), format(most));
            let remedy = Remedy::say("Lower deploy.resources.reservations of this or other services, or add a node");
            let evidence = shortened(nodes.iter().map(describe));
            return Some(Problem { evidence, ..Problem::new(cause).with_remedy(remedy) });
        }
        nodes.retain(|node| free(node, amount) >= amount(wanted));
    }
    None
}
