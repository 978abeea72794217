//! Tests the explanations with a simulated cluster of two nodes.

use std::sync::Arc;
use std::time::Duration;

use skep_model::container::{Mount, MountKind};
use skep_model::node::{DiskUsage, PortConflict};
use skep_model::port::{PortConfig, Protocol};
use skep_model::problem::{ProblemKey, ProblemKind, ProblemSubject};
use skep_model::resources::{Platform, Resources};
use skep_model::service::{Dependency, DependencyCondition, EndpointSpec, UpdateState};
use skep_model::task::{
    ContainerStatus, FailureKind, Interruption, Limits, RestartCondition, RestartPolicy, TaskAddress,
};
use skep_model::units::{ByteSize, NanoCpus};
use skep_model::{
    NetworkId, NodeId, NodeRole, NodeState, Service, ServiceId, ServiceMode, ServiceSpec, Task, TaskSpec, TaskState,
};
use skep_tables::Action;

use super::*;
use crate::services::tests::{World, replicated};

fn spec(change: impl FnOnce(&mut TaskSpec)) -> ServiceSpec {
    let mut spec = ServiceSpec { name: "web".into(), ..replicated(1) };
    change(Arc::make_mut(&mut spec.task_template));
    spec
}

fn world(spec: ServiceSpec) -> World {
    let mut world = World::new(2, spec);
    world.settle();
    world
}

fn change_task(world: &mut World, change: impl FnOnce(&mut Task)) {
    let running = world.tables.tasks.iter().find(|task| task.status.state == TaskState::Running);
    let mut task = Task::clone(running.unwrap());
    change(&mut task);
    world.write(vec![Action::Update(task.into())]);
}

fn pass(world: &mut World, seconds: u64) {
    world.now = world.now.plus(Duration::from_secs(seconds));
    world.settle();
}

fn fail(world: &mut World, kind: FailureKind) {
    let now = world.now;
    change_task(world, |task| {
        (task.status.state, task.status.failure, task.status.timestamp) = (TaskState::Failed, kind, now);
        task.status.error = "task: non-zero exit (3)".into();
        task.status.container_status = Some(ContainerStatus { exit_code: 3, ..ContainerStatus::default() });
    });
    world.settle();
}

/// Checks that a problem has a short title, a cause and a remedy, and returns all its texts as a line.
pub(crate) fn checked_text(problem: &Problem) -> String {
    assert!((1..=70).contains(&problem.title.len()) && !problem.title.contains(": "), "{problem:?}");
    assert!(!problem.cause.is_empty() && !problem.remedy.is_empty(), "{problem:?}");
    assert!(problem.remedy.steps.len() <= 6, "{problem:?}");
    format!("{problem} | {} | {}\n", problem.evidence.join(" | "), problem.remedy)
}

/// Checks that the problems contain each of `expected`, or that there are none if it is empty.
#[track_caller]
fn check(world: &World, expected: &[&str]) {
    let problems = find(&world.tables, &BTreeSet::new(), world.now).into_iter();
    let text: String = problems.map(|problem| checked_text(&problem)).collect();
    assert!(expected.iter().all(|part| text.contains(part)) && text.is_empty() == expected.is_empty(), "{text}");
}

#[test]
fn task_without_a_node_is_explained_with_the_values_of_the_nodes() {
    let mut lab = world(spec(|task| {
        task.placement.constraints = vec!["node.role==worker".into(), "node.labels.disk==ssd".into()]
    }));
    lab.node(2, |node| drop(node.spec.labels.insert("disk".into(), "hdd".into())));
    let values = "n1: node.labels.disk is not set | n2: node.labels.disk is hdd";
    check(&lab, &["runs 0 of 1 tasks: no node satisfies node.labels.disk==ssd |", values, "--label-add disk=ssd"]);

    let reserve = |cpus: i64, memory: i64| {
        let reserved = Resources { nano_cpus: NanoCpus(cpus), memory_bytes: ByteSize(memory), ..Resources::default() };
        world(spec(|task| task.resources.reservations = Some(reserved)))
    };
    check(&reserve(0, 64 << 30), &["reserves 64 GiB of memory, but no node has more than 8 GiB of memory free"]);
    check(&reserve(4_500_000_000, 1 << 30), &["reserves 4.5 CPUs, but no node has more than 4 CPUs free"]);
    check(&reserve(4_000_000_000, 8 << 30), &[]);

    let arm = Platform { architecture: "arm64".into(), os: "linux".into() };
    let lab = world(spec(|task| task.placement.platforms = vec![arm]));
    check(&lab, &["its image is for linux/arm64, but the nodes are linux/amd64"]);
}

#[test]
fn failure_is_explained_by_its_kind() {
    let limited =
        spec(|task| task.resources.limits = Some(Limits { memory_bytes: ByteSize(64 << 20), ..Limits::default() }));
    let with_path = spec(|task| task.container.env = vec!["PASSWORD_FILE=/run/secrets/password".into()]);
    for (spec, kind, expected) in [
        (limited.clone(), FailureKind::OutOfMemory, "out of memory at its limit of 64 MiB"),
        (spec(|_| {}), FailureKind::OutOfMemory, "it has no memory limit, and node n"),
        (limited.clone(), FailureKind::Unhealthy, "its health check failed"),
        (limited.clone(), FailureKind::Image, "could not get its image"),
        (limited, FailureKind::Other, "its program exited with code 3"),
        (with_path, FailureKind::Other, "lacked the secret password"),
    ] {
        let mut lab = world(spec);
        fail(&mut lab, kind);
        check(&lab, &[expected, "task: non-zero exit (3)"]);
    }
}

#[test]
fn crash_loop_is_a_problem_while_its_task_runs_and_ends_after_a_while() {
    let mut lab = world(spec(|_| {}));
    for failures in 1..=3 {
        pass(&mut lab, 290);
        fail(&mut lab, FailureKind::Other);
        pass(&mut lab, 10);
        check(
            &lab,
            if failures < 3 { &[] } else { &["web keeps restarting", "its last 3 failures were within 10 min"] },
        );
    }
    pass(&mut lab, 580);
    check(&lab, &["keeps restarting"]);
    pass(&mut lab, 20);
    check(&lab, &[]);
}

#[test]
fn waiting_service_gets_the_cause_of_its_dependency() {
    let mut lab = world(ServiceSpec {
        name: "db".into(),
        ..spec(|task| task.placement.constraints = vec!["node.role==manager".into()])
    });
    let dependency = Dependency {
        service: "db".into(),
        condition: DependencyCondition::ServiceHealthy,
        optional: false,
        restart: false,
    };
    let spec = ServiceSpec { depends_on: vec![dependency], ..spec(|_| {}) };
    let db = Service::clone(lab.tables.services.by_name("db").unwrap());
    lab.write(vec![Action::Create(
        Service { id: ServiceId::from_u128(2), spec, awaits_dependencies: true, ..db }.into(),
    )]);
    lab.settle();
    check(
        &lab,
        &["web runs 0 of 1 tasks: it waits until db is healthy, but db does not run: no node satisfies node.role"],
    );
}

#[test]
fn ports_on_which_a_task_listens_are_compared_with_the_published_ones() {
    let port = |target_port| PortConfig { target_port, published_port: target_port, ..PortConfig::default() };
    for (open, loopback, expected) in [
        (vec![80], vec![], &[][..]),
        (vec![], vec![80], &["it listens on 127.0.0.1:80", "0.0.0.0:80"]),
        (vec![3000], vec![], &["it listens on port 3000, but the published port leads to port 80"]),
        (vec![], vec![], &["it listens on no port"]),
        (vec![], vec![9229], &["it listens on 127.0.0.1:9229, but"]),
    ] {
        let is_starting = open.is_empty() && !loopback.contains(&80);
        let mut lab = world(spec(|_| {}));
        let mut service = Service::clone(lab.tables.services.by_name("web").unwrap());
        service.spec.endpoint_spec = Some(EndpointSpec { ports: vec![port(80), port(443)], ..EndpointSpec::default() });
        service.endpoint.ports = vec![port(80)];
        lab.write(vec![Action::Update(service.into())]);
        change_task(&mut lab, |task| {
            task.networks = vec![TaskAddress { network: NetworkId::from_u128(1), address: [10, 0, 0, 2].into() }];
            (task.status.listening_ports, task.status.loopback_ports) = (open, loopback);
        });
        check(&lab, if is_starting { &[] } else { expected });
        lab.now = lab.now.plus(Duration::from_secs(200));
        check(&lab, expected);
        let conflict = PortConflict { protocol: Protocol::Tcp, port: 80, program: "nginx (process 7)".into() };
        lab.node(2, |node| node.description.port_conflicts = vec![conflict]);
        check(&lab, &["nginx (process 7) on node n2 listens on port 80/tcp, which service web publishes"]);
    }
}

#[test]
fn small_disk_is_a_problem_before_it_is_full_and_then_explains_failures() {
    let mut lab = world(spec(|task| task.placement.constraints = vec!["node.hostname==n1".into()]));
    let set = |lab: &mut World, used: i64, free: i64| {
        lab.node(1, |node| {
            node.description.disk = DiskUsage { used: ByteSize(used << 30), free: ByteSize(free << 30) }
        });
    };
    set(&mut lab, 950, 50);
    check(&lab, &[]);
    set(&mut lab, 37, 3);
    check(&lab, &["the disk of node n1 is almost full: 92 % of 40 GiB"]);
    set(&mut lab, 40, 0);
    fail(&mut lab, FailureKind::Other);
    check(&lab, &["web runs 0 of 1 tasks: the disk of node n1 is full"]);
}

#[test]
fn problems_of_services_name_the_node_that_has_caused_them() {
    let mut lab = world(spec(|task| task.placement.constraints = vec!["node.hostname==n1".into()]));
    lab.node(1, |node| node.status.state = NodeState::Down);
    for _ in 0..2 {
        let problems = find(&lab.tables, &BTreeSet::new(), lab.now);
        assert_eq!(problems.iter().map(|it| it.node.as_str()).collect::<Vec<_>>(), ["n1", "n1"], "{problems:?}");
        pass(&mut lab, 60);
    }
}

#[test]
fn overlay_network_that_overlaps_with_a_route_of_a_node_is_a_problem() {
    let mut lab = world(spec(|_| {}));
    let (cluster, ingress) = (skep_model::fixtures::cluster(), skep_model::NetworkSpec::ingress());
    let network = crate::services::network::build_network(&[], &[].into(), &cluster, ingress).unwrap();
    let subnet = network.subnet;
    lab.write(vec![Action::Create(network.into())]);
    check(&lab, &[]);
    lab.node(1, |node| node.description.routed_subnets = vec![subnet]);
    check(&lab, &[&format!("subnet {subnet} of network ingress overlaps with the route to {subnet} on node n1")]);
}

#[test]
fn manager_that_has_lost_all_nodes_suggests_reconnecting() {
    let mut lab = World::new(3, spec(|_| {}));
    let suggests =
        |lab: &World| find(&lab.tables, &BTreeSet::new(), lab.now)[0].remedy.to_string().contains("swarm reconnect");
    lab.node(2, |node| node.status.state = NodeState::Down);
    assert!(!suggests(&lab));
    lab.node(3, |node| node.status.state = NodeState::Down);
    assert!(suggests(&lab));
}

#[test]
fn interrupted_task_is_not_blamed_on_its_program_and_leaves_a_note() {
    for (interruption, condition, expected) in [
        (Interruption::HostFailure, RestartCondition::Any, ["the host lost power", "starts a new task by itself"]),
        (Interruption::HostShutdown, RestartCondition::None, ["was shut down", "'skep restart web'"]),
    ] {
        let mut lab = world(spec(|task| task.restart_policy = Some(RestartPolicy { condition, ..Default::default() })));
        change_task(&mut lab, |task| task.status.interruption = Some(interruption));
        fail(&mut lab, FailureKind::Other);
        check(&lab, &expected);
        assert!(!find(&lab.tables, &BTreeSet::new(), lab.now)[0].cause.contains("exited with code"));
        pass(&mut lab, 600);
        let note = |lab: &World| interruption_note(&lab.tables, lab.service(), lab.now);
        assert!(note(&lab).unwrap().contains("interrupted 10 min ago"), "{:?}", note(&lab));
        pass(&mut lab, 24 * 3600);
        assert_eq!(note(&lab), None);
    }
}

#[test]
fn failed_rollback_does_not_suggest_returning_to_the_broken_version() {
    for (state, is_suggested) in [(UpdateState::Paused, true), (UpdateState::RollbackPaused, false)] {
        let mut lab = world(spec(|_| {}));
        lab.update(|task| task.force_update += 1);
        lab.change(|service| service.update_status.as_mut().unwrap().state = state);
        let problems = find(&lab.tables, &BTreeSet::new(), lab.now);
        assert_eq!(problems[0].remedy.to_string().contains("skep service rollback web"), is_suggested, "{problems:?}");
    }
}

#[test]
fn node_with_a_namesake_is_removed_by_its_id() {
    let mut lab = world(spec(|_| {}));
    lab.node(2, |node| (node.status.state, node.description.hostname) = (NodeState::Down, "n1".into()));
    check(&lab, &[&format!("'skep node rm {}'", NodeId::from_u128(2))]);
}

#[test]
fn tool_with_the_socket_gets_a_warning_until_it_follows_a_remedy() {
    let warns = |nodes, mode, constraint: &str, other_constraint: &str, label: &str| {
        let place = |task: &mut TaskSpec, constraint: &str| {
            task.placement.constraints = constraint.split_whitespace().map(str::to_owned).collect();
            task.networks = vec![serde_json::from_str(r#"{"Target":"front"}"#).unwrap()];
        };
        let mut lab = World::new(
            nodes,
            spec(|task| {
                place(task, other_constraint);
                task.container.labels.insert(label.into(), "true".into());
            }),
        );
        lab.node(1, |node| node.spec.role = NodeRole::Manager);
        let tool = spec(|task| {
            place(task, constraint);
            let source = "/var/run/docker.sock".into();
            task.container.mounts.push(Mount { kind: MountKind::Bind, source, ..Mount::default() });
        });
        socket_warning(&lab.tables, Owner::Cluster, &ServiceSpec { name: "traefik".into(), mode, ..tool }).is_some()
    };
    let (one, manager, first) = (ServiceMode::default(), "node.role==manager", "node.hostname==n1");
    assert!(warns(3, one, "", "", "any") && warns(3, one, first, "", "any"));
    assert!(warns(3, one, manager, "", "traefik.enable") && warns(3, ServiceMode::Global, "", "", "traefik.enable"));
    assert!(warns(3, one, manager, "", "traefik.tcp.routers.db.rule") && warns(3, one, manager, "", "caddy"));
    assert!(!warns(1, one, "", "", "traefik.enable") && !warns(3, one, first, first, "traefik.enable"));
    assert!(!warns(3, one, manager, "", "any") && !warns(3, ServiceMode::Global, "", "", "any"));
}

/// Returns whether an alert with this key would stay open.
fn goes_on(lab: &World, key: &ProblemKey) -> bool {
    let is_seen = find(&lab.tables, &BTreeSet::new(), lab.now).iter().any(|problem| problem.key == *key);
    is_seen || Undecided::find(&lab.tables, lab.now).contains(key)
}

fn of_web(lab: &World, kind: ProblemKind) -> ProblemKey {
    ProblemKey::new(ProblemSubject::Service(lab.tables.services.by_name("web").unwrap().id), kind)
}

fn set_state(lab: &mut World, number: u128, state: NodeState) {
    let now = lab.now;
    lab.node(number, |node| (node.status.state, node.status.since) = (state, now));
    lab.settle();
}

#[test]
fn problems_of_a_node_do_not_end_while_it_restarts() {
    let mut lab = world(spec(|task| task.placement.constraints = vec!["node.hostname==n1".into()]));
    let (first, second) = (NodeId::from_u128(1), NodeId::from_u128(2));
    let keys = [
        ProblemKey::new(ProblemSubject::Node(first), ProblemKind::Disk),
        ProblemKey::new(ProblemSubject::Node(second), ProblemKind::Network),
        of_web(&lab, ProblemKind::Ports),
    ];
    let open = |lab: &World| keys.iter().filter(|key| goes_on(lab, key)).count();
    pass(&mut lab, 200);
    assert_eq!(open(&lab), 0);
    set_state(&mut lab, 1, NodeState::Down);
    for seconds in [0, 300] {
        pass(&mut lab, seconds);
        assert_eq!(open(&lab), 3);
    }
    set_state(&mut lab, 1, NodeState::Ready);
    pass(&mut lab, 10);
    assert_eq!(open(&lab), 3);
    pass(&mut lab, 200);
    assert_eq!(open(&lab), 0);
}

#[test]
fn crash_loop_does_not_end_until_a_task_has_outlived_those_before_the_outage() {
    let mut lab = world(spec(|task| task.placement.constraints = vec!["node.hostname==n1".into()]));
    for _ in 0..3 {
        pass(&mut lab, 90);
        fail(&mut lab, FailureKind::Other);
        pass(&mut lab, 10);
    }
    set_state(&mut lab, 1, NodeState::Down);
    pass(&mut lab, 1000);
    set_state(&mut lab, 1, NodeState::Ready);
    pass(&mut lab, 80);
    assert!(goes_on(&lab, &of_web(&lab, ProblemKind::Tasks)));
    pass(&mut lab, 200);
    assert!(!goes_on(&lab, &of_web(&lab, ProblemKind::Tasks)));
}

#[test]
fn failure_of_a_job_does_not_end_while_it_is_tried_again() {
    let mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    let mut lab = world(ServiceSpec { mode, ..spec(|_| {}) });
    assert!(goes_on(&lab, &of_web(&lab, ProblemKind::Tasks)));
    lab.outcome = |_| TaskState::Complete;
    lab.settle();
    assert!(!goes_on(&lab, &of_web(&lab, ProblemKind::Tasks)));
}

#[test]
fn killed_program_is_not_said_to_exit() {
    let mut lab = world(spec(|_| {}));
    change_task(&mut lab, |task| {
        task.status.state = TaskState::Failed;
        task.status.container_status = Some(ContainerStatus { exit_code: 137, ..ContainerStatus::default() });
    });
    check(&lab, &["was ended by signal 9", "'skep audit-log'"]);
}

#[test]
fn node_that_is_down_comes_before_the_service_that_needs_it() {
    let mut spec = spec(|task| task.placement.constraints = vec!["node.hostname==n2".into()]);
    spec.routes.push(skep_model::route::Route { host: "shop.test".into(), port: 80, ..Default::default() });
    let mut lab = World::new(2, spec);
    let (cluster, ingress) = (skep_model::fixtures::cluster(), skep_model::NetworkSpec::ingress());
    let network = crate::services::network::build_network(&[], &[].into(), &cluster, ingress).unwrap();
    lab.write(vec![Action::Create(cluster.into()), Action::Create(network.into())]);
    lab.settle();
    lab.node(2, |node| node.status.state = NodeState::Down);
    pass(&mut lab, 600);

    let mut problems = find(&lab.tables, &BTreeSet::new(), lab.now);
    problems.retain(|problem| matches!(problem.key.kind, ProblemKind::Down | ProblemKind::Tasks));
    assert!(effect(&lab.tables, &problems[1]) < effect(&lab.tables, &problems[0]), "the service has the worse effect");
    sort(&lab.tables, &mut problems);
    let titles = Vec::from_iter(problems.iter().map(|problem| problem.title.as_str()));
    assert_eq!(titles, ["node n2 is down", "service web runs 0 of 1 tasks"], "{problems:#?}");
}
