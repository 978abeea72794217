//! No rollback opens a route or a port without the user's consent.

use skep_model::route::{ForwardAuth, Route, RouteSecret};

use super::*;
use crate::services::service::ServiceChange;

fn open_route() -> Route {
    "shop.test:80".parse().unwrap()
}

fn office_route(path: &str) -> Route {
    Route { allow: vec!["192.0.2.0/24".parse().unwrap()], path: path.into(), ..open_route() }
}

fn api(image: &str, routes: Vec<Route>) -> ServiceSpec {
    ServiceSpec { routes, ..service("api", image) }
}

fn cluster_with(spec: ServiceSpec) -> World {
    let mut world = cluster();
    world.on_start = |task| task.status.listening_ports = [80, 5432].into();
    up(&mut world, vec![spec]);
    world
}

fn spec_of_api(world: &World) -> &ServiceSpec {
    &world.tables.services.by_name("api").unwrap().spec
}

fn change_api(world: &mut World, change: ServiceChange) {
    let found = world.tables.services.by_name("api").unwrap();
    let command = Command::UpdateService { id: found.id, version: found.meta.version, change };
    execute(world, command).unwrap();
    watch(world, 60);
}

#[test]
fn rollback_that_would_open_a_protected_route_needs_consent() {
    let other_host = Route { host: "admin.test".into(), ..office_route("") };
    for (routes, refusal) in [
        (vec![office_route("")], Some("shop.test would")),
        (vec![open_route(), office_route("/admin")], Some("shop.test/admin would")),
        (vec![open_route(), other_host], None),
    ] {
        let mut world = cluster_with(api("1", vec![open_route()]));
        up(&mut world, vec![api("1", routes)]);
        assert!(state(&world).starts_with("at 2"), "{}", state(&world));

        let mut roll_back = |accepts_risks| {
            let options = RolloutOptions { accepts_risks, ..RolloutOptions::default() };
            execute(&mut world, Command::RollBackApplication { name: "shop".into(), to: None, options })
        };
        match (roll_back(false), refusal) {
            (Ok(_), None) => {}
            (Err(error), Some(part)) if error.message.contains(part) => drop(roll_back(true).unwrap()),
            other => panic!("{other:?}"),
        }
        assert_eq!(spec_of_api(&world).routes, [open_route()]);
    }
}

#[test]
fn automatic_rollback_keeps_the_allowed_addresses() {
    let other_office = Route { allow: vec!["198.51.100.0/24".parse().unwrap()], ..open_route() };
    let hooks = Route { path: "/hooks".into(), ..open_route() };
    let with_admin = vec![open_route(), office_route("/admin")];
    for (before, failed, expected) in [
        (vec![open_route()], vec![office_route("")], vec![office_route("")]),
        (vec![open_route()], with_admin.clone(), with_admin),
        (vec![open_route(), hooks], vec![office_route("")], vec![office_route(""), office_route("/hooks")]),
        (vec![other_office.clone()], vec![office_route("")], vec![other_office]),
    ] {
        // The first image fails the rollout, and the second one the probation.
        for image in ["bad", "dies-after-8"] {
            let mut world = cluster_with(api("1", before.clone()));
            up(&mut world, vec![api(image, failed.clone())]);
            watch(&mut world, 310);
            let state = state(&world);
            assert!(state.starts_with("at 1;") && state.ends_with("; api:1"), "{state}");
            assert_eq!(spec_of_api(&world).routes, expected, "{image}");
        }
    }
}

#[test]
fn automatic_rollback_keeps_a_login_with_its_secret_and_says_so() {
    let mut world = cluster_with(api("1", vec![open_route()]));
    let route = Route { basic_auth: Some(RouteSecret { name: "key".into(), id: None }), ..open_route() };
    let with_login = deployment(&world, vec![api("dies-after-8", vec![route])]);
    submit(&mut world, Deployment { secrets: secret("ada:long-password"), ..with_login }).unwrap();
    watch(&mut world, 310);
    let found = crate::problems::find(&world.tables, &[].into(), world.now);
    assert!(found.iter().any(|it| it.evidence.contains(&"The route shop.test keeps its login.".into())), "{found:?}");

    // Deploy until release 2 is deleted from the history. Its secret must stay, because the login still uses it.
    for _ in 0..=skep_model::application::RELEASES_MAX {
        up(&mut world, vec![api("bad", vec![open_route()])]);
        assert!(spec_of_api(&world).routes[0].basic_auth.is_some(), "{}", state(&world));
    }
    let id = spec_of_api(&world).routes[0].basic_auth.as_ref().unwrap().id.unwrap();
    assert!(world.tables.secrets.get(id).is_some());
}

#[test]
fn release_stays_if_its_rollback_would_remove_the_service_that_checks_logins() {
    let mut world = cluster_with(api("1", vec![open_route()]));
    let forward_auth = Some(ForwardAuth { service: "login".into(), port: 80, ..ForwardAuth::default() });
    let routes = vec![Route { forward_auth, ..open_route() }];
    up(&mut world, vec![with_route(service("login", "1"), "login.test:80"), api("bad", routes.clone())]);
    assert!(state(&world).starts_with("at 2;") && state(&world).contains("--yes 1"), "{}", state(&world));
    assert_eq!(spec_of_api(&world).routes, routes);
}

#[test]
fn automatic_rollback_opens_no_restricted_port_and_no_database() {
    let port = |target_port| PortConfig { target_port, published_port: 8000, ..PortConfig::default() };
    let for_office = PortConfig { allow: office_route("").allow, ..port(80) };
    let with_ports = |image, ports| {
        let mut spec = service("api", image);
        spec.endpoint_spec.get_or_insert_default().ports = ports;
        spec
    };
    for (before, failed, expected) in [
        (port(80), vec![for_office.clone()], vec![for_office]),
        (port(5432), vec![], vec![]),
        (port(80), vec![], vec![port(80)]),
    ] {
        let mut world = cluster_with(with_ports("1", vec![before]));
        up(&mut world, vec![with_ports("bad", failed)]);
        assert!(state(&world).ends_with("; api:1"), "{}", state(&world));
        assert_eq!(Vec::from_iter(spec_of_api(&world).ports().cloned()), expected);
    }
}

#[test]
fn rollback_of_a_single_service_keeps_the_allowed_addresses() {
    for image in ["2", "bad"] {
        let mut world = cluster_with(api("1", vec![open_route()]));
        let update_config = Some(UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() });
        let spec = ServiceSpec { update_config, ..api(image, vec![office_route("")]) };
        change_api(&mut world, ServiceChange::Spec(Box::new(spec)));
        if image != "bad" {
            change_api(&mut world, ServiceChange::RollBack);
        }
        let spec = spec_of_api(&world);
        assert_eq!((spec.task_template.container.image.as_str(), &spec.routes), ("1", &vec![office_route("")]));
    }
}
