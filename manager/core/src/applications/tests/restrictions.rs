//! A rollback does not give back access that the team has revoked.

use skep_model::Service;
use skep_model::route::{ForwardAuth, Route, RouteSecret};

use super::*;
use crate::services::restrictions::Policy;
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

fn listening_cluster() -> World {
    let mut world = cluster();
    world.on_start = |task| task.status.listening_ports = [80, 81, 5432].into();
    world
}

fn cluster_with(spec: ServiceSpec) -> World {
    let mut world = listening_cluster();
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

/// Parses routes such as `a.test:80, b.test:80 10.0.0.0/8, c.test>a.test`. The last one is a redirect.
fn routes(text: &str) -> Vec<Route> {
    let parse = |route: &str| {
        if let Some((address, target)) = route.split_once('>') {
            return Route { redirect: target.into(), ..Route::at(address) };
        }
        let mut words = route.split(' ');
        let route: Route = words.next().unwrap().parse().unwrap();
        Route { allow: words.map(|range| range.parse().unwrap()).collect(), ..route }
    };
    text.split_terminator(", ").map(parse).collect()
}

/// Parses ports such as `8000:80, 8001:81 10.0.0.0/8, 8002:82 @127.0.0.1`. The last one has a host address.
fn ports(text: &str) -> Vec<PortConfig> {
    let parse = |port: &str| {
        let (published, target) = port.split(' ').next().unwrap().split_once(':').unwrap();
        PortConfig {
            published_port: published.parse().unwrap(),
            target_port: target.parse().unwrap(),
            host_ip: port.split_once('@').map(|(_, address)| address.parse().unwrap()),
            allow: port.split(' ').filter_map(|range| range.parse().ok()).collect(),
            ..PortConfig::default()
        }
    };
    text.split_terminator(", ").map(parse).collect()
}

fn with_ports(mut spec: ServiceSpec, text: &str) -> ServiceSpec {
    spec.endpoint_spec.get_or_insert_default().ports = ports(text);
    spec
}

/// The reason why an application returns from release 2 to release 1.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    FailedRollout,
    LateCrash,
    Command,
}

const CAUSES: [Cause; 3] = [Cause::FailedRollout, Cause::LateCrash, Cause::Command];

/// Deploys two versions of `api`, with these values of the secret `key`. The second one fails as `cause` says.
fn two_releases(first: ServiceSpec, mut second: ServiceSpec, values: [&str; 2], cause: Cause) -> World {
    Arc::make_mut(&mut second.task_template).container.image = match cause {
        Cause::FailedRollout => "bad".into(),
        Cause::LateCrash => "dies-after-8".into(),
        Cause::Command => "2".into(),
    };
    let mut world = listening_cluster();
    for (spec, users) in [first, second].into_iter().zip(values) {
        let deployment = Deployment { secrets: secret(users), ..deployment(&world, vec![spec]) };
        submit(&mut world, deployment).unwrap();
        finish(&mut world);
    }
    if cause == Cause::LateCrash {
        watch(&mut world, 120);
    }
    world
}

const PASSWORDS: [&str; 2] = ["ada:old-password", "ada:new-password"];

fn return_to_first(world: &mut World, reopens: Option<bool>) -> Result<(), ControlError> {
    let options = RolloutOptions { reopens, ..RolloutOptions::default() };
    execute(world, Command::RollBackApplication { name: "shop".into(), to: Some(1), options })?;
    finish(world);
    Ok(())
}

/// Like [`return_to_first`], with `--yes`.
fn confirm_return_to_first(world: &mut World, reopens: Option<bool>) {
    let options = RolloutOptions { reopens, accepts_risks: true, ..RolloutOptions::default() };
    execute(world, Command::RollBackApplication { name: "shop".into(), to: Some(1), options }).unwrap();
    finish(world);
}

fn rolled_back(first: ServiceSpec, second: ServiceSpec, cause: Cause) -> World {
    let mut world = two_releases(first, second, PASSWORDS, cause);
    if cause == Cause::Command {
        confirm_return_to_first(&mut world, Some(false));
    }
    assert!(state(&world).ends_with("; api:1"), "{cause:?}: {}", state(&world));
    world
}

fn notes_of_release_2(world: &World) -> String {
    let application = world.tables.applications.by_name("shop").unwrap();
    match &release(&world.tables, application, 2).unwrap().state {
        ReleaseState::Failed(failure) => failure.access_notes.join(" "),
        other => panic!("{other:?}"),
    }
}

fn restore_access(world: &mut World) {
    let options = RolloutOptions { restores_access: true, ..RolloutOptions::default() };
    execute(world, Command::RollBackApplication { name: "shop".into(), to: Some(1), options }).unwrap();
}

#[test]
fn rollback_admits_no_further_address_to_a_route() {
    for (first, second, expected) in [
        ("a.test:80 10.0.0.0/8", "a.test:80 10.0.0.0/24", "a.test:80 10.0.0.0/24"),
        ("a.test:80 10.0.0.1 10.0.0.2", "a.test:80 10.0.0.1", "a.test:80 10.0.0.1"),
        ("a.test:80 10.0.0.1 10.0.0.2", "a.test:80 10.0.0.2 10.0.0.3", "a.test:80 10.0.0.2"),
        ("a.test:80", "a.test:81 10.0.0.1", "a.test:80 10.0.0.1"),
        ("a.test:80", "a.test:80, a.test/admin:80 10.0.0.1", "a.test:80, a.test/admin:80 10.0.0.1"),
        ("a.test:80, a.test/hooks:80", "a.test:80 10.0.0.1", "a.test:80 10.0.0.1, a.test/hooks:80 10.0.0.1"),
        // A stricter list returns.
        ("a.test:80 10.0.0.1", "a.test:80 10.0.0.0/8", "a.test:80 10.0.0.1"),
        ("a.test:80, a.test/admin:80 10.0.0.1", "a.test:80, a.test/admin:80", "a.test:80, a.test/admin:80 10.0.0.1"),
    ] {
        for cause in CAUSES {
            let mut world = rolled_back(api("1", routes(first)), api("2", routes(second)), cause);
            assert_eq!(spec_of_api(&world).routes, routes(expected), "{first} to {second}: {cause:?}");
            restore_access(&mut world);
            assert_eq!(spec_of_api(&world).routes, routes(first));
        }
    }
}

fn with_login(address: &str) -> Route {
    Route { basic_auth: Some(RouteSecret { name: "key".into(), id: None }), port: 80, ..Route::at(address) }
}

fn has_users(world: &World, users: &str) -> bool {
    let id = spec_of_api(world).routes[0].basic_auth.as_ref().unwrap().id.unwrap();
    world.tables.secrets.get(id).unwrap().spec.data == SecretBytes::new(users.into())
}

#[test]
fn rollback_admits_no_revoked_user_and_none_that_a_failed_release_has_added() {
    // The last two columns have the users after a failed rollout, and after the other rollbacks.
    for (values, early, late) in [
        (["ada:a\neve:e", "ada:a"], "ada:a", "ada:a"),
        (["ada:a", "ada:a\neve:e"], "ada:a", "ada:a"),
        (["ada:a", "ada:b"], "ada:a", "ada:b"),
    ] {
        for cause in CAUSES {
            let spec = api("1", vec![with_login("a.test")]);
            let mut world = two_releases(spec.clone(), spec, values, cause);
            if cause == Cause::Command {
                return_to_first(&mut world, None).unwrap();
            }
            assert!(
                has_users(&world, if cause == Cause::FailedRollout { early } else { late }),
                "{values:?}: {cause:?}"
            );
            if cause == Cause::FailedRollout {
                assert_eq!(
                    notes_of_release_2(&world).contains("has the login of the restored version again"),
                    early != late
                );
            }
            restore_access(&mut world);
            assert!(has_users(&world, values[0]));
        }
    }
}

#[test]
fn login_that_returns_has_the_last_password() {
    for third in [None, Some(vec![]), Some(routes("a.test:80"))] {
        let [first, second] = ["a.test", "b.test"].map(|host| api("1", vec![with_login(host)]));
        let mut world = two_releases(first, second, PASSWORDS, Cause::Command);
        if let Some(routes) = third {
            up(&mut world, vec![api("3", routes)]);
        }
        return_to_first(&mut world, Some(true)).unwrap();
        assert!(has_users(&world, PASSWORDS[1]));
    }
}

#[test]
fn secret_can_get_the_same_value_again_after_a_rollback() {
    let spec = with_secret(api("1", vec![]));
    let mut world = rolled_back(spec.clone(), spec, Cause::Command);
    for is_accepted in [true, false] {
        let id = world.tables.secrets.by_name("key").unwrap().id;
        let command =
            Command::RotateSecret { id, data: SecretBytes::new(PASSWORDS[1].into()), origin: Origin::default() };
        assert_eq!(execute(&mut world, command).is_ok(), is_accepted);
        finish(&mut world);
    }
}

#[test]
fn rollback_to_the_oldest_release_can_be_repeated() {
    let mut world = listening_cluster();
    for version in 1..=skep_model::application::RELEASES_MAX {
        up(&mut world, vec![api(&version.to_string(), vec![])]);
    }
    return_to_first(&mut world, None).unwrap();
    restore_access(&mut world);
}

#[test]
fn rollback_keeps_the_current_check_of_a_login_service() {
    let checked = |port, path: &str, headers: &[&str]| {
        let headers = headers.iter().map(ToString::to_string).collect();
        let forward_auth = Some(ForwardAuth { service: "api".into(), port, path: path.into(), headers });
        vec![Route { forward_auth, ..open_route() }]
    };
    let second = api("2", checked(81, "/?group=admins", &["X-User"]));
    let world = rolled_back(api("1", checked(80, "/", &["Remote-User"])), second, Cause::Command);
    assert_eq!(spec_of_api(&world).routes, checked(80, "/?group=admins", &["Remote-User"]));
}

#[test]
fn route_stays_removed_once_its_removal_has_succeeded() {
    for (first, second, expected) in [
        ("a.test:80, admin.test:80", "a.test:80", "a.test:80"),
        ("a.test:80, a.test/metrics:81", "a.test:80", "a.test:80"),
        ("a.test:80, admin.test:80", "a.test:80, b.test>a.test", "a.test:80"),
        ("a.test:80", "", ""),
        ("a.test:80", "a.test/hooks:80", "a.test/hooks:80"),
        ("*.a.test:80", "b.a.test:80", "b.a.test:80"),
        ("a.test:80, admin.test:81", "a.test:80, admin.test>a.test", "a.test:80, admin.test>a.test"),
        ("a.test:80", "a.test:80, a.test/admin>b.test", "a.test:80, a.test/admin>b.test"),
        (
            "a.test:80, a.test/x:80 ::1",
            "a.test:80, a.test/x/y>b.test",
            "a.test:80, a.test/x:80 0.0.0.0, a.test/x/y>b.test",
        ),
    ] {
        for cause in [Cause::LateCrash, Cause::Command] {
            let world = rolled_back(api("1", routes(first)), api("2", routes(second)), cause);
            assert_eq!(spec_of_api(&world).routes, routes(expected), "{first} to {second}: {cause:?}");
        }
    }
}

#[test]
fn failed_rollout_names_the_routes_ports_and_secrets_that_are_back() {
    for failure_action in [FailureAction::Pause, FailureAction::Rollback] {
        let first = with_secret(with_ports(api("1", vec![open_route()]), "8000:81"));
        let update_config = Some(UpdateConfig { failure_action, ..UpdateConfig::default() });
        let second = ServiceSpec { update_config, ..with_secret(api("2", vec![])) };
        let world = rolled_back(first, second, Cause::FailedRollout);
        assert_eq!(spec_of_api(&world).routes, [open_route()]);
        assert_eq!(
            notes_of_release_2(&world),
            "The port 8000 of service api is open again. The route shop.test is served again, to everybody. Service api \
             has the earlier value of secret key again."
        );
    }
}

/// Deploys `second`, which succeeds and then crashes, and a hotfix with the same routes, which fails.
fn after_failed_hotfix(first: &str, second: &str) -> World {
    let mut world = cluster_with(api("1", routes(first)));
    up(&mut world, vec![api("dies-after-8", routes(second))]);
    while world.tables.tasks.iter().filter(|task| task.status.state == TaskState::Failed).count() < 2 {
        watch(&mut world, 1);
    }
    up(&mut world, vec![api("bad", routes(second))]);
    assert!(state(&world).contains("was crashing"), "{}", state(&world));
    world
}

fn reported(world: &World) -> String {
    let found = crate::problems::find(&world.tables, &[].into(), world.now);
    Vec::from_iter(found.into_iter().flat_map(|problem| problem.evidence)).join(" ")
}

#[test]
fn failed_hotfix_keeps_a_route_closed_and_says_how_to_reopen_it() {
    let world = after_failed_hotfix("a.test:80, admin.test:81", "a.test:80");
    assert!(state(&world).starts_with("at 1;"), "{}", state(&world));
    assert_eq!(spec_of_api(&world).routes, routes("a.test:80"));
    let report = reported(&world);
    assert!(report.contains("admin.test stays closed") && report.contains("--reopen 1"), "{report}");
    assert!(!report.contains("--restore-access"), "{report}");
}

#[test]
fn failed_hotfix_asks_if_a_service_may_have_moved() {
    let world = after_failed_hotfix("a.test:80, admin.test:81", "a.test:80, docs.test:80");
    assert!(state(&world).starts_with("at 3;") && state(&world).contains("--reopen 1"), "{}", state(&world));
    assert_eq!(spec_of_api(&world).routes, routes("a.test:80, docs.test:80"));
}

#[test]
fn release_that_was_left_failed_does_not_decide_who_has_access() {
    let good = with_ports(api("1", [vec![with_login("a.test")], routes("b.test:80 10.0.0.1")].concat()), "8000:81");
    let wrong = api("bad", [vec![with_login("a.test")], routes("b.test:80 10.0.0.2")].concat());
    for deploys_again in [false, true] {
        let mut world = listening_cluster();
        for (spec, users, no_rollback) in [(&good, "ada:production", false), (&wrong, "dev:dev", true)] {
            let mut deployment = Deployment { secrets: secret(users), ..deployment(&world, vec![spec.clone()]) };
            deployment.options.no_rollback = no_rollback;
            submit(&mut world, deployment).unwrap();
            finish(&mut world);
        }
        assert!(state(&world).starts_with("at 2;"), "{}", state(&world));

        if deploys_again {
            up(&mut world, vec![api("bad", vec![])]);
        } else {
            return_to_first(&mut world, None).unwrap();
        }
        assert!(has_users(&world, "ada:production"), "{deploys_again}");
        assert_eq!(spec_of_api(&world).routes[1..], good.routes[1..]);
        assert!(spec_of_api(&world).ports().eq(good.ports()));
    }
}

fn up_without_rollback(world: &mut World, services: Vec<ServiceSpec>) {
    let mut deployment = deployment(world, services);
    deployment.options.no_rollback = true;
    submit(world, deployment).unwrap();
    finish(world);
}

#[test]
fn restriction_from_a_service_update_outlasts_failed_releases() {
    let mut world = cluster_with(api("1", vec![open_route()]));
    change_api(&mut world, ServiceChange::Spec(Box::new(api("1", vec![office_route("")]))));
    up_without_rollback(&mut world, vec![api("bad", vec![open_route()])]);
    up_without_rollback(&mut world, vec![api("bad", vec![])]);
    return_to_first(&mut world, None).unwrap();
    assert_eq!(spec_of_api(&world).routes, [office_route("")]);
}

#[test]
fn failed_rollback_leaves_none_of_its_restrictions() {
    let mut world = cluster_with(api("1", vec![office_route("")]));
    up(&mut world, vec![api("2", vec![open_route()])]);
    // As after a migration that the first release cannot read.
    world.on_start = |task| {
        task.status.listening_ports = [80].into();
        if task.spec.container.image == "1" {
            task.status.state = TaskState::Failed;
        }
    };
    return_to_first(&mut world, None).unwrap();
    assert!(state(&world).starts_with("at 2;"), "{}", state(&world));
    assert_eq!(spec_of_api(&world).routes, [open_route()]);
}

#[test]
fn rollback_says_that_an_open_route_replaces_a_restricted_one() {
    let mut world = cluster_with(api("1", routes("a.test:80")));
    up(&mut world, vec![api("2", routes("b.test:80 10.0.0.1"))]);
    let application = world.tables.applications.by_name("shop").unwrap();
    let first = release(&world.tables, application, 1).unwrap();
    let report = RestrictedSpec::new(&world.tables, application, first.into(), Policy::Reopen).report();
    assert_eq!(report, ["The route b.test is no longer served.", "The route a.test is served again, to everybody."]);
}

#[test]
fn reopened_routes_and_ports_have_their_last_restrictions() {
    let spec = |image, routed, published| with_ports(api(image, routes(routed)), published);
    let mut world = cluster_with(spec("1", "a.test:80, b.test:80, c.test:80", "8000:80, 8001:81"));
    up(&mut world, vec![spec("2", "a.test:80 10.0.0.9, b.test:80 10.0.0.9, c.test:80", "8000:80 10.0.0.9")]);
    let last = "a.test:80 10.0.0.1, b.test:80, c.test:80, c.test/admin:80 10.0.0.1";
    up(&mut world, vec![spec("3", last, "8000:80 @127.0.0.1")]);
    up(&mut world, vec![spec("4", "d.test:80", "")]);
    return_to_first(&mut world, Some(true)).unwrap();
    assert_eq!(spec_of_api(&world).routes, routes(last));
    assert_eq!(Vec::from_iter(spec_of_api(&world).ports().cloned()), ports("8000:80 @127.0.0.1, 8001:81"));
}

#[test]
fn renamed_path_does_not_admit_its_earlier_clients() {
    let first = api("1", routes("a.test:80, a.test/admin:80 10.0.0.1 10.0.0.2"));
    let second = api("2", routes("a.test:80, a.test/manage:80 10.0.0.1"));
    let mut world = two_releases(first.clone(), second.clone(), PASSWORDS, Cause::Command);
    assert!(return_to_first(&mut world, None).unwrap_err().message.contains("the route a.test/admin"));

    for cause in [Cause::LateCrash, Cause::Command] {
        let mut world = rolled_back(first.clone(), second.clone(), cause);
        // Without a route for /admin, the route for the whole host would serve these pages.
        assert_eq!(spec_of_api(&world).routes, routes("a.test:80, a.test/admin:80 0.0.0.0, a.test/manage:80 10.0.0.1"));
        return_to_first(&mut world, Some(true)).unwrap();
        assert_eq!(spec_of_api(&world).routes[..2], first.routes);
    }
}

#[test]
fn removed_service_on_the_host_network_only_returns_on_request() {
    let mut world = listening_cluster();
    let mut debug = with_secret(service("debug", "1"));
    Arc::make_mut(&mut debug.task_template).networks =
        vec![NetworkAttachmentConfig { target: "host".into(), ..NetworkAttachmentConfig::default() }];
    let first = Deployment { secrets: secret("leaked"), ..deployment(&world, vec![api("1", vec![]), debug]) };
    submit(&mut world, first).unwrap();
    finish(&mut world);
    let second = Deployment { remove_orphans: true, ..deployment(&world, vec![api("dies-after-8", vec![])]) };
    submit(&mut world, second).unwrap();
    watch(&mut world, 200);
    assert!(state(&world).ends_with("; api:1"), "{}", state(&world));
    let notes = notes_of_release_2(&world);
    assert!(notes.starts_with("The service debug on the host's network stays closed. To reopen"), "{notes}");

    let application = world.tables.applications.by_name("shop").unwrap();
    let first = release(&world.tables, application, 1).unwrap();
    let report = RestrictedSpec::new(&world.tables, application, first.into(), Policy::Reopen).report();
    assert_eq!(
        report.join(" "),
        "Service debug uses the host's network again, where all of its ports are open. Service debug has the earlier \
         value of secret key again."
    );
    return_to_first(&mut world, Some(true)).unwrap();
    assert!(state(&world).ends_with("debug:1"), "{}", state(&world));
}

#[test]
fn login_service_that_has_never_worked_is_rolled_back() {
    let forward_auth = Some(ForwardAuth { service: "login".into(), port: 80, ..ForwardAuth::default() });
    let routes = vec![Route { forward_auth, ..open_route() }];
    for (image, is_automatic) in [("1", true), ("bad", true), ("1", false)] {
        let mut world = cluster_with(api("1", vec![open_route()]));
        let services = vec![with_route(service("login", "bad"), "login.test:80"), api(image, routes.clone())];
        if is_automatic {
            up(&mut world, services);
            assert!(state(&world).starts_with("at 1;"), "{}", state(&world));
            assert_eq!(notes_of_release_2(&world), "The route shop.test no longer has the login of service login.");
        } else {
            up_without_rollback(&mut world, services);
            return_to_first(&mut world, None).unwrap();
        }
        assert_eq!(spec_of_api(&world).routes, [open_route()]);
    }
}

#[test]
fn rollback_does_not_offer_to_reopen_the_port_of_a_database() {
    let [first, second] = ["8000:5432", ""].map(|text| with_ports(api("1", vec![]), text));
    let mut world = two_releases(first, second, PASSWORDS, Cause::Command);
    return_to_first(&mut world, None).unwrap();
    assert_eq!(spec_of_api(&world).ports().count(), 0);
}

#[test]
fn automatic_rollback_keeps_a_login_with_its_secret_and_says_so() {
    let mut world = cluster_with(api("1", vec![open_route()]));
    let route = Route { basic_auth: Some(RouteSecret { name: "key".into(), id: None }), ..open_route() };
    let with_login = deployment(&world, vec![api("bad", vec![route])]);
    submit(&mut world, Deployment { secrets: secret("ada:long-password"), ..with_login }).unwrap();
    finish(&mut world);
    assert!(reported(&world).contains("The route shop.test keeps its newer login."), "{}", reported(&world));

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
    assert!(state(&world).starts_with("at 2;") && state(&world).contains("--restore-access 1"), "{}", state(&world));
    assert_eq!(spec_of_api(&world).routes, routes);
}

#[test]
fn rollback_admits_no_further_address_to_a_port() {
    // The last two columns have the ports after a failed rollout, and after the other rollbacks.
    for (first, second, early, late) in [
        ("8000:80 10.0.0.0/8", "8000:80 10.0.0.1", "8000:80 10.0.0.1", "8000:80 10.0.0.1"),
        ("8000:80", "8000:81 10.0.0.1", "8000:80 10.0.0.1", "8000:80 10.0.0.1"),
        ("8000:80", "9000:80 10.0.0.1", "8000:80 10.0.0.1", "8000:80 10.0.0.1"),
        ("8000:80", "8000:80 @127.0.0.1", "8000:80", "8000:80 @127.0.0.1"),
        ("8000:5432", "8000:5432 @127.0.0.1", "8000:5432 @127.0.0.1", "8000:5432 @127.0.0.1"),
        ("8000:80 10.0.0.1", "8000:80 10.0.0.2", "8000:80 10.0.0.1", "8000:80 10.0.0.2"),
        ("8000:80, 8001:80", "8000:80", "8000:80, 8001:80", "8000:80"),
        ("8000:80", "8000:80 @10.0.0.5", "8000:80", "8000:80 @10.0.0.5"),
        ("8000:80 @127.0.0.1", "8000:80 10.0.0.1", "8000:80 @127.0.0.1", "8000:80 @127.0.0.1"),
        ("8000:80 10.0.0.1", "8000:80", "8000:80 10.0.0.1", "8000:80 10.0.0.1"),
        ("8000:80", "9000:80", "8000:80", "8000:80"),
        ("8000:80", "", "8000:80", ""),
        ("8000:5432", "", "", ""),
    ] {
        for cause in CAUSES {
            let world = rolled_back(with_ports(api("1", vec![]), first), with_ports(api("2", vec![]), second), cause);
            let expected = ports(if cause == Cause::FailedRollout { early } else { late });
            assert_eq!(
                Vec::from_iter(spec_of_api(&world).ports().cloned()),
                expected,
                "{first} to {second}: {cause:?}"
            );
        }
    }
}

#[test]
fn user_decides_if_a_service_may_have_moved() {
    let routed = |text| api("1", routes(text));
    let published = |text| with_ports(routed(""), text);
    for (first, second) in [
        (routed("a.test:80, admin.test:80"), routed("b.test:80")),
        (routed("a.test:80, b.test>a.test"), routed("b.test:81, a.test>b.test")),
        (published("8000:80"), published("8001:81")),
        (published("8000:80"), routed("a.test:80 10.0.0.1")),
    ] {
        let mut world = two_releases(first.clone(), second, PASSWORDS, Cause::LateCrash);
        assert!(state(&world).starts_with("at 2;") && state(&world).contains("--reopen 1"), "{}", state(&world));
        let found = crate::problems::find(&world.tables, &[].into(), world.now);
        assert!(found.iter().any(|problem| problem.title.ends_with("could not be rolled back")), "{found:?}");
        assert!(return_to_first(&mut world, None).unwrap_err().message.contains("--keep-closed"));
        confirm_return_to_first(&mut world, Some(true));
        assert!(spec_of_api(&world).routes == first.routes && spec_of_api(&world).ports().eq(first.ports()));
    }
}

#[test]
fn rollback_asks_before_it_bypasses_a_gateway() {
    let mut world = cluster_with(with_ports(api("1", vec![open_route()]), "8000:80"));
    up(&mut world, vec![api("1", vec![]), with_ports(with_route(service("gateway", "1"), "shop.test:80"), "8000:80")]);
    let question = return_to_first(&mut world, None).unwrap_err().message;
    assert!(question.contains("the route shop.test, the port 8000 of service api"), "{question}");
}

#[test]
fn rollback_of_an_unfinished_release_restores_its_routes_without_a_question() {
    let mut world = cluster_with(api("1", vec![open_route()]));
    let wrong_file = deployment(&world, vec![api("2", vec![])]);
    submit(&mut world, wrong_file).unwrap();
    return_to_first(&mut world, None).unwrap();
    assert_eq!(spec_of_api(&world).routes, [open_route()]);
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

/// Returns a version of `api` that fails, and whose failure action is `rollback`.
fn rolling_itself_back(routes: Vec<Route>) -> ServiceSpec {
    let update_config = Some(UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() });
    ServiceSpec { update_config, ..api("bad", routes) }
}

fn update_message(world: &World) -> String {
    world.tables.services.by_name("api").unwrap().update_status.as_ref().unwrap().full_message()
}

#[test]
fn rollback_of_a_single_service_restores_a_port_as_in_docker_and_says_so() {
    let mut world = cluster_with(with_ports(api("1", vec![]), "8000:80"));
    change_api(&mut world, ServiceChange::Spec(Box::new(rolling_itself_back(vec![]))));
    let message = update_message(&world);
    assert!(message.starts_with("rollback completed. The port 8000 of service api is open again."), "{message}");
}

#[test]
fn service_that_rolls_itself_back_reports_the_list_that_it_keeps() {
    const KEPT: &str = "The route shop.test keeps its newer restriction of addresses.";
    for is_release in [false, true] {
        let mut world = cluster_with(api("1", vec![open_route()]));
        let wrong_list = rolling_itself_back(vec![office_route("")]);
        if is_release {
            up_without_rollback(&mut world, vec![wrong_list]);
            watch(&mut world, 60);
            assert!(notes_of_release_2(&world).starts_with(KEPT), "{}", notes_of_release_2(&world));
        } else {
            change_api(&mut world, ServiceChange::Spec(Box::new(wrong_list)));
        }
        assert!(update_message(&world).contains(KEPT), "{}", update_message(&world));
        assert_eq!(reported(&world).matches(KEPT).count(), 1, "{}", reported(&world));

        change_api(&mut world, ServiceChange::Spec(Box::new(api("1", vec![open_route()]))));
        assert_eq!(reported(&world), "");
    }
}

fn scaled_to_zero(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { mode: ServiceMode::Replicated { replicas: 0 }, ..spec }
}

fn is_running(world: &World, name: &str) -> bool {
    crate::problems::task_counts(&world.tables, world.tables.services.by_name(name).unwrap()).running > 0
}

#[test]
fn service_that_was_closed_with_zero_replicas_only_starts_on_request() {
    // Without a route or a port, the service may be behind the team's own proxy.
    let admin = service("admin", "1");
    for admin in [with_ports(admin.clone(), "8000:80"), with_route(admin.clone(), "admin.test:80"), admin] {
        for image in ["2", "dies-after-8"] {
            let mut world = listening_cluster();
            up(&mut world, vec![api("1", vec![]), admin.clone()]);
            up(&mut world, vec![api(image, vec![]), scaled_to_zero(admin.clone())]);
            watch(&mut world, 120);
            if image == "2" {
                let question = return_to_first(&mut world, None).unwrap_err().message;
                assert!(question.contains("service admin"), "{question}");
                return_to_first(&mut world, Some(false)).unwrap();
            } else {
                let report = reported(&world);
                assert!(report.contains("Service admin stays at 0 replicas. To reopen"), "{report}");
            }
            assert_eq!(spec_of_api(&world).task_template.container.image, "1");
            assert!(!is_running(&world, "admin"));

            return_to_first(&mut world, Some(true)).unwrap();
            assert!(is_running(&world, "admin"));
        }
    }
}

#[test]
fn renamed_service_with_zero_replicas_counts_as_closed() {
    let mut world = cluster_with(with_ports(api("1", vec![open_route()]), "8000:80"));
    let renamed = scaled_to_zero(with_ports(with_route(service("old-api", "1"), "shop.test:80"), "8000:80"));
    let second = Deployment { remove_orphans: true, ..deployment(&world, vec![renamed]) };
    submit(&mut world, second).unwrap();
    finish(&mut world);
    let question = return_to_first(&mut world, None).unwrap_err().message;
    assert!(question.contains("the route shop.test, the port 8000 of service api"), "{question}");
}

#[test]
fn automatic_rollback_names_the_addresses_that_have_worked_and_are_gone() {
    let first = api("1", routes("a.test:80"));
    let second = with_ports(api("2", routes("a.test:80, b.test:80")), "8000:81");
    let late = rolled_back(first.clone(), second.clone(), Cause::LateCrash);
    assert_eq!(
        notes_of_release_2(&late),
        "The route b.test is no longer served. The port 8000 of service api is no longer served."
    );
    assert_eq!(notes_of_release_2(&rolled_back(first, second, Cause::FailedRollout)), "");
}

#[test]
fn rollback_asks_before_it_makes_an_application_unreachable() {
    let debug_port = |spec| with_ports(spec, "8000:81 @127.0.0.1");
    for first in [api("1", vec![]), debug_port(api("1", vec![])), scaled_to_zero(api("1", vec![open_route()]))] {
        let second = debug_port(api("2", vec![open_route()]));
        let mut world = two_releases(first.clone(), second, PASSWORDS, Cause::Command);
        let question = return_to_first(&mut world, None).unwrap_err().message;
        assert!(question.contains("the route shop.test") && question.contains("--yes"), "{question}");

        confirm_return_to_first(&mut world, None);
        assert_eq!((&spec_of_api(&world).routes, spec_of_api(&world).mode), (&first.routes, first.mode));
    }
}

#[test]
fn keeping_the_old_address_closed_needs_a_confirmation_if_no_address_is_left() {
    let [first, second] = ["a.test:80", "b.test:80"].map(|text| api("1", routes(text)));
    let mut world = two_releases(first, second, PASSWORDS, Cause::Command);
    for reopens in [None, Some(false)] {
        let question = return_to_first(&mut world, reopens).unwrap_err().message;
        assert!(question.contains("--keep-closed --yes 1"), "{question}");
    }
}

fn change_service(world: &mut World, name: &str, change: impl FnOnce(&mut Service)) {
    let mut changed = Service::clone(world.tables.services.by_name(name).unwrap());
    change(&mut changed);
    let mut transaction = skep_tables::Transaction::new(world.now);
    transaction.update(changed);
    world.write(transaction.actions);
    watch(world, 10);
}

#[test]
fn service_that_was_halted_by_hand_only_halts_again_if_the_release_never_succeeds() {
    let plain = service("db", "1");
    let autoscaled = ServiceSpec { autoscale: Some("min=1,max=3,cpu=70%".parse().unwrap()), ..plain.clone() };
    let scale: fn(&mut Service) = |db| db.spec.mode = ServiceMode::Replicated { replicas: 0 };
    let stop: fn(&mut Service) = |db| db.stopped = true;
    for (db, halt, note) in [
        (&plain, scale, "Service db stays at 0 replicas."),
        (&autoscaled, scale, "Service db stays at 0 replicas."),
        (&plain, stop, "Service db is stopped again"),
    ] {
        for image in ["bad", "dies-after-8"] {
            let mut world = listening_cluster();
            up(&mut world, vec![api("1", vec![]), db.clone()]);
            change_service(&mut world, "db", halt);
            up(&mut world, vec![api(image, vec![]), db.clone()]);
            watch(&mut world, 120);

            assert!(state(&world).starts_with("at 1;"), "{}", state(&world));
            assert_eq!(is_running(&world, "db"), image != "bad", "{note} {image}");
            assert_eq!(notes_of_release_2(&world).contains(note), image == "bad", "{note} {image}");
            assert_eq!(world.tables.services.by_name("db").unwrap().spec.autoscale, db.autoscale);
        }
    }
}

#[test]
fn late_rollback_names_each_change_that_visitors_notice() {
    let routed = |route| api("1", vec![route]);
    let published = |text| with_ports(api("1", vec![]), text);
    let open = routed("a.test:80".parse().unwrap());
    for (first, second, note) in [
        (routed(with_login("a.test")), open.clone(), "The route a.test has its earlier login or address restriction"),
        (published("8000:80 10.0.0.1"), published("8000:80"), "The port 8000 of service api has its earlier login or"),
        (published("8000:80"), published("9000:80"), "The port 8000 of service api is open again."),
        (routed(Route { http_only: true, ..open.routes[0].clone() }), open.clone(), "a.test is served without HTTPS"),
        (scaled_to_zero(open.clone()), open.clone(), "Service api has 0 replicas again"),
    ] {
        let world = two_releases(first, second, PASSWORDS, Cause::LateCrash);
        assert!(notes_of_release_2(&world).contains(note), "{note}: {}", notes_of_release_2(&world));
    }
}

#[test]
fn service_does_not_return_to_the_spec_from_which_it_has_rolled_itself_back() {
    for repeats_spec in [false, true] {
        let mut world = cluster_with(api("1", vec![]));
        change_api(&mut world, ServiceChange::Spec(Box::new(rolling_itself_back(vec![]))));
        if repeats_spec {
            let same = Box::new(spec_of_api(&world).clone());
            change_api(&mut world, ServiceChange::Spec(same));
        }
        let found = world.tables.services.by_name("api").unwrap();
        let command =
            Command::UpdateService { id: found.id, version: found.meta.version, change: ServiceChange::RollBack };
        assert!(execute(&mut world, command).unwrap_err().message.contains("nothing to roll back to"));
    }
}

#[test]
fn release_reports_why_its_service_has_rolled_itself_back_and_does_so_once() {
    let mut world = cluster_with(api("1", vec![open_route()]));
    up(&mut world, vec![rolling_itself_back(vec![office_route("")])]);
    let application = world.tables.applications.by_name("shop").unwrap();
    let ReleaseState::Failed(failure) = &release(&world.tables, application, 2).unwrap().state else { panic!() };
    assert_eq!(world.tables.tasks.get(failure.task.unwrap()).unwrap().spec.container.image, "bad");
    assert_eq!(reported(&world).matches("keeps its newer restriction").count(), 1, "{}", reported(&world));
}

fn notes_of_plan(world: &World, services: Vec<ServiceSpec>) -> Notes {
    let deployment = Deployment { follows_compose: true, answers_questions: true, ..deployment(world, services) };
    dry_run(&world.tables, skep_model::user::Principal::Root, &deployment, world.now).unwrap().notes
}

#[test]
fn deployment_asks_before_it_opens_the_version_that_it_replaces() {
    let spec = |image, routed, published| with_ports(api(image, routes(routed)), published);
    let world = cluster_with(spec("1", "a.test:80, a.test/admin:80 10.0.0.1", "8000:81 @127.0.0.1"));

    let risks = notes_of_plan(&world, vec![spec("2", "a.test:80", "8000:81")]).risks.concat();
    assert!(risks.contains("the route a.test/admin, the port 8000 of service api"), "{risks}");
    for harmless in [spec("1", "a.test:80", "8000:81"), spec("2", "a.test:80, a.test/admin:80 10.0.0.2", "")] {
        assert_eq!(notes_of_plan(&world, vec![harmless]).risks, [""; 0]);
    }
}

#[test]
fn deployment_warns_if_a_route_moves_to_a_service_that_does_not_run_yet() {
    let world = cluster_with(api("1", vec![open_route()]));
    let warnings = |route| {
        notes_of_plan(&world, vec![api("1", vec![]), with_route(service("front", "1"), route)]).warnings.concat()
    };
    assert!(warnings("shop.test:80").contains("route shop.test moves to the new service front at once"));
    assert!(!warnings("other.test:80").contains("moves"));
}
