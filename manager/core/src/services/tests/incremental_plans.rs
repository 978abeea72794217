//! Tests that the planner only skips services that need no change, and that it does skip those.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use skep_model::container::Mount;
use skep_model::network::Ipam;
use skep_model::node::testing;
use skep_model::port::{PortConfig, PublishMode};
use skep_model::resources::Resources;
use skep_model::service::{Dependency, DependencyCondition, EndpointSpec};
use skep_model::task::NetworkAttachmentConfig;
use skep_model::units::ByteSize;
use skep_model::{Availability, NetworkSpec, Node, NodeState, ServiceMode, ServiceSpec, Task, TaskId, TaskState};
use skep_tables::Action;

use super::{World, replicated, seeds};
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use crate::services::network;
use crate::services::service::ServiceChange;

const SEEDS: u64 = 20;
const STEPS: u32 = 200;

/// Executes a command, unless it is invalid in the current state.
fn try_execute(world: &mut World, command: Command) {
    let request = RequestId::from_bytes(&u128::from(world.tables.index).to_be_bytes()).unwrap();
    if let Ok((transaction, _)) =
        change(&world.tables, &Quorum::default(), request, skep_model::user::Principal::Root, command, world.now)
    {
        world.write(transaction.actions);
    }
}

/// Returns a spec with one of eight names, and up to two features that make it compete with or depend on other
/// services.
fn random_spec(random: &mut StdRng) -> ServiceSpec {
    let [name, other] = [(); 2].map(|()| format!("s{}", random.random_range(0..8)));
    let mut spec = ServiceSpec { name, ..replicated(random.random_range(0..5)) };
    let task = Arc::make_mut(&mut spec.task_template);
    task.container.image = format!("app:{}", random.random_range(0..2));
    for _ in 0..2 {
        match random.random_range(0..12) {
            0 | 1 => {
                task.resources.reservations =
                    Some(Resources { memory_bytes: ByteSize(5 << 30), ..Resources::default() })
            }
            2 => task.placement.constraints = vec!["node.labels.disk==ssd".into()],
            3 => task.placement.max_replicas = 1,
            4 => {
                task.networks =
                    vec![NetworkAttachmentConfig { target: "small".into(), ..NetworkAttachmentConfig::default() }]
            }
            5 => task.networks = vec![NetworkAttachmentConfig::of_service(&other)],
            6 => {
                task.container.mounts =
                    vec![Mount { source: other.clone(), target: "/data".into(), ..Mount::default() }]
            }
            7 => spec.mode = ServiceMode::Global,
            8 => spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 2 },
            9 => {
                spec.depends_on = vec![Dependency {
                    service: other.clone(),
                    condition: DependencyCondition::ServiceHealthy,
                    ..Dependency::default()
                }]
            }
            10 => {
                let port = PortConfig {
                    publish_mode: PublishMode::Host,
                    published_port: 80,
                    target_port: 80,
                    ..PortConfig::default()
                };
                spec.endpoint_spec = Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() });
            }
            _ => {}
        }
    }
    spec
}

fn change_node(world: &mut World, random: &mut StdRng) {
    let Some(mut node) = world.tables.nodes.iter().choose(random).map(|node| Node::clone(node)) else { return };
    match random.random_range(0..8) {
        0 => return try_execute(world, Command::RemoveNode { id: node.id, force: true }),
        1 => return world.write(vec![Action::Create(testing::node(u128::from(random.random::<u64>())).into())]),
        2 => node.spec.availability = [Availability::Pause, Availability::Drain][random.random_range(0..2)],
        3 => {
            node.spec.labels =
                random.random::<bool>().then(|| ("disk".to_owned(), "ssd".to_owned())).into_iter().collect()
        }
        4 => {
            (node.status.state, node.status.since) = (NodeState::Down, world.now);
            node.status.keeps_tasks_until = world.now.plus(Duration::from_secs(10));
        }
        _ => (node.status.state, node.spec.availability) = (NodeState::Ready, Availability::Active),
    }
    world.write(vec![Action::Update(node.into())]);
}

fn take_step(world: &mut World, random: &mut StdRng) {
    match random.random_range(0..12) {
        0..3 => {
            let spec = random_spec(random);
            let command = match world.tables.services.by_name(&spec.name) {
                None => Command::CreateService { application: None, spec },
                Some(old) if random.random_bool(0.3) => Command::RemoveService { id: old.id },
                Some(old) => Command::UpdateService {
                    id: old.id,
                    version: old.meta.version,
                    change: ServiceChange::Spec(Box::new(spec)),
                },
            };
            try_execute(world, command);
        }
        3 | 4 => change_node(world, random),
        5 => {
            let running = world.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running);
            let Some(mut task) = running.choose(random).map(|task| Task::clone(task)) else { return };
            (task.status.state, task.status.timestamp) =
                (if random.random() { TaskState::Failed } else { TaskState::Complete }, world.now);
            world.write(vec![Action::Update(task.into())]);
        }
        6 => try_execute(world, Command::Rebalance),
        7 => world.now = world.now.plus(Duration::from_secs(random.random_range(1..70))),
        _ => drop(world.work()),
    }
}

/// Changes many kinds of services and their nodes at random. `plan_and_verify` compares each plan with that of a new
/// planner.
#[test]
fn incremental_plans_equal_complete_ones() {
    for seed in seeds(SEEDS) {
        let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::new(4, replicated(0)));
        world.write(vec![Action::Create(skep_model::fixtures::cluster().into())]);
        let ipam = Ipam { subnet: "10.0.1.0/29".parse().ok(), ..Ipam::default() };
        let spec = NetworkSpec { name: "small".into(), ipam, ..NetworkSpec::default() };
        let network = network::build_network(&[], &[].into(), &skep_model::fixtures::cluster(), spec).unwrap();
        world.write(vec![Action::Create(network.into())]);
        for _ in 0..STEPS {
            (0..random.random_range(0..3)).for_each(|_| take_step(&mut world, &mut random));
            let plan =
                world.planner.plan_and_verify(&world.tables, world.now, &mut || TaskId::from_u128(random.random()));
            // The store may reject a plan.
            if random.random_bool(0.8) {
                world.write(plan.transaction.actions);
            }
        }
    }
}

#[test]
fn waiting_services_are_only_planned_when_something_could_help_them() {
    let mut world = World::new(1, replicated(0));
    let create = |world: &mut World, name: String, gigabytes: i64| {
        let mut spec = ServiceSpec { name, ..replicated(1) };
        let task = Arc::make_mut(&mut spec.task_template);
        task.container.image = "app".into();
        task.resources.reservations =
            Some(Resources { memory_bytes: ByteSize(gigabytes << 30), ..Resources::default() });
        try_execute(world, Command::CreateService { application: None, spec });
    };

    // The node has no room for any of the 20 services that need 5 GB.
    create(&mut world, "large".into(), 6);
    (0..20).for_each(|number| create(&mut world, format!("waiting{number}"), 5));
    world.settle();

    // Neither a new service nor an irrelevant change of the node causes a plan for them.
    create(&mut world, "small".into(), 1);
    assert_eq!(world.planner.count_affected(&world.tables, world.now), 1);
    world.settle();
    world.node(1, |node| node.description.disk.used = ByteSize(1));
    assert_eq!(world.planner.count_affected(&world.tables, world.now), 0);

    // Free memory does.
    let id = world.tables.services.by_name("large").unwrap().id;
    try_execute(&mut world, Command::RemoveService { id });
    world.settle();
    assert_eq!(world.running(), "n1:2", "a waiting service has got the memory");
}

#[test]
fn task_that_waits_for_an_address_causes_no_further_writes() {
    let mode = ServiceMode::ReplicatedJob { max_concurrent: 8, total_completions: 8 };
    let (mut world, mut spec) =
        (World::new(1, replicated(0)), ServiceSpec { name: "api".into(), mode, ..replicated(0) });
    let task = Arc::make_mut(&mut spec.task_template);
    task.container.image = "app".into();
    for (name, subnet) in [("large", "10.0.1.0/24"), ("small", "10.0.2.0/29")] {
        let spec = NetworkSpec {
            name: name.into(),
            ipam: Ipam { subnet: subnet.parse().ok(), ..Ipam::default() },
            ..NetworkSpec::default()
        };
        world.write(vec![Action::Create(
            network::build_network(&[], &[].into(), &skep_model::fixtures::cluster(), spec).unwrap().into(),
        )]);
        task.networks.push(NetworkAttachmentConfig { target: name.into(), ..NetworkAttachmentConfig::default() });
    }
    try_execute(&mut world, Command::CreateService { application: None, spec });
    world.settle();
    // The /29 has six host addresses. The gateway and the VIP take two.
    assert_eq!(world.running(), "n1:4");
    assert!(crate::services::tests::plan(&world.tables, world.now, &mut TaskId::random).transaction.is_empty());
}
