//! Injects a known fault among unrelated changes, and checks what the cluster says and does about it.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use skep_model::NodeState;
use skep_model::problem::{Problem, ProblemKind};

use super::*;
use crate::problems;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// A release of `api` that crashes, and is not rolled back.
    BadRelease,
    /// Every version of `api` crashes, as if a password had expired.
    Outside,
    /// The node of `db`, on which `api` depends, is lost.
    LostNode,
}

fn api(image: &str) -> ServiceSpec {
    let depends_on = vec![Dependency { service: "db".into(), ..Dependency::default() }];
    ServiceSpec { depends_on, ..service("api", image) }
}

fn on_node(mut spec: ServiceSpec, node: &str) -> ServiceSpec {
    Arc::make_mut(&mut spec.task_template).placement.constraints.push(format!("node.hostname=={node}"));
    spec
}

/// Returns the problems as `skep status` lists them, apart from the reports of earlier rollbacks.
fn listed(world: &World) -> Vec<Problem> {
    let mut found = problems::find(&world.tables, &[].into(), world.now);
    problems::sort(&world.tables, &mut found);
    problems::merge(&world.tables, &mut found);
    found.retain(|problem| !matches!(problem.key.kind, ProblemKind::Rollback(_)));
    found
}

/// Makes a change that cannot be the cause of any fault. `is_release` allows those that create one.
fn unrelated_change(world: &mut World, random: &mut StdRng, is_release: bool) {
    let worker = on_node(service("worker", &format!("v{}", random.random::<u32>())), "n1");
    match random.random_range(0..3) {
        0 if is_release => drop(up(world, vec![worker])),
        1 if is_release => drop(up(world, vec![on_node(service("worker", "bad"), "n1")])),
        _ => update(world, worker),
    }
    watch(world, random.random_range(1..30));
}

fn inject(world: &mut World, fault: Fault) {
    match fault {
        Fault::BadRelease => {
            let mut release = deployment(world, vec![api("bad")]);
            release.options.no_rollback = true;
            world.deploy(release);
        }
        Fault::Outside => {
            world.outcome = |task| match (task.service_name.as_str(), task.spec.container.image.as_str()) {
                ("api", _) | (_, "bad") => TaskState::Failed,
                _ => TaskState::Running,
            };
        }
        Fault::LostNode => world.node(2, |node| node.status.state = NodeState::Down),
    }
    watch(world, 30);
}

#[test]
fn problem_names_the_injected_fault_or_none_and_its_remedy_ends_it() {
    for seed in 0..12 {
        let random = &mut StdRng::seed_from_u64(seed);
        let fault = *[Fault::BadRelease, Fault::Outside, Fault::LostNode].choose(random).unwrap();
        let mut world = site(Vec::new());
        up(&mut world, vec![on_node(service("db", "1"), "n2"), api("1"), on_node(service("worker", "1"), "n1")]);
        world.pass(Duration::from_secs(400));
        watch(&mut world, 2);
        (0..2).for_each(|_| unrelated_change(&mut world, random, true));
        inject(&mut world, fault);
        (0..2).for_each(|_| unrelated_change(&mut world, random, fault != Fault::BadRelease));
        if fault == Fault::Outside {
            // A hotfix that cannot help.
            let mut release = deployment(&world, vec![api("2")]);
            release.options.no_rollback = random.random();
            world.deploy(release);
            watch(&mut world, 30);
        }

        let found = listed(&world);
        let context = format!("seed {seed}, {fault:?}: {found:#?}");
        let [problem] = &found[..] else { panic!("{context}") };
        let text = format!("{problem} {:?} {}", problem.evidence, problem.remedy);
        assert!(!text.contains("worker"), "{context}");
        assert_eq!(
            text.contains("skep rollback") || text.contains("service rollback"),
            fault == Fault::BadRelease,
            "{context}"
        );
        match fault {
            Fault::BadRelease => roll_back(&mut world, problem.way_back.as_ref().map(|way| way.release)),
            Fault::Outside => {
                world.outcome = |_| TaskState::Running;
                up(&mut world, vec![api("2")]);
            }
            Fault::LostNode => {
                assert!(problem.title == "node n2 is down" && problem.services.contains(&"db".into()), "{context}");
                world.node(2, |node| node.status.state = NodeState::Ready);
            }
        }
        world.pass(Duration::from_secs(600));
        watch(&mut world, 2);
        assert_eq!(listed(&world), [], "{context}");
    }
}

#[test]
fn failed_release_does_not_take_back_the_repair_of_another_service() {
    let mut world = deployed();
    up(&mut world, vec![service("api", "dies-after-8")]);
    world.pass(Duration::from_secs(3600));
    watch(&mut world, 60);
    up(&mut world, vec![service("api", "repaired"), service("worker", "bad")]);
    check(&world, &["; api:repaired worker:1"]);
}

#[test]
fn service_rollback_does_not_undo_a_rotation_and_a_repeated_rotation_changes_nothing() {
    let mut world = site(Vec::new());
    world.deploy(Deployment { secrets: secret("leaked"), ..compose(&world, vec![with_secret(service("api", "1"))]) });
    for _ in 0..2 {
        let id = world.tables.secrets.by_name("key").unwrap().id;
        let data = SecretBytes::new("new".into());
        execute(&mut world, Command::RotateSecret { id, data, origin: Origin::default() }).unwrap();
        finish(&mut world);
        check(&world, &["at 2;"]);
    }
    let error = update_as(&mut world, Principal::Root, "api", ServiceChange::RollBack).unwrap_err().message;
    assert!(error.contains("Secret key would get the value from before its rotation"), "{error}");
}
