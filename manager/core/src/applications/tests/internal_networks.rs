//! Tests that the services in internal networks are closed in both directions.

use skep_model::version::ClusterVersion;
use skep_model::{Cluster, Service, TaskId};

use super::*;

fn internal(mut deployment: Deployment) -> Deployment {
    deployment.networks[0].internal = true;
    deployment
}

fn shop() -> Vec<ServiceSpec> {
    vec![written("db", "1", "5432:5432"), written("api", "1", "a.test:80, 8000:80"), service("worker", "1")]
}

fn stored<'a>(world: &'a World, name: &str) -> &'a Service {
    world.tables.services.by_name(name).unwrap()
}

fn is_internal(world: &World) -> bool {
    world.tables.networks.by_name("shop").unwrap().spec.internal
}

fn task_of(world: &World, name: &str) -> TaskId {
    world.tables.tasks_of_service(stored(world, name).id).find(|task| task.is_runnable()).unwrap().id
}

#[track_caller]
fn assert_closed(world: &World) {
    assert_has(world, "db", "");
    assert_has(world, "api", "a.test:80");
    assert!(stored(world, "db").endpoint.ports.is_empty() && stored(world, "api").endpoint.ports.is_empty());
    let isolated = ["db", "api", "worker"].map(|name| stored(world, name).spec.task_template.is_isolated);
    assert_eq!(isolated, [false, true, false]);
}

#[test]
fn stack_keeps_its_ports_until_up_closes_and_names_them() {
    let mut world = cluster();
    world.deploy(internal(deployment(&world, shop())));
    assert_has(&world, "api", "a.test:80, 8000:80");
    assert!(!stored(&world, "api").spec.task_template.is_isolated);

    let up = internal(compose(&world, shop()));
    let warnings = dry_run(&world.tables, Principal::Root, &up, world.now).unwrap().notes.warnings;
    assert!(warnings[0].contains("service db") && warnings[0].contains("closed: 5432:5432/tcp"), "{warnings:?}");
    let worker = task_of(&world, "worker");
    world.deploy(up);
    assert_closed(&world);
    assert_eq!(task_of(&world, "worker"), worker);
    assert_eq!(world.deploy(internal(compose(&world, shop()))), Outcome::Done);
}

#[test]
fn one_network_that_is_not_internal_keeps_a_service_open() {
    let mut world = cluster();
    let mut up = internal(compose(&world, shop()));
    up.networks.push(NetworkSpec { name: "front".into(), internal: false, ..up.networks[0].clone() });
    let front = NetworkAttachmentConfig { target: "front".into(), ..NetworkAttachmentConfig::default() };
    Arc::make_mut(&mut up.services[1].spec.task_template).networks.push(front);
    world.deploy(up);
    assert_has(&world, "api", "a.test:80, 8000:80");
    assert!(!stored(&world, "api").spec.task_template.is_isolated);
}

#[test]
fn deployed_network_becomes_internal_and_a_rollback_asks_before_it_opens() {
    let mut world = site(vec![service("worker", "1")]);
    let first = task_of(&world, "worker");
    world.deploy(internal(compose(&world, vec![service("worker", "1")])));
    assert!(is_internal(&world));
    assert_ne!(task_of(&world, "worker"), first);
    check(&world, &["at 2; Succeeded Succeeded"]);

    let back = |options| Command::RollBackApplication { name: "shop".into(), to: None, options };
    let refusal = execute(&mut world, back(RolloutOptions::default())).unwrap_err().message;
    assert!(refusal.contains("Network shop is no longer internal"), "{refusal}");
    let accepted = ["reopened:shop".parse().unwrap()].into();
    execute(&mut world, back(RolloutOptions { accepted, ..RolloutOptions::default() })).unwrap();
    assert!(!is_internal(&world));
}

#[test]
fn failed_release_gives_its_network_the_way_out_again() {
    let mut world = site(vec![service("worker", "1")]);
    world.deploy(internal(compose(&world, vec![service("worker", "bad")])));
    check(&world, &["at 1;", "worker:1"]);
    assert!(!is_internal(&world));
}

#[test]
fn network_that_others_use_is_not_made_internal() {
    let mut world = site(shop());
    let spec = ServiceSpec { labels: [].into(), ..service("guest", "1") };
    execute(&mut world, Command::CreateService { application: None, spec }).unwrap();
    let up = internal(compose(&world, shop()));
    let refusal = submit(&mut world, up).unwrap_err().message;
    assert!(refusal.contains("cannot make network shop internal: service guest"), "{refusal}");
}

#[test]
fn service_update_opens_no_closed_service() {
    let mut world = cluster();
    world.deploy(internal(compose(&world, shop())));
    update(&mut world, written("api", "2", "a.test:80"));
    assert_closed(&world);
    update(&mut world, written("worker", "1", "b.test:80"));
    assert!(stored(&world, "worker").spec.task_template.is_isolated);

    let published = ServiceChange::Spec(Box::new(written("db", "1", "5432:5432")));
    let refusal = update_as(&mut world, Principal::Root, "db", published).unwrap_err().message;
    assert!(refusal.contains("cannot publish port 5432:5432/tcp"), "{refusal}");
}

#[test]
fn isolation_is_refused_while_a_node_would_ignore_it() {
    let mut world = cluster();
    let old = Cluster { version: ClusterVersion::FIRST, ..Cluster::clone(world.tables.cluster().unwrap()) };
    world.write(vec![Action::Update(old.into())]);
    let up = internal(compose(&world, shop()));
    assert!(submit(&mut world, up).unwrap_err().message.contains("needs cluster version 11"));
}
