//! Routes and ports move to a service once it works, and protection ends last.

use super::*;
use crate::applications::choices::OnConflict;

/// Describes who gets the traffic, such as `a.test>api:1` or `8000>api:1+2`. A star stands for an allowlist.
fn traffic(world: &World) -> String {
    let mut entries = Vec::new();
    for service in world.tables.services.iter().filter(|service| !service.removed) {
        let running = world.tables.tasks_of_service(service.id).filter(|task| task.is_runnable() && task.is_ready());
        let images = std::collections::BTreeSet::from_iter(running.map(|task| task.spec.container.image.as_str()));
        let target = format!("{}:{}", service.spec.name, Vec::from_iter(images).join("+"));
        let routes = service.served_routes().map(|route| (route.address(), &route.allow));
        let ports = service.endpoint.ports.iter().map(|port| (port.label(), &port.allow));
        let star = |allow: &Vec<_>| if allow.is_empty() { "" } else { "*" };
        entries.extend(routes.chain(ports).map(|(address, allow)| format!("{address}{}>{target}", star(allow))));
    }
    entries.sort();
    entries.join(" ")
}

/// Deploys, and returns each state of the traffic until the rollout has ended.
fn steps(world: &mut World, services: Vec<ServiceSpec>) -> Vec<String> {
    let deployment = accepting(world, compose(world, services));
    submit(world, deployment.clone()).unwrap();
    assert_eq!(submit(world, deployment), Ok(Outcome::Done), "the user can run the command again to watch");
    let mut seen = vec![traffic(world)];
    while world.tables.applications.iter().any(|application| application.rollout.is_some()) {
        watch(world, 1);
        seen.push(traffic(world));
    }
    seen.dedup();
    seen
}

#[test]
fn renamed_service_gets_the_traffic_once_it_works() {
    let first = || site(vec![written("www", "1", "a.test:80, b.test:80, 8000:80, 8001:80")]);
    let renamed = |image| vec![written("site", image, "a.test:81 10.0.0.1, 8000:81")];

    let mut world = first();
    assert_eq!(steps(&mut world, renamed("2")), ["8000>www:1 a.test*>www:1", "8000>site:2 a.test*>site:2"]);
    watch(&mut world, 1);
    check(&world, &["at 2; Succeeded Succeeded; site:2"]);
    assert!(world.tables.services.by_name("www").is_none());

    let mut world = first();
    let before = traffic(&world);
    assert_eq!(steps(&mut world, renamed("bad")), ["8000>www:1 a.test*>www:1", &before]);
}

#[test]
fn service_that_is_about_to_be_removed_refuses_an_update() {
    let mut world = site(vec![written("www", "1", "a.test:80")]);
    let renamed = compose(&world, vec![written("site", "2", "a.test:80")]);
    submit(&mut world, renamed).unwrap();
    let change = ServiceChange::Spec(Box::new(written("www", "1", "a.test:80 10.0.0.1")));
    assert!(update_as(&mut world, Principal::Root, "www", change).unwrap_err().message.contains("has yet to change"));
}

#[test]
fn split_service_keeps_its_version_until_the_new_one_has_its_pages() {
    let split = |image| vec![written("www", "2", "a.test:80"), written("api", image, "a.test/api:81")];
    let mut world = site(vec![written("www", "1", "a.test:80")]);
    assert_eq!(steps(&mut world, split("bad")), ["a.test/api>www:1 a.test>www:1", "a.test>www:1"]);
    assert_eq!(
        steps(&mut world, split("2")),
        ["a.test/api>www:1 a.test>www:1", "a.test/api>api:2 a.test>www:1", "a.test/api>api:2 a.test>www:2"]
    );
}

#[test]
fn protection_ends_after_the_version_that_needs_it() {
    let mut world = site(vec![written("www", "1", "a.test:80, a.test/admin:80 10.0.0.1, 8000:80 10.0.0.1")]);
    let seen = steps(&mut world, vec![written("www", "2", "a.test:80, 8000:80")]);
    let with = |image| format!("8000*>www:{image} a.test/admin*>www:{image} a.test>www:{image}");
    assert_eq!(seen, [with("1"), with("2"), "8000>www:2 a.test>www:2".to_owned()]);
}

#[test]
fn writer_of_a_volume_still_stops_first() {
    let mut world = site(vec![written("www", "1", "a.test:80, data:/data")]);
    assert_eq!(steps(&mut world, vec![written("site", "2", "a.test:80, data:/data")])[0], "a.test>site:");
}

#[test]
fn dependent_service_restarts_on_request_and_stops_first() {
    let version = |image| {
        let depends_on = vec![Dependency { service: "db".into(), restart: true, ..Dependency::default() }];
        vec![service("db", image), ServiceSpec { depends_on, ..service("api", "1") }]
    };
    let mut world = site(version("1"));
    compose_up(&mut world, version("2"));
    world.deploy(Deployment { force_recreate: ["db".into()].into(), ..compose(&world, version("2")) });
    assert_eq!(world.tables.tasks.iter().filter(|task| task.service_name == "api").count(), 3);

    execute(&mut world, Command::RemoveApplication { name: "shop".into(), volumes: [].into() }).unwrap();
    let plan = crate::services::tests::plan(&world.tables, world.now, &mut skep_model::TaskId::random);
    world.write(plan.transaction.actions);
    check(&world, &["; db:2"]);
    world.pass(Duration::from_secs(1));
    assert!(world.tables.tasks.is_empty());
}

#[test]
fn way_back_removes_a_service_that_a_replaced_release_has_added() {
    let mut world = site(vec![service("api", "1")]);
    for services in [vec![service("api", "2"), service("cache", "2")], vec![service("api", "bad")]] {
        let next = Deployment { on_conflict: OnConflict::Replace, ..compose(&world, services) };
        submit(&mut world, next).unwrap();
        world.pass(Duration::ZERO);
    }
    finish(&mut world);
    assert!(state(&world).starts_with("at 1;") && state(&world).ends_with("; api:1"), "{}", state(&world));
}
