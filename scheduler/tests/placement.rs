//! Table tests of the placement. `check(NODES, TASKS, PLAN)` takes three short texts:
//!
//! ```text
//! check("n1 web=2; n2 api=9", "web*2", "n2:2");
//! ```
//!
//! Node 1 runs two tasks of the service `web`, and node 2 runs nine of `api`. Two new tasks of `web` both go to node 2.
//!
//! Semicolons separate the nodes. These words can follow a node's name:
//!
//! - `web=2`, `api=9`: the number of running tasks of that service.
//! - `cpu=2`: the node's CPUs, 4 by default. `used=2`: the CPUs that another task has reserved.
//! - `arch=aarch64`: the CPU architecture, x86-64 by default.
//! - `down`, `drain`, `pause`: the node's state or availability. `failing`: tasks of `web` keep failing there.
//! - Any other pair, such as `zone=a`: a label.
//!
//! `web*3` stands for three new tasks of `web`. These words can follow:
//!
//! - `cpu=1`: the reservation of each task. `port=80`: a host-mode port. `arch=amd64`: the image's platform.
//! - `on=node.labels.zone==b`: a constraint. `spread=zone`: a placement preference for that label.
//! - `max=1`: the most replicas per node. `avoid=n1`: a node to use only as a last resort.
//!
//! In the plan, `n1:2` means that node 1 gets two tasks, and `1 wait: REASON` that one task gets no node.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use skep_model::node::testing;
use skep_model::port::{PortConfig, PublishMode};
use skep_model::resources::Resources;
use skep_model::task::{PlacementPreference, SpreadOver, TaskSpec};
use skep_model::units::{ByteSize, NanoCpus};
use skep_model::{ApplicationId, Availability, NodeId, NodeState, Owner, ServiceId, TaskId};
use skep_scheduler::{ClusterView, Group, Plan, TaskRequirements, check_node, place};

/// Parses a cluster such as `n1 cpu=2 web=1 zone=a; n2 drain`.
fn cluster(text: &str) -> ClusterView {
    let mut view = ClusterView::default();
    for line in text.split(';').map(str::trim).filter(|line| !line.is_empty()) {
        let mut words = line.split_whitespace();
        let number: u128 = words.next().unwrap()[1..].parse().unwrap();
        let mut node = testing::node(number);
        let mut running = Vec::new();
        let mut failing = false;
        for word in words {
            match word.split_once('=') {
                Some(("cpu", cpus)) => node.description.resources.nano_cpus = NanoCpus(nanos(cpus)),
                Some(("used", cpus)) => {
                    running.push(requirements(service("other"), spec(&format!("cpu={cpus}")), vec![]))
                }
                Some(("arch", arch)) => node.description.platform.architecture = arch.into(),
                Some((name @ ("web" | "api"), count)) => {
                    let task = requirements(service(name), TaskSpec::default(), vec![]);
                    running.extend(vec![task; count.parse().unwrap()]);
                }
                Some((label, value)) => drop(node.spec.labels.insert(label.into(), value.into())),
                None if word == "down" => node.status.state = NodeState::Down,
                None if word == "failing" => failing = true,
                None => node.spec.availability = word.parse::<Availability>().unwrap(),
            }
        }
        let id = node.id;
        view.set_node(Arc::new(node));
        for task in &running {
            view.add_task(id, task);
        }
        view.set_failing(id, service("web"), failing);
    }
    view
}

fn nanos(cpus: &str) -> i64 {
    (cpus.parse::<f64>().unwrap() * 1e9) as i64
}

/// Derives an ID from the name of a service.
fn service(name: &str) -> ServiceId {
    ServiceId::from_u128(name.bytes().map(u128::from).sum())
}

fn requirements(service: ServiceId, spec: TaskSpec, ports: Vec<PortConfig>) -> TaskRequirements {
    TaskRequirements { service, owner: Owner::Cluster, spec: Arc::new(spec), ports, assigned: Vec::new() }
}

/// Parses the words that follow `web*3`.
fn spec(words: &str) -> TaskSpec {
    let mut spec = TaskSpec::default();
    for word in words.split_whitespace() {
        let (key, value) = word.split_once('=').unwrap();
        match key {
            "cpu" => {
                spec.resources.reservations = Some(Resources {
                    nano_cpus: NanoCpus(nanos(value)),
                    memory_bytes: ByteSize(0),
                    ..Resources::default()
                });
            }
            "max" => spec.placement.max_replicas = value.parse().unwrap(),
            "on" => spec.placement.constraints.push(value.to_owned()),
            "spread" => spec
                .placement
                .preferences
                .push(PlacementPreference { spread: SpreadOver { spread_descriptor: format!("node.labels.{value}") } }),
            "arch" => spec
                .placement
                .platforms
                .push(skep_model::resources::Platform { architecture: value.into(), os: "linux".into() }),
            // These are not part of the spec. `group` reads them.
            "port" | "avoid" => {}
            other => panic!("unknown word {other}"),
        }
    }
    spec
}

/// Parses a group of tasks: `web*3 cpu=1` is three tasks of the service `web`.
fn group(text: &str) -> Group {
    let (head, rest) = text.split_once(' ').unwrap_or((text, ""));
    let (name, count) = head.split_once('*').unwrap();
    let ports = rest.split_whitespace().filter_map(|word| word.strip_prefix("port=")).map(|port| PortConfig {
        published_port: port.parse().unwrap(),
        publish_mode: PublishMode::Host,
        ..PortConfig::default()
    });
    Group {
        tasks: (1..=count.parse().unwrap()).map(TaskId::from_u128).collect(),
        requirements: requirements(service(name), spec(rest), ports.collect()),
        avoided: rest
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("avoid=n"))
            .map(|number| NodeId::from_u128(number.parse().unwrap()))
            .collect(),
    }
}

/// Describes a plan: the number of tasks on each node, and why others wait.
fn summary(plan: &Plan) -> String {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (_, node) in &plan.placements {
        *counts.entry(*node).or_default() += 1;
    }
    let name = |id: &NodeId| format!("n{}", u128::from_be_bytes(id.to_bytes()));
    let placed = counts.iter().map(|(node, count)| format!("{}:{count}", name(node)));
    let waits = plan.unplaced.iter().map(|refusal| format!("{} wait: {}", refusal.tasks.len(), refusal.reason));
    placed.chain(waits).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn check(nodes: &str, tasks: &str, want: &str) {
    assert_eq!(summary(&place(&mut cluster(nodes), &[group(tasks)])), want, "{tasks} on {nodes}");
}

#[test]
fn tasks_spread_by_service_before_load() {
    check("n1; n2; n3", "web*3", "n1:1 n2:1 n3:1");
    check("n1 api=5; n2", "web*2", "n1:1 n2:1");
    check("n1 web=2; n2 api=9", "web*2", "n2:2");
    check("n1 web=1; n2", "web*4", "n1:2 n2:2");
    check("n1 api=3; n2 api=1", "web*1", "n2:1");
}

#[test]
fn tasks_of_an_application_spread_by_image_before_load() {
    let shop = Owner::Application(ApplicationId::from_u128(1));
    let blog = Owner::Application(ApplicationId::from_u128(2));
    // Each row has the owners and images of three services with one task each. Node 1 has the highest load, so it only
    // gets a task if both other nodes run the same image of the same application.
    for (members, expected) in [
        ([(shop, "db"), (shop, "db"), (shop, "db")], "n1:1 n2:1 n3:1"),
        ([(shop, "db"), (shop, "db"), (shop, "app")], "n2:2 n3:1"),
        ([(shop, "db"), (shop, "db"), (blog, "db")], "n2:2 n3:1"),
        ([(Owner::Cluster, "db"); 3], "n2:2 n3:1"),
    ] {
        let groups = members.into_iter().zip(["a*1", "b*1", "c*1"]).map(|((owner, image), tasks)| {
            let mut group = group(tasks);
            group.requirements.owner = owner;
            Arc::make_mut(&mut group.requirements.spec).container.image = image.into();
            group
        });
        let plan = place(&mut cluster("n1 api=3; n2; n3"), &Vec::from_iter(groups));
        assert_eq!(summary(&plan), expected, "{members:?}");
    }
}

#[test]
fn tasks_only_go_where_their_reservation_fits() {
    check("n1 cpu=2 used=2; n2 cpu=4", "web*1 cpu=1", "n2:1");
    check("n1 cpu=2 used=2", "web*1 cpu=1", "1 wait: no suitable node (insufficient resources on 1 node)");
    check("n1 cpu=2", "web*3 cpu=1", "n1:2 1 wait: no suitable node (insufficient resources on 1 node)");
}

#[test]
fn reason_counts_the_nodes_that_each_filter_excludes() {
    check(
        "n1 drain; n2 pause; n3 down; n4 cpu=1",
        "web*1 cpu=2",
        "1 wait: no suitable node (3 nodes not available for new tasks; insufficient resources on 1 node)",
    );
    check("", "web*1", "1 wait: no suitable node (the cluster has no nodes)");
}

#[test]
fn tasks_only_go_to_nodes_that_satisfy_their_constraints() {
    check(
        "n1 zone=a; n2 zone=b",
        "web*2 on=node.labels.zone==c",
        "2 wait: no suitable node (scheduling constraints not satisfied on 2 nodes)",
    );
    check("n1 zone=a; n2 zone=b", "web*2 on=node.labels.zone==b", "n2:2");
}

#[test]
fn tasks_only_go_to_nodes_of_their_platform() {
    check("n1 arch=aarch64; n2", "web*2 arch=amd64", "n2:2");
}

#[test]
fn node_gets_only_one_task_with_the_same_host_port() {
    check("n1; n2", "web*3 port=80", "n1:1 n2:1 1 wait: no suitable node (host-mode port already in use on 2 nodes)");
}

#[test]
fn node_gets_no_more_than_max_replicas() {
    check(
        "n1; n2; n3",
        "web*5 max=1",
        "n1:1 n2:1 n3:1 2 wait: no suitable node (max replicas per node limit exceeded on 3 nodes)",
    );
    check("n1 web=1; n2", "web*1 max=1", "n2:1");
}

#[test]
fn preferences_spread_over_label_values_first() {
    check("n1 zone=a; n2 zone=a; n3 zone=b", "web*4 spread=zone", "n1:1 n2:1 n3:2");
    check("n1 zone=a; n2 zone=b; n3", "web*3 spread=zone", "n1:1 n2:1 n3:1");
    check("n1 zone=a web=3; n2 zone=b", "web*2 spread=zone", "n2:2");
    check("n1 zone=a rack=1; n2 zone=a rack=2; n3 zone=b rack=1", "web*4 spread=zone spread=rack", "n1:1 n2:1 n3:2");
    check("n1 zone=a cpu=1; n2 zone=b cpu=4", "web*4 spread=zone cpu=1", "n1:1 n2:3");
}

#[test]
fn avoided_node_gets_a_task_only_if_no_other_node_can_run_it() {
    check("n1; n2 web=3", "web*2 avoid=n1", "n2:2");
    check("n1; n2 drain", "web*1 avoid=n1", "n1:1");
    check("n1 zone=a; n2 zone=a api=3", "web*1 spread=zone avoid=n1", "n2:1");
}

#[test]
fn node_where_the_service_keeps_failing_is_the_last_choice() {
    check("n1 failing; n2 web=3", "web*1", "n2:1");
    check("n1 failing; n2 drain", "web*1", "n1:1");
}

#[test]
fn preselected_node_respects_max_replicas() {
    let check = |tasks| check_node(&cluster("n1 web=1"), NodeId::from_u128(1), &group(tasks));
    assert_eq!(check("web*1 max=2"), Ok(()));
    assert!(check("web*1 max=1").unwrap_err().contains("max replicas per node"));
}

proptest! {
    /// For any cluster: no node gets more tasks than fit, every task is placed or refused, the
    /// numbers of replicas differ by at most one if nothing limits them, and the same input gives
    /// the same plan.
    #[test]
    fn plans_respect_all_limits(cpus in prop::collection::vec(1u8..8, 1..12), tasks in 1usize..60, cpu in 0u8..3) {
        let nodes: Vec<_> = cpus.iter().enumerate().map(|(at, cpus)| format!("n{} cpu={cpus}", at + 1)).collect();
        let text = format!("web*{tasks} cpu={cpu}");
        let plan = place(&mut cluster(&nodes.join(";")), &[group(&text)]);
        prop_assert_eq!(&plan, &place(&mut cluster(&nodes.join(";")), &[group(&text)]));
        let waiting: usize = plan.unplaced.iter().map(|unplaced| unplaced.tasks.len()).sum();
        prop_assert_eq!(plan.placements.len() + waiting, tasks);
        let mut per_node = vec![0usize; cpus.len()];
        for (_, node) in &plan.placements {
            per_node[u128::from_be_bytes(node.to_bytes()) as usize - 1] += 1;
        }
        for (count, cpus) in per_node.iter().zip(&cpus) {
            prop_assert!(count * usize::from(cpu) <= usize::from(*cpus));
        }
        if cpu == 0 {
            let fewest = per_node.iter().min().unwrap();
            let most = per_node.iter().max().unwrap();
            prop_assert!(most - fewest <= 1);
        } else if waiting > 0 {
            // No task waits while a node has enough CPUs.
            for (count, cpus) in per_node.iter().zip(&cpus) {
                prop_assert!((count + 1) * usize::from(cpu) > usize::from(*cpus));
            }
        }
    }

    /// Removing a task restores the state from before it was added.
    #[test]
    fn removed_task_releases_all_resources(cpu in 1u8..4, port in 1u16..9) {
        let mut view = cluster("n1 cpu=4; n2 cpu=4");
        let group = group(&format!("web*1 cpu={cpu} port={port}"));
        let before = summary(&place(&mut view.clone(), std::slice::from_ref(&group)));
        view.add_task(NodeId::from_u128(1), &group.requirements);
        view.remove_task(NodeId::from_u128(1), &group.requirements);
        prop_assert_eq!(before, summary(&place(&mut view, &[group])));
    }
}

#[test]
fn host_ports_conflict_only_if_their_addresses_overlap() {
    let first = Some([10, 0, 0, 1]);
    let second = Some([10, 0, 0, 2]);
    // Both 0.0.0.0 and `None` stand for all addresses.
    let any = Some([0; 4]);
    let on = |ip: Option<[u8; 4]>| {
        let mut group = group("web*1 port=80");
        group.requirements.ports[0].host_ip = ip.map(Into::into);
        group
    };
    for (used, requested, fits) in
        [(first, second, true), (first, first, false), (first, None, false), (None, first, false), (any, first, false)]
    {
        let mut view = cluster("n1");
        view.add_task(NodeId::from_u128(1), &on(used).requirements);
        assert_eq!(place(&mut view, &[on(requested)]).unplaced.is_empty(), fits, "{used:?}, {requested:?}");
    }
}
